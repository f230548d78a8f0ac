//! Lists what a running Kafka has that would differ on Skein.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use kafka_protocol::{
    ResponseError,
    messages::{
        DescribeAclsRequest, DescribeClientQuotasRequest, DescribeConfigsRequest,
        DescribeUserScramCredentialsRequest, ListGroupsRequest, MetadataRequest,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::DescribeConfigsResourceResult, metadata_response::MetadataResponseTopic,
    },
    protocol::StrBytes,
};
use skein_kafka::configs::{ConfigDefinition, TIMESTAMP_TYPE, broker::cluster_defaults, items, shortfall};
use skein_proto::limits::{ACLS_MAX, NAME_BYTES_MAX, PARTITIONS_MAX, SHARD_REPLICAS_DEFAULT};

use super::{
    findings::{
        Findings,
        Level::{Blocker, Unchecked, Warning},
        some_of,
    },
    kafka_connection::{KafkaConnection, Mechanism, succeeded},
    source::Source,
};

/// The replicas of a shard, unless an operator asks for more.
const REPLICAS_DEFAULT: usize = SHARD_REPLICAS_DEFAULT as usize;

/// How many topics one request describes.
const TOPICS_AT_ONCE: usize = 500;

// Numbers in Kafka's protocol: types of resources, sources of a configuration, and any value in a filter of ACLs.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const FROM_TOPIC: i8 = 1;
const FROM_DEFAULT: i8 = 5;
const ANY: i8 = 1;

const NO_PLUGINS: &str = "Skein runs no Java plugins";

/// Configurations of brokers that Skein does not take: the values that change nothing, and advice for others.
const BROKER_ADVICE: &[(&str, &[&str], &str)] = &[
    (
        "allow.everyone.if.no.acl.found",
        &["false"],
        "where logins are required, Skein refuses what nothing allows",
    ),
    ("alter.config.policy.class.name", &[], NO_PLUGINS),
    ("authorizer.class.name", &["StandardAuthorizer", "AclAuthorizer"], NO_PLUGINS),
    ("auto.create.topics.enable", &["true"], "set auto_create_topics in [kafka] of Skein's nodes"),
    ("client.quota.callback.class", &[], NO_PLUGINS),
    ("create.topic.policy.class.name", &[], NO_PLUGINS),
    ("delete.topic.enable", &["true"], "in Skein, only permissions and ACLs keep topics from being deleted"),
    ("metric.reporters", &["JmxReporter"], "Skein has no JMX and no reporters; scrape its /metrics"),
    ("num.partitions", &["1"], "set default_partitions in [kafka] of Skein's nodes"),
    ("offset.metadata.max.bytes", &["4096"], "Skein takes 4 KiB"),
    ("principal.builder.class", &["DefaultKafkaPrincipalBuilder"], NO_PLUGINS),
    ("remote.log.storage.system.enable", &["false"], "Skein needs [archive] for tiered storage"),
    (
        "ssl.principal.mapping.rules",
        &["DEFAULT"],
        "in Skein, a certificate logs in by its CN, or by the rules of [[auth.certificates]]",
    ),
    ("super.users", &[], "give these users the role admin"),
    ("transactional.id.expiration.ms", &["604800000"], "Skein remembers a transactional id for up to a week"),
];

pub(super) async fn check(source: &Source, address: &str, mechanism: Mechanism) -> anyhow::Result<Findings> {
    let mut first = KafkaConnection::open(source, address, mechanism).await?;
    let all = MetadataRequest::default().with_topics(None).with_allow_auto_topic_creation(false);
    let cluster = first.call(4..=8, &all).await.context("cannot list the brokers and topics")?;
    let (mut found, mut has_read_broker) = (Findings::default(), false);
    for broker in &cluster.brokers {
        let host =
            if broker.host.contains(':') { format!("[{}]", broker.host) } else { broker.host.to_string() };
        let (id, address) = (broker.node_id.0, format!("{host}:{}", broker.port));
        let opened = KafkaConnection::open(source, &address, mechanism).await;
        let Some(mut connection) = found.checked(&format!("broker {id}"), opened) else { continue };
        let read = check_broker(&mut found, &mut connection, id).await;
        has_read_broker |= found.checked(&format!("the configuration of broker {id}"), read).is_some();
        let read = check_groups(&mut found, &mut connection).await;
        found.checked(&format!("the groups of broker {id}"), read);
    }
    // Without that right, a user probably does not see all topics and groups either.
    if let Some((_, subject, why)) =
        found.0.iter().find(|(level, ..)| *level == Unchecked && !has_read_broker)
    {
        bail!("cannot read the configuration of any broker; {subject}: {why}");
    }
    let topics: Vec<_> = cluster.topics.iter().filter(|topic| !topic.is_internal).collect();
    for some in topics.chunks(TOPICS_AT_ONCE) {
        let read = check_topics(&mut found, &mut first, some).await;
        found.checked("the configurations of topics", read);
    }
    let read = check_users(&mut found, &mut first).await;
    found.checked("users", read);
    let read = check_acls(&mut found, &mut first).await;
    found.checked("ACLs", read);
    let read = check_quotas(&mut found, &mut first).await;
    found.checked("quotas", read);
    Ok(found)
}

