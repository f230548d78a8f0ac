//! Derives from named log events which node led each shard and when, and the history of the leases that it granted.

use std::{cell::RefCell, collections::BTreeMap, ops::Range, str::FromStr, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use skein_cluster_tests::{history::Reader, scopes::Leases};
use skein_node_env::telemetry::events;

use crate::{network::HOSTS_PER_SITE, system};

/// A promotion raises the term of each shard beyond this.
const PROMOTED_TERM_MIN: u64 = 100;

/// The log target of the events about leases.
pub(crate) const LEASES: &str = "leases";

thread_local! {
    static SEEN: RefCell<Seen> = RefCell::default();
}

#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) tenures: Vec<Tenure>,
    pub(crate) leases: Leases,
}

/// A period in which a node served as a shard's leader.
pub(crate) struct Tenure {
    pub(crate) node: u8,
    pub(crate) shard: u32,
    term: u64,
    /// The period of leadership. It has no end if the node was killed.
    pub(crate) during: Range<Duration>,
}

/// A log event, with its fields as they are printed.
pub(crate) struct Event {
    pub(crate) name: &'static str,
    pub(crate) target: &'static str,
    pub(crate) fields: BTreeMap<&'static str, String>,
}

/// Fails if the event shows a violation, or lacks a field that a check needs.
pub(crate) fn observe(host: u8, event: &Event) -> Result<()> {
    SEEN.with_borrow_mut(|seen| seen.read(host, event))
}

/// Forgets the previous cluster, since the terms of a new one start over.
pub(crate) fn reset() {
    SEEN.take();
}

/// Returns the recorded tenures and leases. Fails if no leader was seen, since the checks would then pass vacuously.
pub(crate) fn take() -> Result<Seen> {
    let seen = SEEN.take();
    ensure!(!seen.tenures.is_empty(), "no node has logged the event {}", events::LEADER_STARTED);
    Ok(seen)
}

impl Seen {
    fn read(&mut self, node: u8, event: &Event) -> Result<()> {
        let now = system::now();
        match event.name {
            events::LEADER_STARTED => {
                let (shard, term) = (event.field("shard")?, event.field("term")?);
                // A shard that was added after the primary's last cut is founded anew by its successor.
                let is_same_group =
                    |other: u8| other / HOSTS_PER_SITE == node / HOSTS_PER_SITE || term >= PROMOTED_TERM_MIN;
                let is_rival = |other: &&Tenure| {
                    (other.shard, other.term) == (shard, term)
                        && other.node != node
                        && is_same_group(other.node)
                };
                if let Some(rival) = self.tenures.iter().find(is_rival) {
                    bail!("two leaders in one term: nodes {} and {node}", rival.node);
                }
                self.tenures.push(Tenure { node, shard, term, during: now..Duration::MAX });
            }
            events::LEADER_STOPPED => {
                let own = (node, event.field("shard")?);
                let tenure = self.tenures.iter_mut().rfind(|tenure| (tenure.node, tenure.shard) == own);
                tenure.context("a leader has stopped without having started")?.during.end = now;
            }
            events::STATES_DIFFER => bail!("replicas differ, which no simulated fault explains"),
            _ if event.target == LEASES => self.read_leases(event)?,
            _ => {}
        }
        Ok(())
    }

    fn read_leases(&mut self, event: &Event) -> Result<()> {
        let offsets = || {
            let (first, count): (u64, u64) = (event.field("first")?, event.field("count")?);
            anyhow::Ok(first..first + count)
        };
        // Only the consumers of the recorded history have these names.
        let member = || {
            anyhow::Ok(
                event.field::<String>("consumer")?.strip_prefix("member-").map(str::parse).transpose()?,
            )
        };
        match event.name {
            "granted" => {
                let reader = Reader { queue: event.field("queue")?, group: event.field("group")? };
                self.leases.sent(system::now(), reader, offsets()?);
            }
            "suspended" => member()?.into_iter().for_each(|member| self.leases.broke(system::now(), member)),
            "resumed" => {
                if let Some(member) = member()? {
                    self.leases.resumed(member, offsets()?);
                }
            }
            other => bail!("the checks do not know the event {other:?} about leases"),
        }
        Ok(())
    }
}

impl Event {
    fn field<T: FromStr>(&self, name: &str) -> Result<T> {
        let value = self.fields.get(name).and_then(|value| value.parse().ok());
        value.with_context(|| format!("the event {} has no valid field {name}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_leader_in_a_term_and_an_event_that_cannot_be_read_fail() {
        let started = |fields: &[(&'static str, &str)]| {
            let fields = fields.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
            Event { name: events::LEADER_STARTED, target: "skein", fields }
        };
        let mut seen = Seen::default();
        seen.read(1, &started(&[("shard", "1"), ("term", "2")])).unwrap();
        seen.read(2, &started(&[("shard", "1"), ("term", "3")])).unwrap();
        let mut failure = |event| seen.read(3, &event).unwrap_err().to_string();
        assert!(failure(started(&[("shard", "1"), ("term", "2")])).starts_with("two leaders in one term"));
        assert!(failure(started(&[("shard", "1"), ("epoch", "4")])).ends_with("no valid field term"));
        assert!(
            failure(Event { name: "renewed", target: LEASES, fields: BTreeMap::new() }).contains("renewed")
        );
    }
}
