//! Keeps share sessions. One ends with the connection that opened it, and its records are then released.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, Weak},
};

use skein_kafka::ResponseError;
use skein_node_core::broker::Settings;
use skein_node_env::lock;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::{SharePartition, consumer::ShareConsumer};

pub(super) const OPENING_EPOCH: i32 = 0;
pub(super) const CLOSING_EPOCH: i32 = -1;

/// The most sessions of a node: five times Kafka's default.
const SESSIONS_MAX: usize = 10_000;

/// The most partitions of all sessions of a node, and of one. Each is a consumer, of about 1 KiB.
const PARTITIONS_MAX: usize = 1 << 17;
const SESSION_PARTITIONS_MAX: usize = PARTITIONS_MAX / 16;

/// A group's qualified name, and a member's id.
pub(super) type ShareSessionKey = (String, String);

/// The sessions of a node.
pub(super) struct ShareSessions {
    /// A member may acknowledge on another connection. Ended sessions stay listed until their place is needed.
    by_member: lock::Mutex<BTreeMap<ShareSessionKey, Weak<Mutex<ShareSession>>>>,
    partitions: Arc<Semaphore>,
}

/// The session of a connection.
pub(crate) struct OwnedShareSession {
    pub(super) key: ShareSessionKey,
    pub(super) session: Arc<Mutex<ShareSession>>,
}

pub(super) struct ShareSession {
    /// `None` once it is closed.
    next_epoch: Option<i32>,
    pub(super) partitions: BTreeMap<SharePartition, PartitionSlot>,
}

/// A partition of a session.
pub(super) struct PartitionSlot {
    /// Whether it stays only for the records that the member still holds.
    pub(super) is_forgotten: bool,
    pub(super) consumer: Option<ShareConsumer>,
    /// Whether the group that the consumer has joined is known to be the share group's.
    pub(super) is_claimed: bool,
    _permit: OwnedSemaphorePermit,
}

impl ShareSessions {
    pub(super) fn new() -> Self {
        Self { by_member: lock::Mutex::default(), partitions: Arc::new(Semaphore::new(PARTITIONS_MAX)) }
    }

    /// Opens a session in place of the member's former one.
    pub(super) fn open(&self, key: ShareSessionKey) -> Result<OwnedShareSession, ResponseError> {
        let mut by_member = self.by_member.lock();
        // One that is in a request ends with its connection, and its leases expire.
        if let Some(former) = by_member.remove(&key).and_then(|former| former.upgrade())
            && let Ok(mut former) = former.try_lock()
        {
            former.close();
        }
        if by_member.len() >= SESSIONS_MAX {
            by_member.retain(|_, session| session.strong_count() > 0);
        }
        if by_member.len() >= SESSIONS_MAX {
            return Err(ResponseError::ShareSessionLimitReached);
        }
        let session = Arc::new(Mutex::new(ShareSession {
            next_epoch: Some(OPENING_EPOCH),
            partitions: BTreeMap::new(),
        }));
        by_member.insert(key.clone(), Arc::downgrade(&session));
        Ok(OwnedShareSession { key, session })
    }

    pub(super) fn find(&self, key: &ShareSessionKey) -> Option<Arc<Mutex<ShareSession>>> {
        self.by_member.lock().get(key)?.upgrade()
    }

    /// Changes the partitions of a session, or closes it if they are too many.
    pub(super) fn update<'a>(
        &self,
        session: &mut ShareSession,
        added: impl Iterator<Item = &'a SharePartition>,
        forgotten: &[SharePartition],
    ) -> Result<(), ResponseError> {
        for partition in added {
            let has_capacity = session.partitions.len() < SESSION_PARTITIONS_MAX;
            match session.partitions.entry(*partition) {
                Entry::Occupied(slot) => slot.into_mut().is_forgotten = false,
                Entry::Vacant(slot) => {
                    let permit = Arc::clone(&self.partitions).try_acquire_owned();
                    let Some(permit) = permit.ok().filter(|_| has_capacity) else {
                        session.close();
                        return Err(ResponseError::ShareSessionLimitReached);
                    };
                    slot.insert(PartitionSlot {
                        is_forgotten: false,
                        consumer: None,
                        is_claimed: false,
                        _permit: permit,
                    });
                }
            }
        }
        for partition in forgotten {
            session.partitions.entry(*partition).and_modify(|slot| slot.is_forgotten = true);
        }
        Ok(())
    }
}

impl ShareSession {
    /// Checks the epoch of a request, and expects the next.
    pub(super) fn advance(&mut self, epoch: i32) -> Result<(), ResponseError> {
        let expected = self.next_epoch.ok_or(ResponseError::ShareSessionNotFound)?;
        if epoch != expected && epoch != CLOSING_EPOCH {
            return Err(ResponseError::InvalidShareSessionEpoch);
        }
        self.next_epoch = Some(expected.checked_add(1).unwrap_or(1));
        Ok(())
    }

    pub(super) fn close(&mut self) {
        self.next_epoch = None;
        self.partitions.clear();
    }

    /// Removes the forgotten partitions of which the member holds nothing.
    pub(super) async fn drop_forgotten(&mut self) {
        for slot in self.partitions.values_mut() {
            if slot.is_forgotten
                && let Some(consumer) = &mut slot.consumer
                && consumer.stop().await == 0
            {
                slot.consumer = None;
            }
        }
        self.partitions.retain(|_, slot| !slot.is_forgotten || slot.consumer.is_some());
    }

    pub(super) fn lease_ms(&self) -> u32 {
        let leases =
            self.partitions.values().filter_map(|slot| Some(slot.consumer.as_ref()?.limits.lease_ms));
        leases.min().unwrap_or_else(|| Settings::default().lease_ms)
    }
}