async fn check_broker(
    found: &mut Findings,
    connection: &mut KafkaConnection<'_>,
    id: i32,
) -> anyhow::Result<()> {
    let request =
        DescribeConfigsRequest::default().with_resources(vec![resource(BROKER, id.to_string().into())]);
    let described = connection.call(1..=3, &request).await?.results.pop().context("the answer is empty")?;
    succeeded(described.error_code)?;
    check_defaults(found, &described.configs);
    for config in described.configs.iter().filter(|config| config.config_source != FROM_DEFAULT) {
        let (name, value) = (config.name.as_str(), config.value.as_deref());
        let of_listener = name.strip_prefix("listener.name.").and_then(|rest| rest.split_once('.'));
        let advice =
            BROKER_ADVICE.iter().find(|(known, ..)| *known == of_listener.map_or(name, |(_, name)| name));
        // Kafka hides the values of configurations that it does not define itself.
        let is_harmless = |harmless: &[&str]| {
            let is_listed = |item: &str| item.rsplit('.').next().is_some_and(|last| harmless.contains(&last));
            value.is_some_and(|value| items(value).all(is_listed))
        };
        if let Some((.., advice)) = advice.filter(|(_, harmless, _)| !is_harmless(harmless)) {
            found.add(
                Warning,
                value.map_or_else(|| name.to_owned(), |value| format!("{name}={value}")),
                *advice,
            );
        }
        if name.ends_with("sasl.enabled.mechanisms") && value.is_some_and(|value| value.contains("GSSAPI")) {
            found.add(
                Warning,
                "Kerberos",
                "Skein has none; its clients need SCRAM, a token or a certificate",
            );
        }
    }
    Ok(())
}

/// Kafka's own defaults count too: they differ between its releases.
fn check_defaults(found: &mut Findings, configs: &[DescribeConfigsResourceResult]) {
    let (mut wanted, mut differs) = (BTreeMap::new(), false);
    for (name, definition) in cluster_defaults() {
        let Some(config) = configs.iter().find(|config| config.name.as_str() == name) else { continue };
        let (is_set, is_of_topics) = (config.config_source != FROM_DEFAULT, definition.broker_name.is_some());
        let value =
            config.value.as_deref().filter(|_| if is_of_topics { definition.has_effect() } else { is_set });
        let Some(given) = value else { continue };
        let value = match accepted(definition, given, REPLICAS_DEFAULT) {
            Ok(value) => value,
            Err((instead, why)) => {
                found.add(Blocker, format!("{name}={given}"), format!("Skein refuses it: {why}"));
                let Some(instead) = instead else { continue };
                instead
            }
        };
        // One that is set may override another unit, also where it has the usual value.
        if is_set || value != definition.default {
            differs |= value != definition.default;
            wanted.insert(name, if value.contains(',') { format!("[{value}]") } else { value });
        }
    }
    if differs {
        let values: Vec<_> = wanted.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let command = format!(
            "kafka-configs.sh --bootstrap-server $SKEIN --alter --broker-defaults --add-config '{}'",
            values.join(",")
        );
        found.add(
            Warning,
            "the brokers' defaults",
            format!("no mirror copies them; before it starts, run: {command}"),
        );
    }
}

async fn check_groups(found: &mut Findings, connection: &mut KafkaConnection<'_>) -> anyhow::Result<()> {
    let listed = connection.call(0..=4, &ListGroupsRequest::default()).await?;
    succeeded(listed.error_code)?;
    for group in &listed.groups {
        let (level, why) = match group.protocol_type.as_str() {
            _ if group.group_id.len() > NAME_BYTES_MAX => (Blocker, "Skein takes ids of up to 255 bytes"),
            "streams" => (Blocker, "Skein does not have this protocol; set group.protocol=classic"),
            "share" => (Warning, "no mirror copies the state of a share group, so it starts anew"),
            _ => continue,
        };
        found.add(level, format!("group {:?}", group.group_id.as_str()), why);
    }
    Ok(())
}

