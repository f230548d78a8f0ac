//! Reconciles the catalog with a node's own files: the first administrator, required authentication, and a new password
//! for an administrator. Anyone who can write those files is trusted, so none of this needs a login. Also gives the
//! catalog its decoy secret, which the deterministic core cannot draw.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use skein_node_auth::{
    Passwords,
    recovery::{self, INITIAL_ADMIN, ResetFile},
};
use skein_node_config::AuthConfig;
use skein_node_core::broker::{AccessCommand, Catalog, PasswordVerifier};
use skein_node_env::{Env, tasks, ticks};
use skein_node_service_base::{Error, ErrorKind, NodeHandles, RequestContext};
use skein_proto::features::FeatureLevel;
use tokio::time;

use super::writer::AccessWriter;

/// The pause after a change failed, for leadership to settle.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// How often to look for a file.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long one try of a change may take: longer than its propagation may.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(5);

pub(super) struct AccessReconciler {
    handles: Arc<NodeHandles>,
    env: Env,
    writer: AccessWriter,
    config: AuthConfig,
    passwords: Passwords,
}

impl AccessReconciler {
    pub(super) fn new(
        handles: &Arc<NodeHandles>,
        writer: AccessWriter,
        config: &AuthConfig,
        passwords: &Passwords,
    ) -> Self {
        let (handles, env) = (Arc::clone(handles), handles.connections.env().clone());
        Self { handles, env, writer, config: config.clone(), passwords: passwords.clone() }
    }

    pub(super) async fn run(self, data_dir: PathBuf) {
        tokio::join!(
            self.create_first_admin(),
            self.create_decoy_secret(),
            self.keep_required(),
            self.serve_resets(&data_dir)
        );
    }

    pub(super) async fn wait_first_admin(self) {
        if self.config.initial_admin_password_file.is_some() && self.writer.has_level() {
            self.wait_for(|catalog| catalog.has_had_users() && !lacks_decoy_secret(catalog)).await;
        }
    }

    async fn create_first_admin(&self) {
        let Some(file) = &self.config.initial_admin_password_file else { return };
        // Hashing takes a while, so it is done before the cluster has its level.
        let Some(password) = self.initial_password(file).await else { return };
        let command = AccessCommand::CreateFirstAdmin { name: INITIAL_ADMIN.to_owned(), password };
        self.wait_for(|_| self.writer.has_level()).await;
        // The command decides for itself, also for a node that is behind.
        while !self.has_had_users() {
            match self.submit(&command).await {
                Ok(true) => {
                    return tracing::info!(target: "audit", event = "initial_admin_created", user = ?INITIAL_ADMIN);
                }
                Ok(false) => return,
                Err(_) => time::sleep(RETRY_AFTER).await,
            }
        }
    }

    /// Waits until the file has a password. `None` if the cluster has had a user, and the file is not needed.
    async fn initial_password(&self, file: &Path) -> Option<PasswordVerifier> {
        let mut has_complained = false;
        while !self.has_had_users() {
            let path = file.to_owned();
            match self.on_disk(move |env| recovery::read_password(env, &path)).await {
                Ok(password) => {
                    if let Ok(verifier) = self.passwords.hash(&password).await {
                        return Some(verifier);
                    }
                }
                Err(error) if !has_complained && self.writer.catch_up().await && !self.has_had_users() => {
                    has_complained = true;
                    tracing::error!(
                        ?file,
                        %error,
                        "the cluster has no user, and auth.initial_admin_password_file cannot be used; mend the file, \
                         or run skein-node reset-password"
                    );
                }
                Err(_) => {}
            }
            time::sleep(CHECK_INTERVAL).await;
        }
        None
    }

    /// Each node offers one, and the first in the log stays.
    async fn create_decoy_secret(&self) {
        let command = AccessCommand::SetDecoySecret { secret: self.passwords.new_decoy_secret() };
        loop {
            self.wait_for(lacks_decoy_secret).await;
            if self.submit(&command).await.is_ok() {
                return;
            }
            time::sleep(RETRY_AFTER).await;
        }
    }

