//! Encodes and decodes the body of a raft entry: the commands that a leader gathered, with each batch of messages once.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use prost::{
    Message as _,
    encoding::{self, DecodeContext},
};
use skein_node_core::{
    broker::{
        BackupPiece, BatchRun, CatalogCommand, Command, EntryMeta, FittedPublish, IdHash, MessageMeta,
        Position, PublishPart, QueueChange, RecordProducer, RecordsPublish, Return, Routed, Ticket,
        TransactionCommand, Unpark,
    },
    offsets::OffsetRange,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, Offset, ProducerId, QueueId, Sequence, ShardId},
    schema::storage::{self as wire, command::Command as WireCommand},
};

use super::{
    DecodeError, catalog, change, cold, kafka, level, range_from_wire, range_to_wire, required_range,
    restore, return_from_wire, return_to_wire,
    settings::{properties_from_wire, properties_to_wire, settings_from_wire, settings_to_wire},
    span_in, transaction,
};

/// The tags of `EntryBody`'s fields. An entry is written field by field, since its commands are encoded one by one.
mod tag {
    pub(super) const LEADER_TIME_MS: u32 = 1;
    pub(super) const REPLICATED_INDEX: u32 = 2;
    pub(super) const COMMANDS: u32 = 3;
    pub(super) const FEATURE_LEVEL: u32 = 4;
}

/// An entry's metadata. The entry's index is not part of it: only the log knows that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryHead {
    /// The leader's wall clock when the entry was proposed.
    pub leader_time_ms: u64,
    /// When the entry was proposed, every replica had the log up to this index on disk.
    pub replicated_index: u64,
}

/// A command that waits to be proposed. Boxed: it is as large as the largest kind, and is moved a dozen times.
#[derive(Debug, Clone, PartialEq)]
pub struct ProposedCommand(Box<wire::Command>);

/// An entry as read from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedEntry {
    /// The entry's metadata.
    pub head: EntryHead,
    /// The commands.
    pub commands: Commands,
}

/// The commands of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Commands {
    /// Commands for a message shard. An entry without commands decodes to this as well.
    Shard(Vec<Command>),
    /// Commands for the catalog.
    Catalog(Vec<CatalogCommand>),
}

impl EntryHead {
    /// Adds the index that the entry has in the log.
    #[must_use]
    pub const fn at(self, index: u64) -> EntryMeta {
        let Self { leader_time_ms, replicated_index } = self;
        EntryMeta { index, leader_time_ms, replicated_index }
    }
}

impl ProposedCommand {
    /// Whether the command is part of the flow of messages. Only the leader's replica is ever awaited for those.
    pub(crate) fn is_traffic(&self) -> bool {
        matches!(
            self.0.command,
            Some(
                WireCommand::Publish(_)
                    | WireCommand::PublishEach(_)
                    | WireCommand::PublishTogether(_)
                    | WireCommand::PublishRecords(_)
                    | WireCommand::Settle(_)
                    | WireCommand::Trim(_)
                    | WireCommand::ChangeQueue(_)
                    | WireCommand::Coordinate(_)
                    | WireCommand::Home(_)
                    | WireCommand::Resolve(_)
            )
        )
    }

    /// Makes a command that publishes a batch of messages to a queue.
    pub fn publish(
        queue: QueueId,
        producer: Option<(ProducerId, Sequence)>,
        count: u32,
        batch: Bytes,
        runs: &[BatchRun],
        partitions: u32,
    ) -> Self {
        let runs = runs.iter().copied().map(run_to_wire).collect();
        let producer = producer
            .map(|(id, sequence)| wire::ProducerBatch { producer_id: id.get(), sequence: sequence.get() });
        let queue_id = queue.get();
        Self::of(WireCommand::Publish(wire::Publish { queue_id, producer, count, batch, runs, partitions }))
    }

