//! The delivery task on a real shard, with a clock that the test sets.

use std::sync::Mutex;

use super::*;
use crate::shard::{DeadLetterBatch, FilterPredicate, InternalClientError};

/// Notes which queues the shard asks the catalog to delete.
#[derive(Default)]
pub(super) struct Catalog {
    deleted: Mutex<Vec<QueueId>>,
}

impl InternalClient for Catalog {
    fn publish(&self, _: String, _: DeadLetterBatch) -> BoxFuture<'static, Result<(), InternalClientError>> {
        unreachable!("the delivery task publishes nothing")
    }

    fn filter(&self, _: &[u8]) -> FilterPredicate {
        unreachable!("the delivery task reads no messages")
    }

    fn is_needed(&self, _: &str) -> bool {
        false
    }

    fn delete(&self, _: String, queue: QueueId) -> BoxFuture<'static, Result<(), InternalClientError>> {
        self.deleted.lock().unwrap().push(queue);
        future::ok(()).boxed()
    }
}

#[test]
fn large_groups_have_longer_to_come_back_up_to_the_whole_grace() {
    let wait_ms = |consumers| millis(rejoin_wait(Duration::from_secs(2), consumers));
    assert_eq!([0, 1_024, 1_025, 20_000, u32::MAX].map(wait_ms), [250, 250, 500, 2_000, 2_000]);
}
