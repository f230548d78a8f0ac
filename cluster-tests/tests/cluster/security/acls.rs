//! Tests ACLs in every protocol, and the users and quotas that Kafka's admin clients manage.

use std::num::NonZeroU32;

use anyhow::Result;
use lapin::{
    BasicProperties,
    options::{BasicGetOptions, BasicPublishOptions, QueuePurgeOptions},
};
use ring::pbkdf2;
use skein_client::{BackupFile, BackupWriter};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection,
        ResponseError::{self, *},
        Transactional,
        messages::{
            AlterUserScramCredentialsRequest, CreateAclsRequest, CreatePartitionsRequest, DeleteAclsRequest,
            DeleteTopicsRequest, DescribeAclsRequest, DescribeClientQuotasRequest, DescribeConfigsRequest,
            DescribeUserScramCredentialsRequest, IncrementalAlterConfigsRequest,
            alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion},
            create_acls_request::AclCreation,
            create_partitions_request::CreatePartitionsTopic,
            delete_acls_request::DeleteAclsFilter,
            describe_client_quotas_request::ComponentData,
            describe_configs_request::DescribeConfigsResource,
            incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
        },
        text, topic,
    },
    security,
};
use skein_proto::broker::{Acl, AclOperation, AclResource, ListQueuesRequest, QueueSettings, Reason, Role};

use crate::callers::{Caller, failure, permission, reason, refused};

const PASSWORD: &str = "a long password";

/// Reads ACLs such as `deny ann read queue ord~ 10.0.0.1`, separated by commas. A tilde marks a prefix.
pub(crate) fn acls(list: &str) -> Vec<Acl> {
    let read = |line: &str| {
        let words: Vec<_> = line.split(' ').chain(["*"]).collect();
        let operation = AclOperation::from_str_name(&format!("ACL_OPERATION_{}", words[2].to_uppercase()));
        let resource = AclResource::from_str_name(&format!("ACL_RESOURCE_{}", words[3].to_uppercase()));
        Acl {
            deny: words[0] == "deny",
            user: words[1].into(),
            operation: operation.unwrap_or_default().into(),
            resource: resource.unwrap_or_default().into(),
            name: words[4].trim_end_matches('~').into(),
            prefix: words[4].ends_with('~'),
            host: words[5].into(),
        }
    };
    list.split(", ").map(read).collect()
}

/// Creates ACLs through Kafka's protocol, and returns the errors.
pub(crate) async fn create(at: &mut Connection, list: &str) -> Result<Vec<ResponseError>> {
    let creations = acls(list).into_iter().map(|acl| {
        AclCreation::default()
            .with_principal(text(&format!("User:{}", acl.user)))
            .with_resource_type(acl.resource as i8)
            .with_resource_name(text(&acl.name))
            .with_resource_pattern_type(3 + i8::from(acl.prefix))
            .with_operation(acl.operation as i8)
            .with_host(text(&acl.host))
            .with_permission_type(3 - i8::from(acl.deny))
    });
    let results =
        at.call(3, &CreateAclsRequest::default().with_creations(creations.collect())).await?.results;
    Ok(results.iter().filter_map(|result| ResponseError::try_from_code(result.error_code)).collect())
}

/// Returns the error code and how many were deleted.
async fn delete_all(at: &mut Connection) -> Result<(i16, usize)> {
    let all = DeleteAclsFilter::default().with_resource_type_filter(1).with_pattern_type_filter(1);
    let all = all.with_operation(1).with_permission_type(1).with_resource_name_filter(None);
    let filters = vec![all.with_principal_filter(None).with_host_filter(None)];
    let results = at.call(1, &DeleteAclsRequest::default().with_filters(filters)).await?.filter_results;
    Ok((results[0].error_code, results[0].matching_acls.len()))
}

/// Returns the names in the ACLs of topics that a filter selects.
async fn describe(at: &mut Connection, pattern_type: i8, name: Option<&str>) -> Result<Vec<String>> {
    let filter = DescribeAclsRequest::default().with_resource_type_filter(2).with_operation(1);
    let filter = filter.with_permission_type(1).with_principal_filter(None).with_host_filter(None);
    let filter = filter.with_pattern_type_filter(pattern_type).with_resource_name_filter(name.map(text));
    Ok(at.call(1, &filter).await?.resources.iter().map(|found| found.resource_name.to_string()).collect())
}

async fn log_in(cluster: &Cluster, user: &str, password: &str) -> Result<Connection> {
    let mut connection = kafka::connect(cluster, 1).await?;
    connection.log_in(user, password).await.map(|()| connection)
}

