//! Compiles the schema as clients see it, and for nodes with message batches left as bytes. Of each form, the types
//! that have changed since their release are generated once more, as they were released.

mod generator;
mod release;

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;
use prost_types::{
    FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

use self::{generator::Generator, release::Release};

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

/// The members with which each type was first released.
const RELEASED: &str = include_str!("released.txt");

/// The messages that `storage` has in an earlier form than `storage::current`.
const RELEASED_STORAGE: &str = include_str!("released_storage.txt");

#[expect(clippy::print_stdout, reason = "a build script talks to Cargo this way")]
fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={SCHEMA}");
    let for_clients = protox::compile(FILES, [SCHEMA])?;
    let for_nodes = with_opaque_batches(for_clients.clone());
    let (out, release) = (PathBuf::from(env::var("OUT_DIR")?), Release::parse(RELEASED));
    fs::write(out.join("descriptors.bin"), without_bare_locations(for_clients.clone()).encode_to_vec())?;
    // `cargo xtask record-api` appends this to the list.
    fs::write(out.join("unreleased.txt"), release.list_unreleased(&for_clients))?;

    let (released_for_clients, released_for_nodes) = (release.cut(&for_clients)?, release.cut(&for_nodes)?);
    for (module, package, live, released) in [
        ("broker", "skein.broker.v1", &for_clients, &released_for_clients),
        ("node", "skein.broker.v1", &for_nodes, &released_for_nodes),
        ("peer", "skein.peer.v1", &for_nodes, &released_for_nodes),
        ("storage", "skein.storage.v1", &for_nodes, &released_for_nodes),
    ] {
        let generator = Generator { package };
        fs::write(out.join(format!("{module}.rs")), generator.all(live)?)?;
        let frozen = generator.changed(released, &format!("crate::schema::{module}"))?;
        fs::write(out.join(format!("released_{module}.rs")), frozen)?;
    }
    let earlier = Release::parse(RELEASED_STORAGE).cut(&released_for_nodes.descriptors)?;
    let frozen = Generator { package: "skein.storage.v1" }.changed(&earlier, "crate::storage::current")?;
    Ok(fs::write(out.join("earlier_storage.rs"), frozen)?)
}

/// Drops the source locations that carry no comment. Decoded, they would take most of an idle node's heap.
fn without_bare_locations(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    for info in descriptors.file.iter_mut().filter_map(|file| file.source_code_info.as_mut()) {
        info.location.retain(|location| {
            location.leading_comments.is_some()
                || location.trailing_comments.is_some()
                || !location.leading_detached_comments.is_empty()
        });
    }
    descriptors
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
