//! Tests backlog listings and message search, for all protocols: which groups are behind, and where one message is.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use lapin::{BasicProperties, options::BasicPublishOptions};
use skein_client::{Client, Message, QueueSettings};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    kafka::{self, Record},
    scenario,
    security::{authorized, basic},
    wait,
};
use skein_proto::broker::{
    GetOverviewRequest, GroupStart, ListBacklogsRequest, Permission, Position, QueueBacklog, ReceivedMessage,
    ResetKafkaGroupRequest, SearchMessagesRequest, backlogs_client::BacklogsClient,
    cluster_client::ClusterClient, position::Position as To, search_client::SearchClient, value::Kind,
};
use tonic::Code;

use crate::kafka::groups::{Member, all_offsets};

const LIMIT: Duration = Duration::from_secs(60);
const FIRST: To = To::Start(GroupStart::First as i32);

#[tokio::test]
async fn backlog_means_unread_and_kafka_groups_can_be_reset() {
    let setup = Setup { shards: 3, variables: Vec::new(), ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (cluster, client) = (&scenario.cluster, scenario.client().await?);
        fill_topic(cluster).await?;
        expect_backlogs(cluster, &["kt 30"]).await?;
        let mut at = kafka::coordinator(cluster, "g").await?.1;
        ensure!(Member::outside("g").commit(&mut at, &[("kt", 0, 4)]).await? == [0]);
        let lag = client.get_kafka_group("g").await?.group.lag;
        ensure!(lag == 26, "partitions without a commit count: {lag}");
        expect_backlogs(cluster, &["kt 26, g 26 by 0 NoConsumer"]).await?;
        expect_overview(cluster, &[("kt/1", 10), ("kt/2", 10), ("kt/0", 6)], 0).await?;
        check_resets(cluster).await?;

        let (member, _) = Member::join_modern(&mut at, "g", "kt").await?;
        expect_backlogs(cluster, &["kt 30, g 30 by 1 NotCommitting"]).await?;
        let refused = BacklogsClient::new(cluster.channel(1)?).reset_kafka_group(reset("kt", FIRST)).await;
        let refused = refused.err().context("a group with a member was reset")?;
        ensure!(
            refused.code() == Code::FailedPrecondition && refused.message().contains("has members"),
            "{refused}"
        );
        ensure!(member.commit(&mut at, &[0, 1, 2].map(|partition| ("kt", partition, 10))).await? == [0; 3]);
        expect_overview(cluster, &[], 3).await?;
        check_hung_consumer(cluster, &client).await
    })
    .await;
}

#[tokio::test]
async fn an_order_is_found_whichever_protocol_published_it() {
    let setup = Setup { shards: 3, variables: Vec::new(), ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (cluster, client) = (&scenario.cluster, scenario.client().await?);
        kafka::create_topic(cluster, "orders", 3, &[]).await?;
        let order = |n| Message::new(format!("order A-10{n:03}")).message_id(format!("m-{n}"));
        client.create_queue("plain", QueueSettings::default()).await?;
        client.send("plain", (0..500).map(order).collect::<Vec<_>>()).await?;
        client.send("orders/0", ["A-10332", "A-10333", "A-10334"].map(Message::new).to_vec()).await?;
        let records = [kafka::record(None, None), kafka::record(Some(b"k"), Some(b"A-10333"))];
        let batch = with_snappy(&kafka::batch(&records, None)?)?;
        ensure!(
            kafka::leader(cluster, "orders", 2).await?.1.produce("orders", 2, batch).await?.error_code == 0
        );
        let connection = amqp::connect(cluster, 1).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        let properties =
            BasicProperties::default().with_correlation_id("corr-333".into()).with_app_id("shop".into());
        let options = BasicPublishOptions::default();
        channel.basic_publish("".into(), "plain".into(), options, b"paid", properties).await?.await?;

        let of = |queue: &str| SearchMessagesRequest {
            queue: queue.into(),
            messages_max: 1,
            ..Default::default()
        };
        let by_text = SearchMessagesRequest { text: "A-10333".into(), ..of("orders") };
        expect_found(cluster, by_text, &[(Some(0), 1), (Some(2), 1)], 5).await?;
        expect_found(cluster, SearchMessagesRequest { key: "k".into(), ..of("orders") }, &[(Some(2), 1)], 5)
            .await?;
        let by_body = SearchMessagesRequest { body_contains: "A-10333".into(), ..of("plain") };
        expect_found(cluster, by_body, &[(None, 333)], 501).await?;
        let by_id = SearchMessagesRequest { message_id: "m-33".into(), ..of("plain") };
        expect_found(cluster, by_id, &[(None, 33)], 501).await?;
        let by_id = SearchMessagesRequest { correlation_id: "corr-333".into(), ..of("plain") };
        let found =
            expect_found(cluster, by_id, &[(None, 500)], 501).await?.remove(0).message.unwrap_or_default();
        let decoded =
            skein_amqp::arguments::from_properties(&found.amqp_properties).context("no properties")?;
        ensure!(decoded.values["app_id"].kind == Some(Kind::Text("shop".into())), "{decoded:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn backlogs_and_searches_show_only_what_the_caller_may_see() {
    let setup = Setup { node_count: 1, shards: 1, ..Setup::patient() }.secured();
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let client = cluster.admin_client().await?;
        for queue in ["app.in", "secret"] {
            client.create_queue(queue, QueueSettings::default()).await?;
            client.send(queue, vec![Message::new("m"); 3]).await?;
        }
        let mut admin = kafka::connect(cluster, 1).await?;
        let password = cluster.security().context("the cluster is open")?.admin_password();
        admin.log_in(skein_cluster_tests::security::ADMIN, password).await?;
        for group in ["app.g", "hidden"] {
            ensure!(Member::outside(group).commit(&mut admin, &[("app.in", 0, 3)]).await? == [0]);
        }
        let publish = vec!["app.*".to_owned()];
        let permission = Permission { namespace: "default".to_owned(), publish, ..Permission::default() };
        cluster.create_user("app", "a long password", &[permission]).await?;
        let (app, mut backlogs) = (basic("app", "a long password"), BacklogsClient::new(cluster.channel(1)?));
        wait::until("the user's backlogs", LIMIT, async || {
            let page =
                backlogs.list_backlogs(authorized(ListBacklogsRequest::default(), &app)).await?.into_inner();
            ensure!(page.queues.iter().map(line).eq(["app.in 0, app.g 0 by 0 Unspecified"]), "{page:?}");
            Ok(())
        })
        .await?;
        let search = SearchMessagesRequest { queue: "app.in".into(), text: "m".into(), ..Default::default() };
        let refused = SearchClient::new(cluster.channel(1)?).search_messages(authorized(search, &app)).await;
        ensure!(refused.is_err_and(|refused| refused.code() == Code::PermissionDenied));
        Ok(())
    })
    .await;
}

