//! Which queues count against which quota: how many each namespace has, and which ones each user owns.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::{
    ids::{QueueId, UserId},
    names,
};

use crate::broker::{Access, AccessOutcome};

/// The queues of namespaces and users. Each partition is a queue.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Derived from the names of the queues. Empty namespaces are left out.
    by_namespace: BTreeMap<String, u64>,
    owners: BTreeMap<QueueId, UserId>,
    /// Derived from `owners`. Users without queues are left out.
    by_owner: BTreeMap<UserId, BTreeSet<QueueId>>,
    /// The queues that got or lost their owner since the last checkpoint.
    changed: BTreeSet<QueueId>,
}

impl Usage {
    pub(super) fn in_namespace(&self, namespace: &str) -> u64 {
        self.by_namespace.get(namespace).copied().unwrap_or_default()
    }

    pub(super) fn owner_of(&self, queue: QueueId) -> Option<UserId> {
        self.owners.get(&queue).copied()
    }

    pub(super) fn owned_by(&self, user: UserId) -> impl Iterator<Item = QueueId> {
        self.by_owner.get(&user).into_iter().flatten().copied()
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = (QueueId, UserId)> {
        self.owners.iter().map(|(queue, owner)| (*queue, *owner))
    }

    /// Returns the quota that `added` more queues would exceed, beside the queue of this qualified name.
    pub(super) fn refuse(
        &self,
        access: &Access,
        name: &str,
        owner: Option<UserId>,
        added: u32,
    ) -> Option<AccessOutcome> {
        // A quota may have been lowered below the current usage. That refuses only further queues.
        let is_exceeded = |used: u64, quota: u64| added > 0 && quota > 0 && used + u64::from(added) > quota;
        let (namespace, _) = names::split(name);
        let (used, quota) = (self.in_namespace(namespace), access.namespace(namespace)?.quota.queues);
        if is_exceeded(used, quota) {
            return Some(AccessOutcome::QueueQuotaExceeded { user: None, used, quota });
        }
        let user = access.user_by_id(owner?)?;
        let (used, quota) = (self.by_owner.get(&user.id).map_or(0, BTreeSet::len) as u64, user.quota.queues);
        is_exceeded(used, quota).then(|| AccessOutcome::QueueQuotaExceeded {
            user: Some(user.name.clone()),
            used,
            quota,
        })
    }

    /// Counts a queue in the namespace of its qualified name.
    pub(super) fn add_name(&mut self, name: &str) {
        *self.by_namespace.entry(names::split(name).0.to_owned()).or_default() += 1;
    }

    pub(super) fn remove_name(&mut self, name: &str) {
        let (namespace, _) = names::split(name);
        match self.by_namespace.get_mut(namespace) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.by_namespace.remove(namespace)),
        }
    }

    pub(super) fn set_owner(&mut self, queue: QueueId, owner: UserId) {
        self.restore_owner(queue, owner);
        self.changed.insert(queue);
    }

    pub(super) fn restore_owner(&mut self, queue: QueueId, owner: UserId) {
        self.owners.insert(queue, owner);
        self.by_owner.entry(owner).or_default().insert(queue);
    }

    /// Forgets the owner of a queue, if it has one.
    pub(super) fn disown(&mut self, queue: QueueId) {
        let Some(owner) = self.owners.remove(&queue) else { return };
        self.changed.insert(queue);
        if let Some(owned) = self.by_owner.get_mut(&owner) {
            owned.remove(&queue);
            if owned.is_empty() {
                self.by_owner.remove(&owner);
            }
        }
    }

    /// Leaves the queues of a user without an owner.
    pub(super) fn disown_all(&mut self, user: UserId) {
        self.by_owner.remove(&user).into_iter().flatten().for_each(|queue| self.disown(queue));
    }

    /// Takes the queues whose owner changed since the last call, each with its owner.
    pub(super) fn take_changes(&mut self) -> Vec<(QueueId, Option<UserId>)> {
        std::mem::take(&mut self.changed).into_iter().map(|queue| (queue, self.owner_of(queue))).collect()
    }
}
