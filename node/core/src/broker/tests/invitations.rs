//! Tests that a join token admits one node within an hour, through checkpoints and changes of the feature level.

use std::collections::BTreeMap;

use skein_proto::{features::FeatureLevel, ids::NodeId};

use super::{catalog::found, meta};
use crate::broker::{
    BackupItem, Catalog, CatalogCommand, CatalogOutcome, Enrollment, Exporter, InvitationChange,
    InvitationCommand,
    InvitationOutcome::{self, AlreadyJoined, Enrolled, Expired, Node, UsedByOther},
    NodeAddresses, NodeCommand,
    NodeOutcome::{Changed, Invited, Joined, NotFound, TokenUnknown, TokenUsed, Unchanged},
    Record, RecordKey,
};

const HOUR_MS: u64 = 3_600_000;
const FOUR: NodeId = NodeId::new(4);
const FIVE: NodeId = NodeId::new(5);

/// A catalog that is restored from its checkpoint after every command.
struct RestartingCatalog {
    catalog: Catalog,
    store: BTreeMap<RecordKey, Record>,
    now_ms: u64,
}

impl RestartingCatalog {
    fn at_level(level: FeatureLevel) -> Self {
        let mut new = Self { catalog: Catalog::new(), store: BTreeMap::new(), now_ms: 1_000 };
        new.run(CatalogCommand::Node(found()));
        new.raise(level);
        new
    }

    fn run(&mut self, command: CatalogCommand) -> InvitationOutcome {
        let outcome = self.catalog.apply_entry(meta(2, self.now_ms), &[command]).remove(0);
        let changes = self.catalog.take_changed_records();
        assert!(changes.is_sorted_by_key(|(key, _)| *key));
        for (key, record) in changes {
            match record {
                Some(record) => self.store.insert(key, record),
                None => self.store.remove(&key),
            };
        }
        let restored = Catalog::from_records(self.store.clone().into_iter()).unwrap();
        assert_eq!(restored.all_records(), self.catalog.all_records());
        self.catalog = restored;
        match outcome {
            CatalogOutcome::Node(outcome) => Node(outcome),
            CatalogOutcome::Invitation(outcome) => outcome,
            other => panic!("came out as {other:?}"),
        }
    }

    fn raise(&mut self, level: FeatureLevel) {
        let nodes = (1..=9).map(NodeId::new).collect();
        assert_eq!(
            self.run(CatalogCommand::Node(NodeCommand::RaiseFeatureLevel { level, nodes })),
            Node(Changed)
        );
    }

    fn invite(&mut self, token: &str, replaces: Option<u64>) -> InvitationOutcome {
        let (token, replaces) = (token.to_owned(), replaces.map(NodeId::new));
        self.run(CatalogCommand::Node(NodeCommand::Invite { token, replaces }))
    }

    fn change(&mut self, token: &str, change: InvitationChange) -> InvitationOutcome {
        let command = InvitationCommand { token: token.to_owned(), change };
        self.run(CatalogCommand::Invitation(command))
    }

    fn renew(&mut self, token: &str, node: NodeId, with_ca_key: bool) -> InvitationOutcome {
        self.change(token, InvitationChange::Renew { node, with_ca_key })
    }

    /// Enrolls a key, from the directory of the same name.
    fn enroll(&mut self, token: &str, key: &str) -> InvitationOutcome {
        let enrollment =
            Enrollment { key_digest: key.into(), directory: key.to_owned(), address: String::new() };
        self.change(token, InvitationChange::Enroll(enrollment))
    }

    fn join(&mut self, token: &str, directory: &str) -> InvitationOutcome {
        let addresses = NodeAddresses { grpc: token.to_owned(), ..NodeAddresses::default() };
        let (token, directory) = (token.to_owned(), directory.to_owned());
        self.run(CatalogCommand::Node(NodeCommand::Join { token, directory, addresses }))
    }

    fn listed(&self) -> Vec<u64> {
        self.catalog.invitations().map(|(node, _)| node.get()).collect()
    }
}

#[test]
fn the_first_enrollment_binds_the_token_and_may_be_repeated() {
    let mut catalog = RestartingCatalog::at_level(FeatureLevel::INVITATIONS);
    catalog.invite("a", None);
    assert_eq!([catalog.enroll("", "key"), catalog.enroll("guess", "key")], [Node(TokenUnknown); 2]);
    assert_eq!(
        [catalog.enroll("a", "key"), catalog.enroll("a", "key")],
        [Enrolled { with_ca_key: false }; 2]
    );
    let others = [catalog.enroll("a", "other"), catalog.enroll("a", ""), catalog.join("a", "other")];
    assert_eq!(others, [UsedByOther(FOUR); 3]);
    assert_eq!(catalog.join("a", "key"), Node(Joined(FOUR)));
    assert_eq!(catalog.enroll("a", "key"), Node(TokenUsed { by: FOUR }));

    // A node with its own certificate uses the token up as well.
    catalog.invite("b", None);
    assert_eq!(catalog.enroll("b", ""), Enrolled { with_ca_key: false });
    assert_eq!(catalog.enroll("b", "key"), UsedByOther(FIVE));
    assert_eq!(catalog.join("b", "any"), Node(Joined(FIVE)));
}

