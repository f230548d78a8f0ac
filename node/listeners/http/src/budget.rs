//! Limits the API's requests on a node: their number, their bytes, and their time on async threads.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, MutexGuard},
};

use bytes::Bytes;
use skein_node_env::{lock::Mutex, tasks};
use skein_node_service::ErrorKind;
use skein_proto::schema::node::Reason;
use tokio::sync::Semaphore;

use super::failure::Failure;

/// The most requests of a node: long polls for some thousand workers.
const REQUESTS_MAX: usize = 4_096;

/// Converting this much from or to JSON takes about a millisecond. More is converted off the async threads, which also
/// send Raft's heartbeats.
const INLINE_BYTES_MAX: usize = 16 << 10;

/// How many larger conversions run at a time. Each may take some tens of megabytes.
const CONVERSIONS_MAX: usize = 2;

/// The budget of one node, of which one address gets half, so that it cannot shut the others out. Clones share it.
#[derive(Clone)]
pub(super) struct Budget {
    usage: Arc<Mutex<Usage>>,
    conversions: Arc<Semaphore>,
    bytes_max: usize,
}

#[derive(Default)]
struct Usage {
    node: ResourceCounts,
    by_address: BTreeMap<IpAddr, ResourceCounts>,
}

#[derive(Clone, Copy, Default)]
struct ResourceCounts {
    requests: usize,
    bytes: usize,
}

/// One request's share of the budget, released on drop.
pub(super) struct Share {
    budget: Budget,
    address: IpAddr,
    used: ResourceCounts,
}

impl Budget {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { usage: Arc::default(), conversions: Arc::new(Semaphore::new(CONVERSIONS_MAX)), bytes_max }
    }

    pub(super) fn admit(&self, address: IpAddr) -> Result<Share, Failure> {
        let mut share = Share { budget: self.clone(), address, used: ResourceCounts::default() };
        share.set(ResourceCounts { requests: 1, bytes: 0 })?;
        Ok(share)
    }

    /// Runs a conversion of this many bytes.
    pub(super) async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        conversion: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        if bytes <= INLINE_BYTES_MAX {
            return conversion();
        }
        let permit = Arc::clone(&self.conversions).acquire_owned().await;
        let converted = tasks::spawn_blocking(move || (conversion(), permit).0).await;
        converted.map_err(|error| Failure::internal(error.to_string()))?
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock()
    }
}

impl Share {
    /// Takes bytes for a call that has not been made yet. If that fails, the request must end.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), Failure> {
        self.set(ResourceCounts { bytes: self.used.bytes + bytes, ..self.used })
    }

    /// Counts the answer in place of the request. It is never refused, since the call has taken effect; further
    /// requests are.
    pub(super) fn hold_answer(&mut self, bytes: usize) {
        let _ = self.set(ResourceCounts { bytes, ..self.used });
    }

    /// Keeps an answer counted until it has been written, or its connection is closed.
    pub(super) fn attach(mut self, answer: Bytes) -> Bytes {
        struct ChargedAnswer {
            answer: Bytes,
            _share: Share,
        }
        impl AsRef<[u8]> for ChargedAnswer {
            fn as_ref(&self) -> &[u8] {
                &self.answer
            }
        }
        self.hold_answer(answer.len());
        Bytes::from_owner(ChargedAnswer { answer, _share: self })
    }

    /// Changes the share, and fails if a limit is exceeded then.
    fn set(&mut self, new: ResourceCounts) -> Result<(), Failure> {
        let old = std::mem::replace(&mut self.used, new);
        let change = |sum: &mut ResourceCounts| {
            *sum = ResourceCounts {
                requests: sum.requests + new.requests - old.requests,
                bytes: sum.bytes + new.bytes - old.bytes,
            };
            *sum
        };
        let mut usage = self.budget.usage();
        let (node, own) =
            (change(&mut usage.node), change(usage.by_address.entry(self.address).or_default()));
        if own.requests == 0 {
            usage.by_address.remove(&self.address);
        }
        // The largest request may exceed a small budget, but only alone.
        let (bytes_max, is_alone) = (self.budget.bytes_max, node.bytes == new.bytes);
        let (reason, what) = if node.requests > REQUESTS_MAX || own.requests > REQUESTS_MAX / 2 {
            (Reason::TooMany, "open HTTP requests")
        } else if !is_alone && (node.bytes > bytes_max || own.bytes > bytes_max / 2) {
            (Reason::OverBudget, "bytes of HTTP requests and unread answers")
        } else {
            return Ok(());
        };
        let message =
            format!("the node has too many {what}, and nothing was done; retry, or use another node");
        Err(Failure::new(ErrorKind::ResourceExhausted, reason, message))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let _ = self.set(ResourceCounts::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_gets_half_and_unread_answers_count() {
        let budget = Budget::new(200);
        let admit = |host: u8| budget.admit([127, 0, 0, host].into());
        let reason = |host: u8| admit(host).err().and_then(|failure| failure.reason);
        let mut open: Vec<_> = (0..REQUESTS_MAX / 2).map(|_| admit(1).unwrap()).collect();
        assert_eq!([1, 2].map(reason), [Some("TOO_MANY"), None]);
        open.extend((0..REQUESTS_MAX / 2).map(|_| admit(2).unwrap()));
        assert_eq!(reason(3), Some("TOO_MANY"));
        open.clear();

        let unread = admit(1).unwrap().attach(Bytes::from_static(b"{}"));
        assert!(admit(1).unwrap().grow(99).is_err());
        drop(unread);
        admit(1).unwrap().grow(300).unwrap();
        let usage = budget.usage();
        assert_eq!((usage.node.requests, usage.node.bytes, usage.by_address.len()), (0, 0, 0));
    }
}
