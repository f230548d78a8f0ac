//! Loads a node's certificates when it starts, and keeps them current.

use skein_node_config::NodeConfig;
use skein_node_env::{Env, tasks::TaskGroup};
use skein_node_tls::{NodeTls, TlsError};
use skein_proto::ids::NodeId;

use super::ports::Ports;

/// Returns the node's TLS, if it has any, and its ports. Tasks of `background` reload their files.
pub(super) fn load_tls(
    env: &Env,
    config: &NodeConfig,
    node: NodeId,
    background: &TaskGroup,
) -> Result<(Option<NodeTls>, Ports), TlsError> {
    let tls = config.tls.as_ref().map(|files| NodeTls::load(env, files, node)).transpose()?;
    let ports = Ports::load(env, config, tls.as_ref())?;
    ports.check(config, false)?;
    if let Some(tls) = &tls {
        background.spawn(tls.clone().watch());
    }
    if !ports.files.is_empty() {
        background.spawn(ports.files.clone().watch());
    }
    Ok((tls, ports))
}
