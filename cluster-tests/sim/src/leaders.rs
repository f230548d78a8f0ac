//! Learns from the log exactly who led each shard and when, and what became of the leases that they granted.

use std::{cell::RefCell, ops::Range, str::FromStr, time::Duration};

use anyhow::{Result, bail};
use skein_cluster_tests::{history::Reader, scopes::Leases};

use crate::system;

thread_local! {
    static SEEN: RefCell<Seen> = RefCell::default();
}

#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) tenures: Vec<Tenure>,
    pub(crate) leases: Leases,
    conflict: Option<String>,
}

/// A period in which a node served as a shard's leader.
pub(crate) struct Tenure {
    pub(crate) node: u8,
    pub(crate) shard: u32,
    term: u64,
    /// Has no end if the node was killed.
    pub(crate) during: Range<Duration>,
}

pub(crate) fn observe(host: u8, line: &str) {
    SEEN.with_borrow_mut(|seen| seen.read(host, line));
}

/// Fails if a term has had two leaders.
pub(crate) fn check() -> Result<()> {
    match SEEN.with_borrow_mut(|seen| seen.conflict.take()) {
        Some(conflict) => bail!("two leaders in one term: {conflict}"),
        None => Ok(()),
    }
}

pub(crate) fn take() -> Seen {
    SEEN.take()
}

impl Seen {
    fn read(&mut self, node: u8, line: &str) -> Option<()> {
        let (now, (_, message)) = (system::now(), line.split_once(": ")?);
        let offsets = || {
            field(line, "first=")
                .zip(field(line, "count="))
                .map(|(first, count): (u64, u64)| first..first + count)
        };
        let consumer = || field(line, "consumer=member-");
        if message.starts_with("leases granted") {
            let reader = Reader { queue: field(line, "queue=")?, group: field(line, "group=")? };
            self.leases.sent(now, reader, offsets()?);
        } else if message.starts_with("leases suspended") {
            self.leases.broke(now, consumer()?);
        } else if message.starts_with("leases resumed") {
            self.leases.resumed(consumer()?, offsets()?);
        } else if message.starts_with("serving as leader") {
            let (shard, term) = (field(line, "shard=")?, field(line, "term=")?);
            let is_rival = |other: &&Tenure| (other.shard, other.term) == (shard, term) && other.node != node;
            if let Some(rival) = self.tenures.iter().find(is_rival) {
                self.conflict = Some(format!("node {} and {line}", rival.node));
            }
            self.tenures.push(Tenure { node, shard, term, during: now..Duration::MAX });
        } else if message.starts_with("stopped serving as leader") {
            let own = (node, field(line, "shard=")?);
            self.tenures.iter_mut().rfind(|tenure| (tenure.node, tenure.shard) == own)?.during.end = now;
        }
        Some(())
    }
}

fn field<T: FromStr>(line: &str, prefix: &str) -> Option<T> {
    line.split(' ').find_map(|word| word.strip_prefix(prefix))?.parse().ok()
}
