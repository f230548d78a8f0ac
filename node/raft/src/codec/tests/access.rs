//! Commands and records of users and namespaces, of every kind, and the commands that need level 3.

use std::sync::Arc;

use proptest::{
    collection::{btree_map, vec},
    option,
    prelude::*,
};
use skein_node_core::broker::{
    AccessCommand, AccessKey, AccessRecord, ApiToken, CatalogCommand, Command, Enrollment, Invitation,
    InvitationChange, InvitationCommand, NodeCommand, PasswordVerifier, Permission, Position, QueueType,
    Quota, Record, RecordKey, Role, ScramVerifier, SecretBytes, Settings, User,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{NamespaceId, NodeId, QueueId, UserId},
    names,
};

use crate::codec::{ProposedCommand, decode_access_command, encode_access_command};

const NAME: &str = ".{0,9}";

pub(super) fn access_command() -> BoxedStrategy<AccessCommand> {
    let parts = (NAME, NAME, role(), password(), quota(), permission(), token());
    let commands = (parts, any::<(bool, bool, u64)>()).prop_map(|(parts, (has_one, has_other, id))| {
        let (name, other, role, password, quota, permission, token) = parts;
        let (name, maybe) = (|| name.clone(), has_one.then(|| password.clone()));
        vec![
            AccessCommand::CreateUser { name: name(), role, password: maybe.clone(), quota },
            AccessCommand::CreateFirstAdmin { name: name(), password: password.clone() },
            AccessCommand::ResetAdmin { name: name(), password },
            AccessCommand::UpdateUser {
                name: name(),
                role: has_one.then_some(role),
                quota: has_other.then_some(quota),
            },
            AccessCommand::DeleteUser { name: name() },
            AccessCommand::SetPassword { user: name(), password: maybe },
            AccessCommand::SetPermission { user: name(), namespace: other.clone(), permission },
            AccessCommand::CreateToken { user: UserId::new(id), name: name(), token },
            AccessCommand::RevokeToken { user: name(), name: other },
            AccessCommand::CreateNamespace { name: name(), quota },
            AccessCommand::UpdateNamespace { name: name(), quota },
            AccessCommand::SetDefaultQueueType {
                namespace: name(),
                queue_type: if has_one { QueueType::Quorum } else { QueueType::Classic },
            },
            AccessCommand::DeleteNamespace { name: name() },
            AccessCommand::RequireAuthentication { is_required: has_one },
        ]
    });
    (commands, any::<prop::sample::Index>()).prop_map(|(all, one)| one.get(&all).clone()).boxed()
}

pub(super) fn keyed_access_record() -> BoxedStrategy<(RecordKey, Record)> {
    let head = any::<(u64, u64, bool)>().prop_map(|(user, namespace, is_authentication_required)| {
        let (next_user, next_namespace) = (UserId::new(user), NamespaceId::new(namespace));
        (AccessKey::Head, AccessRecord::Head { next_user, next_namespace, is_authentication_required })
    });
    let maps = (btree_map(NAME, token(), 0..3), btree_map(NAME, permission(), 0..3));
    let user = (any::<u64>(), NAME, role(), option::of(password()), maps, quota()).prop_map(
        |(id, name, role, password, (tokens, permissions), quota)| {
            let user = User { id: UserId::new(id), name, role, password, tokens, permissions, quota };
            (AccessKey::User(user.id), AccessRecord::User(Arc::new(user)))
        },
    );
    let namespace =
        (any::<(u64, bool)>(), NAME, quota()).prop_map(|((id, defaults_to_quorum), name, quota)| {
            (
                AccessKey::Namespace(NamespaceId::new(id)),
                AccessRecord::Namespace { name, quota, defaults_to_quorum },
            )
        });
    let owner = any::<(u64, u64)>().prop_map(|(queue, user)| {
        (AccessKey::Owner(QueueId::new(queue)), AccessRecord::Owner(UserId::new(user)))
    });
    let invitation = (any::<(u64, u64, bool, bool)>(), option::of((enrollment(), any::<u64>()))).prop_map(
        |((node, expires_at_ms, with_ca_key, is_revoked), enrolled)| {
            let invitation = Invitation { expires_at_ms, with_ca_key, enrolled, is_revoked };
            (RecordKey::Invitation { node: NodeId::new(node) }, Record::Invitation(invitation))
        },
    );
    let keyed = prop_oneof![head, user, namespace, owner];
    let access = keyed.prop_map(|(key, record)| (RecordKey::Access(key), Record::Access(record)));
    prop_oneof![4 => access, 1 => invitation].boxed()
}

