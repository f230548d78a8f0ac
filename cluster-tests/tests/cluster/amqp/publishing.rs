//! Tests publishing over AMQP: confirms, returns, transactions and direct replies.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, future};
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, Consumer, ExchangeKind, PublisherConfirm,
    message::Delivery,
    options::{
        BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, ExchangeDeclareOptions,
        QueueDeclareOptions, QueueDeleteOptions,
    },
    types::{AMQPValue, FieldTable},
};
use skein_client::{Client, QueueSettings};
use skein_cluster_tests::{
    amqp::{confirming_channel, connect, connect_to},
    by_hand::stored_bodies,
    cluster::{Cluster, Setup},
    faults::links,
    scenario, wait,
};
use skein_proto::{
    broker::{
        self, CreateQueueRequest, GetQueueRequest, PublishBatch, PublishOpen, PublishRequest, Reason,
        SendRequest, SetPermissionRequest, access_client::AccessClient, broker_client::BrokerClient,
        publish_request::Request, queues_client::QueuesClient,
    },
    ids::{NodeId, ShardId},
    names::{DEFAULT_NAMESPACE, DIRECT_REPLY_TO},
    partitions,
};
use tokio::sync::watch;

use crate::callers::{answer, batch, permission, refused};

const LIMIT: Duration = Duration::from_secs(90);

/// The node that the clients are connected to, which stays up.
const HOME: u64 = 1;

/// The messages that a publisher under load sends before it waits for their confirms.
const WINDOW: usize = 50;

#[tokio::test]
async fn messages_are_routed_confirmed_returned_and_refused() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        let connection = connect(cluster, HOME).await?;
        let channel = confirming_channel(&connection).await?;
        declare(&channel, "first", &[]).await?;
        cluster.make_leader("first", 2).await?;
        check_routing(&channel, &client).await.context("routing")?;
        check_full_queues(&channel, &client).await.context("full queues")?;
        check_unconfirmed(&connection, &channel).await.context("without confirms")?;
        check_refusals(&connection).await.context("refusals")?;
        check_transactions(&connection, &client).await.context("transactions")?;
        check_direct_replies(cluster, &connection).await.context("direct replies")?;
        check_native_choices(cluster, &channel, &client).await.context("native publishes")?;
        check_revoked_rights(cluster).await.context("revoked rights")
    })
    .await;
}

async fn check_routing(channel: &Channel, client: &Client) -> Result<()> {
    declare(channel, "second", &[]).await?;
    let keys =
        |keys: &[&str]| AMQPValue::FieldArray(keys.iter().map(|key| text(key)).collect::<Vec<_>>().into());
    let copies = table(&[("CC", keys(&["first", "nowhere"])), ("BCC", keys(&["second"]))]);
    acked(publish(channel, ("", "first"), "copied", BasicProperties::default().with_headers(copies)).await?)
        .await?;
    for route in [("", "nowhere"), ("amq.direct", "unbound")] {
        let returned = send(channel, route, "back").await?.await?;
        let Confirmation::Ack(Some(returned)) = returned else { anyhow::bail!("{route:?}: {returned:?}") };
        ensure!(returned.reply_code == 312 && returned.delivery.data == b"back", "{returned:?}");
    }
    // The same key has another route after each change.
    channel
        .queue_bind("second".into(), "amq.direct".into(), "unbound".into(), Default::default(), table(&[]))
        .await?;
    acked(send(channel, ("amq.direct", "unbound"), "bound").await?).await?;
    ensure!(stored_bodies(client, "first").await? == ["copied"]);
    ensure!(stored_bodies(client, "second").await? == ["copied", "bound"]);
    channel.queue_delete("first".into(), Default::default()).await?;
    declare(channel, "first", &[]).await?;
    acked(send(channel, ("", "first"), "again").await?).await?;
    ensure!(stored_bodies(client, "first").await? == ["again"]);
    Ok(())
}

