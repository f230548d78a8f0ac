//! The checks of every lifetime with an archive. Images of the bucket are taken while it runs, and judged after it.

pub(crate) mod bucket;
mod image;

use std::{cell::RefCell, io, mem::ManuallyDrop, ops::Range, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use skein_client::ShardId;
use skein_node_env::{
    clock::millis,
    disk::{self, Disk as _, faulty::FaultyDisk},
};
use skein_node_service_archive::{Cut, Target};
use skein_proto::schema::broker::{GetArchiveRequest, backups_client::BackupsClient};
use tokio::time;

use self::bucket::Objects;
pub(crate) use self::image::{Image, command_env};
use crate::{
    clients::Clients,
    cluster::roster,
    observation::{Observation, ObservedCut},
    process::Process,
    system, trace,
    workloads::archived,
    world::{Fault, Kind, Work, World},
};

pub(crate) const KEY_FILE: &str = "/keys/archive.key";

/// The settings of [`Pace::Quick`]. A shard gets four bases in a window.
pub(crate) const INTERVAL: Duration = Duration::from_millis(400);
const WINDOW: Duration = Duration::from_secs(8);

/// The settings of [`Pace::Brisk`]. No shorter window is allowed with this interval.
pub(crate) const BRISK_INTERVAL: Duration = Duration::from_millis(200);
const BRISK_WINDOW: Duration = Duration::from_secs(4);

/// A node that loses its power during a call never answers it.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);

/// How many images are judged besides the last. Each costs two or three rebuilds.
const IMAGES: usize = 2;

/// A collection has stopped if nothing was deleted for this long.
const COLLECTION_TIME: Duration = Duration::from_millis(500);

/// The time limit for judging all images, in which each read takes a tick.
const JUDGING_MAX: Duration = Duration::from_mins(10);

thread_local! {
    static TAKEN: RefCell<Vec<(Duration, Objects)>> = RefCell::default();
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Pace {
    /// A lifetime has several windows.
    Quick,
    /// For the short lifetimes with a standby.
    #[value(skip)]
    Brisk,
    Default,
}

impl Pace {
    /// Returns the section of a node's configuration.
    pub(crate) fn section(self) -> String {
        let times = match self {
            Self::Quick => format!("interval_ms = {}\nwindow_s = {}", millis(INTERVAL), WINDOW.as_secs()),
            Self::Brisk => {
                format!("interval_ms = {}\nwindow_s = {}", millis(BRISK_INTERVAL), BRISK_WINDOW.as_secs())
            }
            Self::Default => String::new(),
        };
        format!("[archive]\nurl = 'file:///simulated-bucket'\nkey_file = '{KEY_FILE}'\n{times}")
    }
}

/// Returns a disk with only [`KEY_FILE`], which no fault reaches.
pub(crate) fn key_disk() -> io::Result<FaultyDisk> {
    let (files, dir) = (FaultyDisk::new(0), Path::new("/keys"));
    files.create_dir_all(dir)?;
    disk::replace_text(&files, dir, "archive.key", &format!("{}=", "A".repeat(43)))?;
    Ok(files)
}

/// Takes images until the faults end, unless the archive's workload chooses the moments.
pub(crate) async fn take_images(cx: &Clients) -> Result<()> {
    while cx.world.archive.is_some() && !cx.world.work.contains(&Work::Archive) && cx.is_running() {
        _ = time::timeout(rand::random_range(INTERVAL..WINDOW), cx.until_healed()).await;
        take_image();
    }
    Ok(())
}

pub(crate) fn take_image() {
    if bucket::cut_count() > 0 {
        TAKEN.with_borrow_mut(|taken| {
            taken.push((system::now(), bucket::with(|state| state.objects.clone())));
        });
    }
}

/// Waits until the archive is current on every node and its old cuts are gone, and takes the last image.
pub(crate) async fn until_current(cx: &Clients) -> Result<()> {
    let Some(pace) = cx.world.archive else { return Ok(()) };
    let since = system::now();
    cx.retry("the archive to be current", async || {
        for node in roster::live(cx.world.nodes) {
            let mut backups = BackupsClient::new(cx.channel(node));
            let status =
                time::timeout(ANSWER_LIMIT, backups.get_archive(GetArchiveRequest {})).await??.into_inner();
            let is_current = (since..system::now()).contains(&since_start(status.restorable_at_ms));
            ensure!(is_current && status.problem.is_empty(), "node {node}: {status:?}");
        }
        Ok(())
    })
    .await?;
    if pace == Pace::Quick {
        Box::pin(until_collected(cx)).await?;
    }
    trace::count(
        "archives current after a recovery",
        cx.faults.iter().filter(|it| it.kind == Kind::Disaster).count(),
    );
    take_image();
    Ok(())
}

/// Waits until a collection has run to its end.
///
/// The catalog's leader collects, and leaves the rest to its successor if leaders are balanced meanwhile. So a
/// collection counts only if the catalog has the same term before and after it.
async fn until_collected(cx: &Clients) -> Result<()> {
    let (mut term_before, mut since) = (None, system::now());
    cx.retry("a collection of old objects", async || {
        let term = cx.client.topology().await?.shard(ShardId::CATALOG).context("there is no catalog")?.term;
        if term_before.replace(term) != Some(term) {
            // A former leader's last request may still be in flight.
            since = system::now() + COLLECTION_TIME;
        }
        let oldest = bucket::oldest_cut_at().context("no cut is left")?;
        ensure!(oldest + WINDOW > cx.world.healed_at, "the cut from {oldest:?} is still there");
        let deleted_at = bucket::with(|state| state.deleted_at);
        let has_ended = since < deleted_at && deleted_at + COLLECTION_TIME < system::now();
        ensure!(has_ended, "none has ended in term {term}");
        Ok(())
    })
    .await
}

/// Verifies all images that were taken, and returns them in order.
pub(crate) async fn open_images() -> Result<Vec<Image>> {
    let mut images = Vec::new();
    for (at, objects) in TAKEN.take() {
        images.push(Image::open(objects).await.with_context(|| format!("the bucket at {at:?}"))?);
    }
    Ok(images)
}

/// Judges the last image, and some of the others.
pub(crate) fn judge(world: &World, faults: &[Fault]) -> Result<()> {
    let mut taken = TAKEN.take();
    let Some(last) = taken.pop() else { return Ok(()) };
    taken.shuffle(&mut rand::rng());
    taken.truncate(world.tuning.archive_images.unwrap_or(IMAGES));
    // These are never dropped, since their destructors need their runtimes.
    let process = ManuallyDrop::new(Process::new());
    let mut judging = ManuallyDrop::new(Box::pin(async {
        let remaining = last.1.clone();
        for (index, (at, objects)) in [last].into_iter().chain(taken).enumerate() {
            let image =
                judge_image(objects, index, faults).await.with_context(|| format!("the bucket at {at:?}"))?;
            trace::count("reused packs", image.reused.len());
            trace::count(
                "reused packs collected",
                image.reused.iter().filter(|it| !remaining.contains_key(*it)).count(),
            );
        }
        Ok(())
    }));
    let deadline = system::now() + JUDGING_MAX;
    loop {
        system::tick();
        ensure!(system::now() < deadline, "reading the archive hangs");
        if let Some(outcome) = process.step(judging.as_mut()) {
            return outcome;
        }
    }
}

/// Returns the period in which a cut was taken. It has all that was confirmed before, and nothing sent after.
pub(crate) fn period_of(cut: &Cut, faults: &[Fault]) -> Range<Duration> {
    let stored_at =
        |number| bucket::with(|state| state.cuts.get(&number).map_or(Duration::ZERO, |cut| cut.0));
    let (earliest, end) = (stored_at(cut.number - 1), stored_at(cut.number));
    let sets_clock =
        |fault: &Fault| !fault.clock_error().is_zero() || matches!(fault.kind, Kind::LoneClock { .. });
    let is_doubtful = faults.iter().any(|fault| sets_clock(fault) && fault.during.start <= end);
    (if is_doubtful { earliest } else { since_start(cut.time_ms) })..end
}

/// Rebuilds the newest whole cut, in turns the oldest or a drawn one, and the one after the longest pause, if any.
/// The last image has the index 0.
async fn judge_image(objects: Objects, index: usize, faults: &[Fault]) -> Result<Image> {
    let image = Image::open(objects).await?;
    let whole: Vec<_> = image.cuts.iter().filter(|cut| cut.is_whole()).collect();
    let newest = image.history.cut_at(u64::MAX, true).await?;
    ensure!(newest.as_ref() == whole.last().copied(), "{newest:?} is not the newest whole cut");
    if index == 0 {
        ensure!(newest.is_some(), "no cut is whole");
        // After a gap, a shard keeps its packs for the next base.
        let is_tidy = image.left_over.is_empty() || !image.history.oldest.is_whole();
        ensure!(is_tidy, "no cut needs these objects: {:?}", image.left_over);
        for cut in &whole {
            let (stored_at, request_count) = bucket::with(|state| state.cuts[&cut.number]);
            let (taken_at_ms, stored_at_ms) = (millis(since_start(cut.time_ms)), millis(stored_at));
            Observation::Cut(ObservedCut { taken_at_ms, stored_at_ms, request_count }).note();
        }
    }
    let other = if index.is_multiple_of(2) { whole.first() } else { whole.choose(&mut rand::rng()) };
    let pauses = whole.windows(2).map(|pair| (pair[1].time_ms.abs_diff(pair[0].time_ms), &pair[1]));
    let longest = pauses.max_by_key(|(ms, _)| *ms).filter(|(ms, _)| *ms > millis(4 * INTERVAL));
    for cut in whole.last().into_iter().chain(other).chain(longest.map(|(_, cut)| cut)) {
        let (file, summary) =
            image.extract(&Target::at(cut)).await.with_context(|| format!("cut {}", cut.number))?;
        trace::count("cuts rebuilt", 1);
        archived::add_cut(file, summary, period_of(cut, faults));
    }
    archived::add_purge(&image, faults).await?;
    Ok(image)
}

pub(crate) fn since_start(wall_ms: u64) -> Duration {
    Duration::from_millis(wall_ms).saturating_sub(system::EPOCH)
}