/// Tries each kind of request on the topic, group and transactional id of a name. Returns those that are authorised.
async fn authorised(at: &mut Connection, name: &str) -> Result<String> {
    let batch = kafka::batch(&[kafka::record(None, Some(b"m"))], None)?;
    let configs = DescribeConfigsResource::default().with_resource_type(2).with_resource_name(text(name));
    let configs = DescribeConfigsRequest::default().with_resources(vec![configs]);
    let set = AlterableConfig::default().with_name(text("retention.ms")).with_value(Some(text("900000")));
    let set = AlterConfigsResource::default().with_configs(vec![set]).with_resource_name(text(name));
    let set = IncrementalAlterConfigsRequest::default().with_resources(vec![set.with_resource_type(2)]);
    let grow = CreatePartitionsTopic::default().with_name(topic(name)).with_count(2).with_assignments(None);
    let grow = CreatePartitionsRequest::default().with_topics(vec![grow]).with_timeout_ms(30_000);
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![topic(name)]).with_timeout_ms(30_000);
    let producer = Transactional { name, topic: name, bumps_epoch: false, id: -1, epoch: -1 };
    let denied = [TopicAuthorizationFailed, GroupAuthorizationFailed, TransactionalIdAuthorizationFailed]
        .map(|error| error.code());
    let codes = [
        ("describe", at.leader_of(name, 0).await.map_or(denied[0], |_| 0)),
        ("produce", at.produce(name, 0, batch).await?.error_code),
        ("fetch", at.fetch(name, 0, 0, 0).await?.error_code),
        ("commit", at.commit(name, ("", -1), name, &[(0, 0)].into()).await?),
        ("transact", producer.init(at, 10_000).await?.0),
        ("configs", at.call(4, &configs).await?.results[0].error_code),
        ("set", at.call(1, &set).await?.responses[0].error_code),
        ("grow", at.call(3, &grow).await?.results[0].error_code),
        ("delete", at.call(5, &delete).await?.responses[0].error_code),
        ("create", at.create_topic(&format!("{name}.new"), 1, &[]).await?.error_code),
    ];
    let passed = codes.into_iter().filter(|(_, code)| !denied.contains(code));
    Ok(passed.map(|(request, _)| request).collect::<Vec<_>>().join(" "))
}

#[tokio::test]
async fn each_acl_allows_a_connected_client_what_it_does_in_kafka() -> Result<()> {
    let cluster = Cluster::start_with(&Setup { node_count: 1, ..Setup::patient() }.secured()).await?;
    let mut admin = log_in(&cluster, "admin", cluster.security().unwrap().admin_password()).await?;
    cluster.create_user("ann", PASSWORD, &[]).await?;
    let mut ann = log_in(&cluster, "ann", PASSWORD).await?;
    let cases = [
        ("allow bob all queue *, allow ann all queue t, allow ann all queue * 10.0.0.1", ""),
        ("allow ann all group *", ""),
        ("allow ann write queue @ 127.0.0.1", "describe produce"),
        ("allow * read queue t~", "describe fetch"),
        ("allow ann read queue *, allow ann read group @", "describe fetch commit"),
        ("allow ann write transactional_id @", "transact"),
        ("allow ann describe_configs queue @", "configs"),
        ("allow ann alter_configs queue @", "configs set"),
        ("allow ann alter queue @", "describe grow"),
        ("allow ann delete queue t~", "describe delete"),
        ("allow ann create queue t~", "create"),
        ("allow ann all cluster kafka-cluster", "create"),
        ("allow ann all queue @, deny * read queue t~", "describe produce configs set grow delete"),
        ("allow ann all queue @, deny ann describe queue @", "produce fetch configs set grow"),
        ("allow ann all queue @, deny * all queue *, deny * all cluster kafka-cluster", ""),
    ];
    for (number, (list, expected)) in cases.into_iter().enumerate() {
        let name = format!("t{number}");
        assert_eq!(create(&mut admin, &list.replace('@', &name)).await?, []);
        assert_eq!(admin.create_topic(&name, 1, &[]).await?.error_code, 0);
        assert_eq!(authorised(&mut ann, &name).await?, expected, "{list}");
        assert_eq!(create(&mut ann, "allow ann all queue *").await?, [ClusterAuthorizationFailed]);
        assert_eq!(delete_all(&mut ann).await?, (ClusterAuthorizationFailed.code(), 0));
        assert_eq!(delete_all(&mut admin).await?, (0, acls(list).len()));
    }

    assert_eq!(
        create(&mut admin, "allow ann create queue c~, allow ann describe_configs queue c.open").await?,
        []
    );
    for (name, code) in [("c.open", 0), ("c.closed", TopicAuthorizationFailed.code())] {
        let created = ann.create_topic(name, 1, &[]).await?;
        let has_configs = created.configs.is_some_and(|configs| !configs.is_empty());
        assert_eq!((created.error_code, created.topic_config_error_code, has_configs), (0, code, code == 0));
    }
    delete_all(&mut admin).await?;

    let list =
        "allow ann all queue t0, deny ann alter queue t~, allow bob read queue *, allow bob read queue u";
    let invalid = "deny ann all queue t0 localhost, deny ann all cluster other, deny ann fly queue t0";
    assert_eq!(create(&mut admin, &format!("{invalid}, {list}, {list}")).await?, [InvalidRequest; 3]);
    assert_eq!(describe(&mut admin, 2, Some("t0")).await?, ["*", "t", "t0"]);
    assert_eq!(describe(&mut admin, 1, Some("t0")).await?, ["t0"]);
    assert_eq!(describe(&mut admin, 4, None).await?, ["t"]);
    assert!(describe(&mut ann, 1, None).await?.is_empty());
    let authorization = Some(security::basic("ann", PASSWORD));
    let native = Caller { authorization, ..Caller::admin(&cluster, "default")? };
    refused(native.send("t0", "m").await, Reason::AccessDenied)?;
    cluster.admin_client().await?.delete_user("ann").await?;
    assert_eq!(describe(&mut admin, 1, None).await?, ["*", "t", "u"], "only its denial stays");
    assert!(cluster.log_text(1)?.contains("ChangeAcls"), "changes are audited");
    Ok(())
}