async fn check_full_queues(channel: &Channel, client: &Client) -> Result<()> {
    let bodies = ["aaaa", "bbbb", "cccc", "d", "ee", "f"];
    for (limit, value, stored) in [
        ("x-max-length", 3, &["aaaa", "bbbb", "cccc"][..]),
        ("x-max-length-bytes", 10, &["aaaa", "bbbb", "d", "f"]),
    ] {
        declare(
            channel,
            limit,
            &[(limit, AMQPValue::LongInt(value)), ("x-overflow", text("reject-publish"))],
        )
        .await?;
        let mut confirms = Vec::new();
        for body in bodies {
            confirms.push(send(channel, ("", limit), body).await?);
        }
        for (body, confirm) in bodies.iter().zip(future::try_join_all(confirms).await?) {
            ensure!(confirm.is_ack() == stored.contains(body), "{limit}: {confirm:?} for {body}");
        }
        ensure!(stored_bodies(client, limit).await? == stored);
    }
    Ok(())
}

/// AMQP guarantees no order between two channels, but applications rely on the broker being faster than they are.
async fn check_unconfirmed(connection: &Connection, reader: &Channel) -> Result<()> {
    let writer = connection.create_channel().await?;
    declare(&writer, "hasty", &[]).await?;
    for _ in 0..10 {
        send(&writer, ("", "hasty"), "got").await?;
        // The reply shows that the node has accepted the message, without waiting for it to be stored.
        writer.basic_qos(1, Default::default()).await?;
        let got = reader.basic_get("hasty".into(), BasicGetOptions { no_ack: true }).await?;
        ensure!(got.is_some_and(|got| got.delivery.data == b"got"));
    }
    Ok(())
}

async fn check_refusals(connection: &Connection) -> Result<()> {
    let internal = ExchangeDeclareOptions { internal: true, ..Default::default() };
    let channel = connection.create_channel().await?;
    channel.exchange_declare("inner".into(), ExchangeKind::Fanout, internal, table(&[])).await?;
    let plain = BasicProperties::default;
    for (exchange, properties, expected) in [
        ("missing", plain(), "no exchange 'missing' in vhost '/'"),
        ("inner", plain(), "cannot publish to internal exchange 'inner' in vhost '/'"),
        (
            "",
            plain().with_user_id("other".into()),
            "user_id property set to 'other' but authenticated user was 'guest'",
        ),
        ("", plain().with_expiration("soon".into()), "invalid expiration 'soon'"),
        ("", plain().with_reply_to(DIRECT_REPLY_TO.into()), "fast reply consumer does not exist"),
    ] {
        let channel = confirming_channel(connection).await?;
        let before = publish(&channel, ("", "first"), "before", plain().with_user_id("guest".into())).await?;
        fails(publish(&channel, (exchange, "first"), "refused", properties).await?.await, expected)?;
        acked(before).await?;
    }
    fails(confirming_channel(connection).await?.tx_select().await, "cannot switch from confirm to tx mode")?;
    fails(channel.tx_commit().await, "channel is not transactional")
}

async fn check_transactions(connection: &Connection, client: &Client) -> Result<()> {
    let channel = connection.create_channel().await?;
    declare(&channel, "ledger", &[]).await?;
    channel.tx_select().await?;
    send(&channel, ("", "ledger"), "undone").await?;
    channel.tx_rollback().await?;
    for body in ["debit", "credit"] {
        send(&channel, ("", "ledger"), body).await?;
    }
    ensure!(declare(&channel, "ledger", &[]).await? == 0);
    channel.tx_commit().await?;
    ensure!(stored_bodies(client, "ledger").await? == ["debit", "credit"]);
    send(&channel, ("", "x-max-length"), "too many").await?;
    fails(channel.tx_commit().await, "transaction rolled back")
}

