//! Tests the content of messages: in parts, in streams, in backups, and between protocols.

use anyhow::{Context as _, Result, ensure};
use lapin::{
    BasicProperties,
    options::BasicGetOptions,
    types::{AMQPValue, FieldTable},
};
use skein_amqp1::{
    frame::{Body, Outcome, Transfer},
    serde_amqp::Value,
    types::{messaging::Source, performatives::Attach},
};
use skein_client::Message;
use skein_cluster_tests::{
    amqp,
    amqp1::frames::{self, message},
    by_hand,
    cluster::Cluster,
    kafka, scenario,
};

use super::{
    annotations::{annotate, give_back},
    steps::*,
};
use crate::command_line::says;

const MESSAGE_BYTES_MAX: usize = 3 << 20;
const NO_ACK: BasicGetOptions = BasicGetOptions { no_ack: true };

#[tokio::test]
async fn messages_arrive_as_they_were_sent_or_as_rabbitmq_converts_them() {
    let setup = one_node(&format!("[amqp]\nmessage_bytes_max = {MESSAGE_BYTES_MAX}\n"));
    scenario::run_with(&setup, LIMIT, async |scenario| {
        parts!(
            &scenario.cluster,
            sections_survive_a_backup,
            both_sides_limit_the_size,
            parts_are_interleaved_and_aborted,
            streams_are_read_from_offsets_and_filtered,
            direct_replies_come_from_both_versions,
            kafka_and_grpc_read_and_write_the_same_queue,
        );
        Ok(())
    })
    .await;
}

async fn sections_survive_a_backup(cluster: &Cluster) -> Result<()> {
    let client = &mut linked(cluster, "saved", &[]).await?;
    let annotations = encode(&[(ANNOTATIONS, symbol_map("x-own", "kept"))]);
    let bare = [UNUSUAL, b"\0\x53\x76\x45\0\x53\x76\xc0\x02\x01\x43", b"\0\x53\x77\x40"];
    for bare in bare {
        store(client, [&annotations[..], bare].concat().into()).await?;
    }
    let first = take(client).await?;
    let again = give_back(client, &first, annotate(false, "x-why", "busy".into())).await?;
    client.settle(again.id, frames::RELEASED);
    let file = cluster.dir().join("saved.skein");
    says(cluster, &format!("backup {}", file.display()), true, &[]).await?;
    says(cluster, &format!("restore {} --queue saved --as restored", file.display()), true, &[]).await?;
    for reader in [client, &mut receiving(cluster, "restored").await?] {
        for bare in bare {
            let read = take(reader).await?;
            ensure!(entry(&read, ANNOTATIONS, "x-why") == (bare == UNUSUAL).then_some("busy"), "{read:?}");
            ensure!(
                read.message.ends_with(bare) && entry(&read, ANNOTATIONS, "x-own") == Some("kept"),
                "{read:?}"
            );
        }
    }
    Ok(())
}

async fn both_sides_limit_the_size(cluster: &Cluster) -> Result<()> {
    let client = &mut linked(cluster, "large", &[]).await?;
    let body = b"0123456".repeat(MESSAGE_BYTES_MAX / 7 + 1);
    rejects(client, message(&body), "amqp:link:message-size-exceeded").await?;
    store(client, message(&body[100..])).await?;
    client.attach(&Attach { max_message_size: Some(1_000), ..frames::receiver(OTHER, "large") }).await?;
    ended(client.drain(OTHER, 1).await, "detach with amqp:link:message-size-exceeded")?;
    ensure!(take(client).await?.body()? == &body[100..], "the body differs");
    Ok(())
}

async fn parts_are_interleaved_and_aborted(cluster: &Cluster) -> Result<()> {
    /// A transfer on handle 0 that has only the flag `aborted`.
    const ABORT: &[u8] =
        b"\0\0\0\x18\x02\0\0\0\0\x53\x14\xc0\x0b\x0a\x43\x40\x40\x40\x40\x40\x40\x40\x40\x41";
    let (reader, mut writer) = (&mut linked(cluster, "parts", &[]).await?, sending(cluster, "parts").await?);
    writer.attach(&frames::sender(OTHER, "parts")).await?;
    let [aborted, first, second] = ["x", "a", "b"].map(message);
    for (handle, id, mut part, has_more) in [
        (SENDER, 0, &aborted[..], true),
        (SENDER, 1, &first[..5], true),
        (OTHER, 2, &second[..9], true),
        (OTHER, 2, &second[9..], false),
        (SENDER, 1, &first[5..], false),
    ] {
        let transfer = Transfer { handle, delivery_id: Some(id), has_more, ..Transfer::default() };
        transfer.encode(&mut writer.output, 0, 512, &mut part);
        if id == 0 {
            writer.output.extend_from_slice(ABORT);
        }
    }
    let mut accepted = Vec::new();
    while accepted.len() < 2 {
        if let Body::Disposition(answer) = writer.next_frame().await?.body {
            ensure!(answer.outcome == Some(Outcome::Accepted), "{answer:?}");
            accepted.extend(answer.first..=answer.last);
        }
    }
    accepted.sort_unstable();
    ensure!(accepted == [1, 2]);
    drains(reader, 9, "ba").await
}

