//! Counts what AMQP clients do on this node, under the names of RabbitMQ's metrics.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use skein_node_env::telemetry::Metrics;

/// Connections count in different cache lines, so that their threads seldom contend for one.
const STRIPE_COUNT: usize = 16;

/// An event that has a counter.
#[derive(Debug, Clone, Copy)]
pub(super) enum Count {
    ConnectionsOpened,
    ConnectionsClosed,
    ChannelsOpened,
    ChannelsClosed,
    PublishersOpened,
    PublishersClosed,
    Received,
    ReceivedToConfirm,
    Confirmed,
    Dropped,
    Returned,
    DeliveredToAck,
    DeliveredWithoutAck,
    GotToAck,
    GotWithoutAck,
    GotNothing,
    Redelivered,
    Acked,
}

/// Each metric, with the counts whose sum it is.
const METRICS: &[(&str, &str, &[Count])] = {
    use Count::*;
    &[
        ("connections_opened", "Connections that were opened.", &[ConnectionsOpened]),
        ("connections_closed", "Connections that were closed.", &[ConnectionsClosed]),
        ("channels_opened", "Channels that were opened.", &[ChannelsOpened]),
        ("channels_closed", "Channels that were closed.", &[ChannelsClosed]),
        ("global_messages_received", "Messages from publishers.", &[Received]),
        (
            "global_messages_received_confirm",
            "Messages from publishers on channels with confirms.",
            &[ReceivedToConfirm],
        ),
        ("global_messages_confirmed", "Messages that were confirmed.", &[Confirmed]),
        ("global_messages_unroutable_dropped", "Unroutable messages that were dropped.", &[Dropped]),
        ("channel_messages_unroutable_dropped", "Dropped unroutable messages (older name).", &[Dropped]),
        ("global_messages_unroutable_returned", "Unroutable messages that were returned.", &[Returned]),
        ("channel_messages_unroutable_returned", "Returned unroutable messages (older name).", &[Returned]),
        (
            "global_messages_delivered",
            "Deliveries and gets.",
            &[DeliveredToAck, DeliveredWithoutAck, GotToAck, GotWithoutAck],
        ),
        ("global_messages_delivered_consume_manual_ack", "Deliveries that need an ack.", &[DeliveredToAck]),
        ("global_messages_delivered_consume_auto_ack", "Auto-acked deliveries.", &[DeliveredWithoutAck]),
        ("global_messages_delivered_get_manual_ack", "Gets that need an ack.", &[GotToAck]),
        ("global_messages_delivered_get_auto_ack", "Auto-acked gets.", &[GotWithoutAck]),
        ("global_messages_get_empty", "Gets that found no message.", &[GotNothing]),
        ("global_messages_redelivered", "Deliveries and gets with the flag redelivered.", &[Redelivered]),
        ("global_messages_acknowledged", "Messages that were acked.", &[Acked]),
    ]
};

/// The counters of all connections.
#[derive(Default)]
pub(super) struct Counters {
    stripes: [Arc<Stripe>; STRIPE_COUNT],
    next: AtomicUsize,
}

/// The counters of some connections.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Stripe([AtomicU64; Count::Acked as usize + 1]);

/// Counts something as opened, and as closed when it is dropped.
pub(super) struct Opened(Arc<Stripe>, Count);

impl Counters {
    /// Returns those in which a new connection counts.
    pub(super) fn stripe(&self) -> Arc<Stripe> {
        Arc::clone(&self.stripes[self.next.fetch_add(1, Relaxed) % STRIPE_COUNT])
    }

    /// Returns a registry that reads them.
    pub(super) fn metrics(self: &Arc<Self>) -> Metrics {
        let metrics = Metrics::default();
        for &(name, help, counts) in METRICS {
            let counters = Arc::clone(self);
            let sum = move || counts.iter().map(|count| counters.total(*count)).sum();
            metrics.register_reading(&format!("rabbitmq_{name}_total"), help, sum);
        }
        for (name, help, opened, closed) in [
            ("rabbitmq_connections", "Open connections.", Count::ConnectionsOpened, Count::ConnectionsClosed),
            ("rabbitmq_channels", "Open channels.", Count::ChannelsOpened, Count::ChannelsClosed),
            (
                "rabbitmq_global_publishers",
                "Open channels that have published.",
                Count::PublishersOpened,
                Count::PublishersClosed,
            ),
        ] {
            let counters = Arc::clone(self);
            metrics.register_reading(name, help, move || {
                counters.total(opened).saturating_sub(counters.total(closed))
            });
        }
        metrics
    }

    fn total(&self, count: Count) -> u64 {
        self.stripes.iter().map(|stripe| stripe.0[count as usize].load(Relaxed)).sum()
    }
}

impl Stripe {
    pub(super) fn add(&self, count: Count, amount: u64) {
        if amount > 0 {
            self.0[count as usize].fetch_add(amount, Relaxed);
        }
    }

    pub(super) fn open(self: &Arc<Self>, opened: Count, closed: Count) -> Opened {
        self.add(opened, 1);
        Opened(Arc::clone(self), closed)
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.0.add(self.1, 1);
    }
}