    /// Makes a command that publishes a batch whose messages are handled one by one. `batch` holds exactly `messages`.
    pub fn publish_each(
        queue: QueueId,
        producer: Option<(ProducerId, Sequence)>,
        batch: Bytes,
        messages: &[MessageMeta],
        routed: Option<Routed>,
        partitions: u32,
    ) -> Self {
        let producer = producer
            .map(|(id, sequence)| wire::ProducerBatch { producer_id: id.get(), sequence: sequence.get() });
        let routed = routed.map(|routed| wire::Routed { follows: routed.follows.map_or(0, Sequence::get) });
        Self::of(WireCommand::PublishEach(wire::PublishEach {
            queue_id: queue.get(),
            producer,
            batch,
            messages: messages.iter().map(message_to_wire).collect(),
            routed,
            partitions,
            partial: false,
            body_lengths: Vec::new(),
            only_group: None,
        }))
    }

    /// Makes a command that publishes `count` records of a Kafka producer. Without `messages`, `batch` is a record
    /// batch and becomes one block. Otherwise it holds exactly `messages`, one for each record.
    ///
    /// # Panics
    /// If there are messages for only some of the records.
    pub fn publish_records(
        queue: QueueId,
        producer: Option<RecordProducer>,
        count: u32,
        max_timestamp_ms: i64,
        batch: Bytes,
        messages: &[MessageMeta],
    ) -> Self {
        assert!(messages.is_empty() || messages.len() == count as usize, "a record has no message");
        Self::of(WireCommand::PublishRecords(wire::PublishRecords {
            queue_id: queue.get(),
            producer: producer.map(kafka::producer_to_wire),
            count,
            max_timestamp_ms,
            batch,
            messages: messages.iter().map(message_to_wire).collect(),
        }))
    }

    /// Makes a command of [`Self::publish_each`] store the first messages that fit, if `partial`, and count only
    /// the bodies towards the limit of bytes, if it gets the size of each. Either needs feature level 4.
    ///
    /// # Panics
    /// If it is another command, or if there are sizes for only some of the messages.
    #[must_use]
    pub fn fitted(mut self, partial: bool, body_lengths: Vec<u32>) -> Self {
        let Some(WireCommand::PublishEach(each)) = &mut self.0.command else {
            panic!("only messages that are handled one by one can be fitted");
        };
        assert!(body_lengths.is_empty() || body_lengths.len() == each.messages.len(), "a size is missing");
        (each.partial, each.body_lengths) = (partial, body_lengths);
        self
    }

    /// Makes a command of [`Self::publish_each`] store its messages for one group. Needs feature level 7.
    ///
    /// # Panics
    /// If it is another command.
    pub fn only_for(mut self, group: &str) -> Self {
        let Some(WireCommand::PublishEach(each)) = &mut self.0.command else {
            panic!("only messages that are handled one by one can be for one group");
        };
        each.only_group = Some(group.to_owned());
        self
    }

    /// Makes a command that publishes a batch to each of several queues. With each queue come the number of its
    /// messages, its batch, and the parts of the batch.
    pub fn publish_together(
        producer: Option<(ProducerId, Sequence)>,
        batches: Vec<(QueueId, u32, Bytes, Vec<BatchRun>)>,
    ) -> Self {
        let producer = producer
            .map(|(id, sequence)| wire::ProducerBatch { producer_id: id.get(), sequence: sequence.get() });
        let parts = batches.into_iter().map(|(queue, count, batch, runs)| wire::Publish {
            queue_id: queue.get(),
            producer,
            count,
            batch,
            runs: runs.into_iter().map(run_to_wire).collect(),
            partitions: 0,
        });
        Self::of(WireCommand::PublishTogether(wire::PublishTogether { parts: parts.collect() }))
    }

    /// Makes the command count only if a transaction commits. Needs feature level 8.
    ///
    /// # Panics
    /// Unless it publishes to all groups of one queue, settles messages, or commits a Kafka group's offsets.
    #[must_use]
    pub fn staged(mut self, ticket: Ticket) -> Self {
        assert!(self.0.command.as_ref().is_some_and(transaction::can_stage), "the command cannot be staged");
        self.0.ticket = Some(Box::new(transaction::ticket_to_wire(ticket)));
        self
    }

    /// Makes a command that stores a piece of a backup, whose blocks lie in `payload`.
    pub fn for_restore(attempt: u64, piece: &BackupPiece, payload: &Bytes) -> Self {
        Self::of(WireCommand::Restore(restore::command_to_wire(attempt, piece, payload)))
    }

