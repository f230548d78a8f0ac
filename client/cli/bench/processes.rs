//! Measures CPU, memory, disk writes, sleeps and TCP segments of the broker processes, read from `/proc`.

use std::{collections::BTreeMap, fs, io, path::PathBuf, time::Duration};

use anyhow::Context;

/// The unit in which the kernel reports CPU time to user space: 10 ms on every Linux.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The processes that are watched.
#[derive(Debug, Default)]
pub(super) struct Processes {
    pids: Vec<u32>,
    rss_bytes_max: u64,
    /// The sleeps of each thread at the last sample. The kernel's count ends with its thread.
    thread_sleeps: BTreeMap<PathBuf, u64>,
    /// The sleeps of all threads that were ever sampled.
    sleep_count: u64,
}

/// The usage of all processes together at one moment. Processes that have died count as zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sample {
    cpu: Duration,
    rss_bytes: u64,
    written_bytes: u64,
    sleep_count: Option<u64>,
    segment_count: Option<u64>,
}

/// The resource usage of the processes between two moments.
#[derive(Debug)]
pub(super) struct Usage {
    pub(super) cpu: Duration,
    /// The peak observed memory use of all processes together.
    pub(super) rss_bytes_max: u64,
    pub(super) written_bytes: u64,
    /// Voluntary context switches; `None` if they cannot be read.
    pub(super) sleep_count: Option<u64>,
    /// TCP segments that any process has sent in the same network namespaces; `None` if they cannot be read.
    pub(super) segment_count: Option<u64>,
}

impl Processes {
    pub(super) fn new(pids: &[u32]) -> anyhow::Result<Self> {
        for pid in pids {
            Sample::read(*pid).with_context(|| format!("process {pid} cannot be watched"))?;
        }
        Ok(Self { pids: pids.to_vec(), ..Self::default() })
    }

    /// Returns the current usage of all processes together. Those that are gone are skipped.
    pub(super) fn sample(&mut self) -> anyhow::Result<Sample> {
        let mut sum = Sample::default();
        for pid in &self.pids {
            let sample = match Sample::read(*pid) {
                Ok(sample) => sample,
                Err(error) if is_gone(&error) => continue,
                Err(error) => return Err(error.context(format!("cannot read /proc/{pid}"))),
            };
            sum.cpu += sample.cpu;
            sum.rss_bytes += sample.rss_bytes;
            sum.written_bytes += sample.written_bytes;
        }
        self.rss_bytes_max = self.rss_bytes_max.max(sum.rss_bytes);
        sum.sleep_count = self.add_sleeps(thread_sleeps(&self.pids));
        sum.segment_count = segment_count(&self.pids);
        Ok(sum)
    }

    pub(super) fn usage(&self, before: &Sample, after: &Sample) -> Usage {
        let grown = |from: Option<u64>, to: Option<u64>| to?.checked_sub(from?);
        Usage {
            cpu: after.cpu.saturating_sub(before.cpu),
            rss_bytes_max: self.rss_bytes_max,
            written_bytes: after.written_bytes.saturating_sub(before.written_bytes),
            sleep_count: grown(before.sleep_count, after.sleep_count),
            segment_count: grown(before.segment_count, after.segment_count),
        }
    }

    fn add_sleeps(&mut self, threads: BTreeMap<PathBuf, u64>) -> Option<u64> {
        if threads.is_empty() {
            return None;
        }
        for (thread, count) in &threads {
            self.sleep_count += count.saturating_sub(self.thread_sleeps.get(thread).copied().unwrap_or(0));
        }
        self.thread_sleeps = threads;
        Some(self.sleep_count)
    }
}

impl Sample {
    fn read(pid: u32) -> anyhow::Result<Self> {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}"));
        let ticks = cpu_ticks(&read("stat")?).context("stat looks different than expected")?;
        let rss_kib = field(&read("status")?, "VmRSS:").context("status has no VmRSS")?;
        let written_bytes = field(&read("io")?, "write_bytes:").context("io has no write_bytes")?;
        Ok(Self { cpu: CLOCK_TICK * ticks, rss_bytes: rss_kib << 10, written_bytes, ..Self::default() })
    }
}

fn thread_sleeps(pids: &[u32]) -> BTreeMap<PathBuf, u64> {
    let folders = pids.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok());
    let counts = folders.flatten().filter_map(|thread| {
        let path = thread.ok()?.path();
        let status = fs::read_to_string(path.join("status")).ok()?;
        Some((path, field(&status, "voluntary_ctxt_switches:")?))
    });
    counts.collect()
}

fn segment_count(pids: &[u32]) -> Option<u64> {
    let mut by_namespace = BTreeMap::new();
    for pid in pids {
        let snmp = fs::read_to_string(format!("/proc/{pid}/net/snmp")).ok()?;
        by_namespace.insert(fs::read_link(format!("/proc/{pid}/ns/net")).ok()?, sent_segments(&snmp)?);
    }
    Some(by_namespace.values().sum())
}

/// Each protocol has a line of names, and then one of values.
fn sent_segments(snmp: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_ascii_whitespace);
    let column = lines.next()?.position(|name| name == "OutSegs")?;
    lines.next()?.nth(column)?.parse().ok()
}

/// Returns the sum of utime and stime, fields 14 and 15. The name in field 2 may contain anything, so counting starts
/// after it.
fn cpu_ticks(stat: &str) -> Option<u32> {
    let (_, behind_name) = stat.rsplit_once(')')?;
    let mut fields = behind_name.split_ascii_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u32>().ok();
    Some(ticks()? + ticks()?)
}

fn field(file: &str, name: &str) -> Option<u64> {
    let line = file.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

fn is_gone(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    kind == Some(io::ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_found_behind_any_name() {
        let stat = "42 (a ) b) S 1 42 42 0 -1 4194560 500 0 0 0 70 30 0 0 20 0 8 0 100 1000 200";
        assert_eq!(cpu_ticks(stat), Some(100));
    }

    #[test]
    fn fields_are_found_by_name() {
        let io = "rchar: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 7\n";
        assert_eq!(field(io, "write_bytes:"), Some(4_096));
        assert_eq!(field(io, "read_bytes:"), None);
    }

    #[test]
    fn segments_are_found_by_their_column() {
        assert_eq!(sent_segments("Ip: A\nIp: 1\nTcp: InSegs OutSegs InErrs\nTcp: 5 7 0\n"), Some(7));
        assert_eq!(sent_segments("Tcp: InSegs\nTcp: 5\n"), None);
    }

    #[test]
    fn the_sleeps_of_a_thread_that_has_ended_still_count() {
        let mut processes = Processes::default();
        assert_eq!(processes.add_sleeps(BTreeMap::from([("1".into(), 10), ("2".into(), 100)])), Some(110));
        assert_eq!(processes.add_sleeps(BTreeMap::from([("1".into(), 15), ("3".into(), 1)])), Some(116));
    }

    #[test]
    fn this_process_uses_memory_and_a_dead_one_nothing() {
        let mut processes = Processes::new(&[std::process::id()]).unwrap();
        assert!(processes.sample().unwrap().rss_bytes > 0);
        let mut gone = Processes { pids: vec![u32::MAX], ..Processes::default() };
        assert_eq!(gone.sample().unwrap(), Sample::default());
        let refused = Processes::new(&[u32::MAX]).unwrap_err();
        assert!(format!("{refused:#}").starts_with("process 4294967295 cannot be watched: "), "{refused:#}");
    }
}