async fn check_direct_replies(cluster: &Cluster, connection: &Connection) -> Result<()> {
    let (requester, elsewhere) = (connection.create_channel().await?, connect(cluster, 3).await?);
    let (near, far) = (confirming_channel(connection).await?, confirming_channel(&elsewhere).await?);
    declare(&far, "questions", &[]).await?;
    let (mut questions, mut replies) =
        (consume(&far, "questions").await?, consume(&requester, DIRECT_REPLY_TO).await?);
    publish(
        &requester,
        ("", "questions"),
        "?",
        BasicProperties::default().with_reply_to(DIRECT_REPLY_TO.into()),
    )
    .await?;
    let address = next(&mut questions).await?.properties.reply_to().clone().context("no address")?;
    for worker in [&near, &far] {
        let mut confirms = Vec::new();
        for number in 0..WINDOW {
            confirms.push(send(worker, ("", address.as_str()), &number.to_string()).await?);
        }
        for (number, confirm) in confirms.into_iter().enumerate() {
            acked(confirm).await?;
            ensure!(next(&mut replies).await?.data == number.to_string().as_bytes());
        }
    }
    let mut native = BrokerClient::new(cluster.channel(2)?);
    let reply =
        SendRequest { queue: address.to_string(), batch: Some(batch("native")), ..Default::default() };
    ensure!(
        native
            .send(reply.clone())
            .await?
            .into_inner()
            .confirm
            .is_some_and(|confirm| confirm.routed_copies == 1)
    );
    ensure!(next(&mut replies).await?.data == b"native");
    let passive = QueueDeclareOptions { passive: true, ..Default::default() };
    ensure!(far.queue_declare(address.clone(), passive, table(&[])).await?.consumer_count() == 1);

    requester.basic_cancel(replies.tag(), Default::default()).await?;
    acked(send(&far, ("", address.as_str()), "too late").await?).await?;
    ensure!(
        native.send(reply).await?.into_inner().confirm.is_some_and(|confirm| confirm.unrouted_messages == 1)
    );
    fails(far.queue_declare(address, passive, table(&[])).await, "NOT_FOUND")
}

async fn check_native_choices(cluster: &Cluster, channel: &Channel, client: &Client) -> Result<()> {
    // The exchange is older than the queue of its name.
    channel.exchange_declare("twin".into(), ExchangeKind::Fanout, Default::default(), table(&[])).await?;
    let limited = [("x-max-length", AMQPValue::LongInt(2)), ("x-overflow", text("reject-publish"))];
    declare(channel, "twin", &limited).await?;
    declare(channel, "bound", &[]).await?;
    channel.queue_bind("bound".into(), "twin".into(), "".into(), Default::default(), table(&[])).await?;
    let described = GetQueueRequest { name: "twin".into() };
    let described = QueuesClient::new(cluster.channel(HOME)?).get_queue(described).await?.into_inner();
    let queue_id = described.queue.context("no queue")?.queue_id;
    let mut native = BrokerClient::new(cluster.channel(HOME)?);
    let to = |queue: &str, body| SendRequest {
        queue: queue.into(),
        batch: Some(batch(body)),
        ..Default::default()
    };
    native.send(to("twin", "older")).await?;
    native.send(SendRequest { to_topic: true, ..to("twin", "topic") }).await?;
    native.send(SendRequest { queue_id, ..to("twin", "queue") }).await?;
    refused(native.send(SendRequest { queue_id, ..to("bound", "") }).await, Reason::QueueNotFound)?;
    refused(native.send(SendRequest { to_topic: true, ..to("bound", "") }).await, Reason::TopicNotFound)?;
    refused(native.send(to("inner", "")).await, Reason::Reserved)?;

    let open = PublishOpen { queue: "twin".into(), queue_id, partial: true, ..Default::default() };
    let messages = [batch("fits").messages, batch("does not").messages].concat();
    let two = PublishBatch { batch: Some(broker::MessageBatch { messages }), ..Default::default() };
    let requests =
        [Request::Open(open), Request::Batch(two)].map(|request| PublishRequest { request: Some(request) });
    let mut responses = native.publish(tokio_stream::iter(requests)).await?.into_inner();
    answer(&mut responses).await?;
    ensure!(answer(&mut responses).await?.confirms[0].count == 1);
    ensure!(stored_bodies(client, "twin").await? == ["queue", "fits"]);
    ensure!(stored_bodies(client, "bound").await? == ["older", "topic"]);
    Ok(())
}

