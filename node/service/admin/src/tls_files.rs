//! Reads the certificates and the CA's key in this node's `[tls]`, and finds the nodes that have that key.

use std::{io, path::Path};

use skein_node_env::Env;
use skein_node_peer::forward::CheckCaKeyRequest;
use skein_node_service_base::{Error, ErrorKind, NodeHandles, RequestContext, router::Router};
use skein_node_tls::pki::{self, Authority, Certificate};
use skein_proto::{ids::NodeId, schema::node::Reason};

use super::every_node::ask_others;

/// Which nodes can sign certificates, by id.
#[derive(Debug, Default)]
pub(crate) struct KeyHolders {
    pub holders: Vec<NodeId>,
    /// The nodes that did not answer, or are too old for the question.
    pub unknown: Vec<NodeId>,
}

/// Asks all nodes whether they have the CA's key. `None` if this node has no TLS.
pub(crate) async fn ca_key_holders(handles: &NodeHandles, router: &Router) -> Option<KeyHolders> {
    handles.connections.tls()?;
    let others =
        ask_others(handles, router, &RequestContext::internal(), NodeId::new(0), &CheckCaKeyRequest {}).await;
    let mut answers: Vec<_> =
        others.into_iter().map(|(node, answer)| (node, answer.map(|answer| answer.has_ca_key))).collect();
    answers.push((handles.node, Some(authority(handles).is_ok())));
    answers.sort_unstable();
    let with = |required: Option<bool>| {
        answers.iter().filter(|(_, answer)| *answer == required).map(|(node, _)| *node).collect()
    };
    Some(KeyHolders { holders: with(Some(true)), unknown: with(None) })
}

/// Returns the CA with its key, or why this node cannot sign. The files are read anew, so a key can be added or
/// deleted while the node runs.
pub(crate) fn authority(handles: &NodeHandles) -> Result<Authority, String> {
    let (env, missing) = (handles.connections.env(), || "it has no tls.ca_key".to_owned());
    let config = handles.connections.tls().ok_or_else(missing)?.config();
    let key = match pki::files::read(env, config.ca_key.as_ref().ok_or_else(missing)?) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing()),
        read => read.map_err(|error| format!("tls.ca_key: {error}"))?,
    };
    let ca = pki::files::read(env, &config.ca).map_err(|error| format!("tls.ca: {error}"))?;
    Authority::load(&ca, &key).map_err(|error| format!("tls.ca_key: {error}"))
}

/// Returns only the certificates of a file, which may hold a key as well.
pub(crate) fn public_pem(env: &Env, setting: &str, path: &Path) -> Result<String, Error> {
    Ok(certificates(env, setting, path)?.iter().map(Certificate::pem).collect())
}

pub(crate) fn certificates(env: &Env, setting: &str, path: &Path) -> Result<Vec<Certificate>, Error> {
    let pem = pki::files::read(env, path).map_err(|error| unreadable(setting, &error))?;
    Certificate::all_from_pem(&pem).map_err(|error| unreadable(setting, &error))
}

/// The file may be in the middle of being replaced.
pub(crate) fn unreadable(setting: &str, cause: &dyn std::fmt::Display) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::Busy,
        format!("{setting} of the member cannot be used: {cause}"),
    )
}