#[tokio::test]
async fn a_denial_holds_in_every_protocol_on_every_node_and_after_a_restore() -> Result<()> {
    let cluster = Cluster::start_with(&Setup { node_count: 3, ..Setup::patient() }).await?;
    let anonymous = Caller { channel: cluster.channel(2)?, authorization: None, namespace: "default" };
    let ann = anonymous.create_user("ann", Role::None, permission("default", [&["*"]; 3])).await?;
    let root = anonymous.create_user("root", Role::Admin, None).await?;
    for (name, partitions) in [("open", 0), ("secret", 0), ("secrets", 2)] {
        ann.create_queue(name, QueueSettings { partitions, ..QueueSettings::default() }).await?;
    }
    let (consumer, (_send, publisher)) = (ann.consume("open").await?, anonymous.publish("secret").await?);
    let list = "deny * all queue secret, deny * all queue secrets 127.0.0.1, deny * all cluster kafka-cluster, \
                deny ANONYMOUS delete queue open, deny ann read group g";
    assert_eq!(create(&mut kafka::connect(&cluster, 3).await?, list).await?, []);
    for ended in [failure(consumer).await?, failure(publisher).await?] {
        assert_eq!(reason(&ended), Some(Reason::AccessDenied));
    }
    for (caller, node_id) in [(&anonymous, 1), (&ann, 2), (&ann, 3)] {
        let caller = caller.at(&cluster, node_id)?;
        for name in ["secret", "secrets", "secrets/1"] {
            assert!(refused(caller.send(name, "m").await, Reason::AccessDenied)?.contains("an ACL denies"));
        }
        caller.send("open", "m").await?;
        assert_eq!(
            caller.queues().list_queues(ListQueuesRequest::default()).await?.get_ref().queues.len(),
            1
        );
    }
    root.send("secret", "m").await?;
    let mut guest = cluster.http_caller()?;
    guest.authorization = Some(security::basic("guest", "guest"));
    let (_, listed) = guest.get(cluster.http_address(1)?, "/api/queues").await?;
    assert!(listed.contains("open") && !listed.contains("secret"), "{listed}");

    let connection = amqp::connect(&cluster, 1).await?;
    let channel = async || amqp::confirming_channel(&connection).await.unwrap();
    let (publishing, options) = (channel().await, BasicPublishOptions::default());
    let sent =
        publishing.basic_publish("".into(), "secrets/1".into(), options, b"", BasicProperties::default());
    for error in [
        sent.await?.await.err(),
        channel().await.basic_get("secret".into(), BasicGetOptions::default()).await.err(),
        channel().await.queue_purge("open".into(), QueuePurgeOptions::default()).await.err(),
    ] {
        assert!(format!("{error:?}").contains("an ACL denies"), "{error:?}");
    }

    let (path, target) = (cluster.dir().join("backup"), Cluster::start(1).await?);
    cluster.admin_client().await?.backup(BackupWriter::create(&path)?, drop).await?;
    let client = target.admin_client().await?;
    Box::pin(client.restore(&BackupFile::open(path, drop)?, drop)).await?;
    assert_eq!(client.list_acls().await?, acls(list));
    let anonymous = anonymous.at(&target, 1)?;
    refused(anonymous.send("secret", "m").await, Reason::AccessDenied)?;
    assert!(client.change_acls(&[], &acls(list)).await?, "an open cluster is not locked");
    Ok(anonymous.send("secret", "m").await?)
}