async fn streams_are_read_from_offsets_and_filtered(cluster: &Cluster) -> Result<()> {
    let client = &mut linked(cluster, "feed", &[("x-queue-type", "stream".into())]).await?;
    for (size, (body, colour)) in (0..).zip([("a", "red"), ("b", "blue"), ("c", "red"), ("d", "black")]) {
        let value = (ANNOTATIONS, symbol_map("x-stream-filter-value", colour));
        let sized = (APPLICATION, map(&[("size", Value::Long(size))]));
        store(client, encode(&[value, properties(&[(SUBJECT, colour.into())]), sized, data(body)])).await?;
        let read = take(client).await?;
        ensure!(
            read.section(ANNOTATIONS).and_then(|all| all.get("x-stream-offset")?.integer()) == Some(size)
        );
    }
    let first = || Value::from("first");
    for (start, filter, expected) in [
        (Value::Ulong(2), None, "cd"),
        (Value::Timestamp(1_000.into()), None, "abcd"),
        ("next".into(), None, ""),
        (first(), Some(("rabbitmq:stream-filter", "red".into())), "ac"),
        (first(), Some(("amqp:properties-filter", symbol_map("subject", "&p:bl"))), "bd"),
        (first(), Some(("amqp:application-properties-filter", map(&[("size", Value::Long(3))]))), "d"),
        (first(), Some(("amqp:sql-filter", "size > 0 AND p.subject LIKE 'r%'".into())), "c"),
    ] {
        let filters: Vec<_> = filter.into_iter().chain([("rabbitmq:stream-offset-spec", start)]).collect();
        client.detach(RECEIVER).await?;
        let answer = client.attach(&filtered("feed", &filters)).await?;
        ensure!(answer.source.and_then(|source| source.filter).map(|set| set.len()) == Some(filters.len()));
        // Messages that are filtered out take no credit.
        drains(client, expected.len() as u32 + 1, expected).await?;
    }
    Ok(())
}

async fn direct_replies_come_from_both_versions(cluster: &Cluster) -> Result<()> {
    let (responder, requester) =
        (&mut linked(cluster, "rpc", &[]).await?, &mut sending(cluster, "rpc").await?);
    let capabilities = Some(["rabbitmq:volatile-queue".into()].into_iter().collect());
    let link = settled(receiver_of(Source { dynamic: true, capabilities, ..Source::default() }));
    let address =
        requester.attach(&link).await?.source.and_then(|source| source.address).context("no address")?;
    requester.credit(RECEIVER, 2);
    let head = properties(&[(ID, Value::Ulong(7)), (REPLY_TO, address.into())]);
    let request = encode(&[head, (APPLICATION, map(&[("size", Value::Int(-3))])), (VALUE, "hi".into())]);
    store(requester, request.clone()).await?;
    let asked = take(responder).await?;
    store(&mut sending(cluster, property(&asked, REPLY_TO).context("no reply-to")?).await?, UNUSUAL.into())
        .await?;
    ensure!(requester.receive().await?.message.ends_with(UNUSUAL));

    store(requester, request).await?;
    let connection = amqp::connect(cluster, 1).await?;
    let channel = connection.create_channel().await?;
    let asked = channel.basic_get("rpc".into(), NO_ACK).await?.context("no request")?.delivery;
    let (given, mut headers) = (&asked.properties, FieldTable::default());
    headers.insert("size".into(), AMQPValue::LongInt(-3));
    ensure!(asked.data == b"\0\x53\x77\xa1\x02hi" && *given.kind() == Some("amqp-1.0".into()), "{asked:?}");
    ensure!(
        *given.message_id() == Some("7".into()) && given.headers().as_ref() == Some(&headers),
        "{asked:?}"
    );

    headers.insert("x-own".into(), AMQPValue::LongString("kept".into()));
    let answer = BasicProperties::default().with_headers(headers).with_reply_to("a b".into());
    let reply_to = given.reply_to().clone().context("no reply-to")?;
    channel.basic_publish("".into(), reply_to, Default::default(), b"done", answer).await?;
    let reply = requester.receive().await?;
    ensure!(reply.body()? == b"done" && property(&reply, REPLY_TO) == Some("/queues/a%20b"), "{reply:?}");
    ensure!(reply.section(APPLICATION).and_then(|all| all.get("size")?.integer()) == Some(-3));
    ensure!(entry(&reply, ANNOTATIONS, "x-own") == Some("kept"));
    Ok(())
}

async fn kafka_and_grpc_read_and_write_the_same_queue(cluster: &Cluster) -> Result<()> {
    kafka::create_topic(cluster, "mixed", 1, &[]).await?;
    let (native, (_, mut leader)) =
        (cluster.admin_client().await?, kafka::leader(cluster, "mixed", 0).await?);
    let reader = &mut receiving(cluster, "mixed").await?;
    let sections =
        [properties(&[(ID, "id".into())]), (APPLICATION, map(&[("by", "amqp".into())])), data("amqp")];
    store(&mut sending(cluster, "mixed").await?, encode(&sections)).await?;
    native.send("mixed", vec![Message::new("grpc").header("by", "grpc")]).await?;
    let mut record = kafka::record(None, Some(b"kafka"));
    record.headers.insert(kafka::text("by"), Some("kafka".into()));
    ensure!(leader.produce("mixed", 0, kafka::batch(&[record], None)?).await?.error_code == 0);
    for writer in ["amqp", "grpc", "kafka"] {
        let read = take(reader).await?;
        ensure!(
            read.body()? == writer.as_bytes() && entry(&read, APPLICATION, "by") == Some(writer),
            "{read:?}"
        );
    }
    let record = kafka::records_in(&leader.fetch("mixed", 0, 0, 0).await?)?.remove(0);
    ensure!(
        record.value == Some("amqp".into()) && record.headers[&kafka::text("by")] == record.value,
        "{record:?}"
    );
    let mut consumer = native.consumer("mixed", "native").build().await?;
    let read = &by_hand::next(&mut consumer).await?.message;
    ensure!(read.body == "amqp" && read.message_id == "id" && read.headers["by"] == "amqp", "{read:?}");
    Ok(())
}
