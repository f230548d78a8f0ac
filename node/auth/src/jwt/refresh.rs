//! Keeps the keys of an issuer current, and the last ones on disk. While the issuer is down, the known keys stay.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use ring::digest::{SHA256, digest};
use skein_node_config::IssuerConfig;
use skein_node_env::{Env, disk, tasks, watches::ReadWatch as _};
use tokio::{
    sync::{Notify, watch},
    time,
};

use super::{
    discovery::{Discovery, FETCH_TIMEOUT},
    key_set::{self, KeySet, LoadedKeys},
};

/// How long a key may stay valid after the issuer has withdrawn it.
const REFRESH_EVERY: Duration = Duration::from_mins(5);

/// The pause after a fetch has failed.
const RETRY_AFTER: Duration = Duration::from_secs(15);

/// The least time between two fetches. Anybody can ask for one, with a JWT that names an unknown key.
const PAUSE_MIN: Duration = Duration::from_secs(3);

/// Asks for a fetch before its time.
pub(super) struct Refresh {
    wanted: Arc<Notify>,
    progress: watch::Receiver<Progress>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    begun_count: u64,
    ended_count: u64,
    has_failed: bool,
}

pub(super) struct Refresher {
    discovery: Discovery,
    keys: KeySet,
    env: Env,
    file_name: String,
    /// The text of that file.
    saved: Option<String>,
    wanted: Arc<Notify>,
    progress: watch::Sender<Progress>,
}

impl Refresh {
    /// Returns whether the keys have been fetched since this call. Does not wait for an issuer that has just failed.
    pub(super) async fn now(&self) -> bool {
        let before = *self.progress.current();
        self.wanted.notify_one();
        if before.has_failed {
            return false;
        }
        let mut progress = self.progress.clone();
        // A fetch that is under way may have missed a new key, unless it is the first.
        let too_early = if before.ended_count == 0 { 0 } else { before.begun_count };
        let ended = progress.wait_for(|now| now.ended_count > too_early || now.has_failed);
        matches!(time::timeout(PAUSE_MIN + FETCH_TIMEOUT, ended).await, Ok(Ok(now)) if !now.has_failed)
    }
}

impl Refresher {
    /// Reads the saved keys into `keys`, which blocks. Calls nobody yet.
    pub(super) fn open(env: &Env, config: &IssuerConfig, keys: &KeySet) -> Result<(Self, Refresh), String> {
        let mut file_name = String::new();
        for byte in &digest(&SHA256, config.url.as_bytes()).as_ref()[..16] {
            let _ = write!(file_name, "{byte:02x}");
        }
        file_name.push_str(".json");
        // A file that is missing or damaged is replaced by the first fetch.
        let saved = disk::read_text_from(env.disk().as_ref(), &config.keys_dir.join(&file_name)).ok();
        keys.replace(
            saved.as_ref().and_then(|text| key_set::parse(text.as_bytes()).ok()).unwrap_or_default(),
        );
        let (wanted, progress) = (Arc::<Notify>::default(), watch::Sender::default());
        let refresh = Refresh { wanted: Arc::clone(&wanted), progress: progress.subscribe() };
        let (discovery, env) = (Discovery::new(env, config)?, env.clone());
        Ok((Self { discovery, keys: keys.clone(), env, file_name, saved, wanted, progress }, refresh))
    }

    /// Fetches the keys now and again, for as long as the future is polled.
    pub(super) async fn run(mut self) {
        loop {
            self.progress.send_modify(|progress| progress.begun_count += 1);
            let (loaded, text) = match Box::pin(self.discovery.fetch_keys()).await {
                Ok((loaded, text)) => (loaded, Some(text)),
                Err(error) => {
                    let keys = self.keys.keys();
                    let effect =
                        if keys.is_empty() { "none is known yet" } else { "the known ones stay valid" };
                    (
                        LoadedKeys {
                            keys,
                            fault: Some(format!("they cannot be fetched, and {effect}: {error}")),
                        },
                        None,
                    )
                }
            };
            self.keys.replace(loaded);
            let has_failed = text.is_none();
            self.progress
                .send_modify(|now| *now = Progress { ended_count: now.begun_count, has_failed, ..*now });
            if let Some(text) = text.filter(|text| self.saved.as_ref() != Some(text)) {
                self.save(text).await;
            }
            time::sleep(PAUSE_MIN).await;
            let _ =
                time::timeout(if has_failed { RETRY_AFTER } else { REFRESH_EVERY }, self.wanted.notified())
                    .await;
            if has_failed {
                self.reload_cas().await;
            }
        }
    }

    /// The issuer may have a new CA. If the file cannot be used now, the earlier CAs stay.
    async fn reload_cas(&mut self) {
        let (env, config) = (self.env.clone(), self.discovery.config.clone());
        if let Ok(Ok(discovery)) = tasks::spawn_blocking(move || Discovery::new(&env, &config)).await {
            self.discovery = discovery;
        }
    }

    async fn save(&mut self, text: String) {
        let (disk, dir, name) =
            (Arc::clone(self.env.disk()), self.discovery.config.keys_dir.clone(), self.file_name.clone());
        let write = move || {
            disk.create_private_dir(&dir)?;
            disk::replace_text(disk.as_ref(), &dir, &name, &text).map(|()| text)
        };
        match tasks::spawn_blocking(write).await {
            Ok(Ok(text)) => self.saved = Some(text),
            Ok(Err(error)) => {
                tracing::warn!(dir = ?self.discovery.config.keys_dir, %error, "the keys of an issuer cannot be saved");
            }
            // The runtime is stopping.
            Err(_) => {}
        }
    }
}
