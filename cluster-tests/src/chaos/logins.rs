//! The password and the JWT of a secure cluster's clients, which keep changing while the faults happen.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use ring::digest::{SHA256, digest};
use skein_client::{Client, RenewableToken};
use skein_proto::names::DEFAULT_NAMESPACE;
use tempfile::TempDir;
use tokio::{sync::watch, task::JoinSet, time};

use crate::{
    cluster::Cluster,
    jwt::{self, AUDIENCE, Issuer},
    security,
};

/// The user of those clients. It has permissions, and no role.
pub(super) const USER: &str = "services";

/// Together with the nodes' leeway, this exceeds the largest forward clock skew of any fault.
const JWT_LIFETIME_S: i64 = 20;

const RENEW_EVERY: Duration = Duration::from_secs(1);
const ROTATE_EVERY: Duration = Duration::from_secs(4);

/// The current credentials of [`USER`]. Cheap to clone.
#[derive(Clone)]
pub(super) struct Secrets {
    issuer: Arc<Issuer>,
    /// The number of rotations so far, and the password.
    password: watch::Receiver<(u64, String)>,
}

/// Changes the credentials until it is dropped.
pub(super) struct Rotation {
    pub(super) secrets: Secrets,
    token: RenewableToken,
    _tasks: JoinSet<()>,
}

/// How the clients of a run log in.
pub(super) struct Logins {
    /// A client whose password never changes: the redelivery checks do not excuse a stream that ends on token expiry.
    pub(super) client: Client,
    /// A client whose JWTs expire and are renewed.
    pub(super) renewing: Client,
    /// `None` if the cluster is open.
    pub(super) rotation: Option<Rotation>,
}

/// Returns an issuer, the directory of its key set, and the configuration section that makes a node accept its JWTs.
pub(super) fn issuer() -> Result<(TempDir, Issuer, String)> {
    let dir = tempfile::tempdir()?;
    let keys = dir.path().join("keys.json");
    Ok((dir, Issuer::publish(&keys)?, jwt::section(&keys)))
}

impl Logins {
    /// On a secure cluster, creates users that may use the queues of one namespace, and nothing else.
    pub(super) async fn start(cluster: &Cluster, issuer: Issuer) -> Result<Self> {
        if cluster.security().is_none() {
            let client = cluster.client_builder().connect().await?;
            return Ok(Self { renewing: client.clone(), client, rotation: None });
        }
        let (user, password) = ("application", new_password());
        cluster.create_user(user, &password, &[security::all_in(DEFAULT_NAMESPACE)]).await?;
        let rotation = Rotation::start(cluster, issuer).await?;
        Ok(Self {
            client: cluster.client_builder().password(user, password).connect().await?,
            renewing: cluster.client_builder().renewable_token(&rotation.token).connect().await?,
            rotation: Some(rotation),
        })
    }
}

impl Secrets {
    pub(super) fn password(&self) -> String {
        self.password.borrow().1.clone()
    }

    pub(super) fn jwt(&self) -> String {
        self.issuer.sign(USER, AUDIENCE, JWT_LIFETIME_S)
    }
}

impl Rotation {
    /// Creates the user, and starts changing its credentials.
    async fn start(cluster: &Cluster, issuer: Issuer) -> Result<Self> {
        let (current, password) = watch::channel((0, new_password()));
        let secrets = Secrets { issuer: Arc::new(issuer), password };
        cluster.create_user(USER, &secrets.password(), &[security::all_in(DEFAULT_NAMESPACE)]).await?;
        let (token, mut tasks) = (RenewableToken::new(secrets.jwt()), JoinSet::new());
        tasks.spawn(rotate(cluster.admin_client().await?, current));
        let (renewed, source) = (token.clone(), secrets.clone());
        tasks.spawn(async move {
            loop {
                time::sleep(RENEW_EVERY).await;
                renewed.renew(source.jwt());
            }
        });
        Ok(Self { secrets, token, _tasks: tasks })
    }

    /// Fails if the password was never rotated, although the run was long enough.
    pub(super) fn check(&self, length: Duration) -> Result<()> {
        let has_rotated = self.secrets.password.borrow().0 > 0;
        ensure!(has_rotated || length < 10 * ROTATE_EVERY, "the password was never rotated");
        Ok(())
    }
}

/// Rotates the password, setting it alternately as plain text and as a RabbitMQ hash.
async fn rotate(admin: Client, current: watch::Sender<(u64, String)>) {
    for count in 1.. {
        time::sleep(ROTATE_EVERY).await;
        let password = new_password();
        let hash = digest(&SHA256, format!("salt{password}").as_bytes());
        let set = async || match count % 2 {
            0 => admin.import_password(USER, b"salt", hash.as_ref()).await,
            _ => admin.rotate_password(USER, Some(&password)).await,
        };
        // A fault may leave the catalog without a leader.
        while set().await.is_err() {
            time::sleep(RENEW_EVERY).await;
        }
        current.send_replace((count, password));
    }
}

fn new_password() -> String {
    format!("{:032x}", rand::random::<u128>())
}