async fn check_revoked_rights(cluster: &Cluster) -> Result<()> {
    let may_publish = |queues: &[&str]| permission(DEFAULT_NAMESPACE, [&[], queues, &[]]);
    cluster.create_user("app", "app-password", may_publish(&["first", "second"]).as_slice()).await?;
    let connection =
        connect_to(&format!("amqp://app:app-password@{}/%2f", cluster.amqp_address(HOME)?)).await?;
    let channel = confirming_channel(&connection).await?;
    acked(send(&channel, ("", "second"), "allowed").await?).await?;
    let copied = table(&[("BCC", AMQPValue::FieldArray(vec![text("ledger")].into()))]);
    let other = confirming_channel(&connection).await?;
    let smuggled =
        publish(&other, ("", "first"), "", BasicProperties::default().with_headers(copied)).await?;
    fails(smuggled.await, "ACCESS_REFUSED")?;
    let narrower = SetPermissionRequest { user: "app".into(), permission: may_publish(&["first"]) };
    AccessClient::new(cluster.admin_channel(HOME)?).set_permission(narrower).await?;
    wait::until("a refusal", LIMIT, async || {
        fails(send(&channel, ("", "second"), "").await?.await, "ACCESS_REFUSED")
    })
    .await
}

#[tokio::test]
async fn a_node_whose_catalog_lags_confirms_nothing_for_a_queue_that_was_replaced() {
    let setup = Setup { shards: 1, links: true, ..Setup::patient() }.without_failure_timeout();
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        let connections = (connect(cluster, HOME).await?, connect(cluster, 3).await?);
        let (lagging, current) =
            (confirming_channel(&connections.0).await?, connections.1.create_channel().await?);
        declare(&lagging, "orders", &[]).await?;
        cluster.make_leader("orders", 3).await?;
        let transfer = async || Ok(client.transfer_leader(ShardId::new(0), NodeId::new(2)).await?);
        wait::until("node 2 to lead the catalog", LIMIT, transfer).await?;
        acked(send(&lagging, ("", "orders"), "old").await?).await?;

        links::cut_pair(cluster, &scenario.recorder, HOME, 2)?;
        current.queue_delete("orders".into(), QueueDeleteOptions::default()).await?;
        declare(&current, "orders", &[]).await?;
        let is_acked = send(&lagging, ("", "orders"), "new").await?.await?.is_ack();
        let stored = declare(&current, "orders", &[]).await?;
        ensure!(stored == u32::from(is_acked), "acked: {is_acked}, and {stored} are stored");
        Ok(())
    })
    .await;
}

/// Two channels share the producers of a queue and of a partitioned one.
#[tokio::test]
async fn leaders_die_and_move_under_load_and_each_message_is_acked_and_stored_once_in_order() {
    scenario::run_with(&Setup { shards: 1, ..Setup::default() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        let settings = Some(broker::QueueSettings { partitions: 2, ..Default::default() });
        let mut queues = QueuesClient::new(scenario.cluster.channel(HOME)?);
        queues
            .create_queue(CreateQueueRequest { name: "parts".into(), settings, ..Default::default() })
            .await?;
        let connection = connect(&scenario.cluster, HOME).await?;
        let channels = (confirming_channel(&connection).await?, confirming_channel(&connection).await?);
        for queue in ["orders", "parts"] {
            channels
                .0
                .queue_bind(queue.into(), "amq.fanout".into(), "".into(), Default::default(), table(&[]))
                .await?;
        }
        let ((stop, stopped), rounds) = (watch::channel(false), watch::Sender::new(0));
        let changing = async {
            change_leaders(&mut scenario.cluster, &rounds).await?;
            anyhow::Ok(stop.send(true)?)
        };
        let (left, right) =
            (load(&channels.0, "left", &stopped, &rounds), load(&channels.1, "right", &stopped, &rounds));
        let (left, right, ()) = tokio::try_join!(left, right, changing)?;
        for (key, count) in [("left", left), ("right", right)] {
            let expected: Vec<_> = (0..count).map(|number| format!("{key} {number}")).collect();
            for queue in
                ["orders".to_owned(), partitions::name("parts", partitions::of_key(key.as_bytes(), 2))]
            {
                let mut stored = stored_bodies(&client, &queue).await?;
                stored.retain(|body| body.starts_with(key));
                ensure!(
                    stored == expected,
                    "{queue} has {} of {count} messages, or in another order",
                    stored.len()
                );
            }
        }
        Ok(())
    })
    .await;
}

