//! The state of an AMQP channel, which it records for the list of channels.

use std::{collections::BTreeMap, sync::MutexGuard};

use skein_node_env::lock::Mutex;
use skein_proto::schema::node::{Channel, ChannelConsumer};

/// Written by the channel's task, so only a listing contends for its lock.
#[derive(Debug, Default)]
pub struct ChannelStats(Mutex<ChannelState>);

#[derive(Debug, Default)]
pub struct ChannelState {
    /// Without what follows from the consumers.
    pub channel: Channel,
    /// One without a tag is cancelled or serves `basic.get`. Boxed, because the map allocates room for eleven at once.
    pub consumers: BTreeMap<u64, Box<ChannelConsumer>>,
}

impl ChannelStats {
    pub fn lock(&self) -> MutexGuard<'_, ChannelState> {
        self.0.lock()
    }

    pub(crate) fn describe(&self, number: u16, consumers_max: usize) -> Channel {
        let state = self.lock();
        let all = state.consumers.values().map(Box::as_ref);
        let active = all.clone().filter(|consumer| !consumer.tag.is_empty());
        Channel {
            number: number.into(),
            unacked_messages: all.map(|consumer| consumer.unacked_messages).sum(),
            consumer_count: active.clone().count() as u64,
            consumers: active.take(consumers_max).cloned().collect(),
            ..state.channel
        }
    }
}
