//! Tests that an open transaction shows in the command line, HTTP and the metrics, and its abort leaves no backlog.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};
use skein_client::{Message, Position, Quota};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    http::Caller,
    kafka::{
        self, Connection, Record, Sequenced,
        messages::{
            InitProducerIdRequest, ProduceRequest, TransactionalId,
            produce_request::{PartitionProduceData, TopicProduceData},
        },
    },
    security::{ADMIN, basic},
    wait,
};
use skein_proto::broker::Permission;

use crate::{amqp::migration, kafka::groups::Member};

const WAIT: Duration = Duration::from_secs(20);
const PASSWORD: &str = "a long password";

/// Has a character that would reverse the rest of a terminal's line.
const OWNER: &str = "pay\u{202e}er";

#[tokio::test]
async fn an_open_transaction_is_listed_explains_waits_and_is_aborted() -> Result<()> {
    let mut cluster = Cluster::start_with(&Setup { shards: 3, ..Setup::patient() }.secured()).await?;
    let client = cluster.admin_client().await?;
    for topic in ["ledger", "secret"] {
        ensure!(log_in(&cluster, 1).await?.create_topic(topic, 1, &[]).await?.error_code == 0);
    }
    client.send("ledger", vec![Message::new("read")]).await?;
    client.create_group("ledger", "mail", Position::Next).await?;
    on_some_node(&cluster, async |at| {
        ensure!(Member::outside("stats").commit(at, &[("ledger", 0, 1)]).await? == [0]);
        Ok(())
    })
    .await?;
    open_transaction(&cluster, OWNER, &["ledger", "secret"]).await?;
    open_transaction(&cluster, "later", &["secret"]).await?;
    client.create_namespace("other", Quota::default()).await?;
    let id = Box::pin(check_lists(&cluster)).await?;
    Box::pin(check_waits(&cluster, &id)).await?;
    Box::pin(check_abort(&cluster, &id)).await?;

    cluster.kill(2)?;
    cluster.kill(3)?;
    wait::until("the missing shards", WAIT, async || {
        let listed = body(cluster.get(1, "/api/v1/transactions").await?)?;
        ensure!(listed["missing_shard_ids"].as_array().is_some_and(|shards| !shards.is_empty()), "{listed}");
        Ok(())
    })
    .await
}

/// Returns the id of the older transaction.
async fn check_lists(cluster: &Cluster) -> Result<String> {
    let consume = vec!["ledger".to_owned()];
    let permission = Permission { namespace: "default".to_owned(), consume, ..Permission::default() };
    cluster.create_user("app", PASSWORD, &[permission]).await?;
    let app = Caller { authorization: Some(basic("app", PASSWORD)), ..cluster.http_caller()? };
    wait::until("the lists", WAIT, async || {
        for node_id in cluster.node_ids() {
            let all = body(cluster.get(node_id, "/api/v1/transactions?limit=1").await?)?;
            ensure!(all["total"] == 2 && all["transactions"][1].is_null(), "{all}");
            expect(&all["transactions"][0], &json!({ "owner": OWNER, "queues": ["ledger/0", "secret/0"] }))?;
            let own = body(app.get(cluster.http_address(node_id)?, "/api/v1/transactions").await?)?;
            expect(&own, &json!({ "total": 1, "missing_shard_ids": [] }))?;
            expect(&own["transactions"][0], &json!({ "owner": "", "queues": ["ledger/0"] }))?;
        }
        ensure!(metric(cluster, "skein_transactions_open").await? == 2);
        ensure!(metric(cluster, "skein_transactions_oldest_age_seconds").await? > 0);
        let table = skein(cluster, "transaction list").await?;
        ensure!(table.contains("10m      ledger/0,secret/0") && !table.contains(OWNER), "{table}");
        ensure!(skein(cluster, "--json --namespace other transaction list").await?.is_empty());
        let listed: Value = skein(cluster, "--json transaction list --queue ledger").await?.parse()?;
        expect(&listed, &json!({ "owner": OWNER, "state": "open", "timeout_ms": 600_000 }))?;
        Ok(listed["id"].as_str().context("it has no id")?.to_owned())
    })
    .await
}