    /// Encodes the command for another node.
    pub fn to_bytes(&self) -> Bytes {
        self.0.encode_to_vec().into()
    }

    /// Reads a step of a restore from [`Self::to_bytes`], and makes sure that this shard's replicas can decode it.
    pub fn restore_from_bytes(shard: ShardId, bytes: &Bytes) -> Result<Self, DecodeError> {
        let command = wire::Command::decode(bytes.clone())?;
        transaction::ticket_of(&command)?;
        match (&command.command, shard) {
            (Some(WireCommand::CatalogRestore(step)), ShardId::CATALOG) => {
                drop(restore::step_from_wire(step)?);
            }
            (Some(WireCommand::Restore(piece)), _) if shard != ShardId::CATALOG => {
                drop(restore::command_from_wire(piece, bytes)?);
            }
            _ => return Err(DecodeError::MixedCommands),
        }
        Ok(Self(Box::new(command)))
    }

    /// Reads a step of a transaction from [`Self::to_bytes`]. The position of a batch counts from the start of `bytes`.
    pub fn transaction_from_bytes(bytes: &Bytes) -> Result<(Self, TransactionCommand), DecodeError> {
        let encoded = Box::new(wire::Command::decode(bytes.clone())?);
        let command = encoded.command.clone().ok_or(DecodeError::Missing("command"))?;
        match (transaction::ticket_of(&encoded)?, shard_command_from_wire(command, bytes)?) {
            (Some(ticket), command) => Ok((Self(encoded), TransactionCommand::Stage { ticket, command })),
            (None, Command::Transaction(step)) => Ok((Self(encoded), *step)),
            (None, _) => Err(DecodeError::Missing("ticket")),
        }
    }

    /// Makes any other command for a message shard.
    ///
    /// # Panics
    /// If the command is a publish or a piece of a backup, which is not complete without its batch: use
    /// [`ProposedCommand::publish`] or [`ProposedCommand::publish_each`].
    pub fn for_shard(command: &Command) -> Self {
        Self::of(match command {
            Command::Publish { .. }
            | Command::PublishEach { .. }
            | Command::PublishTogether { .. }
            | Command::Restore { .. } => panic!("a publish was to be proposed without its batch"),
            Command::OpenQueue { queue, name, settings, revision } => {
                WireCommand::OpenQueue(wire::OpenQueue {
                    queue_id: queue.get(),
                    name: name.clone(),
                    settings: Some(settings_to_wire(settings)),
                    settings_revision: *revision,
                })
            }
            Command::CloseQueue { queue } => {
                WireCommand::CloseQueue(wire::CloseQueue { queue_id: queue.get() })
            }
            Command::RetireQueue { queue, used_index } => {
                WireCommand::RetireQueue(wire::RetireQueue { queue_id: queue.get(), used_index: *used_index })
            }
            Command::ReviveQueue { queue } => {
                WireCommand::ReviveQueue(wire::ReviveQueue { queue_id: queue.get() })
            }
            Command::PurgeQueue { queue } => {
                WireCommand::PurgeQueue(wire::PurgeQueue { queue_id: queue.get() })
            }
            Command::CreateGroup { queue, name, start, filter } => {
                let WirePosition { start, offset, time_ms } = (*start).into();
                let (queue_id, name, filter) = (queue.get(), name.clone(), filter.clone().into());
                WireCommand::CreateGroup(wire::CreateGroup { queue_id, name, start, offset, time_ms, filter })
            }
            Command::UpdateGroup { queue, group, filter } => {
                let (queue_id, group_id) = (queue.get(), group.get());
                let filter = filter.clone().into();
                WireCommand::UpdateGroup(wire::UpdateGroup { queue_id, group_id, filter })
            }
            Command::SeekGroup { queue, group, to } => {
                let WirePosition { start, offset, time_ms } = (*to).into();
                let (queue_id, group_id) = (queue.get(), group.get());
                WireCommand::SeekGroup(wire::SeekGroup { queue_id, group_id, start, offset, time_ms })
            }
            Command::Trim { queue } => WireCommand::Trim(wire::Trim { queue_id: queue.get() }),
            Command::Offload(extents) => WireCommand::Offload(cold::command_to_wire(extents)),
            Command::CorrectTime => WireCommand::CorrectTime(wire::CorrectTime {}),
            &Command::BeginEpoch { epoch_min, is_prefix, term } => {
                WireCommand::BeginEpoch(wire::BeginEpoch { epoch_min, is_prefix, term })
            }
            Command::DeleteGroup { queue, group } => {
                WireCommand::DeleteGroup(wire::DeleteGroup { queue_id: queue.get(), group_id: group.get() })
            }
            Command::Settle { queue, group, acks, returns, expired, seek_count } => {
                WireCommand::Settle(settle_to_wire(*queue, *group, acks, returns, expired, *seek_count))
            }
            Command::DeadLettersMoved { queue, group, up_to } => {
                let (queue_id, group_id, up_to_sequence) = (queue.get(), group.get(), up_to.get());
                WireCommand::DeadLettersMoved(wire::DeadLettersMoved { queue_id, group_id, up_to_sequence })
            }
            Command::RaiseFeatureLevel { level } => {
                WireCommand::RaiseFeatureLevel(wire::RaiseFeatureLevel { feature_level: level.get() })
            }
            Command::Unpark { queue, unpark } => WireCommand::Unpark(unpark_to_wire(*queue, *unpark)),
            Command::Change { queue, change } => {
                WireCommand::ChangeQueue(change::command_to_wire(*queue, change))
            }
            Command::Transaction(step) => return Self::of_step(step),
            Command::Coordinate { term, change } => {
                WireCommand::Coordinate(kafka::command_to_wire(*term, change))
            }
        })
    }