fn enrollment() -> impl Strategy<Value = Enrollment> {
    (any::<Vec<u8>>(), NAME, NAME).prop_map(|(key_digest, directory, address)| Enrollment {
        key_digest,
        directory,
        address,
    })
}

fn role() -> impl Strategy<Value = Role> {
    prop_oneof![Just(Role::None), Just(Role::Monitor), Just(Role::Admin)]
}

fn secret() -> impl Strategy<Value = SecretBytes> {
    vec(any::<u8>(), 0..5).prop_map(SecretBytes)
}

fn password() -> impl Strategy<Value = PasswordVerifier> {
    let scram = || {
        (any::<u32>(), secret(), secret(), secret()).prop_map(|(iterations, salt, stored_key, server_key)| {
            ScramVerifier { iterations, salt, stored_key, server_key }
        })
    };
    (scram(), scram()).prop_map(|(sha256, sha512)| PasswordVerifier { sha256, sha512 })
}

fn token() -> impl Strategy<Value = ApiToken> {
    (secret(), any::<u64>(), option::of(0..3_u64))
        .prop_map(|(digest, created_at_ms, expires_at_ms)| ApiToken { digest, created_at_ms, expires_at_ms })
}

fn permission() -> impl Strategy<Value = Permission> {
    (vec(NAME, 0..3), vec(NAME, 0..3), vec(NAME, 0..3)).prop_map(|(configure, publish, consume)| Permission {
        regex: false,
        configure,
        publish,
        consume,
    })
}

fn quota() -> impl Strategy<Value = Quota> {
    let any = any::<[u64; 5]>().prop_map(
        |[connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s]| Quota {
            connections,
            queues,
            stored_bytes,
            publish_messages_per_s,
            publish_bytes_per_s,
        },
    );
    prop_oneof![any, Just(Quota::default())]
}

proptest! {
    #[test]
    fn access_commands_round_trip_by_themselves_and_need_their_level(command in access_command()) {
        let is_newer = matches!(command, AccessCommand::SetDefaultQueueType { .. });
        prop_assert_eq!(decode_access_command(encode_access_command(&command)), Ok(command.clone()));
        let proposed = ProposedCommand::for_catalog(&CatalogCommand::Access(command));
        let level = if is_newer { FeatureLevel::LOGIN_RECORDS } else { FeatureLevel::USERS };
        prop_assert_eq!(proposed.cluster_level_needed(), level);
    }

    #[test]
    fn invitation_commands_round_trip_hide_their_token_and_need_level_7(
        enrollment in enrollment(), node in (1..u64::MAX).prop_map(NodeId::new), with_ca_key in any::<bool>()
    ) {
        for change in [
            InvitationChange::InviteWithCaKey { replaces: with_ca_key.then_some(node) },
            InvitationChange::Renew { node, with_ca_key },
            InvitationChange::Revoke { node },
            InvitationChange::Enroll(enrollment),
        ] {
            let command = CatalogCommand::Invitation(InvitationCommand { token: "hidden token".into(), change });
            let shown = format!("{command:?}");
            prop_assert!(!shown.contains("hidden token"));
            let proposed = ProposedCommand::for_catalog(&command);
            prop_assert_eq!(proposed.cluster_level_needed(), FeatureLevel::LOGIN_RECORDS);
            prop_assert_eq!(super::catalog_round_trip(proposed), command);
        }
    }
}

fn create(name: &str, settings: Settings, colocated_with: Option<String>) -> CatalogCommand {
    CatalogCommand::CreateQueue { name: name.into(), settings, shard_count: 1, colocated_with }
}

fn update(name: &str, expected: Settings, settings: Settings) -> CatalogCommand {
    CatalogCommand::UpdateQueue { name: name.into(), expected, settings, shard_count: 1 }
}