async fn check_waits(cluster: &Cluster, id: &str) -> Result<()> {
    wait::until("the groups to wait", WAIT, async || {
        let group: Value = skein(cluster, "--json group show ledger mail").await?.parse()?;
        let waits = json!([{ "reason": "transaction", "message_count": 2, "next_due_at_ms": null }]);
        expect(&group, &json!({ "ready_count": 0, "delayed_count": 2, "delivery_waits": waits }))?;
        ensure!(metric(cluster, r#"skein_group_ready_messages{queue="ledger/0",group="mail"}"#).await? == 0);
        expect_groups(cluster, 1, &json!({ "stuck": "STUCK_REASON_TRANSACTION", "transaction_id": id }))
            .await?;
        expect_groups(cluster, 600_000, &json!({ "stuck": "STUCK_REASON_UNSPECIFIED" })).await
    })
    .await
}

async fn check_abort(cluster: &Cluster, id: &str) -> Result<()> {
    let elsewhere = format!("{id} --namespace other");
    for (arguments, refusal) in
        [("later", "two numbers"), ("0-1", "no unfinished"), (&elsewhere, "no unfinished")]
    {
        let answer = skein(cluster, &format!("transaction abort {arguments}")).await;
        ensure!(answer.as_ref().is_err_and(|error| error.to_string().contains(refusal)), "{answer:?}");
    }
    let aborted: Value = skein(cluster, &format!("--json transaction abort {id}")).await?.parse()?;
    expect(&aborted, &json!({ "id": id, "state": "aborting" }))?;
    wait::until("the end of the transaction", WAIT, async || {
        ensure!(metric(cluster, "skein_transactions_open").await? == 1);
        ensure!(metric(cluster, "skein_transactions_aborted_total").await? == 1);
        ensure!(metric(cluster, r#"skein_kafka_group_lag_messages{group="stats"}"#).await? == 0);
        let group: Value = skein(cluster, "--json group show ledger mail").await?.parse()?;
        expect(&group, &json!({ "ready_count": 0, "unacked_count": 0, "delivery_waits": [] }))?;
        let logs: String = (1..=3).map(|node_id| cluster.log_text(node_id)).collect::<Result<_>>()?;
        ensure!(logs.contains("AbortTransaction") && logs.contains("transaction_aborted"));
        expect_groups(cluster, 1, &json!({ "stuck": "STUCK_REASON_UNSPECIFIED", "backlog_messages": 0 }))
            .await
    })
    .await
}

/// Produces two records to each topic. From version 12 on, Produce adds its partition to the transaction.
pub(super) async fn open_transaction(cluster: &Cluster, owner: &str, topics: &[&str]) -> Result<Sequenced> {
    let id = Some(TransactionalId(kafka::text(owner)));
    let init = InitProducerIdRequest::default()
        .with_transactional_id(id.clone())
        .with_transaction_timeout_ms(600_000);
    let sequenced = on_some_node(cluster, async |at| {
        let answer = at.call(4, &init).await?;
        ensure!(answer.error_code == 0, "{answer:?}");
        Ok(Sequenced { producer: answer.producer_id.0, epoch: answer.producer_epoch, sequence: 0 })
    })
    .await?;
    let records = vec![Record { transactional: true, ..kafka::record(None, Some(b"undecided")) }; 2];
    for topic in topics {
        let data =
            PartitionProduceData::default().with_records(Some(kafka::batch(&records, Some(sequenced))?));
        let data = TopicProduceData::default().with_name(kafka::topic(topic)).with_partition_data(vec![data]);
        let produce = ProduceRequest::default().with_transactional_id(id.clone()).with_acks(-1);
        let produce = produce.with_timeout_ms(10_000).with_topic_data(vec![data]);
        on_some_node(cluster, async |at| {
            let answer = at.call(12, &produce).await?;
            ensure!(answer.responses[0].partition_responses[0].error_code == 0, "{answer:?}");
            Ok(())
        })
        .await?;
    }
    Ok(sequenced)
}

/// Tries the running nodes in turn, until it reaches the leader or coordinator. Fails with the last error of each.
pub(super) async fn on_some_node<T>(
    cluster: &Cluster,
    call: impl AsyncFn(&mut Connection) -> Result<T>,
) -> Result<T> {
    let (mut node_ids, mut errors) = (cluster.running().into_iter().cycle(), BTreeMap::new());
    wait::until("a node that serves the call", WAIT, async || {
        let node_id = node_ids.next().context("no node is running")?;
        let answer = match log_in(cluster, node_id).await {
            Ok(mut connection) => call(&mut connection).await,
            Err(error) => Err(error),
        };
        answer.map_err(|error| {
            errors.insert(node_id, format!("{error:#}"));
            anyhow!("the last error of each node: {errors:?}")
        })
    })
    .await
}

async fn log_in(cluster: &Cluster, node_id: u64) -> Result<Connection> {
    let mut connection = kafka::connect(cluster, node_id).await?;
    connection.log_in(ADMIN, cluster.security().context("the cluster is open")?.admin_password()).await?;
    Ok(connection)
}

/// Checks the queue's own group and the Kafka group.
async fn expect_groups(cluster: &Cluster, stuck_after_ms: u64, fields: &Value) -> Result<()> {
    let path = format!("/api/v1/backlogs?queue=ledger&stuck_after_ms={stuck_after_ms}");
    let backlogs = body(cluster.get(1, &path).await?)?;
    (0..2).try_for_each(|at| expect(&backlogs["queues"][0]["groups"][at], fields))
}

fn expect(found: &Value, fields: &Value) -> Result<()> {
    let mut expected = fields.as_object().into_iter().flatten();
    ensure!(expected.all(|(name, value)| found[name] == *value), "{found} lacks {fields}");
    Ok(())
}

fn body((status, answer): (u16, String)) -> Result<Value> {
    ensure!(status == 200, "{answer}");
    Ok(answer.split_once("\r\n\r\n").context("no body")?.1.parse()?)
}

/// Returns the sum of a series over the running nodes, rounded up.
pub(super) async fn metric(cluster: &Cluster, series: &str) -> Result<u64> {
    let mut text = String::new();
    for node_id in cluster.running() {
        text += &cluster.metrics(node_id).await?;
    }
    let values = text.lines().filter_map(|line| line.strip_prefix(series)?.trim().parse::<f64>().ok());
    Ok(values.reduce(|sum, value| sum + value).with_context(|| format!("no node has {series}"))?.ceil()
        as u64)
}

pub(super) async fn skein(cluster: &Cluster, arguments: &str) -> Result<String> {
    let (has_succeeded, output) =
        migration::skein(cluster, &arguments.split(' ').collect::<Vec<_>>(), "").await?;
    ensure!(has_succeeded, "{output}");
    Ok(output)
}
