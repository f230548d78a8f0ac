//! Loads a node's certificates when it starts, and keeps them current.

use skein_node_config::NodeConfig;
use skein_node_env::{Env, tasks::TaskGroup};
use skein_node_tls::{NodeTls, TlsError};
use skein_proto::ids::NodeId;

/// Returns the node's TLS, if it has any. A task of `background` reloads its files.
pub(super) fn load_tls(
    env: &Env,
    config: &NodeConfig,
    node: NodeId,
    background: &TaskGroup,
) -> Result<Option<NodeTls>, TlsError> {
    let Some(files) = &config.tls else { return Ok(None) };
    let tls = NodeTls::load(env, files, node)?;
    background.spawn(tls.clone().watch());
    Ok(Some(tls))
}
