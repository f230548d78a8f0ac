//! Inputs for the fuzzer to start from: entries that do everything once, and checkpoints of the resulting states.

use bytes::Bytes;
use openraft::{BasicNode, EntryPayload, entry::RaftEntry as _};
use skein_node_core::{
    broker::{
        AccessCommand, ApiToken, BatchRun, Catalog, CatalogCommand, Command, CommittedOffset, Coordination,
        Decision, HomeCommand, IdHash, MessageMeta, Overflow, Owner, PasswordVerifier, Permission,
        Position as ReadFrom, ProducerEpoch, Properties, Quota, Retention, Return, ReturnKind, Scope,
        ScramVerifier, SecretBytes, Settings, Shard, Ticket, TransactionCommand, TransactionId,
    },
    offsets::OffsetRange,
};
use skein_node_storage::log::{Entry, EntryId, Parts, RetainedEntry};
use skein_proto::ids::{GroupId, NodeId, Offset, ProducerId, QueueId, Sequence, ShardId};

use crate::{
    codec::{
        self, EntryHead, ProposedCommand,
        metadata::{self, Position},
    },
    state::replica::{Machine, Replica},
    types::{Membership, RaftEntry},
    wire::{AppendRequest, SnapshotBegin, SnapshotPiece, StoredRecord, Vote, log_id},
};

const QUEUE: QueueId = QueueId::new(1);
const SHARD: ShardId = ShardId::new(1);

/// Entries for a message shard.
pub fn shard_entries() -> Vec<Bytes> {
    let group = GroupId::new(1);
    let range = |first, count| OffsetRange::new(Offset::new(first), count);
    let back = |first, attempt| Return {
        range: range(first, 2),
        attempt,
        kind: if attempt > 1 { ReturnKind::Rejected } else { ReturnKind::Redeliver { not_before_ms: 500 } },
    };
    let producer = |sequence| Some((ProducerId::new(77), Sequence::new(sequence)));
    let publish = |producer, count| ProposedCommand::publish(QUEUE, producer, count, batch(count), &[], 0);
    let run = |count, length, priority| BatchRun {
        count,
        length,
        properties: Properties { ttl_ms: 3_000, deliver_at_ms: 9_000, priority, key_slot: 700 },
        delay_ms: 700,
    };
    let urgent = ProposedCommand::publish(QUEUE, None, 3, batch(3), &[run(1, 5, 9), run(2, 10, 1)], 0);
    let start = |name: &str, start| Command::CreateGroup {
        queue: QUEUE,
        name: name.into(),
        start,
        filter: b"some".to_vec(),
    };
    let dead_letter_queue = Some("dead".to_owned());
    let settings = Settings { max_deliveries: 2, dead_letter_queue, lease_ms: 100, ..Settings::default() };
    let open = Command::OpenQueue { queue: QUEUE, name: "orders".into(), settings, revision: 1 };
    let settle = Command::Settle {
        queue: QUEUE,
        group,
        acks: vec![range(0, 1), range(3, 2)],
        returns: vec![back(5, 1), back(7, 2)],
        expired: vec![range(9, 1)],
        seek_count: 0,
    };
    let stream = Settings {
        retention: Retention::Limits,
        overflow: Overflow::DropOldest,
        max_age_ms: Some(1_000),
        max_messages: Some(9),
        ..Settings::default()
    };
    let second =
        Command::OpenQueue { queue: QueueId::new(2), name: "dead".into(), settings: stream, revision: 2 };
    vec![
        entry(1, &[ProposedCommand::for_shard(&open), ProposedCommand::for_shard(&second)]),
        entry(2, &[ProposedCommand::for_shard(&start("first", ReadFrom::First)), publish(None, 4)]),
        entry(3, &[publish(producer(1), 3), publish(producer(2), 5), urgent]),
        entry(
            4,
            &[
                ProposedCommand::for_shard(&settle),
                ProposedCommand::for_shard(&start("next", ReadFrom::Next)),
            ],
        ),
        entry(
            5,
            &[publish(None, 2), ProposedCommand::for_shard(&Command::CloseQueue { queue: QueueId::new(2) })],
        ),
    ]
}

/// [`shard_entries`], and entries that remove what those created.
pub fn shard_ends() -> Vec<Bytes> {
    let group = GroupId::new(1);
    let moved = Command::DeadLettersMoved { queue: QUEUE, group, up_to: Sequence::new(1) };
    let mut entries = shard_entries();
    entries.push(entry(6, &[ProposedCommand::for_shard(&moved)]));
    let to = ReadFrom::Offset(Offset::new(2));
    let trim = ProposedCommand::for_shard(&Command::Trim { queue: QUEUE });
    entries
        .push(entry(6, &[ProposedCommand::for_shard(&Command::SeekGroup { queue: QUEUE, group, to }), trim]));
    entries.push(entry(7, &[ProposedCommand::for_shard(&Command::DeleteGroup { queue: QUEUE, group })]));
    entries.push(entry(8, &[ProposedCommand::for_shard(&Command::PurgeQueue { queue: QUEUE })]));
    entries
}

