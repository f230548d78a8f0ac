//! Tests the catalog's users, namespaces and queue quotas.

use std::{collections::BTreeMap, sync::Arc};

use proptest::{collection::vec, prelude::*};
use skein_proto::{
    ids::UserId,
    limits::{NAMESPACES_MAX, USER_TOKENS_MAX, USERS_MAX},
    names::{self, DEFAULT_NAMESPACE, qualify},
};

use super::meta;
use crate::broker::{
    AccessCommand, AccessKey,
    AccessOutcome::{self, *},
    AccessRecord, ApiToken, Catalog, CatalogCommand, CatalogOutcome, NodeAddresses, NodeCommand,
    PasswordVerifier, Permission, QueueType, Quota, Record, RecordKey, Role, ScramVerifier, SecretBytes,
    Settings, User,
};

/// The time of every entry.
const NOW_MS: u64 = 1_000;

/// Every byte of a secret in these tests.
const SECRET_BYTE: u8 = 213;

fn password() -> PasswordVerifier {
    let [salt, stored_key, server_key] = [(); 3].map(|()| SecretBytes(vec![SECRET_BYTE; 4]));
    let scram = ScramVerifier { iterations: 1, salt, stored_key, server_key };
    PasswordVerifier { sha256: scram.clone(), sha512: scram }
}

fn queues(queues: u64) -> Quota {
    Quota { queues, ..Quota::default() }
}

fn user(name: &str, role: Role, quota: u64) -> AccessCommand {
    AccessCommand::CreateUser { name: name.into(), role, password: Some(password()), quota: queues(quota) }
}

fn set_role(name: &str, role: Role) -> AccessCommand {
    AccessCommand::UpdateUser { name: name.into(), role: Some(role), quota: None }
}

fn delete_user(name: &str) -> AccessCommand {
    AccessCommand::DeleteUser { name: name.into() }
}

fn remove_password(user: &str) -> AccessCommand {
    AccessCommand::SetPassword { user: user.into(), password: None }
}

fn token(user: u64, name: &str, expires_at_ms: Option<u64>) -> AccessCommand {
    let token = ApiToken { digest: SecretBytes(vec![SECRET_BYTE; 4]), created_at_ms: NOW_MS, expires_at_ms };
    AccessCommand::CreateToken { user: UserId::new(user), name: name.into(), token }
}

fn revoke(user: &str, name: &str) -> AccessCommand {
    AccessCommand::RevokeToken { user: user.into(), name: name.into() }
}

fn permit(user: &str, namespace: &str, consume: Vec<String>) -> AccessCommand {
    let permission = Permission { consume, ..Permission::default() };
    AccessCommand::SetPermission { user: user.into(), namespace: namespace.into(), permission }
}

fn namespace(name: &str, quota: u64) -> AccessCommand {
    AccessCommand::CreateNamespace { name: name.into(), quota: queues(quota) }
}

fn limit(name: &str, quota: u64) -> AccessCommand {
    AccessCommand::UpdateNamespace { name: name.into(), quota: queues(quota) }
}

fn delete_namespace(name: &str) -> AccessCommand {
    AccessCommand::DeleteNamespace { name: name.into() }
}

const fn require(is_required: bool) -> AccessCommand {
    AccessCommand::RequireAuthentication { is_required }
}

fn create(owner: &str, name: &str, partitions: u32) -> CatalogCommand {
    let (owner, name, settings) = (owner.into(), name.into(), Settings { partitions, ..Settings::default() });
    CatalogCommand::CreateOwnedQueue { owner, name, settings, shard_count: 2, colocated_with: None }
}

fn grow(name: &str, from: u32, to: u32) -> CatalogCommand {
    let [expected, settings] = [from, to].map(|partitions| Settings { partitions, ..Settings::default() });
    CatalogCommand::UpdateQueue { name: name.into(), expected, settings, shard_count: 2 }
}

fn delete(name: &str) -> CatalogCommand {
    CatalogCommand::DeleteQueue { name: name.into(), queue: None }
}

fn topic(name: &str) -> CatalogCommand {
    CatalogCommand::CreateTopic { name: name.into(), alternate: None }
}

fn apply(catalog: &mut Catalog, command: CatalogCommand) -> CatalogOutcome {
    catalog.apply_entry(meta(1, NOW_MS), &[command]).remove(0)
}

