//! The released types, functions and methods that name the core's commands, outcomes and records, and former names.
//!
//! Nothing in the node uses this module. Its functions are inline, so that only the programs that call them compile
//! them.
#![allow(missing_docs, reason = "the live types and functions have the documentation")]

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use skein_node_core::{
    broker::Block,
    compat::{
        AccessCommand, BackupPiece, CatalogCommand, CatalogOutcome, Command, Convert, Frozen, Outcome,
        Record, RecordKey, freeze, freeze_outcome, thaw,
    },
};
use skein_node_env::{tasks, telemetry::TraceId};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::{
    codec::{self, DecodeError, EntryHead, PieceEncoder, ProposedCommand},
    group::RaftGroup,
    replication::proposer::{self as live, ProposeError},
};

/// The decoding error for a command or record that has no released form.
const NEWER_KIND: DecodeError = DecodeError::Missing("a kind that was released");

#[deprecated(note = "use `RegistryDeps`")]
pub type GroupsParts = crate::registry::RegistryDeps;

#[deprecated(note = "use `LeaderAnnouncement`")]
pub type Led = crate::election::leader_hints::LeaderAnnouncement;

#[deprecated(note = "use `FastFailover`")]
pub type Succession = crate::failover::FastFailover;

#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "released variants cannot be boxed")]
pub enum CommandOutcome {
    Shard(Outcome),
    Catalog(CatalogOutcome),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedEntry {
    pub head: EntryHead,
    pub commands: Commands,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Commands {
    Shard(Vec<Command>),
    Catalog(Vec<CatalogCommand>),
}

type Pending<T> = oneshot::Receiver<Result<T, ProposeError>>;

impl Convert<CommandOutcome, Frozen> for live::CommandOutcome {
    #[inline]
    fn convert(self) -> Option<CommandOutcome> {
        match self {
            Self::Shard(outcome) => freeze(outcome).map(CommandOutcome::Shard),
            Self::Catalog(outcome) => freeze(outcome).map(CommandOutcome::Catalog),
        }
    }
}

#[inline]
pub fn decode_entry(payload: &Bytes) -> Result<DecodedEntry, DecodeError> {
    let codec::DecodedEntry { head, commands } = codec::decode_entry(payload)?;
    let commands = match commands {
        codec::Commands::Shard(commands) => freeze(commands).map(Commands::Shard),
        codec::Commands::Catalog(commands) => freeze(commands).map(Commands::Catalog),
    };
    Ok(DecodedEntry { head, commands: commands.ok_or(NEWER_KIND)? })
}

#[inline]
pub fn encode_key(key: RecordKey) -> Vec<u8> {
    codec::encode_key(thaw(key))
}

#[inline]
pub fn encode_record(record: &Record) -> Vec<u8> {
    codec::encode_record(&thaw(record.clone()))
}

#[inline]
pub fn decode_record(key: &[u8], value: &[u8]) -> Result<(RecordKey, Record), DecodeError> {
    freeze(codec::decode_record(key, value)?).ok_or(NEWER_KIND)
}

#[inline]
pub fn encode_access_command(command: &AccessCommand) -> Bytes {
    let command = thaw(CatalogCommand::Access(command.clone()));
    codec::encode_catalog_access(&command).expect("it is stored as it was released")
}

#[inline]
pub fn decode_access_command(bytes: Bytes) -> Result<AccessCommand, DecodeError> {
    match freeze(codec::decode_catalog_access(bytes)?) {
        Some(CatalogCommand::Access(command)) => Ok(command),
        _ => Err(NEWER_KIND),
    }
}

impl ProposedCommand {
    #[inline]
    pub fn shard(command: &Command) -> Self {
        Self::for_shard(&thaw(command.clone()))
    }

    #[inline]
    pub fn catalog(command: &CatalogCommand) -> Self {
        Self::for_catalog(&thaw(command.clone()))
    }

    #[inline]
    pub fn restore(attempt: u64, piece: &BackupPiece, payload: &Bytes) -> Self {
        Self::for_restore(attempt, &thaw(piece.clone()), payload)
    }
}

impl PieceEncoder {
    pub fn next_piece<E>(
        &mut self,
        next_record: &mut dyn FnMut() -> Result<Option<(RecordKey, Record)>, E>,
        read: &mut dyn FnMut(&Block) -> Result<Bytes, E>,
    ) -> Result<Option<Bytes>, E> {
        self.encode_next(&mut || next_record().map(thaw), read)
    }
}

impl RaftGroup {
    #[inline]
    pub fn propose(&self, proposed: ProposedCommand) -> BoxFuture<'_, Result<CommandOutcome, ProposeError>> {
        self.proposals().propose(proposed).map(|outcome| outcome.map(freeze_outcome)).boxed()
    }

    #[inline]
    pub async fn propose_later(
        &self,
        proposed: ProposedCommand,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Pending<CommandOutcome> {
        relay(self.proposals().propose_later(proposed, permit).await, freeze_outcome)
    }

    #[inline]
    pub async fn propose_followed(
        &self,
        proposed: ProposedCommand,
        permit: OwnedSemaphorePermit,
        trace: Option<TraceId>,
    ) -> Pending<CommandOutcome> {
        relay(self.proposals().propose_traced(proposed, permit, trace).await, freeze_outcome)
    }

    #[inline]
    pub async fn propose_all(
        &self,
        commands: Vec<(ProposedCommand, Option<TraceId>)>,
        permit: OwnedSemaphorePermit,
    ) -> Pending<Vec<CommandOutcome>> {
        relay(self.proposals().propose_all(commands, permit).await, freeze_outcome)
    }

    #[inline]
    pub async fn propose_patiently(&self, proposed: ProposedCommand) -> Pending<CommandOutcome> {
        relay(self.proposals().propose_lazily(proposed).await, freeze_outcome)
    }
}

/// Passes an outcome on in its released form. If the proposer drops its channel, so does this.
fn relay<Live: Send + 'static, Released: Send + 'static>(
    pending: Pending<Live>,
    convert: fn(Live) -> Released,
) -> Pending<Released> {
    let (sender, released) = oneshot::channel();
    tasks::spawn(pending.map(move |outcome| outcome.map(|outcome| drop(sender.send(outcome.map(convert))))));
    released
}