    /// Makes a command for the catalog.
    pub fn for_catalog(command: &CatalogCommand) -> Self {
        Self::of(catalog::command_to_wire(command))
    }

    /// The number of bytes that the command adds to an entry.
    pub fn encoded_len(&self) -> usize {
        encoding::message::encoded_len(tag::COMMANDS, &self.0)
    }

    /// The feature level that a node must support to apply the command.
    pub fn feature_level(&self) -> FeatureLevel {
        level::needed_by(&self.0)
    }

    /// The feature level that the cluster must have before the command is proposed.
    pub fn cluster_level_needed(&self) -> FeatureLevel {
        let raises = matches!(self.0.command, Some(WireCommand::CatalogRaiseFeatureLevel(_)));
        if raises { FeatureLevel::FIRST } else { self.feature_level() }
    }

    fn of_step(step: &TransactionCommand) -> Self {
        match *step {
            TransactionCommand::Home { home, ref command } => {
                Self::of(WireCommand::Home(transaction::home_to_wire(home, command)))
            }
            TransactionCommand::Stage { ticket, ref command } => Self::for_shard(command).staged(ticket),
            TransactionCommand::Resolve { id, decision } => {
                Self::of(WireCommand::Resolve(transaction::resolve_to_wire(id, decision)))
            }
        }
    }

    fn of(command: WireCommand) -> Self {
        Self(Box::new(wire::Command { command: Some(command), ticket: None }))
    }
}

/// Encodes the body of an entry. The commands must all be for the same kind of shard. Each batch is copied once.
pub fn encode_entry(head: EntryHead, commands: &[ProposedCommand]) -> Bytes {
    let EntryHead { leader_time_ms, replicated_index } = head;
    let level = commands.iter().map(ProposedCommand::feature_level).max().map_or(0, FeatureLevel::stored);
    let len = encoding::uint64::encoded_len(tag::LEADER_TIME_MS, &leader_time_ms)
        + encoding::uint64::encoded_len(tag::REPLICATED_INDEX, &replicated_index)
        + encoding::uint32::encoded_len(tag::FEATURE_LEVEL, &level)
        + commands.iter().map(ProposedCommand::encoded_len).sum::<usize>();
    let mut payload = BytesMut::with_capacity(len);
    encoding::uint64::encode(tag::LEADER_TIME_MS, &leader_time_ms, &mut payload);
    encoding::uint64::encode(tag::REPLICATED_INDEX, &replicated_index, &mut payload);
    for command in commands {
        encoding::message::encode(tag::COMMANDS, &command.0, &mut payload);
    }
    if level != 0 {
        encoding::uint32::encode(tag::FEATURE_LEVEL, &level, &mut payload);
    }
    payload.freeze()
}