/// Sets the credential for SHA-256 (1) or SHA-512 (2), or with no password removes it.
async fn set_credential(at: &mut Connection, user: &str, mechanism: i8, password: &str) -> Result<i16> {
    let mut request = AlterUserScramCredentialsRequest::default();
    if password.is_empty() {
        request
            .deletions
            .push(ScramCredentialDeletion::default().with_name(text(user)).with_mechanism(mechanism));
    } else {
        let hash = if mechanism == 1 { pbkdf2::PBKDF2_HMAC_SHA256 } else { pbkdf2::PBKDF2_HMAC_SHA512 };
        let mut salted = vec![0; 32 * mechanism as usize];
        pbkdf2::derive(hash, NonZeroU32::try_from(4_096)?, b"salt", password.as_bytes(), &mut salted);
        let new = ScramCredentialUpsertion::default().with_name(text(user)).with_mechanism(mechanism);
        request
            .upsertions
            .push(new.with_iterations(4_096).with_salt("salt".into()).with_salted_password(salted.into()));
    }
    Ok(at.call(0, &request).await?.results[0].error_code)
}

async fn set_quota(at: &mut Connection, entity_type: &str, key: &str, value: f64) -> Result<i16> {
    at.set_quota(&[(entity_type, Some("bob"))], key, value).await
}

#[tokio::test]
async fn credentials_and_quotas_are_set_one_at_a_time_and_read_back() -> Result<()> {
    let cluster = Cluster::start_with(&Setup { node_count: 1, ..Setup::patient() }.secured()).await?;
    let mut admin = log_in(&cluster, "admin", cluster.security().unwrap().admin_password()).await?;
    assert_eq!(set_credential(&mut admin, "ann", 2, "first").await?, 0);
    assert_eq!(set_credential(&mut admin, "ann", 1, "").await?, ResourceNotFound.code());
    let users = admin.call(0, &DescribeUserScramCredentialsRequest::default()).await?.results;
    let infos: Vec<_> =
        users[1].credential_infos.iter().map(|info| (info.mechanism, info.iterations)).collect();
    assert_eq!((users[1].user.as_str(), infos), ("ann", vec![(2, 4_096)]));
    log_in(&cluster, "ann", "first").await?;
    assert!(log_in(&cluster, "ann", "wrong").await.is_err());
    let mut ann = kafka::connect(&cluster, 1).await?;
    ann.log_in_by_scram("ann", "first").await?;

    assert_eq!(create(&mut admin, "allow ann all cluster kafka-cluster").await?, []);
    assert_eq!(set_credential(&mut admin, "ann", 1, "second").await?, 0);
    assert_eq!(ann.create_topic("still", 1, &[]).await?.error_code, 0, "its own credential is unchanged");
    let rate = "producer_byte_rate";
    assert_eq!(set_credential(&mut ann, "admin", 2, "mine").await?, ClusterAuthorizationFailed.code());
    assert_eq!(set_quota(&mut ann, "user", rate, 1.0).await?, ClusterAuthorizationFailed.code());
    assert_eq!(set_credential(&mut admin, "ann", 2, "").await?, 0);
    assert_eq!(ann.create_topic("open", 1, &[]).await?.error_code, 0, "only new logins are affected");
    assert!(kafka::connect(&cluster, 1).await?.log_in_by_scram("ann", "first").await.is_err());
    log_in(&cluster, "ann", "second").await?;
    assert_eq!(set_credential(&mut admin, "admin", 2, "").await?, 0);
    assert_eq!(set_credential(&mut admin, "admin", 1, "").await?, PolicyViolation.code());

    for (entity, key, value) in [("ip", rate, 1.0), ("user", "request_percentage", 1.0), ("user", rate, 1.5)]
    {
        assert_eq!(set_quota(&mut admin, entity, key, value).await?, InvalidRequest.code());
    }
    let code = admin.set_quota(&[("user", Some("CN=bob,O=Shop"))], rate, 1.0).await?;
    assert_ne!(code, 0, "no certificate logs in as such a user");
    let bob = ComponentData::default().with_entity_type(text("user")).with_match(Some(text("bob")));
    let request = DescribeClientQuotasRequest::default().with_components(vec![bob]).with_strict(true);
    for value in [Some(1_024.0), None] {
        assert_eq!(set_quota(&mut admin, "user", rate, value.unwrap_or_default()).await?, 0);
        let entries = admin.call(0, &request).await?.entries.unwrap();
        assert_eq!(entries.first().map(|entry| entry.values[0].value), value);
    }
    Ok(())
}
