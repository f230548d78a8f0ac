//! Serves the calls for a home that this node leads.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_core::broker::{
    Home, HomeCommand, HomeTransaction, Owner, TransactionCommand, TransactionOutcome,
};
use skein_node_env::{tasks, watches::ReadWatch as _};
use skein_node_peer::forward::{HomeStepMode, HomeStepRequest, StepOutcome};
use skein_node_raft::{ProposedCommand, RaftGroup};
use skein_node_shard::ShardServer;
use skein_proto::ids::ShardId;
use skein_proto::schema::node::Reason;
use tokio::{
    sync::{Notify, watch},
    time,
};

use super::outcomes;
use crate::{Error, ErrorKind, NodeHandles, errors, shards::LocalShards};

/// How long a call waits for participants: longer than their failover takes.
const RESOLVED_WAIT_MAX: Duration = Duration::from_secs(2);

/// The state that a home's calls share with the task that resolves its transactions.
pub(super) struct HomeShard {
    shards: LocalShards,
    pub server: Arc<ShardServer>,
    /// Makes the task read the home again.
    pub changed: Notify,
    pub progress: watch::Sender<Progress>,
    /// The newest backup's ticket, and the home's clock up to which commits belong to that backup.
    backup: watch::Sender<Option<(u64, u64)>>,
}

/// How far decisions have got. Each is known by the home's clock when it was made.
#[derive(Default)]
pub(super) struct Progress {
    /// The task has seen all beginnings and decisions up to this clock.
    pub seen: u64,
    /// For each of those decisions that is not resolved everywhere, the participants that lack it.
    pub lacking: BTreeMap<u64, Vec<ShardId>>,
}

impl HomeShard {
    pub(super) fn new(handles: &NodeHandles, server: &Arc<ShardServer>) -> Self {
        Self {
            shards: LocalShards::new(handles),
            server: Arc::clone(server),
            changed: Notify::new(),
            progress: watch::Sender::default(),
            backup: watch::Sender::default(),
        }
    }

    pub(super) fn group(&self) -> &RaftGroup {
        self.server.group()
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Home) -> T) -> T {
        self.group().replica().with_messages(|shard| read(shard.home()))
    }

    pub(super) async fn step(self: &Arc<Self>, request: HomeStepRequest) -> Result<StepOutcome, Error> {
        let Ok((proposed, TransactionCommand::Home { command, .. })) =
            ProposedCommand::transaction_from_bytes(&request.command)
        else {
            return Err(outcomes::not_understood());
        };
        self.shards.delivery(self.group().shard()).await?;
        if request.mode() == HomeStepMode::Verify {
            return self.verify(command).await.map(outcomes::to_wire);
        }
        let (pending, this) =
            (self.group().proposals().propose_later(proposed, None).await, Arc::clone(self));
        // In a task, because the command takes effect even if the caller is gone.
        let applying = tasks::spawn(async move {
            let outcome = outcomes::applied(pending).await;
            this.changed.notify_one();
            outcome
        });
        let outcome = applying.await.map_err(|_| outcomes::unknown("the node is shutting down"))??;
        let decisions = match request.mode() {
            HomeStepMode::Resolve => {
                self.decisions(|serial, known| is_awaited(&command, outcome, serial, known))
            }
            _ => Vec::new(),
        };
        Ok(StepOutcome {
            is_unresolved: !self.wait_resolved(&decisions, &[]).await,
            ..outcomes::to_wire(outcome)
        })
    }

    /// Makes the commits so far a part of the backup that the shard is prepared for, and waits for their participants.
    pub(super) async fn drain(&self, ticket: u64, skipped: &[u32]) -> Result<(), Error> {
        // Earlier leaders may have resolved a part of any commit in the log.
        self.confirm_leadership().await?;
        let commits = self.decisions(|_, known| is_commit(known));
        self.backup.send_replace(commits.iter().max().map(|last| (ticket, *last)));
        self.changed.notify_one();
        if self.wait_resolved(&commits, skipped).await {
            return Ok(());
        }
        let shard = self.group().shard();
        let message =
            format!("shard {shard} cannot be backed up now: a commit waits for another shard; try again");
        Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message))
    }

    /// Returns the backup that the shard is prepared for, and the clock up to which commits may be resolved.
    pub(super) fn commit_limit(&self) -> (Option<u64>, u64) {
        let Some(ticket) = self.group().freezer().prepared_for() else { return (None, u64::MAX) };
        let backup = *self.backup.current();
        (Some(ticket), backup.filter(|(known, _)| *known == ticket).map_or(0, |(_, last)| last))
    }

    async fn verify(&self, enlist: HomeCommand) -> Result<TransactionOutcome, Error> {
        let HomeCommand::Enlist { name, producer, scope } = enlist else {
            return Err(outcomes::not_understood());
        };
        let verify = || self.read(|home| home.verify(self.group().shard(), &name, producer, &scope));
        // Participants refuse a stale ticket. Only a refusal must be current, since it is final.
        if let Ok(ticket) = verify() {
            return Ok(TransactionOutcome::Open(ticket));
        }
        self.confirm_leadership().await?;
        Ok(verify().map_or_else(|refusal| refusal, TransactionOutcome::Open))
    }

    pub(super) async fn confirm_leadership(&self) -> Result<(), Error> {
        if self.group().confirm_leadership().await {
            Ok(())
        } else {
            Err(errors::no_leader(self.group().shard()))
        }
    }

    /// Returns the decisions of some unfinished transactions, which `is_wanted` gets with their serials.
    fn decisions(&self, is_wanted: impl Fn(u64, &HomeTransaction) -> bool) -> Vec<u64> {
        self.read(|home| {
            let wanted = home.transactions().iter().filter(|(serial, known)| is_wanted(**serial, known));
            wanted.filter_map(|(_, known)| Some(known.decision?.at)).collect()
        })
    }

    /// Returns whether all participants but the `skipped` ones got these decisions in time, and while this node leads.
    async fn wait_resolved(&self, decisions: &[u64], skipped: &[u32]) -> bool {
        let (mut progress, mut delivery) = (self.progress.subscribe(), self.server.delivery());
        let has_all = |now: &Progress| {
            let mut lacking = decisions.iter().filter_map(|at| now.lacking.get(at)).flatten();
            decisions.iter().all(|at| *at <= now.seen) && lacking.all(|shard| skipped.contains(&shard.get()))
        };
        tokio::select! {
            biased;
            resolved = progress.wait_for(has_all) => resolved.is_ok(),
            _ = time::timeout(RESOLVED_WAIT_MAX, delivery.wait_for(Option::is_none)) => false,
        }
    }
}