/// Reads the body of an entry. The positions of batches count from the start of `payload`.
///
/// # Errors
/// If the bytes are not an entry body that this version knows.
pub fn decode_entry(payload: &Bytes) -> Result<DecodedEntry, DecodeError> {
    if u32::try_from(payload.len()).is_err() {
        return Err(DecodeError::TooLarge);
    }
    let (wire::EntryBody { leader_time_ms, replicated_index, feature_level, .. }, count) =
        decode_head(payload)?;
    let level = FeatureLevel::new(feature_level);
    if level > FeatureLevel::NEWEST {
        return Err(DecodeError::TooNew(level));
    }
    let mut shard = Vec::with_capacity(count);
    let mut of_catalog = Vec::new();
    let (mut rest, mut next) = (payload.clone(), wire::Command::default());
    // One at a time: a list of them all would be large, since each is as large as the largest kind.
    while decode_next_command(&mut rest, &mut next)? {
        let ticket = transaction::ticket_of(&next)?;
        let Some(command) = next.command.take() else { return Err(DecodeError::Missing("command")) };
        // Nearly all commands are these, and even the catalog's `None` is costly to move.
        if ticket.is_none() && matches!(command, WireCommand::Publish(_) | WireCommand::Settle(_)) {
            shard.push(shard_command_from_wire(command, payload)?);
            continue;
        }
        match (catalog::command_from_wire(&command)?, ticket) {
            (Some(command), _) => of_catalog.push(command),
            (None, None) => shard.push(shard_command_from_wire(command, payload)?),
            (None, Some(ticket)) => {
                let command = shard_command_from_wire(command, payload)?;
                shard.push(TransactionCommand::Stage { ticket, command }.into());
            }
        }
    }
    let commands = match (shard.is_empty(), of_catalog.is_empty()) {
        (_, true) => Commands::Shard(shard),
        (true, false) => Commands::Catalog(of_catalog),
        (false, false) => return Err(DecodeError::MixedCommands),
    };
    Ok(DecodedEntry { head: EntryHead { leader_time_ms, replicated_index }, commands })
}

/// Decodes all of an entry but its commands, which it counts.
fn decode_head(mut payload: &[u8]) -> Result<(wire::EntryBody, usize), prost::DecodeError> {
    let (mut head, mut count) = (wire::EntryBody::default(), 0);
    while !payload.is_empty() {
        let ((field, wire_type), context) = (encoding::decode_key(&mut payload)?, DecodeContext::default());
        if field == tag::COMMANDS {
            encoding::skip_field(wire_type, field, &mut payload, context)?;
            count += 1;
        } else {
            head.merge_field(field, wire_type, &mut payload, context)?;
        }
    }
    Ok((head, count))
}

/// Whether an entry brings messages. One that cannot be decoded does not.
pub(crate) fn has_messages(payload: &Bytes) -> bool {
    use WireCommand::{Publish, PublishEach, PublishRecords, PublishTogether, Restore};

    let (mut rest, mut next) = (payload.clone(), wire::Command::default());
    while decode_next_command(&mut rest, &mut next) == Ok(true) {
        if let Some(Publish(_) | PublishEach(_) | PublishTogether(_) | PublishRecords(_) | Restore(_)) =
            next.command
        {
            return true;
        }
    }
    false
}

/// Returns the beginning of an entry, which is an entry with its first commands.
pub(crate) fn first_commands(payload: &Bytes, count: u32) -> Bytes {
    let (mut rest, mut next) = (payload.clone(), wire::Command::default());
    let has_all = (0..count).all(|_| decode_next_command(&mut rest, &mut next) == Ok(true));
    if has_all { payload.slice(..payload.len() - rest.len()) } else { payload.clone() }
}

/// Decodes the next command in the rest of an entry, in place. Returns false if there is none.
fn decode_next_command(rest: &mut Bytes, command: &mut wire::Command) -> Result<bool, prost::DecodeError> {
    while !rest.is_empty() {
        let ((field, wire_type), context) = (encoding::decode_key(rest)?, DecodeContext::default());
        if field == tag::COMMANDS {
            command.clear();
            encoding::message::merge(wire_type, command, rest, context)?;
            return Ok(true);
        }
        encoding::skip_field(wire_type, field, rest, context)?;
    }
    Ok(false)
}

