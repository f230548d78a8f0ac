//! Creates, grows, configures and deletes topics, across changes of the catalog's leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
};

use skein_kafka::{ResponseError, Uuid};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Effect, Error, RequestContext, errors,
    guard::Action,
    kafka_config::{LISTED_REPLICAS, cold, effect},
    retry::across_leaders,
    settings,
};
use skein_proto::{
    features::FeatureLevel,
    ids::ShardId,
    limits::{PARTITIONS_MAX, PARTITIONS_RESERVED, SHARD_REPLICAS_DEFAULT},
    names,
    schema::node::{CreateQueueRequest, DeleteQueueRequest, QueueSettings, Reason, UpdateQueueRequest},
};

use super::{
    Administration, ClusterConfig, ConfigChange, ConfigOperation, ConfigOverrides, TopicError, TopicKey,
    lookup::view, overrides::inherits_defaults,
};
use crate::topics::{Topic, is_topic_name};

/// A topic to create.
#[derive(Debug)]
pub struct NewTopic<'a> {
    /// The name of the topic.
    pub name: &'a str,
    /// The number of partitions.
    pub partitions: i32,
    /// -1 for the default.
    pub replication_factor: i16,
    /// The nodes that the client wants for each partition, if it has a wish. They are checked, and not used.
    pub assignments: Vec<Vec<i32>>,
    /// The topic's initial configuration, as changes to the defaults.
    pub config: Vec<ConfigChange<'a>>,
}

impl NewTopic<'_> {
    /// Returns the replication factor that it names or its assignments imply; -1 for the default.
    pub fn requested_factor(&self) -> i16 {
        self.assignments.first().map_or(self.replication_factor, |replicas| factor_of(replicas))
    }
}

impl Administration {
    /// Creates a topic, and returns its id and its configuration. Without a topic to show, the id is nil.
    #[boxed]
    pub async fn create_topic(
        &self,
        context: &RequestContext,
        new: &NewTopic<'_>,
        validate_only: bool,
    ) -> Result<(Uuid, ConfigOverrides), TopicError> {
        let (name, key) = (new.name, TopicKey::Name(new.name));
        let exists = || {
            // Tools and their users search for Kafka's words.
            TopicError::refused(ResponseError::TopicAlreadyExists, format!("Topic '{name}' already exists."))
        };
        self.allow_topic(context, "CreateTopics", Action::Create, name).await?;
        self.wait_for_catalog(context).await?;
        if self.known_topic(context, key).is_some() {
            return Err(exists());
        }
        let overrides = ConfigOverrides::default().changed(&new.config, &self.cluster_config())?;
        self.check_effect(&new.config)?;
        let partitions = check_partitions(new.partitions, 0)?;
        self.check_level(partitions)?;
        check_assignments(&new.assignments, &self.node_ids())?;
        check_factor(new.requested_factor(), self.replica_count())?;
        if validate_only {
            return Ok((Uuid::nil(), overrides));
        }
        let mut settings = overrides.clone().into_settings(partitions);
        settings.kafka_config.extend(self.listed_replicas_entry(new.requested_factor()));
        match self.create_topic_queue(context, name, settings).await {
            Ok(true) => {}
            Ok(false) => return Err(exists()),
            Err(error) => return Err(error.into()),
        }
        self.wait_for_catalog(context).await?;
        Ok((self.known_topic(context, key).map_or(Uuid::nil(), |topic| topic.id), overrides))
    }

