//! The changes of one coordinator that are not replicated yet, in the order in which it decided them.

use std::collections::{BTreeMap, VecDeque};

use skein_kafka::ResponseError;
use skein_node_core::broker::{CommittedOffset, Coordination, Ticket};
use skein_node_env::watches::ReadWatch as _;
use tokio::sync::watch;

/// No more changes are proposed while this many bytes of them are in flight: an entry's worth. The states that wait
/// meanwhile replace each other.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 20;

/// Requests that add a change are refused beyond this many bytes: several of the largest states or commits.
const PENDING_BYTES_MAX: usize = 16 << 20;

/// The approximate overhead of a change, excluding its contents.
const CHANGE_BYTES: usize = 512;

/// The approximate size of an offset, excluding its metadata.
const OFFSET_BYTES: usize = 64;

type ChangeResult = Result<(), ResponseError>;

/// A queue of changes. Each is proposed, and then settled, in order.
#[derive(Default)]
pub(crate) struct PendingChanges {
    changes: VecDeque<Change>,
    /// The number of the first one.
    first: u64,
    /// How many at the front are proposed.
    in_flight: usize,
    in_flight_bytes: usize,
    bytes: usize,
    groups: BTreeMap<String, GroupChanges>,
}

/// Tells whether a change was replicated.
pub(crate) struct Receipt(watch::Receiver<Option<ChangeResult>>);

/// A change whose outcome is known.
pub(super) struct SettledChange {
    pub group: String,
    /// Whether it stores the group's state or deletes the group, and no later change does.
    pub is_last_state: bool,
}

struct Change {
    group: String,
    /// Taken when it is proposed.
    content: Option<Coordination>,
    /// The transaction that stages it.
    ticket: Option<Ticket>,
    bytes: usize,
    verdict: watch::Sender<Option<ChangeResult>>,
}

#[derive(Default)]
struct GroupChanges {
    count: usize,
    /// The number of the newest change that stores its state or deletes it.
    last_state: Option<u64>,
    /// The number of its newest staged commit. No state passes it, or a partition's next owner could miss it.
    last_staged: Option<u64>,
}

impl PendingChanges {
    /// Refuses while too much waits. Clients then ask the same node again.
    pub(crate) const fn admit(&self) -> ChangeResult {
        if self.bytes < PENDING_BYTES_MAX { Ok(()) } else { Err(ResponseError::CoordinatorLoadInProgress) }
    }

    pub(crate) fn push(&mut self, group: &str, content: Coordination) -> Receipt {
        self.push_in(None, group, content)
    }

    /// Adds a change, which belongs to a transaction if there is a ticket.
    pub(crate) fn push_in(&mut self, ticket: Option<Ticket>, group: &str, content: Coordination) -> Receipt {
        let (bytes, is_store) = (size_of_change(&content), matches!(content, Coordination::Store { .. }));
        self.bytes += bytes;
        if let Some(index) = self.last_state(group).filter(|_| is_store)
            && self.groups.get(group).is_some_and(|known| known.last_staged < known.last_state)
            && let change = &mut self.changes[index]
            && matches!(change.content, Some(Coordination::Store { .. }))
        {
            self.bytes -= change.bytes;
            (change.content, change.bytes) = (Some(content), bytes);
            return Receipt(change.verdict.subscribe());
        }
        let of_group = self.groups.entry(group.to_owned()).or_default();
        of_group.count += 1;
        let number = Some(self.first + self.changes.len() as u64);
        if ticket.is_some() {
            of_group.last_staged = number;
        } else if is_store || matches!(content, Coordination::DeleteGroup { .. }) {
            of_group.last_state = number;
        }
        let (verdict, receipt) = watch::channel(None);
        self.changes.push_back(Change {
            group: group.to_owned(),
            content: Some(content),
            ticket,
            bytes,
            verdict,
        });
        Receipt(receipt)
    }

    /// Returns the receipt that a reply to a member must wait for; `None` if the group's state is replicated.
    pub(super) fn state_receipt(&self, group: &str) -> Option<Receipt> {
        Some(Receipt(self.changes[self.last_state(group)?].verdict.subscribe()))
    }

    pub(super) fn has(&self, group: &str) -> bool {
        self.groups.contains_key(group)
    }

    pub(super) fn has_due(&self) -> bool {
        self.in_flight < self.changes.len() && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
    }

    /// Takes the changes to propose now.
    pub(super) fn take_due(&mut self) -> Vec<(Coordination, Option<Ticket>)> {
        let mut due = Vec::new();
        while self.has_due() {
            let change = &mut self.changes[self.in_flight];
            due.extend(change.content.take().map(|content| (content, change.ticket)));
            self.in_flight += 1;
            self.in_flight_bytes += change.bytes;
        }
        due
    }