fn shard_command_from_wire(command: WireCommand, payload: &Bytes) -> Result<Command, DecodeError> {
    Ok(match command {
        WireCommand::OpenQueue(command) => Command::OpenQueue {
            queue: QueueId::new(command.queue_id),
            name: command.name,
            settings: settings_from_wire(command.settings)?,
            revision: command.settings_revision,
        },
        WireCommand::CloseQueue(command) => Command::CloseQueue { queue: QueueId::new(command.queue_id) },
        WireCommand::RetireQueue(command) => {
            Command::RetireQueue { queue: QueueId::new(command.queue_id), used_index: command.used_index }
        }
        WireCommand::ReviveQueue(command) => Command::ReviveQueue { queue: QueueId::new(command.queue_id) },
        WireCommand::PurgeQueue(command) => Command::PurgeQueue { queue: QueueId::new(command.queue_id) },
        WireCommand::Publish(command) => Command::Publish {
            queue: QueueId::new(command.queue_id),
            producer: command.producer.map(producer_from_wire),
            count: command.count,
            block: span_in(payload, &command.batch)?,
            runs: runs_from_wire(&command)?,
            partitions: command.partitions,
        },
        WireCommand::PublishEach(command) => each_from_wire(command, payload)?,
        WireCommand::PublishTogether(command) => together_from_wire(&command, payload)?,
        WireCommand::CreateGroup(command) => Command::CreateGroup {
            queue: QueueId::new(command.queue_id),
            start: position_from_wire(command.start, command.offset, command.time_ms)?,
            name: command.name,
            filter: command.filter.into(),
        },
        WireCommand::UpdateGroup(command) => Command::UpdateGroup {
            queue: QueueId::new(command.queue_id),
            group: GroupId::new(command.group_id),
            filter: command.filter.into(),
        },
        WireCommand::SeekGroup(command) => Command::SeekGroup {
            queue: QueueId::new(command.queue_id),
            group: GroupId::new(command.group_id),
            to: position_from_wire(command.start, command.offset, command.time_ms)?,
        },
        WireCommand::Offload(command) => cold::command_from_wire(command),
        WireCommand::CorrectTime(wire::CorrectTime {}) => Command::CorrectTime,
        WireCommand::BeginEpoch(wire::BeginEpoch { epoch_min, is_prefix, term }) => {
            Command::BeginEpoch { epoch_min, is_prefix, term }
        }
        WireCommand::Trim(command) => Command::Trim { queue: QueueId::new(command.queue_id) },
        WireCommand::DeleteGroup(command) => Command::DeleteGroup {
            queue: QueueId::new(command.queue_id),
            group: GroupId::new(command.group_id),
        },
        WireCommand::Settle(command) => settle_from_wire(command)?,
        WireCommand::DeadLettersMoved(command) => Command::DeadLettersMoved {
            queue: QueueId::new(command.queue_id),
            group: GroupId::new(command.group_id),
            up_to: Sequence::new(command.up_to_sequence),
        },
        WireCommand::RaiseFeatureLevel(command) => {
            Command::RaiseFeatureLevel { level: FeatureLevel::new(command.feature_level) }
        }
        WireCommand::Unpark(command) => unpark_from_wire(command)?,
        WireCommand::ChangeQueue(command) => change::command_from_wire(command)?,
        WireCommand::PublishRecords(command) => records_from_wire(&command, payload)?,
        WireCommand::Coordinate(command) => kafka::command_from_wire(command)?,
        WireCommand::Restore(command) => restore::command_from_wire(&command, payload)?,
        WireCommand::Home(command) => transaction::home_from_wire(command)?,
        WireCommand::Resolve(command) => transaction::resolve_from_wire(command)?,
        _ => return Err(DecodeError::MixedCommands),
    })
}