/// Whether the answer to a command waits until this transaction is resolved. A native owner's earlier transaction may
/// be stuck on a shard that its next one does not need.
fn is_awaited(
    command: &HomeCommand,
    outcome: TransactionOutcome,
    serial: u64,
    known: &HomeTransaction,
) -> bool {
    match (command, outcome) {
        // An aborted attempt still holds its acks, and takes room in its queues.
        (HomeCommand::Begin { owner, scope, .. }, TransactionOutcome::Open(_)) => {
            known.owner == *owner && known.scope.shards.is_subset(&scope.shards)
        }
        (HomeCommand::Begin { owner, .. }, _) => known.owner == *owner && is_commit(known),
        (HomeCommand::Decide { serial: decided, .. }, _) => serial == *decided,
        (HomeCommand::Init { name, .. } | HomeCommand::End { name, .. }, _) => {
            matches!(&known.owner, Owner::Kafka(id) if id == name)
        }
        (HomeCommand::Enlist { .. } | HomeCommand::Finish { .. }, _) => false,
    }
}

fn is_commit(known: &HomeTransaction) -> bool {
    known.decision.is_some_and(|decision| decision.is_commit)
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{Decision, Ending, Scope, Ticket, TransactionId};
    use skein_proto::ids::{ProducerId, Sequence};

    use super::*;

    #[test]
    fn an_abort_that_waits_for_another_shard_holds_up_no_later_transaction() {
        let owner = Owner::Native { namespace: String::new(), producer: ProducerId::new(1) };
        let scope = |shard| Scope { shards: [ShardId::new(shard)].into(), ..Scope::default() };
        let decision = Some(Decision { is_commit: false, at: 2 });
        let old = HomeTransaction { owner, scope: scope(1), began_at_ms: 0, timeout_ms: 5, decision };
        let id = TransactionId { home: ShardId::new(2), serial: 3 };
        let open = TransactionOutcome::Open(Ticket { id, open_at: 3, producer: None });
        let begin = |shard| HomeCommand::Begin {
            owner: old.owner.clone(),
            sequence: Sequence::new(2),
            scope: scope(shard),
            timeout_ms: 5,
        };
        let decide = |serial| HomeCommand::Decide { serial, ending: Ending::Commit };
        assert_eq!([1, 2].map(|shard| is_awaited(&begin(shard), open, 1, &old)), [true, false]);
        assert_eq!(
            [1, 3].map(|serial| is_awaited(&decide(serial), TransactionOutcome::Done, 1, &old)),
            [true, false]
        );
    }
}
