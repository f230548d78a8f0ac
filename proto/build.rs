//! Compiles the schema as clients see it, and for nodes with message batches left as bytes.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use tonic_prost_build::{Builder, configure};

const SCHEMA: &str = "schema";
const FILES: &[&str] = &[
    "skein/broker/v1/message.proto",
    "skein/broker/v1/broker.proto",
    "skein/broker/v1/queues.proto",
    "skein/broker/v1/topics.proto",
    "skein/broker/v1/declarations.proto",
    "skein/broker/v1/kafka.proto",
    "skein/broker/v1/cluster.proto",
    "skein/broker/v1/health.proto",
    "skein/broker/v1/access.proto",
    "skein/broker/v1/acls.proto",
    "skein/broker/v1/redrive.proto",
    "skein/broker/v1/http.proto",
    "skein/broker/v1/backup.proto",
    "skein/broker/v1/definitions.proto",
    "skein/broker/v1/connections.proto",
    "skein/broker/v1/history.proto",
    "skein/broker/v1/backlog.proto",
    "skein/broker/v1/search.proto",
    "skein/broker/v1/open_transactions.proto",
    "skein/broker/v1/transactions.proto",
    "skein/broker/v1/placement.proto",
    "skein/peer/v1/peer.proto",
    "skein/peer/v1/forwarding.proto",
    "skein/peer/v1/declarations.proto",
    "skein/peer/v1/redrive.proto",
    "skein/peer/v1/links.proto",
    "skein/peer/v1/traffic.proto",
    "skein/peer/v1/backlog.proto",
    "skein/peer/v1/transactions.proto",
    "skein/peer/v1/staging.proto",
    "skein/peer/v1/planner.proto",
    "skein/storage/v1/consensus.proto",
    "skein/storage/v1/storage.proto",
    "skein/storage/v1/topology.proto",
    "skein/storage/v1/layout.proto",
    "skein/storage/v1/restore.proto",
    "skein/storage/v1/transactions.proto",
    "skein/storage/v1/transaction_records.proto",
];

/// Message types that a node carries without looking inside. An embedded message and a `bytes` field are the same
/// on the wire, so the server's types may read the one as the other and keep a slice of what arrived.
const OPAQUE_TO_NODES: [&str; 2] = [".skein.broker.v1.Message", ".skein.broker.v1.MessageBatch"];

/// Messages that carry secrets. `src/secrets.rs` gives them a `Debug` that prints no field.
const WITH_SECRETS: [&str; 24] = [
    ".skein.broker.v1.CreateUserRequest",
    ".skein.broker.v1.SetPasswordRequest",
    ".skein.broker.v1.RotatePasswordRequest",
    ".skein.broker.v1.ImportedHash",
    ".skein.broker.v1.CreateTokenResponse",
    ".skein.broker.v1.EnrollNodeRequest",
    ".skein.broker.v1.EnrollNodeResponse",
    ".skein.broker.v1.AddNodeResponse",
    ".skein.broker.v1.JoinNodeRequest",
    ".skein.broker.v1.ReadShardResponse",
    ".skein.broker.v1.RestorePieceRequest",
    ".skein.peer.v1.ProposeAccessRequest",
    ".skein.peer.v1.ProposeRestoreRequest",
    ".skein.storage.v1.KeyedRecord",
    ".skein.storage.v1.ScramVerifier",
    ".skein.storage.v1.SaltedHash",
    ".skein.storage.v1.DecoySecret",
    ".skein.storage.v1.FormerPassword",
    ".skein.storage.v1.ApiToken",
    ".skein.storage.v1.CatalogInviteNode",
    ".skein.storage.v1.CatalogJoinNode",
    ".skein.storage.v1.CatalogNodeRecord",
    ".skein.storage.v1.CatalogInvitation",
    ".skein.peer.v1.RecordEnrollmentRequest",
];

const STORAGE: &str = "skein.storage.v1";

/// Released messages of [`STORAGE`] that have gained fields, or contain one that has, with the number of their last
/// released field. A new field or variant would break literals and matches, so only `storage::current` has them.
const EXTENDED: [(&str, i32); 5] =
    [("EntryBody", 4), ("Command", 54), ("PublishEach", 8), ("ChangeQueue", 7), ("CatalogAccess", 13)];

/// Values that released enums have gained. A new variant would break matches, so Rust has them only as numbers.
const ADDED_VALUES: [&str; 2] = ["ROUTING_CONSISTENT_HASH", "QUEUE_USE_AWAIT_DEAD_LETTERS"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={SCHEMA}");
    let mut descriptors = protox::compile(FILES, [SCHEMA])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    for released in descriptors.file.iter_mut().flat_map(|file| &mut file.enum_type) {
        released.value.retain(|value| !ADDED_VALUES.contains(&value.name()));
    }

    let generate = |folder: &str, builder: Builder, descriptors| {
        let out = out.join(folder);
        fs::create_dir_all(&out)?;
        builder.bytes(".").btree_map(".").skip_debug(WITH_SECRETS).out_dir(&out).compile_fds(descriptors)
    };
    let for_nodes = with_opaque_batches(descriptors.clone());
    generate("client", configure(), descriptors)?;
    generate("node", configure(), with_released_storage(for_nodes.clone()))?;
    generate("current", for_extended_storage(&for_nodes), for_nodes)?;
    Ok(())
}

fn with_released_storage(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    let files = descriptors.file.iter_mut().filter(|file| file.package() == STORAGE);
    for message in files.flat_map(|file| &mut file.message_type) {
        if let Some((_, last)) = EXTENDED.iter().find(|(name, _)| *name == message.name()) {
            message.field.retain(|field| field.number() <= *last);
        }
    }
    descriptors
}

/// Returns a builder that generates the [`EXTENDED`] messages, and takes the package's other types from `storage`.
fn for_extended_storage(descriptors: &FileDescriptorSet) -> Builder {
    let files = descriptors.file.iter().filter(|file| file.package() == STORAGE);
    let names = files.flat_map(|file| {
        let messages = file.message_type.iter().map(DescriptorProto::name);
        messages.chain(file.enum_type.iter().map(EnumDescriptorProto::name))
    });
    let shared = names.filter(|name| EXTENDED.iter().all(|(extended, _)| extended != name));
    // The ticket is boxed, so that commands outside transactions stay small.
    shared.fold(configure().boxed(format!(".{STORAGE}.Command.ticket")), |builder, name| {
        builder.extern_path(format!(".{STORAGE}.{name}"), format!("crate::storage::{name}"))
    })
}

fn with_opaque_batches(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    let fields = descriptors
        .file
        .iter_mut()
        .flat_map(|file| &mut file.message_type)
        .filter(|message| message.name() != "MessageBatch")
        .flat_map(|message| &mut message.field);
    for field in fields {
        if OPAQUE_TO_NODES.contains(&field.type_name()) {
            field.type_name = None;
            field.set_type(Type::Bytes);
            debug_assert_ne!(field.label(), Label::Required);
        }
    }
    descriptors
}
