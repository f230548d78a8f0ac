//! The call that commits a native transaction.

use std::time::Duration;

use futures::future;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, RequestContext};
use skein_proto::node::{CommitRequest, CommitResponse, SettleRequest, TransactionAcks};

use crate::{Service, publish::check_commit};

/// How long the node tries to end the leases of a committed transaction. Otherwise they expire.
const END_LEASES_MAX: Duration = Duration::from_secs(5);

impl Service {
    /// Acks and publishes messages atomically.
    ///
    /// # Errors
    /// The kind `Aborted` is a refusal that holds for every copy of the request. For others, see [`Error::effect`].
    #[boxed]
    pub async fn commit(
        &self,
        context: &RequestContext,
        request: CommitRequest,
    ) -> Result<CommitResponse, Error> {
        // This bounds the guard's work.
        check_commit(&request)?;
        let serve = |request: CommitRequest| async move {
            let mut settles = Vec::new();
            for TransactionAcks { queue, group, lease_tokens, .. } in &request.acks {
                if lease_tokens.is_empty() {
                    self.declarations.refuse_locked(context, queue).await?;
                } else {
                    let (queue, group, acks) = (queue.clone(), group.clone(), lease_tokens.clone());
                    settles.push(SettleRequest { queue, group, acks, ..SettleRequest::default() });
                }
            }
            let (consuming, delegated) = (self.consuming.clone(), context.delegated());
            let end_leases = async move {
                let context = delegated.with_timeout(Some(END_LEASES_MAX));
                future::join_all(settles.into_iter().map(|settle| consuming.settle(&context, settle))).await;
            };
            self.publishing.commit(context, request, end_leases).await
        };
        self.guard.unary(context, "Commit", request, serve).await
    }
}
