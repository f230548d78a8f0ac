//! Drains a working stream before the consumer moves to another node. No I/O.
//!
//! A message that is in flight when its stream ends loses an attempt, and arrives after later ones. So the consumer
//! first withdraws its credit, and then sends an empty settlement: its answer comes with or after the next
//! of the earlier deliveries.

use skein_proto::schema::node::{self, consume_request::Request};

/// The id of the empty settlement. Those of all others begin at 1.
const BARRIER_ID: u64 = 0;

/// How far a stream is drained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Handover {
    #[default]
    NotBegun,
    WithdrawCredit,
    SendBarrier,
    AwaitBarrier,
    /// A message has arrived meanwhile, so the consumer stays until it has settled that.
    RestoreCredit,
    /// Nothing is in flight, and nothing more will be delivered.
    Drained,
}

impl Handover {
    /// Returns whether there is now a request to send.
    pub(super) fn begin(&mut self) -> bool {
        let begins = *self == Self::NotBegun;
        if begins {
            *self = Self::WithdrawCredit;
        }
        begins
    }

    pub(super) const fn is_sendable(self) -> bool {
        matches!(self, Self::WithdrawCredit | Self::SendBarrier | Self::RestoreCredit)
    }

    /// Returns the next request, if one is due. `credit` is the consumer's usual credit.
    pub(super) fn next_request(&mut self, credit: node::Credit) -> Option<Request> {
        let barrier = || node::StreamSettle { settle_id: BARRIER_ID, ..node::StreamSettle::default() };
        let (next, request) = match self {
            Self::WithdrawCredit => {
                (Self::SendBarrier, Request::Credit(node::Credit { messages: 0, ..credit }))
            }
            Self::SendBarrier => (Self::AwaitBarrier, Request::Settle(barrier())),
            Self::RestoreCredit => (Self::NotBegun, Request::Credit(credit)),
            Self::NotBegun | Self::AwaitBarrier | Self::Drained => return None,
        };
        *self = next;
        Some(request)
    }

    pub(super) const fn is_barrier(result: &node::SettleResult) -> bool {
        result.settle_id == BARRIER_ID
    }

    /// Takes the answer to the barrier, after the deliveries of the same response.
    pub(super) const fn on_barrier(&mut self, holds_nothing: bool) {
        *self = if holds_nothing { Self::Drained } else { Self::RestoreCredit };
    }
}
