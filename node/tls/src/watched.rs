//! Files that are put into use when they change, while the node runs. Connections that are open stay as they are.

use std::{
    io,
    path::Path,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use skein_node_env::{
    Env,
    clock::Clock,
    disk::{self, Access, Disk},
    tasks,
};
use tokio::time::{self, Instant};

use super::TlsError;

/// How often the files are read. They are a few KiB in the page cache.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Changed files are used once they have stayed the same for this long: they are written one after the other, and a
/// bundle that is half written may be valid.
const SETTLE: Duration = Duration::from_millis(200);

/// How often to repeat that a certificate is about to expire.
const WARN_EVERY: Duration = Duration::from_secs(3_600);

/// Several times the bundle of all public CAs.
const FILE_BYTES_MAX: usize = 1 << 20;

/// The bytes of each file. Contents are compared, not times: Kubernetes swaps a link to their directory.
type Contents = Vec<Vec<u8>>;

/// A set of files that must fit together.
pub(super) trait FileSet: Send + Sync + 'static {
    /// The checked form of their contents.
    type Loaded: Send + Sync + 'static;

    /// Returns each file with the setting that names it.
    fn files(&self) -> Vec<(&'static str, &Path)>;

    /// Returns the files that other users of the machine should not be able to read.
    fn private_keys(&self) -> Vec<&Path>;

    /// Checks the files, which are in the order of [`Self::files`]. `current` is `None` at the start.
    fn load(
        &self,
        files: &[File<'_>],
        clock: &Clock,
        current: Option<&Self::Loaded>,
    ) -> Result<Self::Loaded, TlsError>;

    /// Returns a sentence for each file with a certificate that has expired, or does so soon.
    fn expiry_warnings(&self, loaded: &Self::Loaded, now_s: u64) -> Vec<String>;
}

/// A file that has been read.
pub(super) struct File<'a> {
    setting: &'static str,
    pub(super) path: &'a Path,
    pub(super) bytes: &'a [u8],
}

/// A set of files, and its latest contents that were accepted.
pub(super) struct Watched<S: FileSet> {
    pub(super) set: S,
    env: Env,
    current: RwLock<(Contents, Arc<S::Loaded>)>,
    reload_failures: AtomicU64,
}

/// Follows a set of files.
pub(super) struct Reloader<S: FileSet> {
    watched: Arc<Watched<S>>,
    /// The last read that was refused, so that it is logged and counted once.
    refused: Option<Result<Contents, TlsError>>,
}

impl File<'_> {
    pub(super) fn error(&self, problem: impl std::fmt::Display) -> TlsError {
        TlsError::new(self.setting, self.path, problem)
    }
}

impl<S: FileSet> Watched<S> {
    /// Reads and checks the files. Blocks while it reads.
    pub(super) fn load(env: &Env, set: S) -> Result<Arc<Self>, TlsError> {
        let contents = read_all(env, &set)?;
        let loaded = Arc::new(check(env, &set, &contents, None)?);
        let current = RwLock::new((contents, loaded));
        Ok(Arc::new(Self { set, env: env.clone(), current, reload_failures: AtomicU64::new(0) }))
    }

    pub(super) fn current(&self) -> Arc<S::Loaded> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner).1)
    }

    pub(super) const fn clock(&self) -> &Clock {
        self.env.clock()
    }

    pub(super) fn expiry_warnings(&self) -> Vec<String> {
        self.set.expiry_warnings(&self.current(), self.clock().wall_ms() / 1_000)
    }

    pub(super) fn reload_failures(&self) -> u64 {
        self.reload_failures.load(Ordering::Relaxed)
    }

    fn has(&self, contents: &Contents) -> bool {
        self.current.read().unwrap_or_else(PoisonError::into_inner).0 == *contents
    }

    fn replace(&self, contents: Contents) -> Result<(), TlsError> {
        let loaded = Arc::new(check(&self.env, &self.set, &contents, Some(&self.current()))?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = (contents, loaded);
        Ok(())
    }
}

impl<S: FileSet> Reloader<S> {
    pub(super) fn new(watched: &Arc<Watched<S>>) -> Self {
        Self { watched: Arc::clone(watched), refused: None }
    }

    /// Puts changed files into use, and warns of expiry, for as long as the future is polled.
    pub(super) async fn run(mut self) {
        self.warn_of_open_keys();
        let mut warned_at = None;
        loop {
            if warned_at.is_none_or(|at: Instant| at.elapsed() >= WARN_EVERY) {
                warned_at = Some(Instant::now());
                for warning in self.watched.expiry_warnings() {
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
        if read.as_ref().is_ok_and(|contents| self.watched.has(contents)) {
            self.refused = None;
            return false;
        }
        time::sleep(SETTLE).await;
        if self.read().await.as_ref() != Some(&read) {
            return false;
        }
        // Refused files are tried again: a certificate may be valid only from a moment later on.
        match read.clone().and_then(|contents| self.watched.replace(contents)) {
            Ok(()) => {
                self.refused = None;
                let file = self.watched.set.files()[0].1.display();
                tracing::info!(%file, "the TLS files have changed; new connections use them");
                self.warn_of_open_keys();
                true
            }
            Err(error) => {
                if self.refused.as_ref() != Some(&read) {
                    self.refused = Some(read);
                    self.watched.reload_failures.fetch_add(1, Ordering::Relaxed);
                    tracing::error!(%error, "the changed TLS files are refused; the node keeps those that it has");
                }
                false
            }
        }
    }

    /// `None` if the runtime is stopping.
    async fn read(&self) -> Option<Result<Contents, TlsError>> {
        let watched = Arc::clone(&self.watched);
        tasks::spawn_blocking(move || read_all(&watched.env, &watched.set)).await.ok()
    }

    fn warn_of_open_keys(&self) {
        let watched = Arc::clone(&self.watched);
        tasks::spawn_blocking(move || {
            for path in
                watched.set.private_keys().into_iter().filter(|path| disk::is_readable_by_others(path))
            {
                let file = path.display();
                tracing::warn!(%file, "every user of this machine can read a private key; chmod 600 it");
            }
        });
    }
}

fn check<S: FileSet>(
    env: &Env,
    set: &S,
    contents: &Contents,
    current: Option<&S::Loaded>,
) -> Result<S::Loaded, TlsError> {
    let files = set.files().into_iter().zip(contents);
    let files: Vec<_> = files.map(|((setting, path), bytes)| File { setting, path, bytes }).collect();
    set.load(&files, env.clock(), current)
}

fn read_all(env: &Env, set: &impl FileSet) -> Result<Contents, TlsError> {
    let named = |(setting, path)| {
        read(env.disk().as_ref(), path)
            .map_err(|error| TlsError::new(setting, path, format!("cannot be read: {error}")))
    };
    set.files().into_iter().map(named).collect()
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Access::Read)?;
    let length = usize::try_from(file.bytes()?).ok().filter(|length| *length <= FILE_BYTES_MAX);
    let mut bytes = vec![0; length.ok_or_else(|| io::Error::other("it is larger than 1 MiB"))?];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}
