//! One listed connection: its rates, the filters that it matches, and its rank.

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use skein_node_service_base::connection_stats::{ConnectionStats, stored_name};
use skein_proto::{
    partitions,
    schema::node::{
        ClientConnection, ClientProtocol, ConnectionChannels, ConnectionTraffic, ConnectionUse,
        ListConnectionTrafficRequest, Throughput,
    },
};
use tokio_util::sync::CancellationToken;

/// The most uses that are shown for a connection. Filters see all of them.
const USES_MAX: usize = 16;

/// A shorter span would make a flood of a new connection's first message.
const RATE_SPAN_MIN: Duration = Duration::from_secs(1);

/// The most bytes of a list: a quarter of what gRPC clients accept by default.
pub(super) const LIST_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Entry {
    pub(super) connection: ClientConnection,
    stats: Arc<ConnectionStats>,
    closed: Option<CancellationToken>,
    /// The beginnings of the previous period and of this one.
    marks: [Mark; 2],
}

/// The inbound and outbound totals at a time of the monotonic clock.
#[derive(Clone, Copy, Default)]
struct Mark {
    at: Duration,
    totals: [(u64, u64); 2],
}

impl Entry {
    pub(super) fn new(
        connection: ClientConnection,
        stats: Arc<ConnectionStats>,
        closed: Option<CancellationToken>,
        now: Duration,
    ) -> Self {
        Self { connection, stats, closed, marks: [Mark { at: now, ..Mark::default() }; 2] }
    }

    pub(super) fn begin_period(&mut self, now: Duration) {
        self.marks = [self.marks[1], Mark { at: now, totals: self.totals() }];
        self.stats.begin_period();
    }

    /// The released enum has no value for HTTP.
    pub(super) fn is_http(&self) -> bool {
        self.connection.protocol() == ClientProtocol::Unspecified
    }

    /// Applies all filters but the id.
    pub(super) fn matches(&self, namespace: &str, request: &ListConnectionTrafficRequest) -> bool {
        let ListConnectionTrafficRequest { contains, queue, group, consumer, .. } = request;
        let fits = |filter: &str, name: &str| filter.is_empty() || stored_name(filter) == name;
        let is_sought = |used: &ConnectionUse| {
            let is_partition = partitions::parse(&used.name).is_some_and(|(whole, _)| whole == queue);
            used.namespace == namespace
                && (fits(queue, &used.name) || is_partition)
                && fits(group, &used.group)
                && fits(consumer, &used.consumer)
        };
        let in_any = |texts: &[&str]| texts.iter().any(|text| text.contains(contains.as_str()));
        let own = &self.connection;
        let has_text = in_any(&[&own.client_name, &own.user, &own.address, &own.namespace, self.protocol()])
            || self.stats.has_use(|used| in_any(&[&used.name, &used.group, &used.consumer]));
        let seeks_use = [queue, group, consumer].iter().any(|filter| !filter.is_empty());
        has_text && (!seeks_use || self.stats.has_use(is_sought))
    }

    /// Returns the inbound and the outbound traffic.
    pub(super) fn throughput(&self, now: Duration) -> [Throughput; 2] {
        let (mark, totals) = (self.marks[0], self.totals());
        let seconds = now.saturating_sub(mark.at).max(RATE_SPAN_MIN).as_secs_f64();
        let rate = |total: u64, before| total.saturating_sub(before) as f64 / seconds;
        [0, 1].map(|direction| {
            let ((messages, bytes), (messages_before, bytes_before)) =
                (totals[direction], mark.totals[direction]);
            let (messages_per_second, bytes_per_second) =
                (rate(messages, messages_before), rate(bytes, bytes_before));
            Throughput { messages, bytes, messages_per_second, bytes_per_second }
        })
    }

    pub(super) fn describe(&self, id_prefix: &str, now: Duration) -> ConnectionTraffic {
        let [inbound, outbound] = self.throughput(now).map(Some);
        let (uses, more_uses) = self.stats.list_uses(USES_MAX);
        ConnectionTraffic {
            id: format!("{id_prefix}{}", self.connection.connection_id),
            protocol: self.protocol().to_owned(),
            connection: Some(self.connection.clone()),
            inbound,
            outbound,
            uses,
            more_uses,
        }
    }

