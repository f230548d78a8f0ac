//! Opens and closes the credit of consumers that pull their messages.

use skein_node_core::{
    broker::{Return, ReturnKind},
    dispatch::GroupKey,
};

use super::{
    super::{handle::Pull, stored::StoredMessages},
    Deliverer,
};

impl Deliverer {
    pub(super) async fn on_pull(&mut self, Pull { consumer, more, limits, unsent, reply }: Pull) {
        self.touch_group_of(consumer);
        if !unsent.is_empty() {
            self.group.replica().with_messages(|shard| {
                self.dispatcher.release_unseen(consumer, unsent.iter(), &StoredMessages(shard));
            });
        }
        let Some(unacked) = self.dispatcher.pull(consumer, more, limits) else { return };
        if more.messages > 0 {
            self.deliver(&mut Vec::new()).await;
        }
        let _ = reply.send(unacked);
    }

    /// Marks the returns that have reached their consumer's limit of attempts. The core knows only the queue's.
    pub(super) fn mark_exhausted(&mut self, key: GroupKey, returns: &mut [Return]) {
        let exhausted = self.dispatcher.take_exhausted(key);
        for back in returns.iter_mut().filter(|back| matches!(back.kind, ReturnKind::Redeliver { .. })) {
            if exhausted.first_gap(back.range.first) >= back.range.end() {
                back.kind = ReturnKind::Exhausted;
            }
        }
    }
}
