//! Tests what the catalog keeps for logins from feature level 7 on, and what a restore makes of it.

use std::collections::BTreeMap;

use skein_proto::{
    features::FeatureLevel,
    ids::{ShardId, UserId},
    limits::ACLS_MAX,
};

use crate::broker::{
    AccessCommand, AccessKey, AccessOutcome, Acl, ApiToken, BackupItem, BackupPiece, Catalog, CatalogCommand,
    CatalogOutcome, Exporter, PasswordVerifier, Quota, RecordKey, RestoreOutcome, RestoreStep, Role,
    ScramVerifier, SecretBytes, testing::raise,
};

fn password(salt: u8, key: u8) -> PasswordVerifier {
    let [salt, stored_key, server_key] = [salt, key, key].map(|byte| SecretBytes(vec![byte]));
    let scram = ScramVerifier { iterations: 1, salt, stored_key, server_key };
    PasswordVerifier { sha256: scram.clone(), sha512: scram }
}

fn user(name: &str, role: Role, has_password: bool) -> AccessCommand {
    let password = has_password.then(|| password(0, 0));
    AccessCommand::CreateUser { name: name.into(), role, password, quota: Quota::default() }
}

fn set_password(user: &str, password: Option<PasswordVerifier>) -> AccessCommand {
    AccessCommand::SetPassword { user: user.into(), password }
}

fn subjects(user: &str, subjects: &[&str]) -> AccessCommand {
    let subjects = subjects.iter().map(|subject| (*subject).to_owned()).collect();
    AccessCommand::SetJwtSubjects { user: user.into(), subjects }
}

fn secret(byte: u8) -> AccessCommand {
    AccessCommand::SetDecoySecret { secret: SecretBytes(vec![byte]) }
}

fn token(user: u64) -> AccessCommand {
    let token = ApiToken { digest: SecretBytes(vec![1]), created_at_ms: 0, expires_at_ms: None };
    AccessCommand::CreateToken { user: UserId::new(user), name: "old".into(), token }
}

/// Returns whom each subject logs in as; `-` for nobody.
fn users_of<'a, const N: usize>(catalog: &'a Catalog, subjects: [&str; N]) -> [&'a str; N] {
    subjects.map(|subject| catalog.access().jwt_user(subject).map_or("-", |user| user.name.as_str()))
}

fn has_login_records(catalog: &Catalog) -> bool {
    let is_login = |key: &RecordKey| {
        matches!(
            key,
            RecordKey::Access(
                AccessKey::DecoySecret | AccessKey::JwtSubjects(_) | AccessKey::FormerPasswords(_)
            )
        )
    };
    catalog.all_records().iter().any(|(key, _)| is_login(key))
}

fn export(source: &Catalog) -> Vec<BackupItem> {
    let mut exporter = Exporter::default();
    source.all_records().into_iter().flat_map(|(key, record)| exporter.push(key, record)).collect()
}

fn restore(target: &mut Catalog, source: &Catalog) {
    let step = |step| CatalogCommand::Restore { backup: "b".into(), step };
    target.run(step(RestoreStep::Begin));
    let piece = BackupPiece { source: ShardId::CATALOG, number: 0, is_last: true, items: export(source) };
    target.run(step(RestoreStep::Define(piece)));
    let attempt = target.restore_head().unwrap().attempt;
    let finished = target.run(step(RestoreStep::Finish { attempt, shard_count: 1, is_logged_in: true }));
    assert_eq!(finished, CatalogOutcome::Restore(RestoreOutcome::Changed));
}

#[test]
fn an_upgrade_keeps_every_jwt_login_but_that_of_admin_and_stores_nothing_new_before_the_raise() {
    let mut catalog = Catalog::held_at(FeatureLevel::BACKUPS);
    catalog.change_users([
        AccessCommand::CreateFirstAdmin { name: "admin".into(), password: password(0, 0) },
        user("ops", Role::Admin, true),
        user("both", Role::None, true),
        user("service", Role::None, false),
        set_password("ops", Some(password(0, 1))),
    ]);
    let (names, expected) = (["admin", "ops", "both", "service"], ["-", "ops", "both", "service"]);
    assert_eq!((users_of(&catalog, names), has_login_records(&catalog)), (expected, false));
    raise(&mut catalog, FeatureLevel::LOGIN_RECORDS);
    catalog.change_users([set_password("ops", Some(password(0, 2))), set_password("admin", None)]);
    assert_eq!(users_of(&catalog, names), expected);

    let mut restored = Catalog::held_at(FeatureLevel::LOGIN_RECORDS);
    restore(&mut restored, &catalog);
    assert_eq!(users_of(&restored, names), expected);
}