/// Moves the shard away from the clients' node, kills its leader, and moves it to the clients' node and away again.
async fn change_leaders(cluster: &mut Cluster, rounds: &watch::Sender<usize>) -> Result<()> {
    let progress = async || {
        let before = *rounds.borrow();
        rounds.subscribe().wait_for(|rounds| *rounds > before + 6).await.map(drop)
    };
    cluster.make_leader("orders", 2).await?;
    progress().await?;
    cluster.kill(2)?;
    progress().await?;
    for leader in [HOME, 3] {
        cluster.make_leader("orders", leader).await?;
        progress().await?;
    }
    Ok(())
}

/// Publishes numbered messages until `stop` is set, and returns how many.
async fn load(
    channel: &Channel,
    key: &str,
    stop: &watch::Receiver<bool>,
    rounds: &watch::Sender<usize>,
) -> Result<usize> {
    let mut count = 0;
    while !*stop.borrow() {
        let mut confirms = Vec::new();
        for number in count..count + WINDOW {
            confirms.push(send(channel, ("amq.fanout", key), &format!("{key} {number}")).await?);
        }
        future::try_join_all(confirms.into_iter().map(acked)).await?;
        count += WINDOW;
        rounds.send_modify(|rounds| *rounds += 1);
    }
    Ok(count)
}

/// Returns how many messages are ready.
pub(super) async fn declare(channel: &Channel, queue: &str, arguments: &[(&str, AMQPValue)]) -> Result<u32> {
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    Ok(channel.queue_declare(queue.into(), durable, table(arguments)).await?.message_count())
}

async fn send(channel: &Channel, route: (&str, &str), body: &str) -> Result<PublisherConfirm> {
    publish(channel, route, body, BasicProperties::default()).await
}

/// Every message is mandatory, so an ack without a return means that it was routed.
pub(super) async fn publish(
    channel: &Channel,
    (exchange, key): (&str, &str),
    body: &str,
    properties: BasicProperties,
) -> Result<PublisherConfirm> {
    let mandatory = BasicPublishOptions { mandatory: true, immediate: false };
    Ok(channel.basic_publish(exchange.into(), key.into(), mandatory, body.as_bytes(), properties).await?)
}

pub(super) async fn acked(confirm: PublisherConfirm) -> Result<()> {
    let confirmation = confirm.await?;
    ensure!(confirmation == Confirmation::Ack(None), "{confirmation:?}");
    Ok(())
}

pub(super) fn fails<T>(result: lapin::Result<T>, expected: &str) -> Result<()> {
    let error = result.err().with_context(|| format!("not refused with {expected:?}"))?;
    ensure!(error.to_string().contains(expected), "expected {expected:?}: {error}");
    Ok(())
}

pub(super) async fn consume(channel: &Channel, queue: &str) -> Result<Consumer> {
    let no_ack = BasicConsumeOptions { no_ack: true, ..Default::default() };
    Ok(channel.basic_consume(queue.into(), "".into(), no_ack, table(&[])).await?)
}

pub(super) async fn next(consumer: &mut Consumer) -> Result<Delivery> {
    Ok(consumer.next().await.context("the consumer has ended")??)
}

pub(super) fn table(entries: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert((*name).into(), value.clone());
    }
    table
}

pub(super) fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}
