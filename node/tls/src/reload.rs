//! Puts changed files into use while the node runs. Connections that are open stay as they are.

use std::{
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use skein_node_env::tasks;
use tokio::time::{self, Instant};

use super::{
    NodeTls, TlsError,
    credentials::Credentials,
    files::{self, Contents},
};

/// How often the files are read. They are a few KiB in the page cache.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Changed files are used once they have stayed the same for this long: they are written one after the other, and a
/// bundle that is half written may be valid.
const SETTLE: Duration = Duration::from_millis(200);

/// How often to repeat that a certificate is about to expire.
const WARN_EVERY: Duration = Duration::from_secs(3_600);

type ReadResult = Result<Contents, TlsError>;

impl NodeTls {
    /// Puts changed files into use, and warns of expiry, for as long as the future is polled.
    pub async fn watch(self) {
        Reloader::new(self).run().await;
    }
}

pub(super) struct Reloader {
    tls: NodeTls,
    /// The last read that was refused, so that it is logged and counted once.
    refused: Option<ReadResult>,
}

impl Reloader {
    pub(super) const fn new(tls: NodeTls) -> Self {
        Self { tls, refused: None }
    }

    pub(super) async fn run(mut self) {
        self.warn_of_open_keys();
        let mut warned_at = None;
        loop {
            if warned_at.is_none_or(|at: Instant| at.elapsed() >= WARN_EVERY) {
                warned_at = Some(Instant::now());
                for warning in self.tls.expiry_warnings() {
                    tracing::warn!("{warning}");
                }
            }
            time::sleep(READ_EVERY).await;
            if self.check().await {
                warned_at = None;
            }
        }
    }

    /// Reads the files. Returns whether it has put new ones into use.
    pub(super) async fn check(&mut self) -> bool {
        let Some(read) = self.read().await else { return false };
        if read.as_ref() == Ok(&self.tls.current().contents) {
            self.refused = None;
            return false;
        }
        time::sleep(SETTLE).await;
        if self.read().await.as_ref() != Some(&read) {
            return false;
        }
        // Refused files are tried again: a certificate may be valid only from a moment later on.
        match read.clone().and_then(|contents| self.load(contents)) {
            Ok(credentials) => {
                *self.tls.0.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(credentials);
                self.refused = None;
                tracing::info!("the TLS files have changed; new connections use them");
                self.warn_of_open_keys();
                true
            }
            Err(error) => {
                if self.refused.as_ref() != Some(&read) {
                    self.refused = Some(read);
                    self.tls.0.reload_failures.fetch_add(1, Ordering::Relaxed);
                    tracing::error!(%error, "the changed TLS files are refused; the node keeps those that it has");
                }
                false
            }
        }
    }

    /// `None` if the runtime is stopping.
    async fn read(&self) -> Option<ReadResult> {
        let tls = self.tls.clone();
        tasks::spawn_blocking(move || Contents::read(tls.0.env.disk().as_ref(), tls.config())).await.ok()
    }

    fn load(&self, contents: Contents) -> Result<Credentials, TlsError> {
        let (config, name) = (self.tls.config(), self.tls.name());
        let credentials = Credentials::new(contents, config, self.tls.0.env.clock())?;
        if credentials.name != *name {
            let problem = format!("names {}, and this node is {}", credentials.name.uri(), name.uri());
            return Err(TlsError::new("cert", &config.cert, problem));
        }
        Ok(credentials)
    }

    fn warn_of_open_keys(&self) {
        let tls = self.tls.clone();
        tasks::spawn_blocking(move || files::warn_of_open_keys(tls.config()));
    }
}