#[test]
fn an_only_administrator_without_a_password_keeps_its_jwt_login_even_if_it_is_called_admin() {
    let mut catalog = Catalog::held_at(FeatureLevel::BACKUPS);
    catalog.change_users([
        user("admin", Role::Admin, false),
        AccessCommand::RequireAuthentication { is_required: true },
    ]);
    assert_eq!(users_of(&catalog, ["admin"]), ["admin"]);
    raise(&mut catalog, FeatureLevel::LOGIN_RECORDS);
    let refused = catalog.run(CatalogCommand::Access(subjects("admin", &[])));
    assert_eq!(refused, CatalogOutcome::Access(AccessOutcome::LastCredential));
    assert_eq!(users_of(&catalog, ["admin"]), ["admin"]);
}

#[test]
fn a_new_local_user_with_a_role_accepts_no_jwt_and_a_changed_one_keeps_its_login() {
    let mut catalog = Catalog::held_at(FeatureLevel::LOGIN_RECORDS);
    catalog.change_users([
        user("admin", Role::Admin, false),
        user("created", Role::Monitor, true),
        set_password("created", None),
        AccessCommand::ResetAdmin { name: "reset".into(), password: password(0, 0) },
        user("promoted", Role::None, true),
        AccessCommand::UpdateUser { name: "promoted".into(), role: Some(Role::Admin), quota: None },
        user("later", Role::Admin, false),
        set_password("later", Some(password(0, 0))),
        user("plain", Role::Admin, false),
    ]);
    let names = ["admin", "created", "reset", "promoted", "later", "plain"];
    assert_eq!(users_of(&catalog, names), ["-", "-", "-", "promoted", "later", "plain"]);
    let exposed = catalog.access().users().filter(|user| catalog.access().is_exposed_to_jwts(user));
    assert!(exposed.map(|user| user.name.as_str()).eq(["later", "promoted"]));
}

#[test]
fn a_subject_has_one_user_and_all_that_logins_need_survives_restarts() {
    let (mut catalog, mut store) = (Catalog::held_at(FeatureLevel::LOGIN_RECORDS), BTreeMap::new());
    let taken = AccessOutcome::JwtSubjectTaken { subject: "a:b".into(), user: "ann".into() };
    let steps = [
        (user("ann", Role::None, true), AccessOutcome::Changed, ["ann", "-", "-"]),
        (user("bob", Role::None, true), AccessOutcome::Changed, ["ann", "bob", "-"]),
        (subjects("ann", &["a:b", "bob"]), AccessOutcome::Changed, ["-", "ann", "ann"]),
        (subjects("ann", &["a:b", "bob"]), AccessOutcome::Unchanged, ["-", "ann", "ann"]),
        (subjects("bob", &["a:b"]), taken, ["-", "ann", "ann"]),
        (subjects("eve", &[]), AccessOutcome::UserNotFound, ["-", "ann", "ann"]),
        (subjects("ann", &["a:b"]), AccessOutcome::Changed, ["-", "bob", "ann"]),
        (set_password("ann", Some(password(0, 1))), AccessOutcome::Changed, ["-", "bob", "ann"]),
        (secret(1), AccessOutcome::Changed, ["-", "bob", "ann"]),
        (secret(2), AccessOutcome::Unchanged, ["-", "bob", "ann"]),
        (AccessCommand::DeleteUser { name: "ann".into() }, AccessOutcome::Changed, ["-", "bob", "-"]),
        (subjects("bob", &["a:b"]), AccessOutcome::Changed, ["-", "-", "bob"]),
    ];
    for (command, outcome, users) in steps {
        assert_eq!(catalog.run(CatalogCommand::Access(command)), CatalogOutcome::Access(outcome));
        assert_eq!(users_of(&catalog, ["ann", "bob", "a:b"]), users);
        let changes = catalog.take_changed_records();
        assert!(changes.is_sorted_by_key(|(key, _)| *key));
        store.extend(changes);
        let saved = store.iter().rev().filter_map(|(key, record)| Some((*key, record.clone()?)));
        assert_eq!(Catalog::from_records(saved).unwrap().access(), catalog.access());
    }
    assert_eq!(catalog.access().decoy_secret(), Some(&SecretBytes(vec![1])));
}