    /// Deletes a topic, and returns its name and its id.
    #[boxed]
    pub async fn delete_topic(
        &self,
        context: &RequestContext,
        key: TopicKey<'_>,
    ) -> Result<(String, Uuid), TopicError> {
        let topic = self.topic_to_change(context, ("DeleteTopics", Action::Delete), key).await?;
        self.allow_topic_by_key(context, ("DeleteTopics", Action::Describe), key, &topic.name).await?;
        // By id, so that a repetition cannot hit a later topic of the name.
        let request = DeleteQueueRequest { name: topic.name.clone(), queue_id: topic.first.id.get() };
        let may_be_done = AtomicBool::new(false);
        let deleting = across_leaders(&self.handles, context, || async {
            let is_repeated = may_be_done.swap(true, Ordering::Relaxed);
            let serve = |request| self.queues.delete(context, request);
            let deleted = self.guard.unary(context, "DeleteQueue", request.clone(), serve).await;
            may_be_done.store(is_repeated || has_unknown_effect(&deleted), Ordering::Relaxed);
            deleted
        });
        match Box::pin(deleting).await {
            Ok(_) => {}
            Err(error) if error.reason_code() == Some(Reason::QueueNotFound) => {
                if !may_be_done.load(Ordering::Relaxed) {
                    return Err(TopicError::unknown(key));
                }
            }
            Err(error) => return Err(error.into()),
        }
        self.catalog.refresh().await;
        Ok((topic.name, topic.id))
    }

    /// Raises the number of a topic's partitions. `assignments` are for those that are added.
    pub async fn grow_topic(
        &self,
        context: &RequestContext,
        (name, partitions): (&str, i32),
        assignments: &[Vec<i32>],
        validate_only: bool,
    ) -> Result<(), TopicError> {
        let topic =
            self.topic_to_change(context, ("CreatePartitions", Action::Alter), TopicKey::Name(name)).await?;
        if topic.first.settings.partitions == 0 {
            let message = format!("queue {name:?} was created without partitions, and cannot get any");
            return Err(TopicError::refused(ResponseError::InvalidPartitions, message));
        }
        let partitions = check_partitions(partitions, topic.partitions)?;
        self.check_level(partitions)?;
        let added = partitions - topic.partitions;
        if !assignments.is_empty() && assignments.len() != added as usize {
            let message = format!("{added} partitions are added; give an assignment for each, or none");
            return Err(TopicError::refused(ResponseError::InvalidReplicaAssignment, message));
        }
        check_assignments(assignments, &self.node_ids())?;
        check_factor(assignments.first().map_or(-1, |replicas| factor_of(replicas)), self.replica_count())?;
        let update =
            (QueueSettings { partitions, ..QueueSettings::default() }, vec!["partitions".to_owned()]);
        self.update_topic_queue(context, &topic, update, validate_only).await.map_err(|error| {
            match error.reason_code() {
                // Another caller has added more.
                Some(Reason::InvalidSetting) => {
                    TopicError::refused(ResponseError::InvalidPartitions, error.message())
                }
                _ => error.into(),
            }
        })
    }

