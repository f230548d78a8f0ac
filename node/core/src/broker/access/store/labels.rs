//! Sets the labels of users and namespaces, and keeps their records.

use std::sync::Arc;

use super::{Access, AccessKey, AccessOutcome, AccessRecord, AccessStore};
use crate::broker::access::{Labelled, Labels};

impl AccessStore {
    pub(super) fn set_labels(&mut self, of: &Labelled<String, String>, labels: &Labels) -> AccessOutcome {
        match (self.access.labelled_id(of), of) {
            (Some(id), _) => self.put_labels(id, Some(labels).filter(|new| **new != Labels::default())),
            (None, Labelled::User(_)) => AccessOutcome::UserNotFound,
            (None, Labelled::Namespace(_)) => AccessOutcome::NamespaceNotFound,
        }
    }

    /// `None` removes the record.
    pub(super) fn put_labels(&mut self, of: Labelled, labels: Option<&Labels>) -> AccessOutcome {
        if self.access.labels.get(&of) == labels {
            return AccessOutcome::Unchanged;
        }
        self.changed.insert(AccessKey::Labels(of), labels.cloned().map(AccessRecord::Labels));
        let all = Arc::make_mut(&mut Arc::make_mut(&mut self.access).labels);
        match labels {
            Some(labels) => all.insert(of, labels.clone()),
            None => all.remove(&of),
        };
        AccessOutcome::Changed
    }

    pub(super) fn label_records(&self) -> impl Iterator<Item = (AccessKey, AccessRecord)> {
        let all = self.access.labels.iter();
        all.map(|(of, labels)| (AccessKey::Labels(*of), AccessRecord::Labels(labels.clone())))
    }

    /// A user that was here before a restore keeps its tags, as it keeps its role.
    pub(super) fn merge_labels(&mut self, backup: &Access, before: &Access) {
        let users = backup.users.keys().filter(|name| before.user(name).is_none()).cloned();
        let namespaces = backup.namespaces.keys().cloned().map(Labelled::Namespace);
        for of in users.map(Labelled::User).chain(namespaces) {
            if let Some(labels) = backup.labels(&of).filter(|labels| *labels != Labels::default()) {
                self.set_labels(&of, &labels);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::features::FeatureLevel;

    use super::*;
    use crate::broker::{Quota, Role};

    #[test]
    fn labels_survive_checkpoints_and_restores_but_not_their_owner() {
        let [ann, bob] = ["ann", "bob"].map(|name| Labelled::User(name.to_owned()));
        let labels = Labels { tags: vec!["policymaker".into()], description: String::new() };
        let [mut source, mut loaded, mut target] = [(); 3].map(|()| AccessStore::new());
        assert_eq!(source.set_labels(&ann, &labels), AccessOutcome::UserNotFound);
        for (name, of) in [("ann", &ann), ("bob", &bob)] {
            source.create_user(name, Role::None, None, Quota::default()).unwrap();
            source.set_labels(of, &labels);
        }
        source.records().for_each(|(key, record)| loaded.restore(key, record).unwrap());
        // Here, bob has the id that ann has in the backup.
        target.create_user("bob", Role::None, None, Quota::default()).unwrap();
        target.merge(&loaded, false, FeatureLevel::LABELS);
        assert_eq!([&ann, &bob].map(|of| target.access.labels(of).unwrap()), [labels, Labels::default()]);
        target.delete_user("ann").unwrap();
        assert_eq!(target.label_records().count(), 0);
    }
}
