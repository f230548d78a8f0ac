//! This node's copy of the users and namespaces, and how far it can be trusted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use skein_node_core::broker::{Access, Catalog};
use skein_node_env::tasks::boxed;
use skein_node_raft::RaftGroups;
use skein_proto::schema::node::Reason;
use tokio::{sync::Mutex, time::Instant};

use crate::{Error, ErrorKind, NodeHandles, RequestContext, resolver::Resolver, router::Router};

/// How long an attempt serves the refusals of a request. A long poll asks again after that.
const SHARED_FOR_MAX: Duration = Duration::from_secs(1);

/// Reads this node's catalog, and lets it catch up.
pub(super) struct AccessView {
    groups: Arc<RaftGroups>,
    resolver: Resolver,
    router: Router,
    /// `auth.required`.
    is_required_here: bool,
    /// Whether the catalog has caught up since the node started. Until then it may lack a revocation.
    has_caught_up: AtomicBool,
    /// When the last attempt to catch up began, and whether it succeeded.
    last_attempt: Mutex<Option<(Instant, bool)>>,
}

impl AccessView {
    pub(super) fn new(handles: &NodeHandles, router: &Router, is_required_here: bool) -> Self {
        Self {
            groups: Arc::clone(&handles.groups),
            resolver: Resolver::new(handles),
            router: router.clone(),
            is_required_here,
            has_caught_up: AtomicBool::new(false),
            last_attempt: Mutex::default(),
        }
    }

    pub(super) fn current(&self) -> Arc<Access> {
        self.with_catalog(|catalog| Arc::clone(catalog.access()))
    }

    pub(super) fn with_catalog<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.groups.catalog().replica().with_catalog(read)
    }

    pub(super) const fn requires_authentication(&self, access: &Access) -> bool {
        self.is_required_here || access.is_authentication_required()
    }

    /// Whether anybody has begun to secure the cluster.
    pub(super) fn is_in_use(&self, access: &Access) -> bool {
        self.requires_authentication(access) || access.users().next().is_some()
    }

    pub(super) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Relaxed)
    }

    /// Fails if this node lacks a change of the catalog, which may be a revocation: those do not wait for a sick node.
    /// An isolated node cannot find out, and forwards nothing.
    pub(super) async fn refuse_if_stale(&self) -> Result<(), Error> {
        let may_be_stale = self.router.may_miss_changes() && !self.router.health().is_isolated();
        if may_be_stale && self.is_in_use(&self.current()) {
            self.router.check_catalog().await
        } else {
            Ok(())
        }
    }

    /// Whether this node cannot serve, so that changes of the catalog may never reach its open calls.
    pub(super) fn has_stopped(&self) -> bool {
        self.router.health().must_shed()
    }

    /// Returns the state with every change that was confirmed before the call. Concurrent callers share an attempt, so
    /// that a flood of refused calls does not become one of Raft messages.
    pub(super) async fn catch_up(&self) -> Result<Arc<Access>, Error> {
        self.catch_up_since(Instant::now()).await
    }

    /// Like [`Self::catch_up`]. The refusals of one request share an attempt too: it may name 65,000 topics.
    pub(super) async fn catch_up_for(&self, context: &RequestContext) -> Result<Arc<Access>, Error> {
        let now = Instant::now();
        let oldest = now.checked_sub(SHARED_FOR_MAX).unwrap_or(now);
        self.catch_up_since(context.received_at.map_or(now, |received_at| received_at.max(oldest))).await
    }

    #[boxed]
    async fn catch_up_since(&self, asked_at: Instant) -> Result<Arc<Access>, Error> {
        let mut last = self.last_attempt.lock().await;
        let has_succeeded = match *last {
            Some((began_at, has_succeeded)) if began_at > asked_at => has_succeeded,
            _ => last.insert((Instant::now(), self.resolver.catch_up_catalog().await)).1,
        };
        if !has_succeeded {
            let message = "this node's copy of the users and permissions may be out of date, and the catalog's leader \
                           is unreachable; nothing was done, ask another node, or again in a moment";
            return Err(Error::new(ErrorKind::Unavailable, Reason::NoLeader, message));
        }
        self.has_caught_up.store(true, Ordering::Relaxed);
        Ok(self.current())
    }
}
