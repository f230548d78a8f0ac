//! Hands commands to a group's proposer, unless the cluster's feature level is too low for them.

use std::{sync::Arc, time::Duration};

use skein_node_env::{tasks::boxed, telemetry::TraceId};
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc, oneshot};

use super::proposer::{CommandOutcome, Proposal, ProposeError, Reply, Urgency};
use crate::{adapter::handle::RaftHandle, codec::ProposedCommand, state::replica::Replica};

/// How long a proposal waits for a quorum to acknowledge a new leader, for which it has just voted.
const QUORUM_WAIT_MAX: Duration = Duration::from_secs(1);

/// Proposes commands to one group.
pub struct Proposals {
    handle: Arc<RaftHandle>,
    catalog: Arc<Replica>,
    mailbox: mpsc::Sender<Proposal>,
    hurry: Arc<Notify>,
}

impl Proposals {
    pub(crate) const fn new(
        handle: Arc<RaftHandle>,
        catalog: Arc<Replica>,
        mailbox: mpsc::Sender<Proposal>,
        hurry: Arc<Notify>,
    ) -> Self {
        Self { handle, catalog, mailbox, hurry }
    }

    /// Queues a command to be proposed, in the order of calls, and returns a channel for its outcome. Waits while the
    /// proposer's mailbox is full. `permit` is held until the outcome is known.
    pub async fn propose_later(
        &self,
        proposed: ProposedCommand,
        permit: Option<OwnedSemaphorePermit>,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        self.submit(proposed, permit, Urgency::Now, None).await
    }

    /// Like [`propose_later`](Self::propose_later), for a batch that may be traced.
    pub async fn propose_traced(
        &self,
        proposed: ProposedCommand,
        permit: OwnedSemaphorePermit,
        trace: Option<TraceId>,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        self.submit(proposed, Some(permit), Urgency::Now, trace).await
    }

    /// Like [`propose_traced`](Self::propose_traced), for commands that go into one entry, in this order. Each has
    /// its own outcome.
    pub async fn propose_all(
        &self,
        mut commands: Vec<(ProposedCommand, Option<TraceId>)>,
        permit: OwnedSemaphorePermit,
    ) -> oneshot::Receiver<Result<Vec<CommandOutcome>, ProposeError>> {
        let (reply, outcomes) = oneshot::channel();
        match commands.pop() {
            Some((proposed, trace)) => {
                let (reply, permit) = (Reply::All(reply), Some(permit));
                self.enqueue(Proposal {
                    before: commands,
                    proposed,
                    reply,
                    permit,
                    urgency: Urgency::Now,
                    trace,
                })
                .await;
            }
            None => Reply::All(reply).send(std::iter::empty()),
        }
        outcomes
    }

    /// Like [`propose_later`](Self::propose_later), for a command that is not urgent: it may wait a moment for others
    /// to share its entry.
    pub async fn propose_lazily(
        &self,
        proposed: ProposedCommand,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        self.submit(proposed, None, Urgency::Soon, None).await
    }

    /// Like [`propose_lazily`](Self::propose_lazily), for a command that nobody awaits: it waits much longer.
    #[doc(hidden)]
    pub async fn propose_deferred(
        &self,
        proposed: ProposedCommand,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        self.submit(proposed, None, Urgency::Deferred, None).await
    }

    /// Treats the deferred commands as if they had been proposed lazily; if none waits, the next one.
    #[doc(hidden)]
    pub fn hurry(&self) {
        self.hurry.notify_one();
    }

    /// Proposes a command and waits for its outcome.
    ///
    /// # Errors
    /// See [`ProposeError`], which tells "was not proposed" from "unknown".
    #[boxed]
    pub async fn propose(&self, proposed: ProposedCommand) -> Result<CommandOutcome, ProposeError> {
        // Without a quorum, openraft refuses the proposal.
        let _ = tokio::time::timeout(QUORUM_WAIT_MAX, self.handle.wait_for_quorum()).await;
        let outcome = self.propose_later(proposed, None).await;
        outcome.await.unwrap_or(Err(ProposeError::OutcomeUnknown))
    }

    async fn submit(
        &self,
        proposed: ProposedCommand,
        permit: Option<OwnedSemaphorePermit>,
        urgency: Urgency,
        trace: Option<TraceId>,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        let (reply, outcome) = oneshot::channel();
        let reply = Reply::One(reply);
        self.enqueue(Proposal { before: Vec::new(), proposed, reply, permit, urgency, trace }).await;
        outcome
    }

    async fn enqueue(&self, proposal: Proposal) {
        let cluster = self.catalog.feature_level();
        let needed = proposal.commands().map(ProposedCommand::cluster_level_needed).fold(cluster, Ord::max);
        if needed > cluster {
            proposal.reply.refuse(ProposeError::FeatureLevelTooLow { needed, cluster });
        } else if let Err(refused) = self.mailbox.send(proposal).await {
            // Tells the caller even if the proposer is gone.
            refused.0.reply.refuse(ProposeError::Stopped);
        }
    }
}