/// Entries for a message shard in which a Kafka transaction aborts, and a native one stays open.
pub fn transaction_entries() -> Vec<Bytes> {
    let propose = |command: Command| ProposedCommand::for_shard(&command);
    let home = |command| propose(TransactionCommand::Home { home: SHARD, command }.into());
    let ticket =
        |serial, producer| Ticket { id: TransactionId { home: SHARD, serial }, open_at: serial, producer };
    let (queue, name, producer) = (QUEUE, || "orders".to_owned(), ProducerEpoch { id: 7, epoch: 0 });
    let (kafka, native) = (ticket(2, Some(producer)), ticket(3, None));
    let scope = || Scope { shards: [SHARD].into(), queues: [queue].into() };
    let owner = Owner::Native { namespace: name(), producer: ProducerId::new(77) };
    let settings = Settings { dedup_window_ms: Some(60_000), ..Settings::default() };
    let offset = CommittedOffset { offset: 1, leader_epoch: 2, metadata: None, at_ms: 0 };
    let commit = Coordination::Commit { group: name(), offsets: vec![(queue, offset)] };
    let id = Some(IdHash::from_halves(1, 2));
    let message = MessageMeta { place: 0, length: 4, properties: Properties::default(), delay_ms: 0, id };
    let (group, range) = (GroupId::new(1), OffsetRange::new(Offset::ZERO, 2));
    let settle = |acks, returns| {
        propose(Command::Settle { queue, group, acks, returns, expired: vec![], seek_count: 0 })
    };
    let end =
        HomeCommand::End { name: name(), producer, is_commit: false, bumps_epoch: true, fresh_id: None };
    let decision = Decision { is_commit: false, at: 5 };
    let entries = [
        vec![
            propose(Command::OpenQueue { queue, name: name(), settings, revision: 1 }),
            propose(Command::CreateGroup { queue, name: name(), start: ReadFrom::First, filter: vec![] }),
            ProposedCommand::publish(queue, None, 3, batch(3), &[], 0),
        ],
        vec![
            home(HomeCommand::Init { name: name(), producer: None, timeout_ms: 9_000, fresh_id: Some(7) }),
            home(HomeCommand::Enlist { name: name(), producer, scope: scope() }),
            home(HomeCommand::Begin { owner, sequence: Sequence::new(1), scope: scope(), timeout_ms: 8_000 }),
        ],
        vec![
            ProposedCommand::publish_records(queue, None, 2, 1_000, "aborted".into(), &[]).staged(kafka),
            propose(Command::Coordinate { term: 1, change: commit }).staged(kafka),
        ],
        vec![
            ProposedCommand::publish_each(queue, None, "open".into(), &[message], None, 0).staged(native),
            settle(vec![range], vec![]).staged(native),
            settle(
                vec![],
                vec![Return { range, attempt: 1, kind: ReturnKind::Redeliver { not_before_ms: 500 } }],
            ),
        ],
        vec![home(end), propose(TransactionCommand::Resolve { id: kafka.id, decision }.into())],
    ];
    (1..).zip(entries).map(|(index, commands)| entry(index, &commands)).collect()
}

/// Entries for the catalog.
pub fn catalog_entries() -> Vec<Bytes> {
    let create = |name: &str, dead_letter_queue: Option<&str>| {
        let dead_letter_queue = dead_letter_queue.map(str::to_owned);
        let settings = Settings { max_deliveries: 3, dead_letter_queue, ..Settings::default() };
        let (name, shard_count, colocated_with) = (name.into(), 4, None);
        ProposedCommand::for_catalog(&CatalogCommand::CreateQueue {
            name,
            settings,
            shard_count,
            colocated_with,
        })
    };
    let delete = |name: &str| {
        ProposedCommand::for_catalog(&CatalogCommand::DeleteQueue { name: name.into(), queue: None })
    };
    let update = ProposedCommand::for_catalog(&CatalogCommand::UpdateQueue {
        name: "dead".into(),
        expected: Settings { max_deliveries: 3, ..Settings::default() },
        settings: Settings { max_bytes: Some(1 << 20), ..Settings::default() },
        shard_count: 4,
    });
    vec![
        entry(1, &[create("dead", None), create("orders", Some("dead"))]),
        entry(2, &[delete("dead"), create("gone", None)]),
        entry(3, &[delete("gone"), update]),
        entry(4, &access_commands()),
    ]
}

