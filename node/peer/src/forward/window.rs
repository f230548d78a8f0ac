//! Flow control for one direction of one call. Offsets are absolute, so updates can be coalesced.
//!
//! A small window is always open. Anything larger is announced first, and granted when the reader asks for it and has
//! found memory for it. So responses that are not read cost the forwarding node the small window at most.

use std::collections::VecDeque;

use bytes::Bytes;

use super::FRAMES_BYTES_MAX;

/// The bytes that may be sent without a grant.
pub(super) const WINDOW_BYTES: u64 = 16 << 10;

/// The window for a publisher that has outgrown the small one. Otherwise each of its batches would cost a round trip.
const WIDE_WINDOW_BYTES: u64 = 1 << 20;

/// The credit charged per message besides its bytes, so that empty ones are bounded too.
const MESSAGE_OVERHEAD_BYTES: u64 = 32;

/// The other end sent or announced more than it may.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer exceeded the credit of a forwarded call")]
pub(super) struct CreditExceeded;

/// The sending end.
pub(super) struct SendWindow {
    pending: VecDeque<Bytes>,
    sent: u64,
    queued: u64,
    limit: u64,
    announced: u64,
}

/// The receiving end.
pub(super) struct ReceiveWindow {
    inbox: VecDeque<Bytes>,
    window: u64,
    received: u64,
    consumed: u64,
    limit: u64,
    advertised: u64,
    announced: u64,
}

const fn cost(message: &Bytes) -> u64 {
    message.len() as u64 + MESSAGE_OVERHEAD_BYTES
}

impl SendWindow {
    pub(super) const fn new() -> Self {
        Self { pending: VecDeque::new(), sent: 0, queued: 0, limit: WINDOW_BYTES, announced: 0 }
    }

    pub(super) fn push(&mut self, message: Bytes) {
        self.queued += cost(&message);
        self.pending.push_back(message);
    }

    /// Returns the bytes that are not sent yet.
    pub(super) const fn backlog(&self) -> u64 {
        self.queued - self.sent
    }

    /// Whether all that is not sent yet has credit.
    pub(super) const fn has_credit(&self) -> bool {
        self.queued <= self.limit
    }

    /// Drops the unsent data.
    pub(super) fn discard(&mut self) {
        self.pending.clear();
        self.queued = self.sent;
    }

    pub(super) fn raise_limit(&mut self, limit: u64) {
        self.limit = self.limit.max(limit);
    }

    /// Whether there is a message to send or to announce.
    pub(super) fn has_update(&self) -> bool {
        self.can_send() || self.must_announce()
    }

    /// Whether more than the open window can be sent at once.
    pub(super) fn is_bulk(&self) -> bool {
        self.can_send() && self.queued.min(self.limit) - self.sent > WINDOW_BYTES
    }

    /// Takes the messages that have credit, until they reach `bytes_max`.
    pub(super) fn take(&mut self, bytes_max: u64) -> Vec<Bytes> {
        let (mut messages, end) = (Vec::new(), self.sent + bytes_max);
        while self.sent < end
            && self.can_send()
            && let Some(message) = self.pending.pop_front()
        {
            self.sent += cost(&message);
            messages.push(message);
        }
        messages
    }

    /// Returns the offset to announce, or 0.
    pub(super) const fn take_announcement(&mut self) -> u64 {
        if !self.must_announce() {
            return 0;
        }
        self.announced = self.queued;
        self.queued
    }

    fn can_send(&self) -> bool {
        self.pending.front().is_some_and(|message| self.sent + cost(message) <= self.limit)
    }

    const fn must_announce(&self) -> bool {
        self.queued > self.limit && self.queued > self.announced
    }
}

impl ReceiveWindow {
    pub(super) const fn new() -> Self {
        let limit = WINDOW_BYTES;
        Self {
            inbox: VecDeque::new(),
            window: limit,
            received: 0,
            consumed: 0,
            limit,
            advertised: limit,
            announced: 0,
        }
    }

    pub(super) fn accept(&mut self, messages: Vec<Bytes>, announced: u64) -> Result<(), CreditExceeded> {
        for message in messages {
            self.received += cost(&message);
            // It may wait for long, and would keep alive the whole buffer that it arrived in.
            let is_small = cost(&message) <= WINDOW_BYTES;
            self.inbox.push_back(if is_small { Bytes::copy_from_slice(&message) } else { message });
        }
        self.announced = self.announced.max(announced);
        let is_within = self.received <= self.limit && self.announced <= self.limit + FRAMES_BYTES_MAX as u64;
        if is_within { Ok(()) } else { Err(CreditExceeded) }
    }

    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let message = self.inbox.pop_front()?;
        self.consumed += cost(&message);
        if self.limit.saturating_sub(self.consumed) < self.window / 2 {
            self.limit = self.consumed + self.window;
        }
        Some(message)
    }

    /// Returns how many bytes wait for a grant.
    pub(super) fn awaiting_grant(&self) -> Option<usize> {
        let bytes = (self.announced > self.limit).then(|| self.announced - self.received)?;
        usize::try_from(bytes).ok()
    }

    pub(super) fn grant(&mut self) {
        self.limit = self.limit.max(self.announced + self.window);
    }

    pub(super) const fn widen(&mut self) {
        self.window = WIDE_WINDOW_BYTES;
    }

    pub(super) const fn has_update(&self) -> bool {
        self.limit > self.advertised
    }

    /// Returns the limit to advertise, or 0.
    pub(super) const fn take_limit(&mut self) -> u64 {
        if !self.has_update() {
            return 0;
        }
        self.advertised = self.limit;
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Moves messages forward and credit back. Returns how many bytes the receiver holds.
    fn exchange(sender: &mut SendWindow, receiver: &mut ReceiveWindow) -> u64 {
        sender.raise_limit(receiver.take_limit());
        receiver.accept(sender.take(u64::from(u32::MAX)), sender.take_announcement()).unwrap();
        receiver.received - receiver.consumed
    }

    proptest! {
        #[test]
        fn everything_arrives_in_order_and_only_a_window_without_a_grant(
            sizes in prop::collection::vec(prop_oneof![0..100_usize, 4_000..20_000_usize, Just(70_000)], 1..40),
        ) {
            let (mut sender, mut receiver) = (SendWindow::new(), ReceiveWindow::new());
            for size in &sizes {
                sender.push(vec![0; *size].into());
            }
            let (mut arrived, mut is_granted) = (Vec::new(), false);
            for _ in 0..=2 * sizes.len() {
                let held = exchange(&mut sender, &mut receiver);
                prop_assert!(is_granted || held <= WINDOW_BYTES);
                if let Some(message) = receiver.pop() {
                    arrived.push(message.len());
                } else if receiver.awaiting_grant().is_some() {
                    receiver.grant();
                    is_granted = true;
                }
            }
            prop_assert_eq!(arrived, sizes);
            prop_assert_eq!(sender.backlog(), 0);
        }
    }

    #[test]
    fn a_peer_that_ignores_its_credit_is_refused() {
        let large = Bytes::from(vec![0; 20_000]);
        assert_eq!(ReceiveWindow::new().accept(vec![large], 0), Err(CreditExceeded));
        assert_eq!(ReceiveWindow::new().accept(Vec::new(), u64::MAX), Err(CreditExceeded));
    }
}