#[track_caller]
fn check(catalog: &mut Catalog, steps: impl IntoIterator<Item = (AccessCommand, AccessOutcome)>) {
    for (command, expected) in steps {
        let outcome = apply(catalog, CatalogCommand::Access(command.clone()));
        assert_eq!(outcome, CatalogOutcome::Access(expected), "{command:?}");
    }
}

fn catalog_after(commands: impl IntoIterator<Item = AccessCommand>) -> Catalog {
    let mut catalog = Catalog::new();
    check(&mut catalog, commands.into_iter().map(|command| (command, Changed)));
    catalog
}

fn exceeded(user: Option<&str>, used: u64, quota: u64) -> CatalogOutcome {
    CatalogOutcome::Access(QueueQuotaExceeded { user: user.map(str::to_owned), used, quota })
}

#[test]
fn a_catalog_without_users_or_namespaces_has_the_records_of_level_2() {
    let mut catalog = Catalog::new();
    assert!(matches!(apply(&mut catalog, create("nobody", "a", 2)), CatalogOutcome::Created { .. }));
    apply(&mut catalog, topic("t"));
    apply(&mut catalog, delete("a"));
    check(&mut catalog, [(require(false), Unchanged), (namespace(DEFAULT_NAMESPACE, 1), Unchanged)]);
    assert!(!catalog.take_changed_records().iter().any(|(key, _)| matches!(key, RecordKey::Access(_))));
    check(&mut catalog, [(limit(DEFAULT_NAMESPACE, 1), Changed), (limit(DEFAULT_NAMESPACE, 0), Changed)]);
    assert!(!catalog.all_records().iter().any(|(key, _)| matches!(key, RecordKey::Access(_))));
}

#[test]
fn a_default_queue_type_outlasts_a_new_quota_and_a_restart_but_not_its_namespace() {
    let quorum = |name: &str| AccessCommand::SetDefaultQueueType {
        namespace: name.into(),
        queue_type: QueueType::Quorum,
    };
    let types =
        |catalog: &Catalog| ["a", DEFAULT_NAMESPACE].map(|name| catalog.access().default_queue_type(name));
    let catalog = catalog_after([namespace("a", 0), quorum("a"), limit("a", 1), quorum(DEFAULT_NAMESPACE)]);
    let mut catalog = Catalog::from_records(catalog.all_records().into_iter()).unwrap();
    assert_eq!(types(&catalog), [QueueType::Quorum; 2]);
    let steps = [
        (quorum("a"), Unchanged),
        (delete_namespace("a"), Changed),
        (quorum("a"), NamespaceNotFound),
        (namespace("a", 0), Changed),
    ];
    check(&mut catalog, steps);
    assert_eq!(types(&catalog), [QueueType::Classic, QueueType::Quorum]);
}

#[test]
fn ids_are_not_reused_and_the_first_admin_is_created_only_once() {
    let first = || AccessCommand::CreateFirstAdmin { name: "admin".into(), password: password() };
    let mut catalog =
        catalog_after([first(), delete_user("admin"), namespace("a", 0), delete_namespace("a")]);
    catalog = Catalog::from_records(catalog.all_records().into_iter()).unwrap();
    let steps = [
        (first(), Unchanged),
        (user("admin", Role::None, 0), Changed),
        (user("admin", Role::Admin, 0), UserExists),
        (token(1, "of the one before", None), UserNotFound),
        (namespace("a", 0), Changed),
    ];
    check(&mut catalog, steps);
    let access = catalog.access();
    assert_eq!((access.user("admin").unwrap().id.get(), access.namespace("a").unwrap().id.get()), (2, 2));
}

#[test]
fn a_reset_makes_an_administrator_and_keeps_the_rest_of_the_user() {
    let reset = |name: &str| AccessCommand::ResetAdmin { name: name.into(), password: password() };
    let catalog = catalog_after([
        user("a", Role::None, 7),
        remove_password("a"),
        token(1, "t", None),
        reset("a"),
        reset("b"),
    ]);
    let summary = |user: &User| (user.role, user.password.is_some(), user.tokens.len(), user.quota.queues);
    let users: Vec<_> = catalog.access().users().map(summary).collect();
    assert_eq!(users, [(Role::Admin, true, 1, 7), (Role::Admin, true, 0, 0)]);
}