fn each_from_wire(command: wire::PublishEach, payload: &Bytes) -> Result<Command, DecodeError> {
    let (queue, producer) = (QueueId::new(command.queue_id), command.producer.map(producer_from_wire));
    let block = span_in(payload, &command.batch)?;
    let messages = messages_from_wire(&command.messages, &command.batch)?;
    let wire::PublishEach { routed, partitions, partial, body_lengths, only_group, .. } = command;
    let routed =
        routed.map(|routed| Routed { follows: (routed.follows != 0).then(|| Sequence::new(routed.follows)) });
    if !partial && body_lengths.is_empty() && only_group.is_none() {
        return Ok(Command::PublishEach { queue, producer, block, messages, routed, partitions });
    }
    if !body_lengths.is_empty() && body_lengths.len() != messages.len() {
        return Err(DecodeError::BatchRuns);
    }
    let publish = FittedPublish { producer, block, messages, routed, partitions, partial, body_lengths };
    let change = match only_group {
        Some(group) => QueueChange::PublishToGroup { publish, group },
        None => QueueChange::Publish(publish),
    };
    Ok(Command::Change { queue, change })
}

fn records_from_wire(command: &wire::PublishRecords, payload: &Bytes) -> Result<Command, DecodeError> {
    let wire::PublishRecords { queue_id, producer, count, max_timestamp_ms, ref batch, ref messages } =
        *command;
    let messages = match messages.len() {
        0 => Vec::new(),
        each if each == count as usize => messages_from_wire(messages, batch)?,
        _ => return Err(DecodeError::BatchRuns),
    };
    let (producer, block) = (producer.map(kafka::producer_from_wire).transpose()?, span_in(payload, batch)?);
    let records = RecordsPublish { producer, count, max_timestamp_ms, block, messages };
    Ok(Command::Change { queue: QueueId::new(queue_id), change: QueueChange::PublishRecords(records) })
}

fn settle_to_wire(
    queue: QueueId,
    group: GroupId,
    acks: &[OffsetRange],
    returns: &[Return],
    expired: &[OffsetRange],
    seek_count: u32,
) -> wire::Settle {
    wire::Settle {
        queue_id: queue.get(),
        group_id: group.get(),
        acks: acks.iter().copied().map(range_to_wire).collect(),
        returns: returns.iter().copied().map(return_to_wire).collect(),
        expired: expired.iter().copied().map(range_to_wire).collect(),
        seek_count,
    }
}

fn settle_from_wire(command: wire::Settle) -> Result<Command, DecodeError> {
    Ok(Command::Settle {
        queue: QueueId::new(command.queue_id),
        group: GroupId::new(command.group_id),
        acks: command.acks.into_iter().map(range_from_wire).collect(),
        returns: command.returns.into_iter().map(return_from_wire).collect::<Result<_, _>>()?,
        expired: command.expired.into_iter().map(range_from_wire).collect(),
        seek_count: command.seek_count,
    })
}

fn unpark_to_wire(queue: QueueId, unpark: Unpark) -> wire::Unpark {
    let Unpark { group, within, count_max, discard } = unpark;
    let (group_id, within) = (group.map(GroupId::get), Some(range_to_wire(within)));
    wire::Unpark { queue_id: queue.get(), group_id, within, count_max, discard }
}

fn unpark_from_wire(command: wire::Unpark) -> Result<Command, DecodeError> {
    let wire::Unpark { queue_id, group_id, within, count_max, discard } = command;
    let unpark =
        Unpark { group: group_id.map(GroupId::new), within: required_range(within)?, count_max, discard };
    Ok(Command::Unpark { queue: QueueId::new(queue_id), unpark })
}

/// Requires that all parts have the same producer, and that no queue comes twice.
fn together_from_wire(command: &wire::PublishTogether, payload: &Bytes) -> Result<Command, DecodeError> {
    let producer = command.parts.first().and_then(|part| part.producer);
    let mut queues = BTreeSet::new();
    if command.parts.iter().any(|part| part.producer != producer || !queues.insert(part.queue_id)) {
        return Err(DecodeError::BatchRuns);
    }
    let parts = command.parts.iter().map(|part| {
        Ok(PublishPart {
            queue: QueueId::new(part.queue_id),
            count: part.count,
            block: span_in(payload, &part.batch)?,
            runs: runs_from_wire(part)?,
        })
    });
    let parts = parts.collect::<Result<_, DecodeError>>()?;
    Ok(Command::PublishTogether { producer: producer.map(producer_from_wire), parts })
}

