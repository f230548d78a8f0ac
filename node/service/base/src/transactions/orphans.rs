//! Aborts staged transactions that their home does not know, on the leaders of their participants.
//!
//! A home forgets a transaction only after all participants have resolved it. So this happens only if one of them has
//! lost entries in a recovery. Nobody would ever resolve such a transaction, and it would block its queues.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use skein_node_core::broker::TransactionId;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{FindOrphansRequest, FindOrphansResponse};
use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::ShardId;
use tokio::time;

use super::{home::HomeShard, participant::Participants};
use crate::{Error, NodeHandles, RequestContext, errors, router::Router};

/// A transaction's home is asked once the transaction has been staged at two looks in a row.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The parts that find and abort orphans.
#[derive(Clone, Copy)]
pub(super) struct Orphans<'a> {
    pub handles: &'a NodeHandles,
    pub router: &'a Router,
    pub homes: &'a BTreeMap<ShardId, Arc<HomeShard>>,
    pub participants: &'a Participants,
}

impl Orphans<'_> {
    /// Runs for the node's life.
    pub(super) async fn abort_continually(self) {
        let mut before = BTreeSet::new();
        loop {
            time::sleep(LOOK_EVERY).await;
            let staged = self.staged();
            let mut lasting: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (shard, id) in staged.intersection(&before).filter(|_| !is_planted(Bug::OrphanKept)) {
                lasting.entry((*shard, id.home)).or_default().push(id.serial);
            }
            before = staged;
            let asked: Vec<_> = lasting
                .into_iter()
                .map(|((shard, home), serials)| self.abort(shard, home, serials))
                .collect();
            for error in futures::future::join_all(asked).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "staged transactions were not compared with their home");
            }
        }
    }

    /// Returns those of the transactions that their home does not know, according to its leader.
    pub(super) async fn find(
        self,
        context: &RequestContext,
        request: FindOrphansRequest,
    ) -> Result<FindOrphansResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        let local = |FindOrphansRequest { mut serials, .. }| async move {
            let home = self.homes.get(&shard).ok_or_else(|| errors::no_leader(shard))?;
            home.confirm_leadership().await?;
            home.read(|home| serials.retain(|serial| !home.transactions().contains_key(serial)));
            Ok(FindOrphansResponse { serials })
        };
        self.router.on_shard(context, shard, request, local).await
    }

    /// Returns the transactions that are staged in the shards that this node leads.
    fn staged(self) -> BTreeSet<(ShardId, TransactionId)> {
        let mut staged = BTreeSet::new();
        for group in self.handles.groups.iter().skip(1).filter(|group| group.is_leader()) {
            let with_shard = |id: &TransactionId| (group.shard(), *id);
            group.replica().with_messages(|shard| {
                staged.extend(shard.participant().transactions().keys().map(with_shard));
            });
        }
        staged
    }

    #[boxed]
    async fn abort(&self, shard: ShardId, home: ShardId, serials: Vec<u64>) -> Result<(), Error> {
        let context = RequestContext::internal().with_timeout(Some(LOOK_EVERY));
        let mut orphans =
            self.find(&context, FindOrphansRequest { shard_id: home.get(), serials }).await?.serials;
        // A transaction that has finished meanwhile is unknown too.
        let staged = self.staged();
        orphans.retain(|&serial| staged.contains(&(shard, TransactionId { home, serial })));
        if !orphans.is_empty() {
            self.participants.abort(&context, shard, home, &orphans).await?;
            tracing::warn!(%shard, %home, count = orphans.len(), "aborted transactions that their home has forgotten");
        }
        Ok(())
    }
}
