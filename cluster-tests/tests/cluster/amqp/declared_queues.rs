//! Tests declared queues: their arguments, policies and lifetimes.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use lapin::{
    BasicProperties, Connection, ErrorKind, ExchangeKind, Queue,
    options::{
        BasicCancelOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicRejectOptions,
        ExchangeDeclareOptions, QueueDeclareOptions, QueueDeleteOptions, QueuePurgeOptions,
    },
    types::{AMQPValue, FieldTable},
};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup, channel},
    scenario, wait,
};
use skein_proto::broker::{
    Arguments, CreateQueueRequest, DeclareQueueRequest, DeletePolicyRequest, GetQueueRequest,
    ListPoliciesRequest, Policy, QueueDeclaration, QueueSettings, SetPolicyRequest, TransferLeaderRequest,
    UpdateQueueRequest, Value, cluster_client::ClusterClient, declarations_client::DeclarationsClient,
    queues_client::QueuesClient, value::Kind,
};
use tonic::Code;

const LIMIT: Duration = Duration::from_secs(90);

/// Shorter than the timeout after which a silent node loses its exclusive queues, so that the test passes only if the
/// node's death is proven.
const VERDICT_LIMIT: Duration = Duration::from_secs(20);

/// The node that leads everything, and the two that clients use.
const LEADER: u64 = 2;
const HOME: u64 = 1;
const OTHER: u64 = 3;

const NOT_FOUND: u16 = 404;
const LOCKED: u16 = 405;
const PRECONDITION_FAILED: u16 = 406;

#[tokio::test]
async fn queues_are_declared_changed_and_removed_through_nodes_that_do_not_lead() {
    let setup = Setup { shards: 1, variables: Vec::new(), ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let (home, other) = (connect(cluster, HOME).await?, connect(cluster, OTHER).await?);
        lead_all(cluster).await?;
        Box::pin(declarations_must_agree(&home, &other)).await.context("equivalence")?;
        Box::pin(only_ready_messages_are_counted_and_purged(&home, &other)).await.context("counts")?;
        Box::pin(a_retired_queue_is_missing(&home, &other)).await.context("auto-delete")?;
        Box::pin(a_native_queue_is_declared(cluster, &home)).await.context("native queue")?;
        Box::pin(dead_letters_leave_before_their_queue(cluster, &other)).await.context("dead letters")?;
        Box::pin(policies_come_and_go(cluster, &home)).await.context("policies")?;
        Box::pin(exclusive_queues_end_with_their_connections(cluster, &home, &other))
            .await
            .context("exclusive")
    })
    .await;
}