    /// Changes a topic's configuration. With `replaces`, each key that the changes do not set reverts to its default.
    pub async fn configure_topic(
        &self,
        context: &RequestContext,
        name: &str,
        (changes, replaces): (&[ConfigChange<'_>], bool),
        validate_only: bool,
    ) -> Result<(), TopicError> {
        if !is_topic_name(name) {
            return Err(TopicError::invalid_name());
        }
        let topic = self
            .topic_to_change(context, ("AlterConfigs", Action::AlterConfigs), TopicKey::Name(name))
            .await?;
        let current = &topic.first.settings;
        let before = if replaces { ConfigOverrides::default() } else { ConfigOverrides::of(current) };
        let defaults =
            if inherits_defaults(current) { self.cluster_config() } else { ClusterConfig::default() };
        let update = before.changed(changes, &defaults)?.into_update(current);
        self.check_effect(changes)?;
        if update.1.is_empty() {
            return Ok(());
        }
        Ok(self.update_topic_queue(context, &topic, update, validate_only).await?)
    }

    /// Accepts assignments that are in effect, or that change the replication factor of all partitions. As at a topic's
    /// creation, only that factor is used. A target of `None` cancels a reassignment.
    #[boxed]
    pub async fn reassign_topic(
        &self,
        context: &RequestContext,
        name: &str,
        targets: &BTreeMap<i32, Option<Vec<i32>>>,
        may_resize: bool,
    ) -> Result<(), TopicError> {
        let refused = |code, message: &str| Err(TopicError::refused(code, message));
        let topic = self
            .topic_to_change(context, ("AlterConfigs", Action::AlterConfigs), TopicKey::Name(name))
            .await?;
        let (shown, cluster) = (
            self.catalog.with_topics(context, |topics| view(topics, topic.clone())),
            self.leaders.cluster(context),
        );
        let listed = |index: &i32| Some(cluster.listed_replicas(shown.shard(*index)?, shown.listed_replicas));
        let Some(current) = targets.keys().map(listed).collect::<Option<Vec<_>>>() else {
            return refused(
                ResponseError::UnknownTopicOrPartition,
                "the topic lacks one of these partitions",
            );
        };
        let Some(targets) = targets.values().cloned().collect::<Option<Vec<_>>>() else {
            return refused(
                ResponseError::NoReassignmentInProgress,
                "the cluster's own moves cannot be cancelled",
            );
        };
        check_assignments(&targets, &self.node_ids())?;
        let mut pairs = current.iter().zip(&targets);
        if pairs.clone().all(|(from, to)| from.len() == to.len()) {
            let message = "the cluster places replicas itself; to empty a node, use `skein cluster remove`";
            let is_in_effect = pairs.all(|(from, to)| to.iter().all(|node| from.contains(node)));
            return if is_in_effect { Ok(()) } else { refused(ResponseError::PolicyViolation, message) };
        }
        let factor = factor_of(&targets[0]);
        let obstacles = [
            (!may_resize, "the request does not allow a change of the replication factor"),
            (
                targets.len() < shown.partitions.len(),
                "change the replication factor of all partitions at once",
            ),
            (
                factor > self.replication_factor(),
                "a topic cannot have more replicas than the cluster's shards",
            ),
            (
                self.catalog.feature_level() < FeatureLevel::LISTED_REPLICAS,
                "this needs feature level 10; finish the upgrade",
            ),
        ];
        if let Some((_, message)) = obstacles.into_iter().find(|(applies, _)| *applies) {
            return refused(ResponseError::InvalidReplicationFactor, message);
        }
        let kafka_config = self.listed_replicas_entry(factor).into_iter().collect();
        let given = QueueSettings { kafka_config, ..QueueSettings::default() };
        let update = (given, vec![format!("kafka_config.{LISTED_REPLICAS}")]);
        Ok(self.update_topic_queue(context, &topic, update, false).await?)
    }

    /// Returns the replication factor that a topic shows if its creator asks for this one. Tools that apply a desired
    /// state must read back what they wrote, but no topic claims more replicas than it has.
    pub fn listed_factor(&self, requested: i16) -> i16 {
        let is_recorded = requested > 0 && self.catalog.feature_level() >= FeatureLevel::LISTED_REPLICAS;
        self.replication_factor().min(if is_recorded { requested } else { i16::MAX })
    }

    fn listed_replicas_entry(&self, requested: i16) -> Option<(String, String)> {
        let listed = self.listed_factor(requested);
        (listed < self.replication_factor()).then(|| (LISTED_REPLICAS.to_owned(), listed.to_string()))
    }

    /// Creates a queue. Returns false if it was there before, with the same settings.
    pub(super) async fn create_topic_queue(
        &self,
        context: &RequestContext,
        name: &str,
        settings: QueueSettings,
    ) -> Result<bool, Error> {
        let request = CreateQueueRequest {
            name: name.to_owned(),
            settings: Some(settings),
            colocated_with: String::new(),
        };
        let may_be_done = AtomicBool::new(false);
        let creating = across_leaders(&self.handles, context, || async {
            // An attempt that is abandoned may have taken effect too.
            let is_repeated = may_be_done.swap(true, Ordering::Relaxed);
            let serve = |request| self.queues.create(context, request);
            let created = self.guard.unary(context, "CreateQueue", request.clone(), serve).await;
            may_be_done.store(is_repeated || has_unknown_effect(&created), Ordering::Relaxed);
            created.map(|response| response.created || is_repeated)
        });
        Box::pin(creating).await
    }

    /// Waits until this node's catalog is up to date, also through a failover.
    pub(super) async fn wait_for_catalog(&self, context: &RequestContext) -> Result<(), Error> {
        let catching_up = across_leaders(&self.handles, context, || async {
            if self.catalog.catch_up().await { Ok(()) } else { Err(errors::no_leader(ShardId::CATALOG)) }
        });
        Box::pin(catching_up).await
    }

    async fn update_topic_queue(
        &self,
        context: &RequestContext,
        topic: &Topic,
        (given, update_fields): (QueueSettings, Vec<String>),
        validate_only: bool,
    ) -> Result<(), Error> {
        if validate_only {
            let qualified = names::qualify(&context.namespace, &topic.name);
            return settings::update(&qualified, &topic.first.settings, &given, &update_fields).map(drop);
        }
        let request = UpdateQueueRequest { name: topic.name.clone(), settings: Some(given), update_fields };
        let updating = across_leaders(&self.handles, context, || async {
            let serve = |request| self.queues.update(context, request);
            self.guard.unary(context, "UpdateQueue", request.clone(), serve).await.map(drop)
        });
        Box::pin(updating).await?;
        self.catalog.refresh().await;
        Ok(())
    }

    /// Returns a topic as it is now, if the caller may change it.
    async fn topic_to_change(
        &self,
        context: &RequestContext,
        (call, action): (&'static str, Action),
        key: TopicKey<'_>,
    ) -> Result<Topic, TopicError> {
        match key {
            TopicKey::Name(name) if !is_topic_name(name) => return Err(TopicError::unknown(key)),
            TopicKey::Name(name) => self.allow_topic(context, call, action, name).await?,
            TopicKey::Id(_) => {}
        }
        self.wait_for_catalog(context).await?;
        let topic = self.known_topic(context, key).ok_or_else(|| TopicError::unknown(key))?;
        if let TopicKey::Id(_) = key {
            self.allow_topic_by_key(context, (call, action), key, &topic.name).await?;
        }
        Ok(topic)
    }

    /// Refuses values that would not take effect, even if an earlier version has stored them.
    fn check_effect(&self, changes: &[ConfigChange<'_>]) -> Result<(), TopicError> {
        let has_archive = self.handles.shards.cold().is_connected();
        let (replicas, set) =
            (self.replica_count(), changes.iter().filter(|change| change.operation == ConfigOperation::Set));
        set.filter(|change| !(has_archive && cold::turns_on(change.name, change.value)))
            .try_for_each(|change| effect::check_value(change.name, change.value, replicas))
            .map_err(|why| TopicError::refused(ResponseError::InvalidConfig, why))
    }

    /// The catalog must have caught up.
    fn check_level(&self, partitions: u32) -> Result<(), TopicError> {
        if partitions <= PARTITIONS_RESERVED
            || self.handles.groups.catalog().feature_level() >= FeatureLevel::MORE_PARTITIONS
        {
            return Ok(());
        }
        let message =
            format!("more than {PARTITIONS_RESERVED} partitions need feature level 9; finish the upgrade");
        Err(TopicError::refused(ResponseError::InvalidPartitions, message))
    }

    fn node_ids(&self) -> BTreeSet<i32> {
        let catalog = self.handles.groups.catalog().replica();
        catalog.with_catalog(|catalog| {
            catalog.nodes().filter_map(|(id, _)| i32::try_from(id.get()).ok()).collect()
        })
    }
}

fn factor_of(replicas: &[i32]) -> i16 {
    i16::try_from(replicas.len()).unwrap_or(i16::MAX)
}

fn has_unknown_effect<T>(answer: &Result<T, Error>) -> bool {
    answer.as_ref().is_err_and(|error| error.effect() == Effect::Unknown)
}

fn check_partitions(requested: i32, existing: u32) -> Result<u32, TopicError> {
    let allowed =
        u32::try_from(requested).ok().filter(|requested| (existing + 1..=PARTITIONS_MAX).contains(requested));
    allowed.ok_or_else(|| {
        let has =
            if existing == 0 { String::new() } else { format!("the topic has {existing} partitions, and ") };
        let asked =
            if requested == 1 { "1 partition is".to_owned() } else { format!("{requested} partitions are") };
        let message =
            format!("{has}{asked} asked for; give more than {existing}, and at most {PARTITIONS_MAX}");
        TopicError::refused(ResponseError::InvalidPartitions, message)
    })
}

/// Refuses more replicas than a topic gets. The usual factor is taken on any cluster, so that applications run
/// unchanged against one node.
fn check_factor(factor: i16, replicas: usize) -> Result<(), TopicError> {
    let factor_max = replicas.max(SHARD_REPLICAS_DEFAULT as usize);
    if factor != -1 && !usize::try_from(factor).is_ok_and(|factor| (1..=factor_max).contains(&factor)) {
        let message = format!(
            "the replication factor is {factor}, and the cluster's shards have {replicas}; give 1 to {factor_max}, or \
             -1 for the default"
        );
        return Err(TopicError::refused(ResponseError::InvalidReplicationFactor, message));
    }
    Ok(())
}

/// Refuses the assignments that Kafka refuses.
fn check_assignments(assignments: &[Vec<i32>], nodes: &BTreeSet<i32>) -> Result<(), TopicError> {
    let is_valid = |replicas: &Vec<i32>| {
        let distinct: BTreeSet<_> = replicas.iter().copied().filter(|node| nodes.contains(node)).collect();
        !replicas.is_empty() && distinct.len() == replicas.len() && replicas.len() == assignments[0].len()
    };
    if !assignments.iter().all(is_valid) {
        let message = format!("assign each partition the same number of different brokers, out of {nodes:?}");
        return Err(TopicError::refused(ResponseError::InvalidReplicaAssignment, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code<T>(checked: Result<T, TopicError>) -> Option<ResponseError> {
        match checked.err()? {
            TopicError::Refused(code, _) => Some(code),
            TopicError::Failed(error) => panic!("{error}"),
        }
    }

    #[test]
    fn partitions_only_rise_and_not_without_end() {
        assert_eq!((check_partitions(1, 0), check_partitions(4_096, 255)), (Ok(1), Ok(4_096)));
        for (requested, existing) in [(0, 0), (-2, 0), (4_097, 0), (4, 4), (3, 4)] {
            assert_eq!(code(check_partitions(requested, existing)), Some(ResponseError::InvalidPartitions));
        }
    }

    #[test]
    fn one_node_takes_the_usual_replication_factor_but_no_impossible_assignment() {
        let four = BTreeSet::from([1, 2, 3, 4]);
        let takes = |factor, replicas| check_factor(factor, replicas).is_ok();
        assert_eq!(
            [-2, -1, 0, 1, 3, 4].map(|factor| takes(factor, 1)),
            [false, true, false, true, true, false]
        );
        assert!(takes(5, 5) && !takes(4, 3) && check_assignments(&[vec![1, 2], vec![4, 3]], &four).is_ok());
        for wrong in [vec![vec![]], vec![vec![5]], vec![vec![1, 1]], vec![vec![1], vec![1, 2]]] {
            assert_eq!(code(check_assignments(&wrong, &four)), Some(ResponseError::InvalidReplicaAssignment));
        }
    }
}
