//! Adds and removes ACLs, and keeps their records.

use std::sync::Arc;

use skein_proto::limits::ACLS_MAX;

use super::{AccessKey, AccessOutcome, AccessRecord, AccessResult, AccessStore};
use crate::broker::{Acl, Acls};

impl AccessStore {
    pub(super) fn change_acls(&mut self, namespace: &str, add: &[Acl], remove: &[Acl]) -> AccessResult {
        self.access.namespace(namespace).ok_or(AccessOutcome::NamespaceNotFound)?;
        let exists = |acl: &Acl| self.access.acls(namespace).is_some_and(|acls| acls.position(acl).is_ok());
        let new_count = add.iter().filter(|acl| !exists(acl)).count();
        if new_count == 0 && !remove.iter().any(exists) {
            return Ok(AccessOutcome::Unchanged);
        }
        if new_count > 0 && self.access.all_acls().count() + new_count > ACLS_MAX {
            return Err(AccessOutcome::TooManyAcls);
        }
        remove.iter().for_each(|acl| self.remove_acl(namespace, acl));
        self.add_acls(add.iter().map(|acl| (namespace, acl)));
        Ok(AccessOutcome::Changed)
    }

    /// Adds ACLs, each with its namespace, unless they exist.
    pub(super) fn add_acls<'a>(&mut self, new: impl Iterator<Item = (&'a str, &'a Acl)>) {
        let last = self.access.acls.values().flat_map(|acls| &acls.entries).map(|(_, number)| *number).max();
        for ((namespace, acl), number) in new.zip(last.unwrap_or(0) + 1..) {
            let (namespace, acl) = (namespace.to_owned(), Arc::new(acl.clone()));
            if self.insert_acl(namespace.clone(), Arc::clone(&acl), number).is_ok() {
                self.changed.insert(AccessKey::Acl(number), Some(AccessRecord::Acl { namespace, acl }));
            }
        }
    }

    pub(super) fn insert_acl(
        &mut self,
        namespace: String,
        acl: Arc<Acl>,
        number: u64,
    ) -> Result<(), &'static str> {
        let acls = Arc::make_mut(&mut self.access).acls.entry(namespace).or_default();
        let position = acls.position(&acl).err().ok_or("another record has the same ACL")?;
        Arc::make_mut(acls).insert(position, (acl, number));
        Ok(())
    }

    /// A later user of this name inherits no rights. Denials stay, so that it gains none either.
    pub(super) fn remove_acls_allowing(&mut self, user: &str) {
        self.remove_acls(|_, acl| acl.user == user && user != Acls::ANY && !acl.deny);
    }

    pub(super) fn remove_acls(&mut self, is_match: impl Fn(&str, &Acl) -> bool) {
        let before = Arc::clone(&self.access);
        for (namespace, acl) in before.all_acls().filter(|(namespace, acl)| is_match(namespace, acl)) {
            self.remove_acl(namespace, acl);
        }
    }

    pub(super) fn acl_records(&self) -> impl Iterator<Item = (AccessKey, AccessRecord)> {
        self.access.acls.iter().flat_map(|(namespace, acls)| {
            acls.entries.iter().cloned().map(|(acl, number)| {
                (AccessKey::Acl(number), AccessRecord::Acl { namespace: namespace.clone(), acl })
            })
        })
    }

    fn remove_acl(&mut self, namespace: &str, acl: &Acl) {
        let all = &mut Arc::make_mut(&mut self.access).acls;
        let Some(acls) = all.get_mut(namespace) else { return };
        let Ok(position) = acls.position(acl) else { return };
        let number = Arc::make_mut(acls).remove(position);
        self.changed.insert(AccessKey::Acl(number), None);
        if acls.entries.is_empty() {
            all.remove(namespace);
        }
    }
}
