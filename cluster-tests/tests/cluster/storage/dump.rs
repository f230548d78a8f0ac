//! Tests `skein-node dump` on a stopped node's data: it tells intact data from damaged, and changes no byte.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skein_client::{Message, NewUser, QueueSettings};
use skein_cluster_tests::{
    cluster::Setup,
    faults::damage::{self, Place},
    process::node_binary,
    scenario, wait,
};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Within this time, so much is published that the node saves a checkpoint: four segments.
const LOAD_LIMIT: Duration = Duration::from_secs(45);

/// The size of a body: so large that damage hits one.
const BODY_BYTES: usize = 500_000;

const QUEUE: &str = "orders";

/// A user whose records are in the log and in the checkpoint. None of them may be printed.
const USER: &str = "somebody";

/// The contents of a directory: when each file was changed last, and its bytes.
type Contents = BTreeMap<PathBuf, (SystemTime, Vec<u8>)>;

fn contents(dir: &Path) -> Result<Contents> {
    let mut contents = Contents::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            contents.extend(self::contents(&path)?);
        } else {
            let file = (fs::metadata(&path)?.modified()?, fs::read(&path)?);
            contents.insert(path, file);
        }
    }
    Ok(contents)
}

/// Runs the command. It may write to `temporary`, and must have cleared it in the end.
fn dump(dir: &Path, options: &[&str], temporary: &Path) -> Result<Output> {
    let mut command = Command::new(node_binary()?);
    let output = command.arg("dump").arg(dir).args(options).env("TMPDIR", temporary).output()?;
    ensure!(fs::read_dir(temporary)?.next().is_none(), "it left something in the temporary directory");
    Ok(output)
}

/// Runs [`dump`] on a directory that must be the same afterwards. Returns whether it succeeded, and what it printed.
fn dump_unchanged(dir: &Path, options: &[&str], temporary: &Path) -> Result<(bool, String, String)> {
    let before = contents(dir)?;
    let output = dump(dir, options, temporary)?;
    let after = contents(dir)?;
    let is_changed = |path: &&PathBuf| before.get(*path) != after.get(*path);
    let changed: Vec<_> = before.keys().chain(after.keys()).filter(is_changed).collect();
    ensure!(changed.is_empty(), "dump {options:?} wrote to {changed:?}");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).context("it prints text");
    let (printed, said) = (text(output.stdout)?, text(output.stderr)?);
    ensure!(!printed.contains(USER) && !said.contains(USER), "it prints a user's record: {printed}\n{said}");
    Ok((output.status.success(), printed, said))
}

#[tokio::test]
async fn a_dump_tells_sound_from_damaged_and_writes_nothing() {
    let settings = "[log]\nsegment_bytes = 16777216\n".to_owned();
    let setup = Setup { node_count: 1, shards: 1, settings, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let temporary = tempfile::tempdir()?;
        let temporary = temporary.path();
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        client.create_user(NewUser::new(USER).password("a password")).await?;
        let mut sent_count = 0;
        wait::until("a checkpoint that has messages", LOAD_LIMIT, async || {
            client.send(QUEUE, vec![Message::new(vec![7; BODY_BYTES])]).await?;
            sent_count += 1;
            let pages = scenario.cluster.metric(1, "skein_page_memory_bytes").await?;
            ensure!(pages > 0, "there is none yet");
            // Raft purges entries once a checkpoint covers them.
            let in_log = scenario.cluster.metric(1, "skein_log_entries").await?;
            ensure!(in_log < sent_count, "the log still begins at its beginning");
            Ok(())
        })
        .await?;
        let dir = scenario.cluster.data_dir(1)?;
        for part in ["log", "checkpoint"] {
            ensure!(
                fs::metadata(dir.join(part))?.mode() & 0o077 == 0,
                "others can read the verifiers in {part}"
            );
        }
        let in_use = dump(&dir, &[], temporary)?;
        let said = String::from_utf8_lossy(&in_use.stderr).into_owned();
        ensure!(!in_use.status.success() && said.contains("in use by a running node"), "{said}");

        scenario.cluster.terminate(1).await?;
        let (is_sound, text, said) = dump_unchanged(&dir, &[], temporary)?;
        ensure!(is_sound && text.contains("SEGMENT") && text.contains("SHARD"), "{text}\n{said}");
        let (is_sound, json, said) = dump_unchanged(&dir, &["--json"], temporary)?;
        ensure!(is_sound, "{said}");
        let json: Value = serde_json::from_str(&json)?;
        let shard = json["shards"].as_array().and_then(|shards| shards.last()).context("there is a shard")?;
        let bytes = |what: &str| shard[what].as_u64().with_context(|| format!("{what} of {shard}"));
        let (stored, live) = (bytes("stored_bytes")?, bytes("live_bytes")?);
        // No message was acked; messages that came after the checkpoint are not counted.
        ensure!(stored / 2 < live && live <= stored, "{live} of {stored} bytes are live");

        let (recorder, seed) = (&scenario.recorder, scenario.seed);
        let damaged = damage::flip(&scenario.cluster, recorder, 1, Place::ColdSegment, seed)?;
        ensure!(damaged, "there is nothing to damage");
        let (is_sound, text, said) = dump_unchanged(&dir, &[], temporary)?;
        ensure!(!is_sound && said.contains("fetches from its peers what it lacks"), "{text}\n{said}");
        ensure!(text.contains("is not what was written"), "{text}");

        fs::remove_dir_all(dir.join("checkpoint"))?;
        let (is_sound, text, said) = dump_unchanged(&dir, &[], temporary)?;
        ensure!(!is_sound && said.contains("the checkpoint of shard 0 is missing"), "{text}\n{said}");
        Ok(())
    })
    .await;
}