#[test]
fn a_token_expires_by_the_time_of_the_entry_unless_its_node_has_joined() {
    let mut catalog = RestartingCatalog::at_level(FeatureLevel::INVITATIONS);
    catalog.invite("a", None);
    catalog.invite("b", None);
    catalog.now_ms += HOUR_MS - 1;
    assert_eq!(catalog.enroll("a", "key"), Enrolled { with_ca_key: false });
    assert_eq!(catalog.join("b", "dir"), Node(Joined(FIVE)));
    catalog.now_ms += 1;
    assert_eq!([catalog.enroll("a", "key"), catalog.join("a", "key")], [Expired(FOUR); 2]);
    assert_eq!(catalog.join("b", "dir"), Node(Joined(FIVE)), "it did not get the first answer");
}

#[test]
fn only_an_expired_token_is_revoked_and_no_clock_brings_it_back() {
    let mut catalog = RestartingCatalog::at_level(FeatureLevel::INVITATIONS);
    for token in ["a", "b"] {
        catalog.invite(token, None);
        catalog.enroll(token, "key");
    }
    catalog.join("b", "key");
    assert_eq!(catalog.change("", InvitationChange::Revoke { node: FOUR }), Node(Unchanged));
    catalog.now_ms += HOUR_MS;
    assert_eq!(catalog.change("", InvitationChange::Revoke { node: FIVE }), Node(Unchanged));
    assert_eq!(catalog.change("", InvitationChange::Revoke { node: FOUR }), Node(Changed));
    catalog.now_ms -= HOUR_MS;
    assert_eq!(catalog.join("a", "key"), Expired(FOUR));
    assert_eq!(catalog.renew("c", FOUR, false), Node(Invited(NodeId::new(6))));
}

#[test]
fn a_renewal_voids_the_token_and_any_certificate_and_keeps_the_seat() {
    let mut catalog = RestartingCatalog::at_level(FeatureLevel::INVITATIONS);
    catalog.invite("a", Some(3));
    catalog.now_ms += HOUR_MS;
    assert_eq!(catalog.renew("b", FOUR, true), Node(Invited(FOUR)));
    assert_eq!(catalog.enroll("a", "key"), Node(TokenUnknown));
    assert_eq!(catalog.enroll("b", "key"), Enrolled { with_ca_key: true });
    assert_eq!(catalog.renew("c", FOUR, false), Node(Invited(FIVE)));
    assert_eq!(catalog.join("b", "key"), Node(TokenUnknown));
    assert_eq!(catalog.enroll("c", "other"), Enrolled { with_ca_key: false });
    assert_eq!(catalog.join("c", "other"), Node(Joined(FIVE)));
    let seats: Vec<_> = catalog.catalog.nodes().map(|(id, node)| (id.get(), node.seat.get())).collect();
    assert_eq!(seats, [(1, 1), (2, 2), (3, 3), (5, 3)]);
    assert_eq!(
        [catalog.renew("d", FOUR, false), catalog.renew("d", FIVE, false)],
        [Node(NotFound), AlreadyJoined(FIVE)]
    );
}

#[test]
fn only_the_latest_removed_nodes_that_got_the_key_stay_on_record_and_no_backup_has_them() {
    let mut catalog = RestartingCatalog::at_level(FeatureLevel::INVITATIONS);
    for id in 4..=80 {
        let token = id.to_string();
        let invited = catalog.change(&token, InvitationChange::InviteWithCaKey { replaces: None });
        assert_eq!(invited, Node(Invited(NodeId::new(id))));
        if id % 2 == 0 {
            assert_eq!(catalog.enroll(&token, "key"), Enrolled { with_ca_key: true });
        }
        catalog.run(CatalogCommand::Node(NodeCommand::Remove { node: NodeId::new(id) }));
    }
    assert_eq!(catalog.listed(), (18..=80).step_by(2).collect::<Vec<_>>());
    let mut exporter = Exporter::default();
    let items: Vec<BackupItem> = catalog
        .catalog
        .all_records()
        .into_iter()
        .flat_map(|(key, record)| exporter.push(key, record))
        .collect();
    assert!(items.is_empty(), "{items:?}");
}

#[test]
fn below_level_7_nothing_is_stored_and_the_hour_begins_with_the_raise() {
    let mut catalog = RestartingCatalog::at_level(FeatureLevel::BACKUPS);
    catalog.invite("a", None);
    catalog.invite("b", None);
    catalog.now_ms += 9 * HOUR_MS;
    assert_eq!(catalog.join("a", "dir"), Node(Joined(FOUR)));
    assert!(catalog.listed().is_empty());
    catalog.raise(FeatureLevel::INVITATIONS);
    assert_eq!(catalog.listed(), [5]);
    assert_eq!(catalog.enroll("b", "key"), Enrolled { with_ca_key: false });
    catalog.now_ms += HOUR_MS;
    assert_eq!(catalog.join("b", "key"), Expired(FIVE));
}
