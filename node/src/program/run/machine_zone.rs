//! Reads the zone of a pod's machine from the Kubernetes API. Before version 1.35, Kubernetes does not tell pods.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use axum::http::{Request, Uri, header::AUTHORIZATION};
use http_body_util::{BodyExt as _, Full, Limited};
use skein_node_env::{Env, disk};
use skein_node_tls::http_client;

const LABEL: &str = "topology.kubernetes.io/zone";

/// The last answer, in the data directory. With it, a node can restart while the API server is down.
const ZONE_FILE: &str = "zone";

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// More than Kubernetes stores for one object.
const ANSWER_BYTES_MAX: usize = 4 << 20;

#[derive(clap::Args)]
pub(super) struct MachineZone {
    /// Take the zone from the label topology.kubernetes.io/zone of the Kubernetes Node at this https URL, unless a zone
    /// is set.
    #[arg(long, value_name = "URL", env = "SKEIN_KUBERNETES_NODE", requires = "kubernetes_account")]
    kubernetes_node: Option<Uri>,
    /// The directory with the token and ca.crt of a service account that may read that Node.
    #[arg(long, value_name = "DIR", env = "SKEIN_KUBERNETES_ACCOUNT")]
    kubernetes_account: Option<PathBuf>,
}

impl MachineZone {
    /// Returns `None` if no Node is named, or it has no zone.
    pub(super) async fn read(&self, env: &Env, data_dir: &Path) -> anyhow::Result<Option<String>> {
        let (Some(url), Some(account)) = (&self.kubernetes_node, &self.kubernetes_account) else {
            return Ok(None);
        };
        let saved = disk::read_text(&data_dir.join(ZONE_FILE)).ok();
        let answer =
            async { tokio::time::timeout(ANSWER_TIMEOUT, get_label(env, url, account)).await? }.await;
        let zone = match (answer.with_context(|| format!("the zone cannot be read from {url}")), saved) {
            // Without a write, since a node must start on a full disk.
            (Ok(zone), Some(saved)) if zone == saved => zone,
            (Ok(zone), _) => {
                env.disk().create_private_dir(data_dir).context("data_dir cannot be created")?;
                disk::replace_text(env.disk().as_ref(), data_dir, ZONE_FILE, &zone)
                    .context("data_dir is not writable")?;
                zone
            }
            (Err(error), Some(saved)) => {
                tracing::warn!("keeping the last known zone: {error:#}");
                saved
            }
            (Err(error), None) => return Err(error),
        };
        Ok(Some(zone).filter(|zone| !zone.is_empty()))
    }
}

async fn get_label(env: &Env, url: &Uri, account: &Path) -> anyhow::Result<String> {
    let token = disk::read_text(&account.join("token")).context("the service account has no token")?;
    let tls = http_client::trusting(env, Some(&account.join("ca.crt"))).map_err(anyhow::Error::msg)?;
    let request = Request::get(url).header(AUTHORIZATION, format!("Bearer {}", token.trim()));
    let answer = http_client::new(env, Some(tls)).request(request.body(Full::default())?).await?;
    ensure!(answer.status().is_success(), "Kubernetes answers {}", answer.status());
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    let node: serde_json::Value =
        serde_json::from_slice(&body.map_err(anyhow::Error::from_boxed)?.to_bytes())?;
    Ok(node["metadata"]["labels"][LABEL].as_str().unwrap_or_default().to_owned())
}
