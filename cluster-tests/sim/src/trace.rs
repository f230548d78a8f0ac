//! Records a lifetime: the hash of all that happened, a timeline of faults and log lines, and the rare paths reached.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt::{self, Write as _},
    hash::{DefaultHasher, Hash, Hasher as _},
};

use serde::{Deserialize, Serialize};
use tracing::{Event, Subscriber, field::Field};
use tracing_subscriber::{Layer, filter::Targets, layer::Context, prelude::*};

use crate::{
    coverage::{self, RARE_PATHS},
    leaders, meter,
    network::{CLIENTS, HOSTS_PER_SITE, Host},
    system,
};

thread_local! {
    static TRACE: RefCell<Trace> = RefCell::default();
}

/// The outcome of one seed.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) hash: u64,
    pub(crate) counts: BTreeMap<String, usize>,
    pub(crate) timeline: Vec<String>,
    pub(crate) failure: Option<String>,
    pub(crate) work: meter::Work,
}

#[derive(Default)]
struct Trace {
    report: Report,
    hasher: DefaultHasher,
    host: Host,
    site: u8,
}

struct LogLines {
    shows_leases: bool,
}

/// Adds the log lines that pass this filter to the timeline. The checks read those of level `info`.
pub(crate) fn capture_logs(filter: &str) -> anyhow::Result<()> {
    let lines = LogLines { shows_leases: filter.contains("leases") };
    let targets: Targets = format!("skein=info,leases=trace,{filter}").trim_end_matches(',').parse()?;
    tracing_subscriber::registry().with(targets).with(lines).init();
    Ok(())
}

/// Attributes subsequent events and work to a host.
pub(crate) fn enter(host: Host) {
    TRACE.with_borrow_mut(|trace| trace.host = host);
    meter::enter(host);
}

pub(crate) fn enter_site(site: u8) {
    TRACE.with_borrow_mut(|trace| trace.site = site);
}

pub(crate) fn hash(event: impl Hash) {
    TRACE.with_borrow_mut(|trace| (system::now(), trace.host, event).hash(&mut trace.hasher));
}

pub(crate) fn note(line: impl fmt::Display) {
    let line = format!("{:8.3} {line}", system::now().as_secs_f64());
    TRACE.with_borrow_mut(|trace| trace.report.timeline.push(line));
}

pub(crate) fn count(name: &str, more: usize) {
    assert!(coverage::is_counter(name), "the counter {name:?} is not listed in coverage.rs");
    TRACE.with_borrow_mut(|trace| *trace.report.counts.entry(name.to_owned()).or_default() += more);
}

pub(crate) fn set_work(work: meter::Work) {
    TRACE.with_borrow_mut(|trace| trace.report.work = work);
}

/// Fails the seed. Only the first reason is reported.
pub(crate) fn fail(why: String) {
    TRACE.with_borrow_mut(|trace| _ = trace.report.failure.get_or_insert(why));
}

/// Returns the timeline's first line with this text.
pub(crate) fn find(text: &str) -> Option<String> {
    TRACE.with_borrow(|trace| trace.report.timeline.iter().find(|line| line.contains(text)).cloned())
}

pub(crate) fn has_failed() -> bool {
    TRACE.with_borrow(|trace| trace.report.failure.is_some())
}

pub(crate) fn finish() -> Report {
    let Trace { report, hasher, .. } = TRACE.take();
    Report { hash: hasher.finish(), ..report }
}

impl<S: Subscriber> Layer<S> for LogLines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (host, site) = TRACE.with_borrow(|trace| (trace.host, trace.site));
        let host = if host == CLIENTS { host } else { site * HOSTS_PER_SITE + host };
        let mut line = if host == CLIENTS { "client:".to_owned() } else { format!("node {host}:") };
        let (name, target) = (event.metadata().name(), event.metadata().target());
        let mut named = leaders::Event { name, target, fields: BTreeMap::new() };
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let value = format!("{value:?}");
            _ = match field.name() {
                "message" => write!(line, " {value}"),
                name => write!(line, " {name}={value}"),
            };
            named.fields.insert(field.name(), value);
        });
        if let Err(violation) = leaders::observe(host, &named) {
            fail(format!("{violation}: {line}"));
        }
        if target == leaders::LEASES && !self.shows_leases {
            return;
        }
        note(&line);
        RARE_PATHS.iter().filter(|(_, text)| line.contains(text)).for_each(|(name, _)| count(name, 1));
        if line.contains("a bug is planted") {
            count("planted bugs", 1);
        }
    }
}
