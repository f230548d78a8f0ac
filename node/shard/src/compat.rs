//! The released functions and methods that name the core's commands and outcomes. Nothing in the node uses them.
#![allow(missing_docs, reason = "the live functions have the documentation")]

use futures::{FutureExt as _, future::BoxFuture};
use skein_node_core::{
    broker::Position,
    compat::{Command, Outcome, freeze, freeze_outcome},
};
use skein_node_raft::{ProposeError, RaftGroup};
use skein_proto::ids::QueueId;

use crate::server::{self, ShardServer};

#[inline]
pub fn raise_of(group: &RaftGroup) -> Option<Command> {
    freeze(server::raise_of(group)?)
}

impl ShardServer {
    #[inline]
    pub fn ensure_group<'a>(
        &'a self,
        queue: QueueId,
        name: &'a str,
        start: Position,
    ) -> BoxFuture<'a, Result<Outcome, ProposeError>> {
        self.find_or_create_group(queue, name, start).map(|outcome| outcome.map(freeze_outcome)).boxed()
    }
}