    pub(super) fn with_channels(&self, id_prefix: &str, now: Duration) -> ConnectionChannels {
        ConnectionChannels { traffic: Some(self.describe(id_prefix, now)), channels: self.stats.channels() }
    }

    pub(super) fn close(&self, reason: &str) {
        self.stats.dismiss(reason);
        // AMQP's listener needs the socket to tell its client the reason.
        if let Some(closed) = &self.closed
            && !matches!(self.connection.protocol(), ClientProtocol::Amqp | ClientProtocol::Amqp1)
        {
            closed.cancel();
        }
    }

    fn protocol(&self) -> &'static str {
        match self.connection.protocol() {
            ClientProtocol::Grpc => "grpc",
            ClientProtocol::Amqp => "amqp",
            ClientProtocol::Amqp1 => "amqp1",
            ClientProtocol::Kafka => "kafka",
            ClientProtocol::Unspecified => "http",
        }
    }

    fn totals(&self) -> [(u64, u64); 2] {
        [self.stats.inbound.totals(), self.stats.outbound.totals()]
    }
}

/// Returns a key that grows with the traffic. The bits of non-negative floats sort as the floats do.
pub(super) fn busyness([inbound, outbound]: [Throughput; 2], by_bytes: bool) -> [u64; 3] {
    let messages = (inbound.messages_per_second + outbound.messages_per_second).to_bits();
    let bytes = (inbound.bytes_per_second + outbound.bytes_per_second).to_bits();
    let total = inbound.messages.saturating_add(outbound.messages);
    if by_bytes { [bytes, messages, total] } else { [messages, total, bytes] }
}

/// Takes as many of the first connections as one response holds.
pub(super) fn fitting(
    all: impl Iterator<Item = ConnectionTraffic>,
    count_max: usize,
) -> Vec<ConnectionTraffic> {
    let mut bytes = 0;
    let fits = |connection: &ConnectionTraffic| {
        bytes += connection.encoded_len();
        bytes <= LIST_BYTES_MAX
    };
    all.take(count_max).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use skein_node_service_base::connection_stats::Use;

    use super::*;

    #[test]
    fn a_rate_covers_the_last_two_periods_and_the_total_stays() {
        let (mut entry, at) = (Entry::default(), Duration::from_secs);
        entry.stats.inbound.add_messages(600);
        assert_eq!(entry.throughput(at(0))[0].messages_per_second, 600.0);
        entry.begin_period(at(5));
        assert_eq!(entry.throughput(at(6))[0].messages_per_second, 100.0);
        entry.stats.outbound.add_bytes(50);
        entry.begin_period(at(10));
        let [inbound, outbound] = entry.throughput(at(10));
        assert_eq!(
            (inbound.messages, inbound.messages_per_second, outbound.bytes_per_second),
            (600, 0.0, 10.0)
        );
    }

    #[test]
    fn a_consumer_is_found_in_its_namespace_also_if_it_is_not_among_the_shown_uses() {
        let entry = Entry::default();
        let open = |number| {
            let consumer = &format!("worker-{number}");
            entry.stats.open_stream(Use { namespace: "shop", name: "orders/3", consumer, ..Use::default() })
        };
        let _streams: Vec<_> = (0..40).map(open).collect();
        let matches = |namespace, texts: [&str; 3]| {
            let [queue, consumer, contains] = texts.map(str::to_owned);
            entry.matches(
                namespace,
                &ListConnectionTrafficRequest { queue, consumer, contains, ..Default::default() },
            )
        };
        assert!(entry.describe("", Duration::ZERO).more_uses);
        assert!(matches("shop", ["orders", "worker-39", ""]) && matches("other", ["", "", "ker-39"]));
        assert!(
            !matches("other", ["orders", "worker-39", ""]) && !matches("shop", ["orders", "worker-40", ""])
        );
        assert!(!matches("shop", ["order", "", ""]) && !matches("shop", ["", "", "absent"]));
    }
}
