//! Replicates annotations ahead of the return of their messages, and hands them out with the next delivery.

use std::{collections::BTreeMap, iter};

use bytes::Bytes;
use skein_node_core::{
    broker::{Command, Group, QueueChange, annotations_cost},
    dispatch::{ConsumerId, Delivery, GroupKey},
    offsets::OffsetSet,
};
use skein_proto::ids::Offset;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    super::{
        annotations::{Annotate, AnnotateError},
        handle::{SettleError, UnsettledRange},
    },
    Deliverer,
};

/// The room that a group's annotations take while they are being replicated.
pub(super) struct ReservedRoom {
    key: GroupKey,
    cost: usize,
    applied: oneshot::Receiver<Result<Vec<UnsettledRange>, SettleError>>,
}

impl Deliverer {
    /// Proposes all annotations of messages that the consumer holds, or none.
    pub(super) async fn annotate(
        &mut self,
        consumer: ConsumerId,
        nacks: &[Annotate],
    ) -> Result<(), AnnotateError> {
        let key = self.dispatcher.group_of(consumer).filter(|_| !self.resuming.contains(&consumer));
        let Some(key) = key else { return Ok(()) };
        self.annotating.retain_mut(|room| matches!(room.applied.try_recv(), Err(TryRecvError::Empty)));
        let reserved = self.annotating.iter().filter(|room| room.key == key).map(|room| room.cost).sum();
        let held = self.dispatcher.leases_of(consumer);
        let merged = self.group.replica().with_messages(|shard| {
            Some(merge_all(shard.queue(key.queue)?.group(key.group)?, nacks, held, reserved))
        });
        let (annotations, cost) = merged.transpose()?.unwrap_or_default();
        if !annotations.is_empty() {
            let (errors, seek_count) = (BTreeMap::new(), self.dispatcher.seek_count(key));
            let change = QueueChange::Failed { group: key.group, errors, annotations, seek_count };
            let (reply, applied) = oneshot::channel();
            self.annotating.push(ReservedRoom { key, cost, applied });
            self.propose(&Command::Change { queue: key.queue, change }, Vec::new(), Some(reply)).await;
        }
        Ok(())
    }
}

/// Returns the new annotations of each message, and how much more they cost. Only a message's first nack counts.
fn merge_all(
    group: &Group,
    nacks: &[Annotate],
    mut held: OffsetSet,
    reserved: usize,
) -> Result<(BTreeMap<Offset, Bytes>, usize), AnnotateError> {
    let (mut all, mut cost) = (BTreeMap::new(), 0);
    for nack in nacks {
        let parts = held.overlapping(nack.range);
        for offset in parts.flat_map(|part| part.first.get()..part.end().get()).map(Offset::new) {
            let earlier = group.annotations().get(&offset).map(|encoded| &encoded[..]);
            let merged =
                nack.merge(earlier.unwrap_or_default(), group.failed_attempts(offset).saturating_add(1))?;
            let growth = annotations_cost(&merged).saturating_sub(earlier.map_or(0, annotations_cost));
            if growth == 0 || group.annotations_cost() + reserved + cost + growth <= nack.cost_max() {
                cost += growth;
                all.insert(offset, merged);
            } else if !nack.values.is_empty() {
                return Err(AnnotateError::GroupFull);
            }
        }
        held.remove(nack.range);
    }
    Ok((all, cost))
}

/// Splits a delivery so that each message with annotations is alone.
pub(super) fn split_annotated(delivery: Delivery, group: Option<&Group>) -> impl Iterator<Item = Delivery> {
    let mut rest = Some(delivery);
    iter::from_fn(move || {
        let next = rest.take()?;
        let annotated = group.and_then(|group| group.annotations().range(next.first..next.end()).next());
        let Some((&offset, _)) = annotated else { return Some(next) };
        let mut parts = next.split_at(offset.max(next.first.plus(1)));
        let part = parts.next();
        rest = parts.next();
        part
    })
}