#[test]
fn the_only_administrator_keeps_a_way_in_while_authentication_is_required() {
    let steps = [
        (user("monitor", Role::Monitor, 0), Changed),
        (require(true), NoAdmin),
        (user("a", Role::Admin, 0), Changed),
        (require(true), Changed),
        (delete_user("a"), NoAdmin),
        (set_role("a", Role::Monitor), NoAdmin),
        (remove_password("a"), LastCredential),
        (token(2, "expired", Some(NOW_MS)), Changed),
        (remove_password("a"), LastCredential),
        (token(2, "valid", None), Changed),
        (remove_password("a"), Changed),
        (revoke("a", "valid"), LastCredential),
        (revoke("a", "expired"), Changed),
        (set_role("monitor", Role::Admin), Changed),
        (revoke("a", "valid"), Changed),
        (delete_user("monitor"), Changed),
        // It may log in with a certificate or a JWT, and can still be changed.
        (permit("a", DEFAULT_NAMESPACE, vec!["*".into()]), Changed),
        (require(false), Changed),
        (delete_user("a"), Changed),
    ];
    check(&mut Catalog::new(), steps);
}

#[test]
fn a_reader_keeps_its_copy_and_gets_another_only_after_a_change() {
    let mut catalog = catalog_after([user("a", Role::None, 0), namespace("shop", 0)]);
    let (held, revision) = (Arc::clone(catalog.access()), catalog.revision());
    let steps = [
        (set_role("a", Role::None), Unchanged),
        (permit("a", "shop", Vec::new()), Unchanged),
        (permit("a", "other", vec!["*".into()]), NamespaceNotFound),
        (revoke("a", "t"), TokenNotFound),
        (namespace("shop", 5), Unchanged),
        (limit("shop", 0), Unchanged),
        (delete_user("b"), UserNotFound),
    ];
    check(&mut catalog, steps);
    assert!(Arc::ptr_eq(&held, catalog.access()) && catalog.revision() == revision);
    check(&mut catalog, [(delete_user("a"), Changed)]);
    assert!(
        held.user("a").is_some() && catalog.access().user("a").is_none() && catalog.revision() > revision
    );
}

#[test]
fn a_namespace_goes_only_when_it_is_empty_and_takes_its_permissions_along() {
    let (queue, events) = (qualify("shop", "orders"), qualify("shop", "events"));
    let mut catalog = catalog_after([user("a", Role::None, 0), namespace("shop 2", 0)]);
    for command in [create("a", &queue, 0), create("a", &queue, 2), topic(&events)] {
        assert_eq!(apply(&mut catalog, command), CatalogOutcome::Access(NamespaceNotFound));
    }
    check(&mut catalog, [(namespace("shop", 0), Changed), (permit("a", "shop", vec!["*".into()]), Changed)]);
    for command in [topic(&qualify("shop 2", "events")), topic("events"), create("a", &queue, 2)] {
        apply(&mut catalog, command);
    }
    check(&mut catalog, [(delete_namespace("shop"), NamespaceInUse)]);
    apply(&mut catalog, delete(&queue));
    apply(&mut catalog, topic(&events));
    check(&mut catalog, [(delete_namespace("shop"), NamespaceInUse)]);
    apply(&mut catalog, CatalogCommand::DeleteTopic { name: events });
    check(&mut catalog, [(delete_namespace("shop"), Changed), (delete_namespace("shop"), NamespaceNotFound)]);
    assert!(catalog.access().user("a").unwrap().permissions.is_empty());
    check(&mut Catalog::new(), [(delete_namespace(DEFAULT_NAMESPACE), NamespaceInUse)]);
}

