//! Resolves transactions on the leaders of their participants. That needs no admission, so it works on a low disk.

use std::time::Duration;

use skein_node_core::broker::{Decision, TransactionCommand, TransactionId};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{ResolveRequest, ResolveResponse};
use skein_node_raft::ProposedCommand;
use skein_proto::{ids::ShardId, schema::node::Reason};

use super::outcomes;
use crate::{Error, ErrorKind, NodeHandles, RequestContext, errors, router::Router, shards::LocalShards};

/// How long a home waits for a participant whose leader stays the same, before it asks again.
const RESOLVE_ATTEMPT_MAX: Duration = Duration::from_secs(10);

/// Reaches any participant, and serves those that this node leads.
pub(super) struct Participants {
    router: Router,
    shards: LocalShards,
}

impl Participants {
    pub(super) fn new(handles: &NodeHandles, router: &Router) -> Self {
        Self { router: router.clone(), shards: LocalShards::new(handles) }
    }

    #[boxed]
    pub(super) async fn resolve(
        &self,
        context: &RequestContext,
        request: ResolveRequest,
    ) -> Result<ResolveResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        self.router.on_shard(context, shard, request, |request| self.resolve_here(shard, request)).await
    }

    /// Aborts transactions in one participant, without a decision of their home.
    pub(super) async fn abort(
        &self,
        context: &RequestContext,
        shard: ShardId,
        home: ShardId,
        serials: &[u64],
    ) -> Result<(), Error> {
        let request = ResolveRequest {
            shard_id: shard.get(),
            home_shard_id: home.get(),
            is_commit: false,
            // The serial stands in for the time of the decision, which it precedes.
            serials: serials.iter().map(|serial| (*serial, *serial)).collect(),
            backup_ticket: None,
        };
        self.resolve(context, request).await.map(drop)
    }

    /// Like [`Self::resolve`], but gives up on a leader that is replaced, which may never answer.
    pub(super) async fn try_resolve(&self, request: ResolveRequest) -> Result<(), Error> {
        let mut leadership = self.shards.group(ShardId::new(request.shard_id))?.leadership();
        leadership.mark_unchanged();
        let context = RequestContext::internal().with_timeout(Some(RESOLVE_ATTEMPT_MAX));
        tokio::select! {
            biased;
            resolved = self.resolve(&context, request) => resolved.map(drop),
            _ = leadership.changed() => Err(errors::leader_moved()),
        }
    }

    async fn resolve_here(&self, shard: ShardId, request: ResolveRequest) -> Result<ResolveResponse, Error> {
        self.shards.delivery(shard).await?;
        let ResolveRequest { home_shard_id, is_commit, serials, backup_ticket, .. } = request;
        let group = self.shards.group(shard)?;
        if is_commit && group.freezer().prepared_for().is_some_and(|ticket| Some(ticket) != backup_ticket) {
            let message = format!("shard {shard} is being frozen for a backup; try again in a moment");
            return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
        }
        let mut pending = Vec::with_capacity(serials.len());
        for (at, serial) in serials {
            let id = TransactionId { home: ShardId::new(home_shard_id), serial };
            let resolve = TransactionCommand::Resolve { id, decision: Decision { is_commit, at } };
            pending.push(
                group.proposals().propose_later(ProposedCommand::for_shard(&resolve.into()), None).await,
            );
        }
        for outcome in pending {
            outcomes::applied(outcome).await?;
        }
        Ok(ResolveResponse {})
    }
}