#[tokio::test]
async fn a_client_whose_node_dies_gets_the_name_of_its_exclusive_queue_back() {
    let setup = Setup { shards: 1, variables: Vec::new(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let (home, doomed) = (connect(cluster, HOME).await?, connect(cluster, LEADER).await?);
        let other = connect(cluster, OTHER).await?;
        lead_all(cluster).await?;
        declare(&doomed, "lost", QueueDeclareOptions::exclusive(), &[]).await?;
        declare(&other, "kept", QueueDeclareOptions::exclusive(), &[]).await?;
        publish(&doomed, "lost", 1).await?;
        cluster.kill(LEADER)?;

        // The first call is made during the failover of both shards, and still succeeds.
        declare(&home, "during", QueueDeclareOptions::durable(), &[]).await?;
        let again = wait::until("the name to be free", VERDICT_LIMIT, async || {
            Ok(declare(&home, "lost", QueueDeclareOptions::exclusive(), &[]).await?)
        });
        ensure!(again.await?.message_count() == 0, "it is a new queue");
        refused(describe(&home, "kept").await, LOCKED, "locked queue 'kept'")?;
        describe(&other, "kept").await?;

        // No node that could react sees this death. The owner's node finds the queue from before its restart.
        [HOME, OTHER].into_iter().try_for_each(|node_id| cluster.kill(node_id))?;
        [HOME, LEADER, OTHER].into_iter().try_for_each(|node_id| cluster.restart(node_id))?;
        let again = connect(cluster, LEADER).await?;
        wait::until("the queue of an earlier start to go", VERDICT_LIMIT, async || {
            refused(describe(&again, "kept").await, NOT_FOUND, "no queue 'kept'")
        })
        .await?;
        describe(&again, "during").await?;
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_queue_goes_to_a_shard_that_its_clients_node_leads() {
    let setup = Setup { shards: 2, variables: Vec::new(), ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let home = connect(cluster, HOME).await?;
        lead_all(cluster).await?;
        wait::until("the client's node to lead shard 2", LIMIT, async || {
            let request = TransferLeaderRequest { shard_id: 2, node_id: HOME };
            Ok(ClusterClient::new(cluster.channel(HOME)?).transfer_leader(request).await?)
        })
        .await?;
        let (options, arguments) = (ExchangeDeclareOptions::default(), FieldTable::default());
        home.create_channel()
            .await?
            .exchange_declare("both".into(), ExchangeKind::Direct, options, arguments)
            .await?;
        // Empty shards are filled first, and a queue with the name of an exchange goes to the emptiest shard.
        for (name, expected) in [("first", 1), ("second", 2), ("near", 2), ("both", 1), ("nearer", 2)] {
            declare(&home, name, QueueDeclareOptions::durable(), &[]).await?;
            let mut queues = QueuesClient::new(cluster.channel(LEADER)?);
            let answer = queues.get_queue(GetQueueRequest { name: name.into() }).await?;
            let shard_id = answer.into_inner().queue.context("no queue")?.shard_id;
            ensure!(shard_id == expected, "{name} is in shard {shard_id}");
        }
        Ok(())
    })
    .await;
}

async fn declarations_must_agree(home: &Connection, other: &Connection) -> Result<()> {
    let (durable, ttl) = (QueueDeclareOptions::durable(), [("x-message-ttl", 60_000)]);
    refused(describe(other, "orders").await, NOT_FOUND, "no queue 'orders' in vhost '/'")?;
    declare(home, "orders", durable, &ttl).await?;
    declare(other, "orders", durable, &[ttl[0], ("mine", 1)]).await?;
    refused(
        declare(other, "orders", durable, &[("x-message-ttl", 5)]).await,
        PRECONDITION_FAILED,
        "inequivalent arg 'x-message-ttl' for queue 'orders' in vhost '/': received '5' but current is '60000'",
    )?;
    let transient = declare(home, "orders", QueueDeclareOptions::default(), &ttl).await;
    refused(transient, PRECONDITION_FAILED, "inequivalent arg 'durable'")?;
    refused(declare(home, "orders", QueueDeclareOptions::exclusive(), &ttl).await, LOCKED, "'orders'")?;
    let unsupported = declare(home, "unique", durable, &[("x-message-deduplication", 1)]).await;
    refused(unsupported, PRECONDITION_FAILED, "invalid arg 'x-message-deduplication'")
}

async fn only_ready_messages_are_counted_and_purged(home: &Connection, other: &Connection) -> Result<()> {
    declare(home, "work", QueueDeclareOptions::durable(), &[]).await?;
    publish(home, "work", 3).await?;
    let worker = home.create_channel().await?;
    worker.basic_get("work".into(), BasicGetOptions::default()).await?.context("no message")?;
    ensure!(describe(other, "work").await?.message_count() == 2, "the worker holds one");
    let if_empty = QueueDeleteOptions { if_empty: true, ..QueueDeleteOptions::default() };
    refused(
        remove(other, "work", if_empty).await,
        PRECONDITION_FAILED,
        "queue 'work' in vhost '/' not empty",
    )?;
    ensure!(worker.queue_purge("work".into(), QueuePurgeOptions::default()).await? == 2);
    worker.close(200, "done".into()).await?;

    ensure!(remove(other, "work", QueueDeleteOptions::default()).await? == 1, "the held one was spared");
    refused(describe(home, "work").await, NOT_FOUND, "no queue 'work'")?;
    ensure!(remove(home, "work", if_empty).await? == 0, "deleting is idempotent");
    Ok(())
}

async fn a_retired_queue_is_missing(home: &Connection, other: &Connection) -> Result<()> {
    let auto_delete = QueueDeclareOptions::default().auto_delete();
    let consuming = home.create_channel().await?;
    // Each round declares it with other arguments, as soon as the last consumer has left.
    for length in 1..4 {
        declare(other, "brief", auto_delete, &[("x-max-length", length)]).await?;
        let options = BasicConsumeOptions::default();
        let _consumer =
            consuming.basic_consume("brief".into(), "tag".into(), options, FieldTable::default()).await?;
        ensure!(describe(other, "brief").await?.consumer_count() == 1);
        let if_unused = QueueDeleteOptions { if_unused: true, ..QueueDeleteOptions::default() };
        refused(remove(other, "brief", if_unused).await, PRECONDITION_FAILED, "in use")?;
        consuming.basic_cancel("tag".into(), BasicCancelOptions::default()).await?;
    }
    refused(describe(other, "brief").await, NOT_FOUND, "no queue 'brief'")
}

async fn a_native_queue_is_declared(cluster: &Cluster, home: &Connection) -> Result<()> {
    let settings = QueueSettings { max_messages: 7, priority_max: Some(200), ..QueueSettings::default() };
    let create = CreateQueueRequest { name: "native".into(), settings: Some(settings), ..Default::default() };
    QueuesClient::new(cluster.channel(OTHER)?).create_queue(create).await?;
    publish(home, "native", 2).await?;
    let agreeing = [("x-max-length", 7), ("x-max-priority", 200)];
    ensure!(declare(home, "native", QueueDeclareOptions::default(), &agreeing).await?.message_count() == 2);
    let differing = declare(home, "native", QueueDeclareOptions::durable(), &[("x-max-length", 8)]).await;
    refused(differing, PRECONDITION_FAILED, "received '8' but current is '7'")?;
    ensure!(
        home.create_channel().await?.queue_purge("native".into(), QueuePurgeOptions::default()).await? == 2
    );
    remove(home, "native", QueueDeleteOptions::default()).await?;
    refused(describe(home, "native").await, NOT_FOUND, "no queue 'native'")
}

async fn dead_letters_leave_before_their_queue(cluster: &Cluster, other: &Connection) -> Result<()> {
    declare(other, "dead", QueueDeclareOptions::durable(), &[]).await?;
    let mut route = FieldTable::default();
    route.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("".into()));
    route.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString("dead".into()));
    for (exclusive, dead_count) in [(false, 1), (true, 2)] {
        let owner = connect(cluster, HOME).await?;
        let channel = owner.create_channel().await?;
        let options = QueueDeclareOptions { exclusive, ..QueueDeclareOptions::default() };
        channel.queue_declare("doomed".into(), options, route.clone()).await?;
        publish(&owner, "doomed", 1).await?;
        let got =
            channel.basic_get("doomed".into(), BasicGetOptions::default()).await?.context("no message")?;
        channel.basic_reject(got.delivery.delivery_tag, BasicRejectOptions { requeue: false }).await?;
        if !exclusive {
            channel.queue_delete("doomed".into(), QueueDeleteOptions::default()).await?;
        }
        owner.close(200, "done".into()).await?;
        ensure!(describe(other, "dead").await?.message_count() == dead_count, "exclusive: {exclusive}");
    }
    Ok(())
}