    /// Completes the oldest change in flight, and notifies its waiters.
    pub(super) fn settle(&mut self, verdict: ChangeResult) -> Option<SettledChange> {
        self.in_flight = self.in_flight.checked_sub(1)?;
        let change = self.changes.pop_front()?;
        let number = self.first;
        self.first += 1;
        self.in_flight_bytes -= change.bytes;
        self.bytes -= change.bytes;
        change.verdict.send_replace(Some(verdict));
        let of_group = self.groups.get_mut(&change.group)?;
        let is_last_state = of_group.last_state.take_if(|last| *last == number).is_some();
        of_group.count -= 1;
        if of_group.count == 0 {
            self.groups.remove(&change.group);
        }
        Some(SettledChange { group: change.group, is_last_state })
    }

    fn last_state(&self, group: &str) -> Option<usize> {
        usize::try_from(self.groups.get(group)?.last_state? - self.first).ok()
    }
}

impl Receipt {
    pub(super) fn is_pending(&self) -> bool {
        self.0.current().is_none()
    }

    /// Waits for the outcome. If the term ends first, the change may have been made or not.
    pub(crate) async fn replicated(mut self) -> ChangeResult {
        let verdict = self.0.wait_for(Option::is_some).await.ok().and_then(|verdict| *verdict);
        verdict.unwrap_or(Err(ResponseError::NotCoordinator))
    }
}

pub(crate) fn size_of_offset(offset: &CommittedOffset) -> usize {
    OFFSET_BYTES + offset.metadata.as_ref().map_or(0, String::len)
}

fn size_of_change(change: &Coordination) -> usize {
    let contents = match change {
        Coordination::Store { state, .. } => state.len(),
        Coordination::Commit { offsets, .. } => {
            offsets.iter().map(|(_, offset)| size_of_offset(offset)).sum()
        }
        Coordination::DeleteOffsets { queues, .. } => size_of_val(queues.as_slice()),
        _ => 0,
    };
    CHANGE_BYTES + contents
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skein_node_core::broker::TransactionId;
    use skein_proto::ids::ShardId;

    use super::*;

    fn store(group: &str, bytes: usize) -> Coordination {
        Coordination::Store { group: group.to_owned(), state: vec![0; bytes].into() }
    }

    fn commit(group: &str) -> Coordination {
        Coordination::Commit { group: group.to_owned(), offsets: Vec::new() }
    }

    #[test]
    fn a_reply_waits_for_the_state_of_its_own_group_only() {
        let mut pending = PendingChanges::default();
        pending.push("a", store("a", 1));
        let committed = pending.push("b", commit("b"));
        assert!(pending.has("b") && pending.state_receipt("b").is_none());
        assert_eq!(pending.take_due().len(), 2, "the commit does not wait for the store's outcome");
        pending.push("a", store("a", 2));
        let mut reply = Box::pin(pending.state_receipt("a").unwrap().replicated());
        assert!(!pending.settle(Ok(())).unwrap().is_last_state);
        pending.settle(Ok(()));
        assert_eq!(committed.replicated().now_or_never(), Some(Ok(())));
        assert_eq!(reply.as_mut().now_or_never(), None);
        assert!(pending.settle(Ok(())).is_none(), "the last one is not proposed yet");
        pending.take_due();
        assert!(pending.settle(Err(ResponseError::PolicyViolation)).unwrap().is_last_state);
        assert_eq!(reply.now_or_never(), Some(Err(ResponseError::PolicyViolation)));
        assert!(pending.groups.is_empty() && pending.bytes == 0);
    }

    #[test]
    fn states_that_wait_replace_each_other_but_never_pass_a_deletion_or_a_staged_commit() {
        let mut pending = PendingChanges::default();
        let delete = || Coordination::DeleteGroup { group: "a".to_owned() };
        for change in [store("a", 1), commit("a"), store("a", 2), delete(), store("a", 3), store("a", 4)] {
            pending.push("a", change);
        }
        let id = TransactionId { home: ShardId::new(1), serial: 1 };
        pending.push_in(Some(Ticket { id, open_at: 1, producer: None }), "a", commit("a"));
        pending.push("a", store("a", 5));
        let due: Vec<_> = pending.take_due().into_iter().map(|(change, _)| change).collect();
        assert_eq!(due, [store("a", 2), commit("a"), delete(), store("a", 4), commit("a"), store("a", 5)]);
    }

    #[test]
    fn pending_changes_are_bounded_and_fail_with_the_term() {
        let mut pending = PendingChanges::default();
        let mut receipts = Vec::new();
        while pending.admit().is_ok() {
            let group = receipts.len().to_string();
            receipts.push(pending.push(&group, store(&group, 1 << 20)));
        }
        assert_eq!((receipts.len(), pending.take_due().len()), (16, 1));
        drop(pending);
        for receipt in receipts {
            assert_eq!(receipt.replicated().now_or_never(), Some(Err(ResponseError::NotCoordinator)));
        }
    }
}
