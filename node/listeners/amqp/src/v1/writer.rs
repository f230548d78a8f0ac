//! Writes the frames of one session, and counts its transfers.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use skein_amqp1::{
    frame,
    serde_amqp::serde::Serialize,
    types::{
        definitions::Role,
        messaging::DeliveryState,
        performatives::{Begin, Disposition, Flow},
    },
};

use crate::context::ChannelContext;

/// The node's windows, in frames. Link credit and the connection's backlog bound its input, so they are always open.
const WINDOW: u32 = i32::MAX.unsigned_abs();

/// Shared by the halves of a session, which run in one task.
pub(super) struct SessionWriter {
    pub(super) context: ChannelContext,
    next_incoming_id: AtomicU32,
    next_outgoing_id: AtomicU32,
}

impl SessionWriter {
    /// Answers a client's `begin`.
    pub(super) fn begin(
        context: ChannelContext,
        remote_channel: u16,
        begin: &Begin,
        handle_max: u16,
    ) -> Self {
        let writer =
            Self { context, next_incoming_id: begin.next_outgoing_id.into(), next_outgoing_id: 0.into() };
        writer.send(&Begin {
            remote_channel: Some(remote_channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: u32::from(handle_max).into(),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        });
        writer
    }

    pub(super) fn send(&self, performative: &impl Serialize) {
        self.context.output.append(|out| frame::encode(out, self.context.number, performative));
    }

    /// Settles the deliveries from `first` to `last`.
    pub(super) fn settle(&self, role: Role, first: u32, last: u32, state: Option<DeliveryState>) {
        self.send(&Disposition { role, first, last: Some(last), settled: true, state, batchable: false });
    }

    pub(super) fn count_received_transfer(&self) {
        self.next_incoming_id.fetch_add(1, Relaxed);
    }

    pub(super) fn count_sent_transfer(&self) {
        self.next_outgoing_id.fetch_add(1, Relaxed);
    }

    pub(super) fn next_outgoing_id(&self) -> u32 {
        self.next_outgoing_id.load(Relaxed)
    }

    /// Returns the flow state of the session.
    pub(super) fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id.load(Relaxed)),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id(),
            outgoing_window: WINDOW,
            handle: None,
            delivery_count: None,
            link_credit: None,
            available: None,
            drain: false,
            echo: false,
            properties: None,
        }
    }
}

/// Returns the remainder of a window or a credit that the client has granted when it had `seen` some of `sent`. Both
/// counters wrap around.
pub(super) const fn remaining(granted: u32, seen: u32, sent: u32) -> u32 {
    granted.saturating_sub(sent.wrapping_sub(seen))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_in_flight_count_against_a_grant_across_the_wrap() {
        assert_eq!(remaining(10, u32::MAX - 1, 2), 6);
        assert_eq!(remaining(3, u32::MAX - 1, 2), 0);
        assert_eq!(remaining(u32::MAX, 5, 7), u32::MAX - 2);
    }
}