    /// Copies `auth.required` into the catalog, so that nodes which join without that setting are closed too.
    async fn keep_required(&self) {
        if !self.config.required {
            return;
        }
        let is_due = |catalog: &Catalog| {
            !catalog.access().is_authentication_required() && catalog.access().has_admin()
        };
        loop {
            self.wait_for(is_due).await;
            if self.submit(&AccessCommand::RequireAuthentication { is_required: true }).await == Ok(true) {
                tracing::info!(target: "audit", event = "authentication_required", by = "auth.required");
            }
            time::sleep(RETRY_AFTER).await;
        }
    }

    async fn serve_resets(&self, data_dir: &Path) {
        let mut last_error = String::new();
        loop {
            ticks::next(CHECK_INTERVAL).await;
            let dir = data_dir.to_owned();
            // A directory that cannot be listed stops the node in other ways.
            for file in self.on_disk(move |env| ResetFile::all_in(env, &dir)).await.unwrap_or_default() {
                let Err(error) = self.serve_reset(file).await else { continue };
                if error != last_error {
                    tracing::warn!(%error, "a request of skein-node reset-password is not carried out");
                    last_error = error;
                }
            }
        }
    }

    /// Carries a request out and deletes it. One that fails stays, and is tried again until it expires.
    async fn serve_reset(&self, file: ResetFile) -> Result<(), String> {
        let read = file.clone();
        let request = self.on_disk(move |env| read.read(env)).await?;
        if self.env.clock().wall_ms() >= request.expires_at_ms {
            self.on_disk(move |env| file.remove(env)).await?;
            return Err("it has expired, and is deleted".to_owned());
        }
        if !self.writer.catch_up().await {
            return Err("the catalog has no leader that this node can reach".to_owned());
        }
        if !self.writer.has_level() {
            return Err("users need feature level 3; see skein cluster status".to_owned());
        }
        // From here on, the command cannot withdraw it.
        let taken = self.on_disk(move |env| file.take(env)).await?;
        let command = AccessCommand::ResetAdmin { name: request.user.clone(), password: request.password };
        self.submit(&command).await.map_err(|error| error.to_string())?;
        tracing::info!(target: "audit", event = "password_reset", user = ?request.user, by = "reset-password");
        self.on_disk(move |env| taken.remove(env)).await
    }

    async fn submit(&self, command: &AccessCommand) -> Result<bool, Error> {
        let context = RequestContext::internal().with_timeout(Some(CHANGE_WAIT_MAX));
        let submitted = Box::pin(self.writer.submit(&context, command)).await;
        if let Some(error) = submitted.as_ref().err().filter(|error| error.kind() != ErrorKind::Unavailable) {
            tracing::debug!(%error, "the catalog did not take a change that this node's files demand");
        }
        submitted
    }

    fn has_had_users(&self) -> bool {
        self.handles.groups.catalog().replica().with_catalog(Catalog::has_had_users)
    }

    async fn wait_for(&self, is_met: impl Fn(&Catalog) -> bool) {
        let replica = self.handles.groups.catalog().replica();
        let mut applied = replica.applied_index();
        while !replica.with_catalog(&is_met) {
            if applied.changed().await.is_err() {
                // The node is stopping.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Runs work on files off the async threads.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Env) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let env = self.env.clone();
        let done = tasks::spawn_blocking(move || work(&env)).await.map_err(|error| error.to_string())?;
        done.map_err(|error| error.to_string())
    }
}

/// A cluster without users has no names to hide.
fn lacks_decoy_secret(catalog: &Catalog) -> bool {
    catalog.feature_level() >= FeatureLevel::LOGIN_RECORDS
        && catalog.has_had_users()
        && catalog.access().decoy_secret().is_none()
}