#[test]
fn quotas_count_each_partition_and_never_refuse_a_queue_that_exists() {
    let catalog =
        &mut catalog_after([user("a", Role::None, 5), user("b", Role::None, 0), namespace("shop", 4)]);
    let (orders, mails) = (qualify("shop", "orders"), qualify("shop", "mails"));
    assert_eq!(apply(catalog, create("a", &orders, 5)), exceeded(None, 0, 4));
    assert!(matches!(apply(catalog, create("a", &orders, 3)), CatalogOutcome::Created { .. }));
    assert_eq!(apply(catalog, grow(&orders, 3, 5)), exceeded(None, 3, 4));
    assert!(matches!(apply(catalog, grow(&orders, 3, 4)), CatalogOutcome::Updated { .. }));
    assert_eq!(apply(catalog, create("b", &mails, 0)), exceeded(None, 4, 4));
    assert!(matches!(apply(catalog, create("a", "own", 0)), CatalogOutcome::Created { .. }));
    assert_eq!(apply(catalog, create("a", "more", 0)), exceeded(Some("a"), 5, 5));
    check(catalog, [(limit("shop", 0), Changed)]);
    assert_eq!(apply(catalog, grow(&orders, 4, 5)), exceeded(Some("a"), 5, 5));

    check(catalog, [(limit("shop", 1), Changed)]);
    assert!(matches!(apply(catalog, create("b", &orders, 4)), CatalogOutcome::Exists { .. }));
    assert!(matches!(apply(catalog, create("a", "own", 0)), CatalogOutcome::Exists { .. }));
    assert!(matches!(apply(catalog, grow(&orders, 4, 4)), CatalogOutcome::Updated { .. }));
    let owned = |catalog: &Catalog| [1, 2].map(|user| catalog.queues_owned_by(UserId::new(user)).count());
    assert_eq!((owned(catalog), catalog.queue_count_in("shop")), ([5, 0], 4));
    apply(catalog, delete(&orders));
    assert_eq!((owned(catalog), catalog.queue_count_in("shop")), ([1, 0], 0));
    check(catalog, [(delete_user("a"), Changed)]);
    assert_eq!(catalog.owner_of(catalog.queue("own").unwrap().queue), None);
}

#[test]
fn users_namespaces_tokens_and_permissions_are_bounded() {
    let users = (0..USERS_MAX).map(|number| user(&number.to_string(), Role::None, 0));
    let namespaces = (1..NAMESPACES_MAX).map(|number| namespace(&number.to_string(), 0));
    let tokens = (1..USER_TOKENS_MAX).map(|number| token(1, &number.to_string(), None));
    let large = |namespace: &str| permit("0", namespace, vec!["p".repeat(255); 300]);
    let permissions = ["1", "2", "3"].map(large);
    let steps = [
        (user("more", Role::None, 0), TooManyUsers),
        (namespace("more", 0), TooManyNamespaces),
        (large("4"), PermissionsTooLarge),
        (token(1, "1", None), TokenExists),
        // Expired tokens give up their name and their place.
        (token(1, "expired", Some(NOW_MS - 1)), Changed),
        (token(1, "expired", Some(NOW_MS)), Changed),
        (token(1, "last", None), Changed),
        (token(1, "more", None), TooManyTokens),
    ];
    check(&mut catalog_after(users.chain(namespaces).chain(tokens).chain(permissions)), steps);
}

#[test]
fn a_catalog_with_duplicate_user_names_is_refused() {
    let record = |id| {
        let user = Arc::new(User::new(UserId::new(id), "a".into()));
        (RecordKey::Access(AccessKey::User(user.id)), Record::Access(AccessRecord::User(user)))
    };
    assert!(Catalog::from_records([record(1)].into_iter()).is_ok());
    assert!(Catalog::from_records([record(1), record(2)].into_iter()).is_err());
}

#[test]
fn debug_output_has_no_secret() {
    let (token_text, addresses) = ("the join token".to_owned(), NodeAddresses::default());
    let commands = [
        CatalogCommand::Access(user("a", Role::None, 0)),
        CatalogCommand::Access(token(1, "t", None)),
        CatalogCommand::Node(super::catalog::found()),
        CatalogCommand::Node(NodeCommand::Invite { token: token_text.clone(), replaces: None }),
        CatalogCommand::Node(NodeCommand::Join {
            token: token_text.clone(),
            directory: "d".into(),
            addresses,
        }),
    ];
    let mut catalog = Catalog::new();
    catalog.apply_entry(meta(1, NOW_MS), &commands);
    assert!(catalog.nodes().any(|(_, node)| node.token == token_text));
    let printed = format!("{commands:?} {catalog:?} {:?}", catalog.all_records());
    assert!(!printed.contains(&token_text) && !printed.contains(&SECRET_BYTE.to_string()), "{printed}");
}