/// Produces ten records with the timestamps 100 to 109 to each partition of `kt`, and fetches the last six.
async fn fill_topic(cluster: &Cluster) -> Result<()> {
    kafka::create_topic(cluster, "kt", 3, &[("retention.ms", "-1")]).await?;
    let records: Vec<_> =
        (100..110).map(|timestamp| Record { timestamp, ..kafka::record(None, Some(b"r")) }).collect();
    for partition in 0..3 {
        let (node_id, mut leader) = kafka::leader(cluster, "kt", partition).await?;
        ensure!(leader.produce("kt", partition, kafka::batch(&records, None)?).await?.error_code == 0);
        ensure!(leader.fetch("kt", partition, 4, 0).await?.error_code == 0);
        for (name, expected) in [("published", 10), ("delivered", 6)] {
            let series = format!("skein_queue_{name}_total{{queue=\"kt/{partition}\"}}");
            let count = cluster.metric(node_id, &series).await?;
            ensure!(count == expected, "{series} {count}");
        }
    }
    Ok(())
}

/// Leaves `g` at the start of `kt`.
async fn check_resets(cluster: &Cluster) -> Result<()> {
    let mut at = kafka::coordinator(cluster, "g").await?.1;
    let mut backlogs = BacklogsClient::new(cluster.channel(1)?);
    let dry_run = ResetKafkaGroupRequest { dry_run: true, ..reset("kt", To::Start(GroupStart::Last.into())) };
    let planned = backlogs.reset_kafka_group(dry_run).await?.into_inner().offsets;
    let planned: Vec<_> = planned.iter().map(|of| (of.partition, of.previous_offset, of.offset)).collect();
    ensure!(planned == [(0, Some(4), 9), (1, None, 9), (2, None, 9)], "{planned:?}");
    for wrong in [reset("kt", To::Offset(1)), reset("kt/0", To::Offset(11)), reset("missing", FIRST)] {
        ensure!(backlogs.reset_kafka_group(wrong.clone()).await.is_err(), "{wrong:?}");
    }
    ensure!(all_offsets(&mut at, "g").await? == [("kt".to_owned(), 0, 4)]);
    for (node_id, queue, to, expected) in [
        (1, "kt", To::Start(GroupStart::Next.into()), [10, 10, 10]),
        (2, "kt", To::TimeMs(107), [7, 7, 7]),
        (3, "kt/1", To::Offset(2), [7, 2, 7]),
        (1, "kt", FIRST, [0, 0, 0]),
    ] {
        BacklogsClient::new(cluster.channel(node_id)?).reset_kafka_group(reset(queue, to)).await?;
        let offsets = all_offsets(&mut at, "g").await?;
        ensure!(offsets.iter().map(|(.., offset)| *offset).eq(expected), "{to:?}: {offsets:?}");
    }
    Ok(())
}

