//! The traffic and the queues of one connection, which its socket and calls record for the list of connections.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc, MutexGuard, OnceLock, Weak,
        atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use skein_node_env::lock::Mutex;
use skein_proto::schema::node::{Channel, ConnectionUse, UseKind};
use tokio::sync::Notify;

use crate::channel_stats::ChannelStats;

/// The most consumers that are listed for a connection. With the longest names, that is about 1 MiB.
const LISTED_CONSUMERS_MAX: usize = 2_000;

/// The most uses that are remembered apart from open streams. Their fingerprints fill one cache line.
const RECENT_MAX: usize = 16;

/// The longest stored name: enough for a consumer's name with its host.
const NAME_BYTES_MAX: usize = 320;

/// The counters of one connection, and whether the node has sent its client away.
#[derive(Debug, Default)]
pub struct ConnectionStats {
    /// From the client.
    pub inbound: Flow,
    /// To the client.
    pub outbound: Flow,
    /// Those of `Uses::recent`, so that a repeated use takes no lock. 0: a free place.
    fingerprints: [AtomicU32; RECENT_MAX],
    /// The uses that were stored in this period. Limiting them keeps a client that cycles through many queues cheap.
    stored_in_period: AtomicUsize,
    uses: Mutex<Uses>,
    dismissal: OnceLock<Box<str>>,
    dismissed: Notify,
}

/// The traffic in one direction.
#[derive(Debug, Default)]
pub struct Flow {
    messages: AtomicU64,
    bytes: AtomicU64,
}

/// A borrowed [`ConnectionUse`].
#[derive(Debug, Clone, Copy, Default, Hash)]
pub struct Use<'a> {
    /// How it is used.
    pub kind: UseKind,
    /// The namespace of the names.
    pub namespace: &'a str,
    /// The queue or topic.
    pub name: &'a str,
    /// The group, if any.
    pub group: &'a str,
    /// The consumer or member, if any.
    pub consumer: &'a str,
}

/// Lists the use of a stream until it is dropped.
pub struct StreamUse {
    stats: Arc<ConnectionStats>,
    id: u64,
}

#[derive(Debug, Default)]
struct Uses {
    /// Bounded by the limit on streams. Boxed, because the map allocates room for eleven at once.
    streams: BTreeMap<u64, Box<ConnectionUse>>,
    last_stream: u64,
    /// AMQP's channels, by number. Some may be closed.
    channels: BTreeMap<u16, Weak<ChannelStats>>,
    /// A ring, into which `recent_total` uses have been written.
    recent: Vec<ConnectionUse>,
    recent_total: usize,
}

impl ConnectionStats {
    /// Remembers a use, in place of the oldest one if there are many.
    pub fn note(&self, used: Use<'_>) {
        let fingerprint = BuildHasherDefault::<DefaultHasher>::default().hash_one(used) as u32 | 1;
        let is_known = || self.fingerprints.iter().any(|known| known.load(Relaxed) == fingerprint);
        if is_known() || self.stored_in_period.load(Relaxed) > RECENT_MAX {
            return;
        }
        let mut uses = self.uses();
        if is_known() {
            return;
        }
        let place = uses.recent_total % RECENT_MAX;
        uses.recent_total += 1;
        if let Some(oldest) = uses.recent.get_mut(place) {
            *oldest = used.into();
        } else {
            uses.recent.reserve_exact(1);
            uses.recent.push(used.into());
        }
        self.fingerprints[place].store(fingerprint, Relaxed);
        self.stored_in_period.fetch_add(1, Relaxed);
    }

    /// Lets [`Self::note`] store further uses.
    pub fn begin_period(&self) {
        self.stored_in_period.store(0, Relaxed);
    }

    /// Lists a use for as long as its stream is open. No other use displaces it.
    pub fn open_stream(self: &Arc<Self>, used: Use<'_>) -> StreamUse {
        let mut uses = self.uses();
        uses.last_stream += 1;
        let id = uses.last_stream;
        uses.streams.insert(id, Box::new(used.into()));
        StreamUse { stats: Arc::clone(self), id }
    }

    /// Lists a channel until the result is dropped.
    pub fn open_channel(&self, number: u16) -> Arc<ChannelStats> {
        let (stats, mut uses) = (Arc::default(), self.uses());
        uses.channels.retain(|_, channel| channel.strong_count() > 0);
        uses.channels.insert(number, Arc::downgrade(&stats));
        stats
    }

