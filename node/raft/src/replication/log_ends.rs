//! Remembers where the voters' logs ended, so that a new leader finds a lagging follower's match index in one step.
//!
//! openraft first probes at the end of its own log. After a conflict it bisects the whole log, which reads old entries
//! from disk while nothing is confirmed, unless the answer has a hint. Conflicts carry none on the wire, but every
//! release says where its log ends when it votes. A wrong hint costs time, but no safety.

use std::{collections::BTreeMap, sync::Arc};

use skein_node_env::lock::Mutex;
use skein_node_storage::log::EntryId;
use skein_proto::ids::NodeId;

use crate::wire::{VoteRequest, VoteResponse};

/// The last entries that the other replicas named in this node's last election. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LogEnds(Arc<Mutex<Election>>);

#[derive(Default)]
struct Election {
    term: u64,
    ends: BTreeMap<NodeId, EntryId>,
}

impl LogEnds {
    /// Forgets earlier elections when this node asks for a vote in a new one.
    pub(crate) fn begin(&self, request: &VoteRequest) {
        let mut election = self.0.lock();
        if !request.pre_vote && request.vote.term > election.term {
            *election = Election { term: request.vote.term, ends: BTreeMap::new() };
        }
    }

    /// Notes a replica's answer. Only a replica that grants its vote takes no more entries from earlier leaders.
    pub(crate) fn note(&self, voter: NodeId, request: &VoteRequest, response: &VoteResponse) {
        let mut election = self.0.lock();
        if response.granted && !request.pre_vote && request.vote.term == election.term {
            election.ends.extend(response.last.map(|last| (voter, last)));
        }
    }

    /// Takes the end of a follower's log. It is out of date once the follower has accepted entries.
    pub(crate) fn take(&self, follower: NodeId) -> Option<EntryId> {
        self.0.lock().ends.remove(&follower)
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::ShardId;

    use super::*;
    use crate::wire::Vote;

    #[test]
    fn only_a_granted_vote_of_the_last_election_gives_a_hint_and_only_once() {
        let (ends, voter, last) = (LogEnds::default(), NodeId::new(2), Some(EntryId { term: 4, index: 700 }));
        let ask = |term, pre_vote| {
            let vote = Vote { term, node: NodeId::new(1), committed: false };
            let request = VoteRequest {
                shard: ShardId::new(1),
                vote,
                last: None,
                leadership_transfer: false,
                pre_vote,
            };
            ends.begin(&request);
            request
        };
        let answer = |request: VoteRequest, granted| {
            ends.note(voter, &request, &VoteResponse { vote: request.vote, granted, last });
        };
        answer(ask(5, false), true);
        assert_eq!([ends.take(voter), ends.take(voter)], [last, None]);
        answer(ask(6, true), true);
        answer(ask(6, false), false);
        assert_eq!(ends.take(voter), None);
        let earlier = ask(7, false);
        answer(earlier, true);
        ask(8, false);
        answer(earlier, true);
        assert_eq!(ends.take(voter), None);
    }
}
