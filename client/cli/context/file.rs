//! The file of saved connections. It holds secrets, so only its owner may read it.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{self, Path, PathBuf},
};

use anyhow::{Context as _, anyhow};
use serde::{Deserialize, Serialize};
use skein_client::{ConnectOptions, Secret};

use crate::login::SignOn;

/// All saved connections, and the one that is used unless another is named.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    pub(super) current: Option<String>,
    contexts: BTreeMap<String, Saved>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Saved {
    servers: Vec<String>,
    only_given_servers: bool,
    tls: bool,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    tls_server_name: Option<String>,
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
    namespace: Option<String>,
    sign_on: Option<SignOn>,
}

/// The contexts while no other command can change them.
pub(crate) struct LockedContexts {
    pub(crate) contexts: Contexts,
    path: PathBuf,
    dir: File,
}

impl LockedContexts {
    /// Replaces the file atomically, and unlocks it.
    pub(crate) fn save(self) -> anyhow::Result<()> {
        let text = toml::to_string(&self.contexts).with_context(|| cannot_write(&self.path))?;
        replace(&self.path, &text)
            .and_then(|()| self.dir.sync_all())
            .with_context(|| cannot_write(&self.path))
    }
}

impl Contexts {
    /// Reads the file. Without one, there are no contexts.
    pub(crate) fn load() -> anyhow::Result<Self> {
        location().map_or_else(|| Ok(Self::default()), |path| Self::read(&path))
    }

    /// Changes the file atomically. A lock serialises concurrent commands.
    pub(crate) fn change(change: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut locked = Self::lock()?;
        change(&mut locked.contexts)?;
        locked.save()
    }

    /// Waits for the file's lock, and reads it.
    pub(crate) fn lock() -> anyhow::Result<LockedContexts> {
        let path = location()
            .context("there is no home directory; set SKEIN_CONTEXTS_FILE to a file for the contexts")?;
        // Resolve a symbolic link, so that its target is replaced and not the link.
        let path = fs::canonicalize(&path).or_else(|_| path::absolute(&path))?;
        let dir = lock_parent(&path).with_context(|| cannot_write(&path))?;
        Ok(LockedContexts { contexts: Self::read(&path)?, path, dir })
    }

    pub(crate) fn current(&self) -> Option<&str> {
        self.current.as_deref()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.contexts.keys().map(String::as_str)
    }

    pub(crate) fn get(&self, name: &str) -> anyhow::Result<ConnectOptions> {
        let saved = self.contexts.get(name).cloned();
        let saved =
            saved.with_context(|| format!("there is no context {name:?}; see `skein context list`"))?;
        let mut options = ConnectOptions::default();
        (options.servers, options.only_given_servers) = (saved.servers, saved.only_given_servers);
        (options.tls, options.tls_server_name) = (saved.tls, saved.tls_server_name);
        (options.ca, options.cert, options.key) = (saved.ca, saved.cert, saved.key);
        (options.user, options.namespace) = (saved.user, saved.namespace);
        let token = saved.sign_on.and_then(|sign_on| sign_on.jwt()).or(saved.token);
        (options.password, options.token) = (saved.password.map(Secret::from), token.map(Secret::from));
        Ok(options)
    }

    pub(crate) fn sign_on(&self, name: &str) -> Option<&SignOn> {
        self.contexts.get(name)?.sign_on.as_ref()
    }

    pub(crate) fn set_sign_on(&mut self, name: &str, sign_on: SignOn) {
        self.contexts.entry(name.to_owned()).or_default().sign_on = Some(sign_on);
    }

    /// Saves a connection, with absolute paths.
    pub(super) fn insert(&mut self, name: &str, options: ConnectOptions) -> io::Result<()> {
        let absolute = |path: Option<PathBuf>| path.map(path::absolute).transpose();
        let exposed = |secret: Option<Secret>| secret.map(|secret| secret.expose().to_owned());
        let saved = Saved {
            servers: options.servers,
            only_given_servers: options.only_given_servers,
            tls: options.tls,
            ca: absolute(options.ca)?,
            cert: absolute(options.cert)?,
            key: absolute(options.key)?,
            tls_server_name: options.tls_server_name,
            user: options.user,
            password: exposed(options.password),
            token: exposed(options.token),
            namespace: options.namespace,
            sign_on: None,
        };
        self.contexts.insert(name.to_owned(), saved);
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.contexts.remove(name);
        self.current.take_if(|current| current == name);
    }

    fn read(path: &Path) -> anyhow::Result<Self> {
        // `exists` is also false for a home directory that this user may not enter, as after sudo.
        if !path.exists() {
            return Ok(Self::default());
        }
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        // The parser's error quotes the line, which may hold a secret.
        toml::from_str(&text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1;
            anyhow!("line {line} of {} is malformed; correct it, or delete the file", path.display())
        })
    }
}

fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

fn location() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable("SKEIN_CONTEXTS_FILE").or_else(|| Some(home?.join("skein/contexts.toml")))
}

/// Creates and locks the directory of a file. The file itself is replaced, so locking it would have no effect.
fn lock_parent(path: &Path) -> io::Result<File> {
    let parent = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    let dir = File::open(parent)?;
    dir.lock()?;
    Ok(dir)
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let new = path.with_added_extension(format!("{:016x}", rand::random::<u64>()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    written.and_then(|()| fs::rename(&new, path)).inspect_err(|_| drop(fs::remove_file(&new)))
}