async fn policies_come_and_go(cluster: &Cluster, home: &Connection) -> Result<()> {
    const FIVE_YEARS_MS: i64 = 5 * 365 * 24 * 60 * 60 * 1_000;
    let mut declarations = DeclarationsClient::new(cluster.channel(HOME)?);
    let mut queues = QueuesClient::new(cluster.channel(HOME)?);
    let settings_of = async |name: &str| {
        let answer = QueuesClient::new(cluster.channel(HOME)?)
            .get_queue(GetQueueRequest { name: name.into() })
            .await?;
        let queue = answer.into_inner().queue.context("no queue")?;
        ensure!(queue.declaration.is_some_and(|declaration| declaration.durable));
        let settings = queue.settings.context("no settings")?;
        Ok((settings.max_messages, settings.lease_ms, settings.message_ttl_ms.cast_signed()))
    };
    declare(home, "logs.old", QueueDeclareOptions::durable(), &[("x-message-ttl", FIVE_YEARS_MS)]).await?;
    let update = UpdateQueueRequest {
        name: "logs.old".into(),
        settings: Some(QueueSettings { lease_ms: 5_000, ..QueueSettings::default() }),
        update_fields: vec!["lease_ms".into()],
    };
    queues.update_queue(update).await?;

    let policy = |key: &str| Policy {
        name: "short".into(),
        pattern: r"^logs\.".into(),
        apply_to: "queues".into(),
        priority: 1,
        definition: Some(Arguments { values: [(key.into(), Value { kind: Some(Kind::Integer(2)) })].into() }),
    };
    let refusal = declarations.set_policy(SetPolicyRequest { policy: Some(policy("shards-per-node")) }).await;
    ensure!(refusal.is_err_and(|status| status.message().contains("'shards-per-node'")));
    declarations.set_policy(SetPolicyRequest { policy: Some(policy("max-length")) }).await?;
    ensure!(
        declarations.list_policies(ListPoliciesRequest {}).await?.into_inner().policies
            == [policy("max-length")]
    );
    declare(home, "logs.new", QueueDeclareOptions::durable(), &[]).await?;
    for name in ["logs.old", "logs.new"] {
        publish(home, name, 3).await?;
        ensure!(describe(home, name).await?.message_count() == 2, "{name} has dropped its oldest");
    }
    ensure!(settings_of("logs.old").await? == (2, 5_000, FIVE_YEARS_MS));

    ensure!(
        declarations.delete_policy(DeletePolicyRequest { name: "short".into() }).await?.into_inner().removed
    );
    ensure!(settings_of("logs.old").await? == (0, 5_000, FIVE_YEARS_MS), "the operator's lease stays");
    publish(home, "logs.new", 1).await?;
    ensure!(describe(home, "logs.new").await?.message_count() == 3);
    Ok(())
}

