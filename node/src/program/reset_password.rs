//! `skein-node reset-password`: makes a user an administrator with a new password, through the data directory of a
//! running node.

use std::{
    fs::{self, OpenOptions},
    io::{self, Read as _, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use skein_node_auth::{
    self as auth,
    recovery::{self, INITIAL_ADMIN, ResetFile, ResetRequest},
};
use skein_node_config::NodeConfig;
use skein_node_env::Env;
use skein_proto::{
    ids::NodeId,
    limits::{self, NAME_BYTES_MAX, PASSWORD_BYTES_MAX},
};
use tokio::time;

/// How often to check whether the node is done.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// How long a request is valid after its command has stopped waiting. Only an interrupted command leaves one behind.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);

/// What `skein-node reset-password` takes.
#[derive(clap::Args)]
pub struct ResetPasswordOptions {
    /// The configuration of a node that runs on this machine.
    #[arg(long, value_name = "FILE", required_unless_present = "data_dir", conflicts_with = "data_dir")]
    config: Option<PathBuf>,
    /// The number of that node, if nodes share a configuration that does not say it.
    #[arg(long, value_name = "ID", env = "SKEIN_NODE_ID")]
    node_id: Option<u64>,
    /// The data_dir of that node, instead of its configuration.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The user, who is created if there is none of this name.
    #[arg(long, value_name = "NAME", default_value = INITIAL_ADMIN)]
    user: String,
    /// Read the new password from standard input. Otherwise one is generated and printed.
    #[arg(long)]
    password_stdin: bool,
    /// How long to wait for the node.
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Leaves a request in a node's data directory, and waits until the node has carried it out.
///
/// # Errors
/// When the request cannot be written, and when the node does not carry it out in time.
pub fn reset_password(options: &ResetPasswordOptions) -> anyhow::Result<()> {
    let (env, user) = (Env::real(), &options.user);
    ensure!(
        limits::is_valid_user_name(user),
        "--user needs 1 to {NAME_BYTES_MAX} bytes without control characters or a colon"
    );
    let dir = match (&options.data_dir, &options.config) {
        (Some(dir), _) => dir.clone(),
        (None, Some(config)) => NodeConfig::load(config, options.node_id.map(NodeId::new))?.base.data_dir,
        (None, None) => bail!("give --config or --data-dir"),
    };
    check_running(&env, &dir)?;
    let password = if options.password_stdin { read_stdin()? } else { env.random().name() };
    let verifier = auth::hash_password(env.random(), &password);
    let valid_ms = options.timeout.saturating_add(EXPIRY_MARGIN).as_millis();
    let expires_at_ms = env.clock().wall_ms().saturating_add(valid_ms.try_into().unwrap_or(u64::MAX));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.context("the async runtime does not start")?;
    let file = ResetFile::new(&env, &dir);
    write(&dir, &file, &ResetRequest { user: user.clone(), password: verifier, expires_at_ms })
        .with_context(|| format!("cannot write into {}; run this as its owner, or as root", dir.display()))?;
    runtime.block_on(wait_done(&env, &file, options.timeout))?;
    // The node also deletes a request that has expired, as while this process was suspended.
    ensure!(env.clock().wall_ms() < expires_at_ms, "the request may have expired; run this again");
    let shown = if options.password_stdin { String::new() } else { format!(":\n{password}") };
    writeln!(io::stdout(), "user {user:?} is an administrator, with a new password{shown}")
        .context("cannot print")
}

fn check_running(env: &Env, dir: &Path) -> anyhow::Result<()> {
    let (log, shown) = (dir.join("log"), dir.display());
    let names = env.disk().list(&log).with_context(|| {
        format!("{shown} has no log that can be read; name the data_dir of a node, and run this as its owner")
    })?;
    // Locking would create the file, perhaps with an owner that shuts the node out.
    let is_running = names.iter().any(|name| name == "lock")
        && env
            .disk()
            .lock_dir(&log)
            .with_context(|| format!("cannot use {shown}; run this as its owner"))?
            .is_none();
    ensure!(is_running, "no node runs in {shown}; start it first");
    Ok(())
}

fn read_stdin() -> anyhow::Result<String> {
    let mut text = String::new();
    // Enough to tell that a password is too long.
    let mut input = io::stdin().take(2 * PASSWORD_BYTES_MAX as u64);
    input.read_to_string(&mut text).context("the password cannot be read")?;
    Ok(recovery::password_in(&text)?.to_owned())
}

/// Writes a request that only the directory's owner can read, and that appears whole.
#[expect(clippy::disallowed_methods, reason = "sets a mode and an owner, which a node's disk does not know")]
fn write(dir: &Path, file: &ResetFile, request: &ResetRequest) -> io::Result<()> {
    let (owner, partial) = (fs::metadata(dir)?, file.path().with_extension("partial"));
    let mut new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
    let mut finish = || {
        if new.metadata()?.uid() != owner.uid() && rustix::process::geteuid().is_root() {
            fchown(&new, Some(owner.uid()), Some(owner.gid()))?;
        }
        new.write_all(request.to_text().as_bytes())?;
        fs::rename(&partial, file.path())
    };
    finish().inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Waits until the node has deleted the request, and withdraws it otherwise.
async fn wait_done(env: &Env, file: &ResetFile, timeout: Duration) -> anyhow::Result<()> {
    let is_gone = |file: &ResetFile| matches!(file.path().try_exists(), Ok(false));
    let done = async {
        // In the order of the node's steps, so that a request is not missed while it is renamed.
        while !(is_gone(file) && is_gone(&file.taken())) {
            time::sleep(POLL_EVERY).await;
        }
    };
    if time::timeout(timeout, done).await.is_ok() {
        return Ok(());
    }
    let timeout = humantime::format_duration(timeout);
    if file.remove(env).is_ok() {
        bail!(
            "the node did not take the request within {timeout}, and nothing was changed; it needs a quorum of nodes \
             and feature level 3, and its log says what is missing"
        );
    }
    if file.taken().remove(env).is_ok() || !(is_gone(file) && is_gone(&file.taken())) {
        bail!(
            "the node took the request, but did not finish it within {timeout}: the password may have been changed or \
             not; see the node's log, and run this again"
        );
    }
    Ok(())
}