/// Draws from so few names that commands meet each other.
pub(super) fn any_command() -> impl Strategy<Value = CatalogCommand> {
    (0..22_u8, 0..2_usize, 0..3_usize, 0..2_usize, 0..4_u32).prop_map(|(what, who, place, which, number)| {
        let (who, place) = (["ann", "bob"][who], [DEFAULT_NAMESPACE, "shop", "shop 2"][place]);
        let (local, quota) = (["x", "y"][which], u64::from(number));
        let (name, role) = (qualify(place, local), [Role::None, Role::Admin][which]);
        CatalogCommand::Access(match what {
            0..=3 => return create(who, &name, number),
            4 => return grow(&name, number, number + 1),
            5 => return delete(&name),
            6 => return topic(&name),
            7 => return CatalogCommand::DeleteTopic { name },
            8 | 9 => user(who, role, quota),
            10 => AccessCommand::CreateFirstAdmin { name: who.into(), password: password() },
            11 => AccessCommand::ResetAdmin { name: who.into(), password: password() },
            12 => {
                AccessCommand::UpdateUser { name: who.into(), role: Some(role), quota: Some(queues(quota)) }
            }
            13 => delete_user(who),
            14 => remove_password(who),
            15 => permit(who, place, vec![local.into(); number as usize]),
            16 => token(quota, local, (place == "shop").then_some(NOW_MS)),
            17 => revoke(who, local),
            18 => namespace(place, quota),
            19 => limit(place, quota),
            20 => delete_namespace(place),
            _ => require(number > 0),
        })
    })
}

/// Returns each quota of queues with what counts against it, found by looking at all queues.
fn usage(catalog: &Catalog) -> BTreeMap<String, (u64, u64)> {
    let access = catalog.access();
    let namespaces = access.namespaces().map(|namespace| {
        let used = catalog.queues().filter(|(name, _)| names::split(name).0 == namespace.name).count() as u64;
        assert_eq!(catalog.queue_count_in(&namespace.name), used);
        (namespace.name.clone(), (used, namespace.quota.queues))
    });
    let users = access.users().map(|user| {
        let used =
            catalog.queues().filter(|(_, queue)| catalog.owner_of(queue.queue) == Some(user.id)).count();
        assert_eq!(catalog.queues_owned_by(user.id).count(), used);
        (user.name.clone(), (used as u64, user.quota.queues))
    });
    namespaces.chain(users).collect()
}

proptest! {
    #[test]
    fn users_namespaces_and_quotas_hold_through_restarts(steps in vec((any_command(), any::<bool>()), 0..60)) {
        let (mut steady, mut restarted, mut store) = (Catalog::new(), Catalog::new(), BTreeMap::new());
        for (command, restart) in steps {
            let before = usage(&steady);
            prop_assert_eq!(apply(&mut steady, command.clone()), apply(&mut restarted, command));
            if restart {
                let changes = restarted.take_changed_records();
                prop_assert!(changes.is_sorted_by_key(|(key, _)| *key));
                for (key, record) in changes {
                    match record {
                        Some(record) => store.insert(key, record),
                        None => store.remove(&key),
                    };
                }
                prop_assert_eq!(store.clone().into_iter().collect::<Vec<_>>(), steady.all_records());
                restarted = Catalog::from_records(store.clone().into_iter().rev()).unwrap();
            }
            prop_assert_eq!(steady.access(), restarted.access());
            for (holder, (used, quota)) in usage(&restarted) {
                let used_before = before.get(&holder).map_or(0, |(used, _)| *used);
                prop_assert!(quota == 0 || used <= quota.max(used_before), "{}", holder);
            }
            let access = steady.access();
            prop_assert!(access.has_admin() || !access.is_authentication_required());
            let topics = steady.topics_after("").map(|topic| topic.name.as_str());
            let used = steady.queues().map(|(name, _)| name).chain(topics).map(|name| names::split(name).0);
            let permitted = access.users().flat_map(|user| user.permissions.keys()).map(String::as_str);
            for name in used.chain(permitted) {
                prop_assert!(access.namespace(name).is_some());
            }
            for owner in steady.queues().filter_map(|(_, queue)| steady.owner_of(queue.queue)) {
                prop_assert!(access.user_by_id(owner).is_some());
            }
        }
    }
}
