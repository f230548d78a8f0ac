//! Derives the settings of declared queues from the policies.
//!
//! Each queue records the definition that its settings reflect. So any leader of the catalog sees which queues still
//! need updating, including one that was declared while its policy changed.

use std::{collections::BTreeMap, sync::Arc};

use skein_node_core::broker::Catalog;
use skein_node_service_admin::reconciler::{Evaluator, SettingsRule};
use skein_node_service_base::{NodeHandles, arguments, policy_matcher::Matcher};
use skein_proto::names;

use crate::declarations::{type_of, with_policy};

pub(super) struct PolicyRule(pub(super) Arc<NodeHandles>);

impl SettingsRule for PolicyRule {
    fn version(&self, catalog: &Catalog) -> Option<u64> {
        Some(catalog.policy_revision())
    }

    fn evaluator(&self) -> Evaluator<'_> {
        let (groups, mut matchers) = (&self.0.groups, BTreeMap::new());
        let level = groups.catalog().replica().with_catalog(Catalog::feature_level);
        Box::new(move |name, current| {
            let declaration = current.declaration.as_ref()?;
            let matcher = matchers
                .entry(names::split(name).0.to_owned())
                .or_insert_with(|| Matcher::beside(groups, name));
            let queue_type = type_of(&arguments::decode(&declaration.arguments));
            with_policy(current, &matcher.queue_definition(name, queue_type, level))
        })
    }
}