#[test]
fn the_last_three_replaced_passwords_are_kept_while_the_salt_stays() {
    let mut catalog = Catalog::held_at(FeatureLevel::LOGIN_RECORDS);
    catalog.change_users([user("ann", Role::None, true)]);
    let steps: [(u8, u8, &[u8]); 6] =
        [(0, 1, &[0]), (0, 2, &[1, 0]), (0, 1, &[2, 0]), (0, 3, &[1, 2, 0]), (0, 4, &[3, 1, 2]), (9, 5, &[])];
    for (salt, key, expected) in steps {
        catalog.change_users([set_password("ann", Some(password(salt, key)))]);
        let former = catalog.access().former_passwords(catalog.access().user("ann").unwrap());
        assert_eq!(former.iter().map(|former| former.sha256.0[0]).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_backup_has_the_subjects_and_neither_the_secret_nor_replaced_passwords() {
    let mut source = Catalog::held_at(FeatureLevel::LOGIN_RECORDS);
    source.change_users([user("admin", Role::Admin, true), user("ops", Role::Admin, true)]);
    let before = export(&source).len();
    source.change_users([secret(1), set_password("ops", Some(password(0, 1)))]);
    assert_eq!(export(&source).len(), before);
    source.change_users([
        subjects("admin", &["id:1"]),
        user("mailer", Role::None, false),
        subjects("mailer", &["id:2", "id:3", "here"]),
        user("raised", Role::None, false),
        subjects("raised", &["id:4"]),
    ]);

    let mut target = Catalog::held_at(FeatureLevel::LOGIN_RECORDS);
    target.change_users([
        user("admin", Role::Admin, true),
        subjects("admin", &["id:3"]),
        user("here", Role::None, false),
        user("raised", Role::Admin, false),
    ]);
    restore(&mut target, &source);
    let asked = ["id:1", "id:2", "id:3", "id:4", "here", "raised", "ops", "mailer"];
    assert_eq!(users_of(&target, asked), ["admin", "mailer", "admin", "-", "here", "raised", "-", "-"]);
}

#[test]
fn from_level_7_on_a_restore_gives_no_user_a_password_and_no_token_a_higher_role() {
    let mut source = Catalog::held_at(FeatureLevel::BACKUPS);
    source.change_users([
        user("raised", Role::None, true),
        token(1),
        user("same", Role::Monitor, true),
        token(2),
    ]);
    for (level, raised, same) in
        [(FeatureLevel::BACKUPS, (true, 1), (true, 1)), (FeatureLevel::LOGIN_RECORDS, (false, 0), (false, 1))]
    {
        let mut target = Catalog::held_at(level);
        target.change_users([user("raised", Role::Admin, false), user("same", Role::Monitor, false)]);
        restore(&mut target, &source);
        let found: Vec<_> =
            target.access().users().map(|user| (user.password.is_some(), user.tokens.len())).collect();
        assert_eq!(found, [raised, same]);
        assert_eq!(target.restore_head().unwrap().users_without_tokens.len(), 1 - raised.1);
    }
}

#[test]
fn acls_are_bounded_outlast_a_checkpoint_and_go_with_their_namespace() {
    let add = |namespace: &str, numbers: std::ops::Range<usize>| {
        let add = numbers.map(|number| Acl { name: format!("{number:05}"), ..Acl::default() }).collect();
        AccessCommand::ChangeAcls { namespace: namespace.into(), add, remove: Vec::new() }
    };
    let mut catalog = Catalog::held_at(FeatureLevel::SCRAM_CREDENTIALS);
    let shop = AccessCommand::CreateNamespace { name: "shop".into(), quota: Quota::default() };
    catalog.change_users([shop, add("shop", 0..2), add("default", 2..ACLS_MAX)]);
    for (command, outcome) in [
        (add("shop", 1..2), AccessOutcome::Unchanged),
        (add("shop", 1..3), AccessOutcome::TooManyAcls),
        (add("gone", 1..2), AccessOutcome::NamespaceNotFound),
    ] {
        assert_eq!(catalog.run(CatalogCommand::Access(command)), CatalogOutcome::Access(outcome));
    }
    let mut restarted = Catalog::from_records(catalog.all_records().into_iter()).unwrap();
    for catalog in [&mut catalog, &mut restarted] {
        catalog.change_users([AccessCommand::DeleteNamespace { name: "shop".into() }, add("default", 0..2)]);
    }
    assert!(catalog.access().acls("shop").is_none() && catalog.all_records() == restarted.all_records());
}

#[test]
fn group_configurations_survive_checkpoints_and_restores_but_not_their_namespace() {
    let group = skein_proto::names::qualify("shop", "mail");
    let set = |name: &str, value: &str| AccessCommand::ConfigureGroup {
        group: group.clone(),
        changes: [(name.to_owned(), value.to_owned())].into(),
    };
    let mut catalog = Catalog::held_at(FeatureLevel::SCRAM_CREDENTIALS);
    let namespace = AccessCommand::CreateNamespace { name: "shop".into(), quota: Quota::default() };
    catalog.change_users([namespace, set("a", "1"), set("b", "2"), set("a", "")]);
    let saved = catalog.take_changed_records().into_iter().filter_map(|(key, record)| Some((key, record?)));
    let mut restored = Catalog::held_at(FeatureLevel::SCRAM_CREDENTIALS);
    restore(&mut restored, &Catalog::from_records(saved).unwrap());
    assert_eq!(**restored.access().group_config(&group).unwrap(), [("b".into(), "2".into())].into());
    restored.change_users([AccessCommand::DeleteNamespace { name: "shop".into() }]);
    assert_eq!(restored.access().group_config(&group), None);
}