    /// Describes the open channels.
    pub fn channels(&self) -> Vec<Channel> {
        let mut consumers_left = LISTED_CONSUMERS_MAX;
        let describe = |(number, stats): (&u16, &Weak<ChannelStats>)| {
            let channel = stats.upgrade()?.describe(*number, consumers_left);
            consumers_left -= channel.consumers.len();
            Some(channel)
        };
        self.uses().channels.iter().filter_map(describe).collect()
    }

    /// Whether any known use matches.
    pub fn has_use(&self, matches: impl Fn(&ConnectionUse) -> bool) -> bool {
        self.uses().iter().any(matches)
    }

    /// Returns up to `count_max` different uses, and whether there were more.
    pub fn list_uses(&self, count_max: usize) -> (Vec<ConnectionUse>, bool) {
        let (uses, mut listed) = (self.uses(), Vec::new());
        for used in uses.iter() {
            if listed.contains(used) {
                continue;
            } else if listed.len() == count_max {
                return (listed, true);
            }
            listed.push(used.clone());
        }
        (listed, uses.recent_total > RECENT_MAX)
    }

    /// Notes that the node sends the client away. Its socket then ends with a FIN, which TCP retransmits, not a reset.
    pub fn dismiss(&self, reason: &str) {
        self.dismissal.get_or_init(|| reason.into());
        self.dismissed.notify_waiters();
    }

    /// Whether the node has sent the client away.
    pub fn is_dismissed(&self) -> bool {
        self.dismissal.get().is_some()
    }

    /// Waits until the node sends the client away, and returns the first reason.
    pub async fn dismissed(&self) -> &str {
        loop {
            let notified = self.dismissed.notified();
            if let Some(reason) = self.dismissal.get() {
                return reason;
            }
            notified.await;
        }
    }

    fn uses(&self) -> MutexGuard<'_, Uses> {
        self.uses.lock()
    }
}

impl Flow {
    /// Counts messages.
    pub fn add_messages(&self, count: u64) {
        self.messages.fetch_add(count, Relaxed);
    }

    /// Counts bytes.
    pub fn add_bytes(&self, count: usize) {
        self.bytes.fetch_add(count as u64, Relaxed);
    }

    /// Returns the messages and the bytes so far.
    pub fn totals(&self) -> (u64, u64) {
        (self.messages.load(Relaxed), self.bytes.load(Relaxed))
    }
}

impl Uses {
    fn iter(&self) -> impl Iterator<Item = &ConnectionUse> {
        self.streams.values().map(Box::as_ref).chain(&self.recent)
    }
}

impl StreamUse {
    /// Returns the counters of the stream's connection.
    pub fn stats(&self) -> &ConnectionStats {
        &self.stats
    }
}

impl Drop for StreamUse {
    fn drop(&mut self) {
        self.stats.uses().streams.remove(&self.id);
    }
}

impl From<Use<'_>> for ConnectionUse {
    fn from(Use { kind, namespace, name, group, consumer }: Use<'_>) -> Self {
        let [namespace, name, group, consumer] =
            [namespace, name, group, consumer].map(|text| stored_name(text).to_owned());
        Self { kind: kind.into(), namespace, name, group, consumer }
    }
}

/// Returns the part of a name that a use stores.
pub fn stored_name(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn recent_uses_are_bounded_and_never_displace_an_open_stream() {
        let stats = Arc::<ConnectionStats>::default();
        let note = |name: &str| stats.note(Use { name, ..Use::default() });
        let has = |name: &str| stats.has_use(|used| used.name == name);
        let listed = |count_max| (stats.list_uses(count_max).0.len(), stats.list_uses(count_max).1);
        let stream = stats.open_stream(Use { name: "consumed", ..Use::default() });
        (0..100).for_each(|_| note("orders"));
        assert_eq!((listed(2), listed(1)), ((2, false), (1, true)));
        (0..100).for_each(|number| note(&number.to_string()));
        assert_eq!(listed(100), (RECENT_MAX + 1, true));
        assert!(has("consumed") && !has("orders") && !has("99"));
        stats.begin_period();
        note("orders");
        drop(stream);
        assert!(has("orders") && !has("consumed"));
    }

    #[test]
    fn a_dismissal_reaches_early_and_late_waiters_with_its_first_reason() {
        let stats = ConnectionStats::default();
        let mut early = Box::pin(stats.dismissed());
        assert_eq!((&mut early).now_or_never(), None);
        stats.dismiss("first");
        stats.dismiss("second");
        assert_eq!([early.now_or_never(), stats.dismissed().now_or_never()], [Some("first"); 2]);
    }
}
