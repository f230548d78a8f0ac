//! Merges the annotations of returned messages, and hands them out with the next delivery.

use std::{collections::BTreeMap, iter};

use bytes::Bytes;
use skein_node_core::{
    broker::{Group, annotations_cost},
    dispatch::{Delivery, GroupKey},
    offsets::OffsetSet,
};
use skein_proto::{ids::Offset, names};

use super::{super::annotations::Annotate, Deliverer};

impl Deliverer {
    /// Returns the new annotations of each returned message. Only a message's first nack counts. Annotations that are
    /// being replicated take no room yet, so the core enforces the group's limit too.
    pub(super) fn merge_annotations(
        &self,
        key: GroupKey,
        nacks: &[Annotate],
        mut returned: OffsetSet,
    ) -> BTreeMap<Offset, Bytes> {
        let (mut all, mut is_any_cut) = (BTreeMap::new(), false);
        let cut_in = self.group.replica().with_messages(|shard| {
            let queue = shard.queue(key.queue)?;
            let group = queue.group(key.group)?;
            let mut cost = group.annotations_cost();
            for nack in nacks {
                let parts = returned.overlapping(nack.range);
                for offset in parts.flat_map(|part| part.first.get()..part.end().get()).map(Offset::new) {
                    let earlier = group.annotations().get(&offset).map(|encoded| &encoded[..]);
                    let attempt = group.failed_attempts(offset).saturating_add(1);
                    let (merged, is_cut) = nack.merge(earlier.unwrap_or_default(), attempt, nack.room(cost));
                    is_any_cut |= is_cut;
                    if merged != earlier.unwrap_or_default() {
                        cost += annotations_cost(&merged).saturating_sub(earlier.map_or(0, annotations_cost));
                        all.insert(offset, merged);
                    }
                }
                returned.remove(nack.range);
            }
            is_any_cut.then(|| queue.name().to_owned())
        });
        if let Some(name) = cut_in.filter(|_| self.annotations_log.allows()) {
            let (namespace, queue) = (names::namespace(&name), names::local(&name));
            tracing::warn!(namespace, queue, "annotations of returned messages do not fit, and are left out");
        }
        all
    }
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
