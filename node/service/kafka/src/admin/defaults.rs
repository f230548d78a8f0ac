//! Derives the settings of topics from the cluster's defaults.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use skein_node_core::broker::Catalog;
use skein_node_service_admin::reconciler::{Evaluator, SettingsRule};
use skein_node_service_base::{NodeHandles, kafka_config::cluster::ClusterConfig, settings};
use skein_proto::names;

use super::{ConfigOverrides, overrides::inherits_defaults};

pub(crate) struct DefaultsRule(pub(crate) Arc<NodeHandles>);

impl SettingsRule for DefaultsRule {
    fn version(&self, catalog: &Catalog) -> Option<u64> {
        let (config, mut hasher) = (ClusterConfig::of(catalog.access()), DefaultHasher::new());
        config.hash(&mut hasher);
        config.has_topic_defaults().then(|| hasher.finish())
    }

    fn evaluator(&self) -> Evaluator<'_> {
        let config =
            self.0.groups.catalog().replica().with_catalog(|catalog| ClusterConfig::of(catalog.access()));
        Box::new(move |topic, current| {
            let before = inherits_defaults(current).then(|| ConfigOverrides::of(current))?;
            let after = Some(before.clone().with_defaults(&config)).filter(|after| *after != before)?;
            let (given, fields) = after.into_update(current);
            let updated = settings::update(topic, current, &given, &fields).inspect_err(|error| {
                let (namespace, topic) = (names::namespace(topic), names::local(topic));
                tracing::warn!(namespace, topic, %error, "a topic cannot take the cluster's defaults");
            });
            updated.ok()
        })
    }
}
