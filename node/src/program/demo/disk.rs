//! Lets the disk settle before the demonstration, and times its fsyncs. A failover waits for several of them, and they
//! are slow while the kernel is still writing something else, such as the build.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Write as _},
    time::Duration,
};

use anyhow::Context as _;
use skein_node_env::{clock::Clock, random::Random, tasks};
use tokio::{sync::oneshot, time};

use super::{in_ms, screen::Screen};

/// Enough for a slow disk to write a release build.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(30);

/// Enough for a device to empty its cache. A disk that others keep using never gets steady.
const STEADY_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long fsyncs are timed for one sample, and the pause after each.
const SAMPLE_SPAN: Duration = Duration::from_millis(250);
const SAMPLE_PAUSE: Duration = Duration::from_millis(10);

/// An fsync that is no slower than this adds little to a failover.
const NEGLIGIBLE: Duration = Duration::from_millis(5);

/// On a steady disk, the slowest fsync takes at most this many times the median.
const SPREAD_MAX: u32 = 4;

/// How long the fsyncs of one sample took.
#[derive(Debug, Clone, Copy)]
pub(super) struct FsyncTimes {
    pub median: Duration,
    pub worst: Duration,
}

/// Syncs the file system, and waits until two samples in a row are steady, or for too long. Returns the last sample.
pub(super) async fn settle(screen: &Screen) -> anyhow::Result<FsyncTimes> {
    screen.say(&format!("Letting the disk settle: syncing the file system (at most {SYNC_WAIT_MAX:?})..."));
    if !matches!(time::timeout(SYNC_WAIT_MAX, on_thread(sync)).await, Ok(Ok(()))) {
        screen.say("The sync has not completed; going on.");
    }
    screen.say(&format!("Waiting for steady fsync times (at most {STEADY_WAIT_MAX:?})..."));
    let (deadline, mut last) = (time::Instant::now() + STEADY_WAIT_MAX, None);
    while let Ok(sampled) = time::timeout_at(deadline, on_thread(sample)).await {
        let times = sampled.with_context(|| {
            format!("{} cannot be written; set TMPDIR to another directory", std::env::temp_dir().display())
        })?;
        if last.replace(times).is_some_and(|before| times.is_steady_after(before)) {
            screen.say(&format!("The disk is steady. fsync: {times}"));
            return Ok(times);
        }
    }
    // Without a sample, one fsync has taken all that time.
    let times = last.unwrap_or(FsyncTimes { median: STEADY_WAIT_MAX, worst: STEADY_WAIT_MAX });
    screen.say(&format!("The disk is still busy, so expect longer pauses. fsync: {times}"));
    Ok(times)
}

impl FsyncTimes {
    fn is_steady_after(self, before: Self) -> bool {
        self.worst.max(before.worst) <= NEGLIGIBLE.max(self.median.min(before.median) * SPREAD_MAX)
    }
}

impl fmt::Display for FsyncTimes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "median {} ms, worst {} ms", in_ms(self.median), in_ms(self.worst))
    }
}

/// Not on the runtime's blocking threads, which it would wait for after Ctrl-C.
async fn on_thread<T: Send + 'static>(work: fn() -> io::Result<T>) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    tasks::spawn_thread("demo-disk", move || drop(done.send(work())))?;
    result.await.map_err(io::Error::other)?
}

/// Syncs the file systems of the nodes' data and of the build, which may be two on one disk.
#[cfg(target_os = "linux")]
#[expect(clippy::disallowed_methods, reason = "concerns the real disk")]
fn sync() -> io::Result<()> {
    for path in [std::env::temp_dir(), std::env::current_exe()?] {
        rustix::fs::syncfs(File::open(path)?)?;
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn sync() -> io::Result<()> {
    rustix::fs::sync();
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "concerns the real disk")]
fn sample() -> io::Result<FsyncTimes> {
    let dir = std::env::temp_dir();
    fs::create_dir_all(&dir)?;
    let path = dir.join(format!("skein-fsync-{:016x}", Random::real().u64()));
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    let (clock, mut times) = (Clock::real(), Vec::new());
    let end = clock.monotonic() + SAMPLE_SPAN;
    while times.is_empty() || clock.monotonic() < end {
        let began = clock.monotonic();
        file.write_all(&[b'.'; 4_096])?;
        file.sync_data()?;
        times.push(clock.monotonic() - began);
        std::thread::sleep(SAMPLE_PAUSE);
    }
    times.sort_unstable();
    Ok(FsyncTimes { median: times[times.len() / 2], worst: times[times.len() - 1] })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_steady_if_it_is_fast_or_evenly_slow() {
        let ms = Duration::from_millis;
        let times = |median, worst| FsyncTimes { median: ms(median), worst: ms(worst) };
        assert!(times(0, 4).is_steady_after(times(0, 1)));
        assert!(times(12, 30).is_steady_after(times(10, 25)));
        assert!(!times(1, 80).is_steady_after(times(1, 2)));
        assert!(!times(1, 2).is_steady_after(times(60, 70)));
    }
}