/// Returns a command for each place in which a command carries a name.
fn commands_with(name: &str) -> Vec<ProposedCommand> {
    let (name, plain, usual) = (|| name.to_owned(), || "plain".to_owned(), Settings::default);
    let dead = || Settings { dead_letter_queue: Some(name()), ..usual() };
    let catalog = [
        create(&name(), usual(), None),
        create("plain", dead(), None),
        create("plain", usual(), Some(name())),
        update(&name(), usual(), usual()),
        update("plain", dead(), usual()),
        update("plain", usual(), dead()),
        CatalogCommand::DeleteQueue { name: name(), queue: None },
        CatalogCommand::CreateTopic { name: name(), alternate: None },
        CatalogCommand::CreateTopic { name: plain(), alternate: Some(name()) },
        CatalogCommand::UpdateTopic { name: name(), alternate: None },
        CatalogCommand::UpdateTopic { name: plain(), alternate: Some(name()) },
        CatalogCommand::DeleteTopic { name: name() },
        CatalogCommand::Bind { topic: name(), queue: plain(), filter: Vec::new() },
        CatalogCommand::Bind { topic: plain(), queue: name(), filter: Vec::new() },
        CatalogCommand::Unbind { topic: name(), queue: plain(), filter: Vec::new() },
        CatalogCommand::Unbind { topic: plain(), queue: name(), filter: Vec::new() },
    ];
    let queue = QueueId::new(1);
    let shard = [
        Command::OpenQueue { queue, name: name(), settings: usual(), revision: 1 },
        Command::OpenQueue { queue, name: plain(), settings: dead(), revision: 1 },
        Command::CreateGroup { queue, name: name(), start: Position::First, filter: Vec::new() },
    ];
    catalog
        .iter()
        .map(ProposedCommand::for_catalog)
        .chain(shard.iter().map(ProposedCommand::for_shard))
        .collect()
}

#[test]
fn a_name_that_older_nodes_refuse_needs_level_3_wherever_it_is() {
    let cases = [
        ("orders.eu:1/a_b-c".to_owned(), FeatureLevel::FIRST),
        ("q".repeat(200), FeatureLevel::FIRST),
        ("q".repeat(201), FeatureLevel::USERS),
        ("_schemas".to_owned(), FeatureLevel::USERS),
        ("bestellungen-ü".to_owned(), FeatureLevel::USERS),
        (names::qualify("shop", "orders"), FeatureLevel::USERS),
    ];
    for (name, level) in cases {
        for proposed in commands_with(&name) {
            assert_eq!(proposed.cluster_level_needed(), level, "{proposed:?}");
        }
    }
}

#[test]
fn the_names_of_partitions_and_an_owner_count_too() {
    let settings = Settings { partitions: 1, ..Settings::default() };
    let level = |command: CatalogCommand| ProposedCommand::for_catalog(&command).cluster_level_needed();
    for (bytes, needed) in [(196, FeatureLevel::FIRST), (197, FeatureLevel::USERS)] {
        assert_eq!(level(create(&"q".repeat(bytes), settings.clone(), None)), needed);
        assert_eq!(level(update(&"q".repeat(bytes), settings.clone(), settings.clone())), needed);
    }
    let (owner, name) = ("a".into(), "plain".into());
    let owned =
        CatalogCommand::CreateOwnedQueue { owner, name, settings, shard_count: 1, colocated_with: None };
    assert_eq!(level(owned), FeatureLevel::USERS);
}

#[test]
fn a_proposal_prints_no_secret() {
    let secret = || SecretBytes(b"hidden".to_vec());
    let scram = ScramVerifier { iterations: 1, salt: secret(), stored_key: secret(), server_key: secret() };
    let password = PasswordVerifier { sha256: scram.clone(), sha512: scram };
    let token = ApiToken { digest: secret(), created_at_ms: 1, expires_at_ms: None };
    let join =
        NodeCommand::Join { token: "hidden".into(), directory: "d".into(), addresses: Default::default() };
    let commands = [
        CatalogCommand::Access(AccessCommand::ResetAdmin { name: "admin".into(), password }),
        CatalogCommand::Access(AccessCommand::CreateToken { user: UserId::new(1), name: "t".into(), token }),
        CatalogCommand::Node(NodeCommand::Invite { token: "hidden".into(), replaces: None }),
        CatalogCommand::Node(join),
    ];
    let printed = format!("{:?}", commands.each_ref().map(ProposedCommand::for_catalog));
    assert!(printed.contains("admin") && !printed.contains("hidden"), "{printed}");
}
