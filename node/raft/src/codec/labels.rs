//! Encodes and decodes the labels of users and namespaces.

use skein_node_core::broker::{AccessCommand, Labelled, Labels};
use skein_proto::schema::storage::{LabelsRecord, SetLabels};

pub(super) fn command_to_wire(of: Labelled<String, String>, labels: Labels) -> SetLabels {
    let is_user = matches!(of, Labelled::User(_));
    let (Labelled::User(name) | Labelled::Namespace(name)) = of;
    SetLabels { name, is_user, labels: Some(to_wire(labels)) }
}

pub(super) fn command_from_wire(SetLabels { name, is_user, labels }: SetLabels) -> AccessCommand {
    let of = if is_user { Labelled::User(name) } else { Labelled::Namespace(name) };
    AccessCommand::SetLabels(of, from_wire(labels.unwrap_or_default()))
}

pub(super) fn to_wire(Labels { tags, description }: Labels) -> LabelsRecord {
    LabelsRecord { tags, description }
}

pub(super) fn from_wire(LabelsRecord { tags, description }: LabelsRecord) -> Labels {
    Labels { tags, description }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{
        AccessKey, AccessRecord, BackupItem, BackupPiece, CatalogCommand, Record, RecordKey, RestoreStep,
    };
    use skein_proto::{
        features::FeatureLevel,
        ids::{NamespaceId, ShardId, UserId},
    };

    use super::*;
    use crate::codec::{ProposedCommand, decode_record, encode_key, encode_record};

    #[test]
    fn labels_round_trip_sort_as_their_keys_and_need_level_10() {
        let level = |command| ProposedCommand::for_catalog(&command).cluster_level_needed();
        let labels = Labels { tags: vec!["b".into(), "a".into()], description: "c".into() };
        let set = AccessCommand::SetLabels(Labelled::User("ann".into()), labels.clone());
        assert_eq!(level(CatalogCommand::Access(set)), FeatureLevel::LABELS);
        let [user, namespace] =
            [Labelled::User(UserId::new(9)), Labelled::Namespace(NamespaceId::new(0))].map(AccessKey::Labels);
        let keys =
            [AccessKey::Acl(1), user, namespace, AccessKey::User(UserId::new(1))].map(RecordKey::Access);
        assert!(keys.is_sorted() && keys.is_sorted_by_key(|key| encode_key(*key)));
        let record = Record::Access(AccessRecord::Labels(labels));
        for &key in &keys[1..3] {
            assert_eq!(decode_record(&encode_key(key), &encode_record(&record)), Ok((key, record.clone())));
            let items = vec![BackupItem::Record(key, Box::new(record.clone()))];
            let step = RestoreStep::Define(BackupPiece {
                source: ShardId::CATALOG,
                number: 0,
                is_last: true,
                items,
            });
            assert_eq!(level(CatalogCommand::Restore { backup: "b".into(), step }), FeatureLevel::LABELS);
        }
    }
}