fn producer_from_wire(batch: wire::ProducerBatch) -> (ProducerId, Sequence) {
    (ProducerId::new(batch.producer_id), Sequence::new(batch.sequence))
}

/// A position in a queue, as `CreateGroup` and `SeekGroup` encode it.
struct WirePosition {
    start: i32,
    offset: Option<u64>,
    time_ms: Option<u64>,
}

impl From<Position> for WirePosition {
    fn from(position: Position) -> Self {
        let at = |start: wire::GroupStart| Self { start: start.into(), offset: None, time_ms: None };
        match position {
            Position::First => at(wire::GroupStart::First),
            Position::Last => at(wire::GroupStart::Last),
            Position::Next => at(wire::GroupStart::Next),
            Position::Offset(offset) => Self { offset: Some(offset.get()), ..at(wire::GroupStart::First) },
            Position::Time(time_ms) => Self { time_ms: Some(time_ms), ..at(wire::GroupStart::First) },
        }
    }
}

fn position_from_wire(
    start: i32,
    offset: Option<u64>,
    time_ms: Option<u64>,
) -> Result<Position, DecodeError> {
    let unknown = |_| DecodeError::Unknown { field: "start", value: start.into() };
    Ok(match (offset, time_ms) {
        (Some(offset), _) => Position::Offset(Offset::new(offset)),
        (None, Some(time_ms)) => Position::Time(time_ms),
        (None, None) => match wire::GroupStart::try_from(start).map_err(unknown)? {
            wire::GroupStart::First => Position::First,
            wire::GroupStart::Last => Position::Last,
            wire::GroupStart::Next => Position::Next,
        },
    })
}

fn run_to_wire(run: BatchRun) -> wire::BatchRun {
    let BatchRun { count, length, properties, delay_ms } = run;
    wire::BatchRun { count, length, properties: properties_to_wire(properties), delay_ms }
}

/// Decodes the parts of a batch. If there are any, they must add up to the whole batch.
fn runs_from_wire(publish: &wire::Publish) -> Result<Vec<BatchRun>, DecodeError> {
    let runs = publish.runs.iter().map(|run| {
        let properties = properties_from_wire(run.properties)?;
        Ok(BatchRun { count: run.count, length: run.length, properties, delay_ms: run.delay_ms })
    });
    let runs = runs.collect::<Result<Vec<_>, DecodeError>>()?;
    let count: u64 = runs.iter().map(|run| u64::from(run.count)).sum();
    let length: u64 = runs.iter().map(|run| u64::from(run.length)).sum();
    let is_whole = count == u64::from(publish.count) && length == publish.batch.len() as u64;
    if runs.is_empty() || is_whole { Ok(runs) } else { Err(DecodeError::BatchRuns) }
}

fn message_to_wire(message: &MessageMeta) -> wire::EachMessage {
    let (id_hash_high, id_hash_low) = message.id.map_or((0, 0), IdHash::halves);
    let MessageMeta { place, length, properties, delay_ms, .. } = *message;
    let properties = properties_to_wire(properties);
    wire::EachMessage { place, length, properties, delay_ms, id_hash_high, id_hash_low }
}

/// Decodes the messages of a batch. Their places must rise, and together they must make up the whole batch.
fn messages_from_wire(messages: &[wire::EachMessage], batch: &[u8]) -> Result<Vec<MessageMeta>, DecodeError> {
    let messages = messages.iter().map(|message| {
        let wire::EachMessage { place, length, properties, delay_ms, id_hash_high, id_hash_low } = *message;
        let properties = properties_from_wire(properties)?;
        let has_id = (id_hash_high, id_hash_low) != (0, 0);
        let id = has_id.then(|| IdHash::from_halves(id_hash_high, id_hash_low));
        Ok(MessageMeta { place, length, properties, delay_ms, id })
    });
    let messages = messages.collect::<Result<Vec<_>, DecodeError>>()?;
    let length: u64 = messages.iter().map(|message| u64::from(message.length)).sum();
    let rises = messages.is_sorted_by(|before, after| before.place < after.place);
    if rises && length == batch.len() as u64 { Ok(messages) } else { Err(DecodeError::BatchRuns) }
}