async fn exclusive_queues_end_with_their_connections(
    cluster: &Cluster,
    home: &Connection,
    other: &Connection,
) -> Result<()> {
    let (owner, exclusive) = (connect(cluster, HOME).await?, QueueDeclareOptions::exclusive());
    let replies = declare(&owner, "", exclusive, &[]).await?.name().to_string();
    declare(&owner, "mine", exclusive, &[]).await?;
    declare(&owner, "mine", exclusive, &[]).await?;
    for stranger in [home, other] {
        refused(describe(stranger, &replies).await, LOCKED, "cannot obtain exclusive access")?;
        refused(declare(stranger, "mine", exclusive, &[]).await, LOCKED, "'mine'")?;
        refused(remove(stranger, "mine", QueueDeleteOptions::default()).await, LOCKED, "'mine'")?;
    }
    publish(other, &replies, 1).await?;
    ensure!(describe(&owner, &replies).await?.message_count() == 1, "everybody may publish");
    owner.close(200, "done".into()).await?;
    refused(describe(other, &replies).await, NOT_FOUND, "no queue 'amq.gen-")?;
    declare(other, "mine", exclusive, &[]).await?;

    // A gRPC connection can own queues as well. This one is dropped without a close.
    let request = |declaration| DeclareQueueRequest { name: "by-grpc".into(), declaration };
    let mut owner = DeclarationsClient::new(channel(cluster.grpc_address(HOME)?, None)?);
    let declaration = QueueDeclaration { exclusive: true, ..QueueDeclaration::default() };
    ensure!(owner.declare_queue(request(Some(declaration))).await?.into_inner().created);
    ensure!(!owner.declare_queue(request(None)).await?.into_inner().created);
    refused(describe(other, "by-grpc").await, LOCKED, "'by-grpc'")?;
    drop(owner);
    wait::until("the queue of a closed connection to go", LIMIT, async || {
        let answer = DeclarationsClient::new(cluster.channel(OTHER)?).declare_queue(request(None)).await;
        ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::NotFound), "{answer:?}");
        Ok(())
    })
    .await
}

/// Connects once the cluster has raised its feature level.
async fn connect(cluster: &Cluster, node_id: u64) -> Result<Connection> {
    wait::until("an AMQP connection", LIMIT, async || amqp::connect(cluster, node_id).await).await
}

async fn lead_all(cluster: &Cluster) -> Result<()> {
    for shard_id in 0..2 {
        wait::until("one node to lead all", LIMIT, async || {
            let request = TransferLeaderRequest { shard_id, node_id: LEADER };
            Ok(ClusterClient::new(cluster.channel(LEADER)?).transfer_leader(request).await?)
        })
        .await?;
    }
    Ok(())
}

/// Declares a queue on a new channel, since a refusal closes the channel.
async fn declare(
    connection: &Connection,
    name: &str,
    options: QueueDeclareOptions,
    arguments: &[(&str, i64)],
) -> lapin::Result<Queue> {
    let mut table = FieldTable::default();
    for (key, value) in arguments {
        table.insert((*key).into(), AMQPValue::LongLongInt(*value));
    }
    connection.create_channel().await?.queue_declare(name.into(), options, table).await
}

async fn describe(connection: &Connection, name: &str) -> lapin::Result<Queue> {
    declare(connection, name, QueueDeclareOptions::default().passive(), &[]).await
}

async fn remove(connection: &Connection, name: &str, options: QueueDeleteOptions) -> lapin::Result<u32> {
    connection.create_channel().await?.queue_delete(name.into(), options).await
}

async fn publish(connection: &Connection, queue: &str, count: u32) -> Result<()> {
    let channel = amqp::confirming_channel(connection).await?;
    for _ in 0..count {
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        ensure!(
            channel
                .basic_publish("".into(), queue.into(), options, b"body", properties)
                .await?
                .await?
                .is_ack()
        );
    }
    Ok(())
}

fn refused<T>(answer: lapin::Result<T>, code: u16, text: &str) -> Result<()> {
    let error = answer.err().with_context(|| format!("not refused with {code} {text:?}"))?;
    match error.kind() {
        ErrorKind::ProtocolError(refusal)
            if refusal.get_id() == code && refusal.get_message().as_str().contains(text) =>
        {
            Ok(())
        }
        _ => bail!("{error}, and not {code} {text:?}"),
    }
}
