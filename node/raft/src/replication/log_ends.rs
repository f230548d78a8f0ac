//! Remembers where the voters' logs ended, so that a new leader finds a lagging follower's match index in one step.
//!
//! openraft first probes at the end of its own log. After a conflict it bisects the whole log, which reads old entries
//! from disk while nothing is confirmed, unless the answer has a hint. Conflicts carry none on the wire, but every
//! release says where its log ends when it votes. A hint is only a guess, which the next probe verifies.

use std::{collections::BTreeMap, sync::Arc};

use skein_node_env::lock::Mutex;
use skein_node_storage::log::EntryId;
use skein_proto::ids::NodeId;

use crate::wire::{VoteRequest, VoteResponse};

/// The last entries that the other replicas named in this node's last election. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LogEnds(Arc<Mutex<BTreeMap<NodeId, EntryId>>>);

impl LogEnds {
    /// Notes a replica's answer to this node's request for a vote. Only a replica that grants it takes no more entries
    /// from earlier leaders.
    pub(crate) fn note(&self, voter: NodeId, request: &VoteRequest, response: &VoteResponse) {
        match response.last.filter(|_| response.granted && !request.pre_vote) {
            Some(last) => self.0.lock().insert(voter, last),
            None => self.0.lock().remove(&voter),
        };
    }

    /// Takes the end of a follower's log. It is out of date once the follower has accepted entries.
    pub(crate) fn take(&self, follower: NodeId) -> Option<EntryId> {
        self.0.lock().remove(&follower)
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::ShardId;

    use super::*;
    use crate::wire::Vote;

    #[test]
    fn only_the_last_granted_vote_gives_a_hint_and_only_once() {
        let (ends, voter, last) = (LogEnds::default(), NodeId::new(2), Some(EntryId { term: 4, index: 700 }));
        let vote = Vote { term: 5, node: NodeId::new(1), committed: false };
        let answer = |pre_vote, granted| {
            let request = VoteRequest {
                shard: ShardId::new(1),
                vote,
                last: None,
                leadership_transfer: false,
                pre_vote,
            };
            ends.note(voter, &request, &VoteResponse { vote, granted, last });
        };
        answer(false, true);
        assert_eq!([ends.take(voter), ends.take(voter)], [last, None]);
        for (pre_vote, granted) in [(true, true), (false, false)] {
            answer(false, true);
            answer(pre_vote, granted);
            assert_eq!(ends.take(voter), None);
        }
    }
}