/// An administrator with a token, a permission and a queue in a namespace.
fn access_commands() -> Vec<ProposedCommand> {
    let secret = || SecretBytes(vec![1, 2]);
    let scram = ScramVerifier { iterations: 1, salt: secret(), stored_key: secret(), server_key: secret() };
    let password = PasswordVerifier { sha256: scram.clone(), sha512: scram };
    let token = ApiToken { digest: secret(), created_at_ms: 1, expires_at_ms: Some(9_000) };
    let permission = Permission { consume: vec!["*".into()], ..Permission::default() };
    let changes = [
        AccessCommand::CreateFirstAdmin { name: "admin".into(), password },
        AccessCommand::CreateToken { user: skein_proto::ids::UserId::new(1), name: "ci".into(), token },
        AccessCommand::CreateNamespace {
            name: "shop".into(),
            quota: Quota { queues: 2, ..Quota::default() },
        },
        AccessCommand::SetPermission { user: "admin".into(), namespace: "shop".into(), permission },
        AccessCommand::RequireAuthentication { is_required: true },
    ];
    let queue = CatalogCommand::CreateOwnedQueue {
        owner: "admin".into(),
        name: skein_proto::names::qualify("shop", "ü"),
        settings: Settings { partitions: 2, ..Settings::default() },
        shard_count: 4,
        colocated_with: None,
    };
    let commands = changes.into_iter().map(CatalogCommand::Access).chain([queue]);
    commands.map(|command| ProposedCommand::for_catalog(&command)).collect()
}

/// A checkpoint of the state that these entries make: its position, and its records.
pub fn checkpoint(shard: ShardId, payloads: &[Bytes]) -> (Vec<u8>, Vec<StoredRecord>) {
    let machine = match shard {
        ShardId::CATALOG => Machine::Catalog(Catalog::new()),
        _ => Machine::Messages(Shard::new()),
    };
    let applied = Some(EntryId { term: 1, index: 9 });
    let position = Position { membership: membership(), membership_id: applied, ..Position::default() };
    let replica = Replica::new(shard, machine, Some(position.clone()));
    for (index, payload) in (1..).zip(payloads) {
        replica.apply_commands(&Entry { index, term: 1, payload: payload.clone() }).unwrap();
    }
    let changes = replica.take_changes().records.into_iter();
    let records = changes
        .filter_map(|(key, record)| Some((codec::encode_key(key), codec::encode_record(&record?.into()))))
        .collect();
    (metadata::encode_position(&Position { applied, ..position }), records)
}

/// A snapshot in pieces.
pub fn pieces() -> Vec<SnapshotPiece> {
    let payloads = shard_entries();
    let (position, stored) = checkpoint(SHARD, &payloads);
    let part = Parts::new(vec![(11, Bytes::from_static(b"some")), (15, Bytes::from_static(b"more"))]);
    let entries = vec![
        RetainedEntry { index: 2, term: 1, parts: Parts::whole(payloads[1].clone()) },
        RetainedEntry { index: 3, term: 1, parts: part.unwrap() },
    ];
    let (first, rest) = stored.split_at(2);
    let mut rest = rest.to_vec();
    let begun = rest[0].1.drain(..1).collect::<Vec<_>>();
    let end = SnapshotPiece::End { entry_count: 2, record_count: stored.len() as u64 };
    vec![
        SnapshotPiece::Begin(SnapshotBegin { shard: SHARD, vote: vote(), position: position.into() }),
        SnapshotPiece::Entries(entries),
        SnapshotPiece::Records(first.to_vec()),
        SnapshotPiece::ValuePart(begun.into()),
        SnapshotPiece::Records(rest),
        end,
    ]
}

/// A leader's request, with an entry of every kind.
pub fn append_request() -> AppendRequest {
    let id = |index| EntryId { term: 3, index };
    let membership = RaftEntry::new(log_id(id(6)), EntryPayload::Membership(membership()));
    let entries = vec![
        Entry { index: 5, term: 3, payload: Bytes::new() },
        metadata::entry_to_log(membership),
        Entry { index: 7, term: 3, payload: catalog_entries().remove(0) },
    ];
    let (previous, leader_commit) = (Some(id(4)), Some(id(3)));
    AppendRequest { shard: SHARD, vote: vote(), previous, leader_commit, entries }
}

/// A vote.
pub fn vote() -> Vote {
    Vote { term: 3, node: NodeId::new(2), committed: true }
}

fn membership() -> Membership {
    let node = |id: u64| (id, BasicNode::new(format!("127.0.0.1:{id}")));
    Membership::new(vec![[1, 2, 3].into()], std::collections::BTreeMap::from([1, 2, 3].map(node))).unwrap()
}

fn entry(index: u64, commands: &[ProposedCommand]) -> Bytes {
    let head = EntryHead { leader_time_ms: 1_000 * index, replicated_index: index - 1 };
    codec::encode_entry(head, commands)
}

/// A batch of `count` messages, each with a body of one byte.
fn batch(count: u32) -> Bytes {
    [0x0a, 3, 0x0a, 1, 7].repeat(count as usize).into()
}