/// The queue's name sorts between `kt` and `kt/0`, which paging must get past.
async fn check_hung_consumer(cluster: &Cluster, client: &Client) -> Result<()> {
    client.create_queue("kt-jobs", QueueSettings { partitions: Some(3), ..QueueSettings::default() }).await?;
    client.create_group("kt-jobs", "mail", skein_client::Position::First).await?;
    let mut consumer = client.consumer("kt-jobs", "mail").build().await?;
    let mut held = Vec::new();
    for partition in ["kt-jobs/0", "kt-jobs/1", "kt-jobs/2"] {
        client.send(partition, vec![Message::new("job")]).await?;
        held.push(consumer.next().await.context("no message")??);
    }
    ensure!(client.get_group("kt-jobs", "mail").await?.consumer_count == 1);
    expect_backlogs(cluster, &["kt-jobs 3, mail 3 by 1 NotAcking", "kt 0, g 0 by 1 Unspecified"]).await?;
    drop(held);
    Ok(())
}

fn reset(queue: &str, to: To) -> ResetKafkaGroupRequest {
    let position = Some(Position { position: Some(to) });
    ResetKafkaGroupRequest { name: "g".into(), queue: queue.into(), position, dry_run: false }
}

/// Asks for each page on another node.
async fn expect_backlogs(cluster: &Cluster, expected: &[&str]) -> Result<()> {
    wait::until("the backlogs", LIMIT, async || {
        let mut after = String::new();
        for (node_id, queue) in (1..).zip(expected) {
            let request =
                ListBacklogsRequest { after, page_size: 1, stuck_after_ms: 1, ..Default::default() };
            let page =
                BacklogsClient::new(cluster.channel(node_id)?).list_backlogs(request).await?.into_inner();
            ensure!(
                page.queues.iter().map(line).eq([*queue]) && page.missing_shard_ids.is_empty(),
                "{page:?}"
            );
            ensure!(page.more == (expected.last() != Some(queue)), "{page:?}");
            after = page.queues[0].name.clone();
        }
        Ok(())
    })
    .await
}

fn line(queue: &QueueBacklog) -> String {
    queue.groups.iter().fold(format!("{} {}", queue.name, queue.backlog_messages), |line, group| {
        format!(
            "{line}, {} {} by {} {:?}",
            group.name,
            group.backlog_messages,
            group.consumers,
            group.stuck()
        )
    })
}

async fn expect_overview(cluster: &Cluster, deepest: &[(&str, u64)], consumers: u64) -> Result<()> {
    wait::until("the overview", LIMIT, async || {
        let sums =
            ClusterClient::new(cluster.channel(3)?).get_overview(GetOverviewRequest {}).await?.into_inner();
        let rows: Vec<_> =
            sums.deepest_queues.iter().map(|row| (row.name.as_str(), row.backlog_messages)).collect();
        ensure!(
            rows == deepest && (sums.messages, sums.groups, sums.consumers) == (30, 1, consumers),
            "{sums:?}"
        );
        Ok(())
    })
    .await
}

/// Searches to the end, with each call on another node, and checks the progress and the positions of the matches.
async fn expect_found(
    cluster: &Cluster,
    mut request: SearchMessagesRequest,
    places: &[(Option<u32>, u64)],
    stored_count: u64,
) -> Result<Vec<ReceivedMessage>> {
    let (mut found, mut scanned) = (Vec::new(), 0);
    for node_id in (1..=3).cycle() {
        let page =
            SearchClient::new(cluster.channel(node_id)?).search_messages(request.clone()).await?.into_inner();
        scanned += page.scanned_messages;
        ensure!(scanned + page.remaining_messages == stored_count, "{scanned} scanned: {page:?}");
        found.extend(page.messages);
        request.cursor = page.cursor;
        if !page.more {
            break;
        }
    }
    ensure!(
        found.iter().map(|of| (of.partition, of.offset)).eq(places.iter().copied()),
        "{request:?}: {found:?}"
    );
    Ok(found)
}

/// Turns the records of a small batch into one Snappy literal.
fn with_snappy(batch: &[u8]) -> Result<Bytes> {
    let (head, records) = batch.split_at(61);
    let length =
        u8::try_from(records.len()).ok().filter(|length| *length <= 60).context("too long for a literal")?;
    let mut batch = [head, &[length, (length - 1) << 2], records].concat();
    // The batch's length, its codec, and its checksum.
    batch[11] += 2;
    batch[22] |= 2;
    let checksum = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    Ok(batch.into())
}
