//! The commands and records for logins, and for ACLs.

use skein_node_core::broker::{
    AccessCommand, AccessKey, AccessRecord, Acl, BackupItem, BackupPiece, CatalogCommand, FormerPassword,
    PasswordVerifier, Record, RecordKey, RestoreStep, SecretBytes, User,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId, UserId},
};

use crate::codec::{
    ProposedCommand, decode_access_command, decode_record, encode_access_command, encode_key, encode_record,
};

fn hidden() -> SecretBytes {
    SecretBytes(b"hidden".to_vec())
}

#[test]
fn the_commands_round_trip_need_level_7_and_print_no_secret() {
    for command in [
        AccessCommand::SetDecoySecret { secret: hidden() },
        AccessCommand::SetJwtSubjects { user: "ann".into(), subjects: ["a:b".into(), "c".into()].into() },
        AccessCommand::SetJwtSubjects { user: "ann".into(), subjects: [].into() },
    ] {
        assert_eq!(decode_access_command(encode_access_command(&command)), Ok(command.clone()));
        let proposed = ProposedCommand::for_catalog(&CatalogCommand::Access(command));
        assert_eq!(proposed.cluster_level_needed(), FeatureLevel::LOGIN_RECORDS);
        assert!(!format!("{proposed:?}").contains("hidden"), "{proposed:?}");
    }
}

#[test]
fn the_records_round_trip_sort_as_their_keys_and_are_not_restored_below_level_7() {
    let former = FormerPassword { sha256: hidden(), sha512: SecretBytes(vec![1]) };
    let records = [
        (AccessKey::DecoySecret, AccessRecord::DecoySecret(hidden())),
        (AccessKey::JwtSubjects(UserId::new(2)), AccessRecord::JwtSubjects([].into())),
        (AccessKey::JwtSubjects(UserId::new(256)), AccessRecord::JwtSubjects(["a:b".into()].into())),
        (AccessKey::FormerPasswords(UserId::new(1)), AccessRecord::FormerPasswords(vec![former])),
    ];
    let logins = [AccessKey::Head].into_iter().chain(records.iter().map(|(key, _)| *key));
    let mut keys: Vec<_> = logins.map(RecordKey::Access).collect();
    keys.extend([RecordKey::Invitation { node: NodeId::new(1) }, RecordKey::Layout]);
    keys.extend([AccessKey::Acl(0), AccessKey::User(UserId::new(1))].map(RecordKey::Access));
    assert!(keys.is_sorted() && keys.is_sorted_by_key(|key| encode_key(*key)));
    for (key, record) in records {
        let (key, record) = (RecordKey::Access(key), Record::Access(record));
        assert_eq!(decode_record(&encode_key(key), &encode_record(&record)), Ok((key, record.clone())));
        let items = vec![BackupItem::Record(key, Box::new(record))];
        let step =
            RestoreStep::Define(BackupPiece { source: ShardId::CATALOG, number: 0, is_last: true, items });
        let proposed = ProposedCommand::for_catalog(&CatalogCommand::Restore { backup: "b".into(), step });
        assert_eq!(proposed.cluster_level_needed(), FeatureLevel::LOGIN_RECORDS);
    }
}

#[test]
fn acls_and_single_scram_credentials_round_trip_and_need_level_10() {
    let level = |command| ProposedCommand::for_catalog(&command).cluster_level_needed();
    let acl = Acl { user: "ann".into(), deny: true, ..Acl::default() };
    let mut password = PasswordVerifier::imported(Vec::new(), Vec::new());
    password.sha512.iterations = 4_096;
    let verifier = Some(password.sha512.clone());
    for command in [
        AccessCommand::ChangeAcls { namespace: "shop".into(), add: vec![acl.clone()], remove: Vec::new() },
        AccessCommand::SetScramCredential { user: "ann".into(), is_sha512: true, verifier },
        AccessCommand::SetPublishRate { user: "ann".into(), bytes_per_s: 7 },
    ] {
        assert_eq!(decode_access_command(encode_access_command(&command)), Ok(command.clone()));
        assert_eq!(level(CatalogCommand::Access(command)), FeatureLevel::SCRAM_CREDENTIALS);
    }
    let user = User { password: Some(password), ..User::new(UserId::new(1), "ann".into()) };
    for (key, record) in [
        (AccessKey::Acl(3), AccessRecord::Acl { namespace: "shop".into(), acl: acl.into() }),
        (AccessKey::User(user.id), AccessRecord::User(user.into())),
    ] {
        let (key, record) = (RecordKey::Access(key), Record::Access(record));
        assert_eq!(decode_record(&encode_key(key), &encode_record(&record)), Ok((key, record.clone())));
        let items = vec![BackupItem::Record(key, Box::new(record))];
        let step =
            RestoreStep::Define(BackupPiece { source: ShardId::CATALOG, number: 0, is_last: true, items });
        assert_eq!(
            level(CatalogCommand::Restore { backup: "b".into(), step }),
            FeatureLevel::SCRAM_CREDENTIALS
        );
    }
}
