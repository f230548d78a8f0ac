//! Hints at a follower's match index from its vote response, so that a new leader starts replicating where the
//! follower's log ends.
//!
//! openraft finds that place by bisection over the whole log. Each of some ten steps reads old entries from disk and
//! sends them to a follower that has them already, and nothing is confirmed until the last step. But the followers
//! have just said where their logs end, when they voted. So this node answers the steps before that place itself.
//!
//! Such an answer is true, since a vote is granted only when the entries before it are on disk. It commits nothing,
//! since it is about entries of an earlier term. And it must not pass for a sign of life, on which leases and reads
//! rest: it confirms only the entry *before* those of the request, which openraft does not take for one. A replica that
//! lacks the entries after all refuses the next step, and openraft starts over (`allow_log_reversion`).

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use skein_proto::ids::NodeId;

use crate::wire::{AppendRequest, AppendResult, VoteRequest, VoteResponse};

/// Where the other replicas' logs ended, from their vote responses in this node's last election. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct MatchIndexHints(Arc<Mutex<BTreeMap<NodeId, MatchIndexHint>>>);

struct MatchIndexHint {
    /// The term of the election. In any other, this node's log may be a different one.
    term: u64,
    /// The indexes of entries that both logs had, after those that were asked about.
    common: Range<u64>,
}

impl MatchIndexHints {
    /// Notes a replica's answer to this node's request for a vote.
    pub(crate) fn note(&self, voter: NodeId, request: &VoteRequest, response: &VoteResponse) {
        // Logs that end in the same term are both beginnings of the log of that term's leader, by Raft's Log
        // Matching Property.
        if let (Some(own), Some(theirs)) = (request.last, response.last)
            && own.term == theirs.term
            && response.granted
            && !request.pre_vote
        {
            // Entries after this node's last one are new, and not steps of the bisection.
            let common = 0..own.index.min(theirs.index.saturating_add(1));
            self.lock().insert(voter, MatchIndexHint { term: request.vote.term, common });
        }
    }

    /// Whether the next request to a follower may be [answered](Self::answer) here.
    pub(crate) fn has(&self, follower: NodeId) -> bool {
        self.lock().contains_key(&follower)
    }

    /// Answers a step of the bisection in the follower's place. `None` if the follower must be asked, now and from now
    /// on: the step is beyond its hint, or no further than the one before, which means that it is the last.
    pub(crate) fn answer(&self, follower: NodeId, request: &AppendRequest) -> Option<AppendResult> {
        // Any answer to a request without entries is a sign of life. It is no step either.
        if request.entries.is_empty() {
            return None;
        }
        let mut hints = self.lock();
        let MatchIndexHint { term, common } =
            hints.remove(&follower).filter(|hint| hint.term == request.vote.term)?;
        let previous = request.previous.filter(|previous| common.contains(&previous.index))?;
        hints.insert(follower, MatchIndexHint { term, common: previous.index + 1..common.end });
        Some(AppendResult::Matched(Some(previous)))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, MatchIndexHint>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use skein_node_storage::log::{Entry, EntryId};
    use skein_proto::ids::ShardId;

    use super::*;
    use crate::wire::Vote;

    const SHARD: ShardId = ShardId::new(1);
    const FOLLOWER: NodeId = NodeId::new(2);

    /// The term of the election, and the end of the candidate's log.
    const TERM: u64 = 5;
    const OWN: EntryId = EntryId { term: 4, index: 1_000 };

    fn vote(term: u64) -> Vote {
        Vote { term, node: NodeId::new(1), committed: false }
    }

    fn after_vote(change: impl FnOnce(&mut VoteRequest, &mut VoteResponse)) -> MatchIndexHints {
        let (hints, vote, last) = (MatchIndexHints::default(), vote(TERM), Some(OWN));
        let mut request =
            VoteRequest { shard: SHARD, vote, last, leadership_transfer: false, pre_vote: false };
        let mut response = VoteResponse { vote, granted: true, last };
        change(&mut request, &mut response);
        hints.note(FOLLOWER, &request, &response);
        hints
    }

    /// Whether a request with these entries is answered in the follower's place.
    fn is_answered(hints: &MatchIndexHints, indexes: Range<u64>) -> bool {
        let previous = Some(EntryId { index: indexes.start - 1, ..OWN });
        let entries = indexes.map(|index| Entry { index, term: OWN.term, payload: Bytes::new() }).collect();
        let request =
            AppendRequest { shard: SHARD, vote: vote(TERM), previous, leader_commit: None, entries };
        let answer = hints.answer(FOLLOWER, &request);
        answer.inspect(|answer| assert_eq!(*answer, AppendResult::Matched(previous))).is_some()
    }

    #[test]
    fn steps_are_answered_as_long_as_they_get_further() {
        let hints = after_vote(|_, _| {});
        let steps = [496..504, 744..752, 992..1_000, 992..1_000, 1_000..1_002];
        assert_eq!(steps.map(|step| is_answered(&hints, step)), [true, true, true, false, false]);
    }

    #[test]
    fn nothing_is_answered_beyond_the_followers_log() {
        let hints = after_vote(|_, response| response.last = Some(EntryId { index: 700, ..OWN }));
        assert!(is_answered(&hints, 701..709));
        assert!(!is_answered(&hints, 702..710));
    }

    #[test]
    fn neither_heartbeats_nor_new_entries_are_answered() {
        let hints = after_vote(|_, _| {});
        assert!(!is_answered(&hints, 500..500));
        assert!(is_answered(&hints, 500..508), "the bisection goes on");
        assert!(!is_answered(&hints, 1_001..1_002), "the new leader's first entry must be sent");
    }

    #[test]
    fn only_a_vote_in_this_election_from_a_log_of_the_same_term_says_what_a_follower_has() {
        let changes: [fn(&mut VoteRequest, &mut VoteResponse); 4] = [
            |_, response| response.last = Some(EntryId { term: 3, index: 900 }),
            |_, response| response.granted = false,
            |request, _| request.pre_vote = true,
            |request, _| request.vote = vote(TERM - 1),
        ];
        assert!(changes.into_iter().all(|change| !is_answered(&after_vote(change), 500..508)));
    }
}
