//! `skein-node dump`: checks and shows everything that a stopped node has on disk, and never writes to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    slice,
    sync::Arc,
};

use anyhow::{Context as _, anyhow, bail};
use skein_proto::ids::ShardId;

use crate::{
    checkpoint::Checkpoints,
    disk::{Disk, RealDisk},
    log::{self, Inspection, RecordReport, SegmentReport, ShardReport},
    raft::SavedStates,
};

mod print;

const REBUILT: &str = "a node that starts on this rebuilds its state from the other replicas, if it has any";

/// What `skein-node dump` takes.
#[derive(clap::Args)]
pub struct DumpOptions {
    /// The data_dir of a node that does not run.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Show every record.
    #[arg(long)]
    records: bool,
    /// Only this segment's records.
    #[arg(long, value_name = "NUMBER", requires = "records")]
    segment: Option<u64>,
    /// Only this shard's records.
    #[arg(long, value_name = "SHARD", requires = "records")]
    shard: Option<u32>,
    /// Print JSON, one object.
    #[arg(long, conflicts_with = "records")]
    json: bool,
}

/// Reads a node's log and checkpoints, and prints what is in them and what is wrong with them.
///
/// # Errors
/// When the directory cannot be read or is in use, and when something in it is damaged.
pub fn dump(options: &DumpOptions) -> anyhow::Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let dir = &options.dir;
    let log_dir = dir.join("log");
    let names = disk.list(&log_dir).with_context(|| {
        format!("{} has no log that can be read; name the data_dir of a node", dir.display())
    })?;
    let _locked = lock(disk.as_ref(), dir, &names)?;
    let mut out = io::stdout().lock();
    let (inspection, stored_bytes) = show_records(options, disk, &log_dir, &mut out)?;
    let states = saved_states(dir, &inspection);
    let report = Report { inspection: &inspection, stored_bytes, states: states.as_ref() };
    let shown = match options.json {
        true => print::json(&mut out, &report),
        false => print::text(&mut out, &report),
    };
    unless_nobody_reads(shown)?;
    verdict(&report)
}

/// Reads the whole log, and prints the records that are asked for. Also returns how many bytes of payload each shard
/// has.
fn show_records(
    options: &DumpOptions,
    disk: Arc<dyn Disk>,
    log_dir: &Path,
    out: &mut dyn io::Write,
) -> anyhow::Result<(Inspection, BTreeMap<ShardId, u64>)> {
    let mut shown = if options.records { print::record_header(out) } else { Ok(()) };
    let mut stored_bytes = BTreeMap::<ShardId, u64>::new();
    let mut on_record = |record: RecordReport| {
        *stored_bytes.entry(record.shard).or_default() += record.payload_bytes as u64;
        let is_wanted = options.segment.is_none_or(|number| record.segment.get() == number)
            && options.shard.is_none_or(|shard| record.shard.get() == shard);
        if options.records && is_wanted && shown.is_ok() {
            shown = print::record(out, &record);
        }
    };
    let inspection = log::inspect(disk, log_dir, &mut on_record)?;
    unless_nobody_reads(shown)?;
    Ok((inspection, stored_bytes))
}

/// Ignores a broken pipe: a reader of only the first lines, such as `head`, has seen enough.
fn unless_nobody_reads(shown: io::Result<()>) -> anyhow::Result<()> {
    match shown {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context("cannot print"),
        _ => Ok(()),
    }
}

/// The data to print.
struct Report<'a> {
    inspection: &'a Inspection,
    /// The payload bytes of each shard's records, in all segments.
    stored_bytes: BTreeMap<ShardId, u64>,
    states: Result<&'a SavedStates, &'a anyhow::Error>,
}

impl Report<'_> {
    /// Returns how many bytes of a segment's messages are still needed. Raft's entries count whole.
    fn live_bytes(&self, segment: &SegmentReport) -> Option<u64> {
        let states = self.states.ok()?;
        let live = segment.shards.iter().map(|share| states.live_bytes(share.shard, &share.entries));
        Some(live.sum())
    }

    /// Returns how many bytes of a shard's messages are still needed, in all segments, as of the shard's checkpoint.
    fn shard_live_bytes(&self, shard: ShardId) -> Option<u64> {
        let states = self.states.ok()?;
        states.applied_index(shard).map(|_| states.live_bytes(shard, slice::from_ref(&(0..u64::MAX))))
    }

    fn shard_stored_bytes(&self, shard: ShardId) -> u64 {
        self.stored_bytes.get(&shard).copied().unwrap_or_default()
    }
}

/// Locks the log, which a running node has locked. Without a lock file, no node ever ran here.
fn lock(disk: &dyn Disk, dir: &Path, names: &[String]) -> anyhow::Result<Option<crate::disk::DirLock>> {
    if !names.iter().any(|name| name == "lock") {
        return Ok(None);
    }
    match disk.lock_dir(&dir.join("log")).context("the log's directory cannot be locked")? {
        Some(lock) => Ok(Some(lock)),
        None => bail!("{} is in use by a running node; stop it first", dir.display()),
    }
}

/// Reads the checkpoints from a copy, since the store writes when it is opened.
fn saved_states(dir: &Path, inspection: &Inspection) -> anyhow::Result<SavedStates> {
    let copy = std::env::temp_dir().join(format!("skein-dump-{:016x}", crate::random::Random::real().u64()));
    let store = dir.join("checkpoint");
    // A node that finds no store begins with an empty one.
    let copied = store.try_exists().and_then(|exists| if exists { copy_dir(&store, &copy) } else { Ok(()) });
    // sled panics on damage, which is reported like any other.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !Checkpoints::is_panic_caught() {
            report(panic);
        }
    }));
    let loaded = copied
        .context("the checkpoints cannot be copied")
        .and_then(|()| Ok(SavedStates::load(&copy, shards(inspection).into_iter())?));
    // Leftovers of the copy do no harm.
    let _ = fs::remove_dir_all(&copy);
    loaded
}

fn shards(inspection: &Inspection) -> BTreeSet<ShardId> {
    let in_segments = inspection.segments.iter().flat_map(|segment| &segment.shards);
    let known = inspection.shards.iter().flatten().map(|report| report.shard);
    in_segments.map(|share| share.shard).chain(known).collect()
}

#[expect(clippy::disallowed_methods, reason = "copies a stopped node's files, as a person would")]
fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    // The catalog has password verifiers and join tokens, and the copy is in a directory that all users share.
    fs::DirBuilder::new().mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// Returns an error if something is damaged: it is printed last, and decides the exit code.
fn verdict(Report { inspection, states, .. }: &Report<'_>) -> anyhow::Result<()> {
    let shards =
        inspection.shards.as_ref().map_err(|error| anyhow!("a node would not start on this: {error}"))?;
    let states = states.map_err(|error| anyhow!("the checkpoints cannot be used: {error:#}; {REBUILT}"))?;
    for ShardReport { shard, state, .. } in shards {
        if state.purged.map(|purged| purged.index) > states.applied_index(*shard) {
            bail!(
                "the checkpoint of shard {shard} is missing, or older than the beginning of its log; {REBUILT}"
            );
        }
    }
    let faults: usize = inspection.segments.iter().map(|segment| segment.faults.len()).sum();
    match faults {
        0 => Ok(()),
        count => bail!("{count} faults; a node that starts on this fetches from its peers what it lacks"),
    }
}