async fn check_topics(
    found: &mut Findings,
    connection: &mut KafkaConnection<'_>,
    topics: &[&MetadataResponseTopic],
) -> anyhow::Result<()> {
    let (mut resources, mut replica_counts) = (Vec::new(), BTreeMap::new());
    for (name, topic) in topics.iter().filter_map(|topic| Some((topic.name.as_ref()?, topic))) {
        let subject = || format!("topic {:?}", name.as_str());
        if topic.partitions.len() > PARTITIONS_MAX as usize {
            found.add(Blocker, subject(), format!("it has more than {PARTITIONS_MAX} partitions"));
        }
        let count =
            topic.partitions.iter().map(|it| it.replica_nodes.len()).fold(REPLICAS_DEFAULT, usize::max);
        if count > REPLICAS_DEFAULT {
            found.add(Warning, subject(), format!("it has {count} replicas; see skein cluster replicas"));
        }
        replica_counts.insert(name.as_str(), count);
        resources.push(resource(TOPIC, name.0.clone()));
    }
    for described in
        connection.call(1..=3, &DescribeConfigsRequest::default().with_resources(resources)).await?.results
    {
        let subject = format!("topic {:?}", described.resource_name.as_str());
        found.checked(&subject, succeeded(described.error_code));
        let replicas =
            replica_counts.get(described.resource_name.as_str()).map_or(REPLICAS_DEFAULT, |count| *count);
        for config in described.configs.iter().filter(|config| config.config_source == FROM_TOPIC) {
            let (name, value) = (config.name.as_str(), config.value.as_deref().unwrap_or_default());
            let definition = ConfigDefinition::of(name).map_err(|why| (None, why));
            if let Err((_, why)) = definition.and_then(|definition| accepted(definition, value, replicas)) {
                found.add(Blocker, &subject, format!("Skein refuses {name}={value}: {why}"));
            } else if (name, value) == (TIMESTAMP_TYPE, "LogAppendTime") {
                found.add(
                    Warning,
                    &subject,
                    format!("MirrorMaker does not copy {name}; set it after the move"),
                );
            }
        }
    }
    Ok(())
}

async fn check_users(found: &mut Findings, connection: &mut KafkaConnection<'_>) -> anyhow::Result<()> {
    let described =
        connection.call(0..=0, &DescribeUserScramCredentialsRequest::default().with_users(None)).await?;
    succeeded(described.error_code)?;
    if !described.results.is_empty() {
        let users = some_of(described.results.iter().map(|result| result.user.as_str()));
        found.add(
            Warning,
            "users",
            format!("Kafka does not export SCRAM credentials; set those of {users} again on Skein"),
        );
    }
    Ok(())
}

async fn check_acls(found: &mut Findings, connection: &mut KafkaConnection<'_>) -> anyhow::Result<()> {
    let all = DescribeAclsRequest::default()
        .with_resource_type_filter(ANY)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(ANY)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(ANY)
        .with_permission_type(ANY);
    let described = connection.call(1..=3, &all).await?;
    if described.error_code == ResponseError::SecurityDisabled.code() {
        return Ok(());
    }
    succeeded(described.error_code)?;
    let acls = || described.resources.iter().flat_map(|resource| &resource.acls);
    match acls().count() {
        0 => {}
        count if count > ACLS_MAX => {
            found.add(Blocker, "ACLs", format!("there are {count}; Skein takes {ACLS_MAX}"));
        }
        count => found.add(
            Warning,
            "ACLs",
            format!("create these on Skein before clients move; there are {count}"),
        ),
    }
    let principals: BTreeSet<_> = acls().map(|acl| acl.principal.as_str()).collect();
    for principal in principals.into_iter().filter(|principal| !principal.starts_with("User:")) {
        found.add(
            Blocker,
            format!("the ACLs of {principal:?}"),
            "Skein's principals are all of the type User",
        );
    }
    Ok(())
}

async fn check_quotas(found: &mut Findings, connection: &mut KafkaConnection<'_>) -> anyhow::Result<()> {
    let described = connection.call(0..=1, &DescribeClientQuotasRequest::default()).await?;
    succeeded(described.error_code)?;
    for entry in described.entries.unwrap_or_default() {
        let parts = entry.entity.iter().map(|part| match &part.entity_name {
            Some(name) => format!("{} {:?}", part.entity_type, name.as_str()),
            None => format!("the default {}", part.entity_type),
        });
        let entity = parts.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(" with ");
        for quota in &entry.values {
            let why = match quota.key.as_str() {
                "producer_byte_rate" | "consumer_byte_rate" if entity.contains("CN=") => {
                    "no mirror copies it; set it on Skein for the user that the CN names"
                }
                "producer_byte_rate" | "consumer_byte_rate" => {
                    "no mirror copies it; set it on Skein with kafka-configs.sh"
                }
                _ => "Skein has no such quota",
            };
            found.add(Warning, format!("quota {}={} of {entity}", quota.key, quota.value), why);
        }
    }
    Ok(())
}

/// Returns a value in its usual form; or the nearest one that Skein takes, if any, and why it refuses this one.
fn accepted(
    definition: &ConfigDefinition,
    value: &str,
    replicas: usize,
) -> Result<String, (Option<String>, String)> {
    let value = definition.check(value).map_err(|why| (None, why))?;
    shortfall(definition.name, &value, Some(replicas))
        .map_or(Ok(value), |(instead, why)| Err((Some(instead), why)))
}

fn resource(kind: i8, name: StrBytes) -> DescribeConfigsResource {
    DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(name)
        .with_configuration_keys(None)
}
