//! `skein-node dump`: checks and shows everything that a stopped node has on disk, and never writes to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    slice,
    sync::Arc,
};

use anyhow::{Context as _, anyhow, bail};
use skein_node_env::disk::{Disk, RealDisk};
use skein_node_raft::SavedStates;
use skein_node_storage::log::{self, Inspection, RecordReport, SegmentReport, ShardReport, ShardShare};
use skein_proto::ids::ShardId;

use super::stopped::{self, ScratchDir};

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
    let _locked = stopped::lock(dir)?;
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
    /// Returns how many bytes of a segment's messages are still needed, as of the checkpoints. Unknown while a shard
    /// with entries in it has none.
    fn live_bytes(&self, segment: &SegmentReport) -> Option<u64> {
        let states = self.states.ok()?;
        let with_messages = segment.shards.iter().filter(|share| share.shard != ShardId::CATALOG);
        let live = |share: &ShardShare| {
            states.applied_index(share.shard).map(|_| states.live_bytes(share.shard, &share.entries))
        };
        with_messages.map(live).sum()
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

fn saved_states(dir: &Path, inspection: &Inspection) -> anyhow::Result<SavedStates> {
    let copy = ScratchDir::with_checkpoints_of(dir)?;
    Ok(SavedStates::load(copy.path(), shards(inspection).into_iter())?)
}

fn shards(inspection: &Inspection) -> BTreeSet<ShardId> {
    let in_segments = inspection.segments.iter().flat_map(|segment| &segment.shards);
    let known = inspection.shards.iter().flatten().map(|report| report.shard);
    in_segments.map(|share| share.shard).chain(known).collect()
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
