//! Gets a change of users or namespaces to the catalog's leader, and from there to every node.

use std::sync::Arc;

use skein_node_core::broker::{Access, AccessCommand, CatalogCommand, CatalogOutcome, User};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{ProposeAccessRequest, ProposeAccessResponse};
use skein_node_raft::codec;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors, forwarding::Call, resolver::Resolver,
    router::Router,
};
use skein_proto::features::FeatureLevel;

use super::refusals::{self, Subject};
use crate::catalog_writer::CatalogWriter;

/// Reads and changes the catalog's users and namespaces. Cheap to clone.
#[derive(Clone)]
pub(super) struct AccessWriter {
    handles: Arc<NodeHandles>,
    router: Router,
    resolver: Resolver,
    catalog: CatalogWriter,
}

impl AccessWriter {
    pub(super) fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        let (resolver, catalog) = (Resolver::new(handles), CatalogWriter::new(handles));
        Self { handles: Arc::clone(handles), router: router.clone(), resolver, catalog }
    }

    /// Returns the users and namespaces as this node knows them.
    pub(super) fn access(&self) -> Arc<Access> {
        self.handles.groups.catalog().replica().with_catalog(|catalog| Arc::clone(catalog.access()))
    }

    /// Whether the cluster can have users, as far as this node knows.
    pub(super) fn has_level(&self) -> bool {
        self.handles.groups.catalog().feature_level() >= FeatureLevel::USERS
    }

    /// Waits, with a timeout, until this node has every change confirmed before the call. Returns whether it has.
    #[boxed]
    pub(super) async fn catch_up(&self) -> bool {
        self.resolver.catch_up_catalog().await
    }

    pub(super) async fn refuse_stale_read(&self) -> Result<(), Error> {
        self.router.refuse_stale_read().await
    }

    /// Reads a user that must exist.
    pub(super) async fn find_user<T>(&self, name: &str, read: impl Fn(&User) -> T) -> Result<T, Error> {
        self.refuse_stale_read().await?;
        if let Some(found) = self.access().user(name).map(&read) {
            return Ok(found);
        }
        let knows_all = self.catch_up().await;
        self.access().user(name).map(read).ok_or_else(|| match knows_all {
            true => refusals::user_not_found(name),
            false => errors::catalog_behind(name),
        })
    }

    /// Serves a call on the catalog's leader. Checks the level first, since an older leader does not know the call.
    pub(super) async fn on_leader<R: Call, F: Future<Output = Result<R::Response, Error>>>(
        &self,
        context: &RequestContext,
        request: R,
        local: impl FnOnce(R) -> F,
    ) -> Result<R::Response, Error> {
        context.until_deadline(self.check_level()).await?;
        self.router.on_catalog(context, request, local).await.map_err(refusals::explain_unknown)
    }

    /// Makes a change, and returns whether anything had to change. This node leads the catalog.
    #[boxed]
    pub(super) async fn change(&self, command: &AccessCommand) -> Result<bool, Error> {
        self.change_user(command, Subject::of(command).user).await
    }

    /// Like [`change`](Self::change), for a command that has only the id of its user.
    #[boxed]
    pub(super) async fn change_user(&self, command: &AccessCommand, user: &str) -> Result<bool, Error> {
        let outcome = match self.catalog.propose(&CatalogCommand::Access(command.clone())).await? {
            CatalogOutcome::Access(outcome) => outcome,
            outcome => unreachable!("a change of users or namespaces came out as {outcome:?}"),
        };
        let changed = refusals::result_of(&outcome, Subject { user, ..Subject::of(command) })?;
        // Also if nothing changed: an earlier try of the same call may have made the change a moment ago.
        self.propagate().await;
        Ok(changed)
    }

    #[boxed]
    pub(super) async fn propagate(&self) {
        self.catalog.propagate().await;
    }

    /// Makes a change on this node's own authority, whichever node leads.
    #[boxed]
    pub(super) async fn submit(
        &self,
        context: &RequestContext,
        command: &AccessCommand,
    ) -> Result<bool, Error> {
        let request = ProposeAccessRequest { command: codec::encode_access_command(command) };
        Ok(self.propose(context, request).await?.changed)
    }

    /// Serves [`submit`](Self::submit), of this node or of another.
    #[boxed]
    pub(super) async fn propose(
        &self,
        context: &RequestContext,
        request: ProposeAccessRequest,
    ) -> Result<ProposeAccessResponse, Error> {
        let local = |ProposeAccessRequest { command }| async move {
            let command = codec::decode_access_command(command).map_err(|error| {
                Error::without_reason(
                    ErrorKind::Internal,
                    format!("a forwarded change is malformed: {error}"),
                )
            })?;
            Ok(ProposeAccessResponse { changed: self.change(&command).await? })
        };
        self.on_leader(context, request, local).await
    }

    async fn check_level(&self) -> Result<(), Error> {
        if !self.has_level() {
            self.catch_up().await;
        }
        match self.has_level() {
            true => Ok(()),
            false => Err(refusals::level_too_low(self.handles.groups.catalog().feature_level())),
        }
    }
}
