//! Tests that unsupported requests and bad input are refused, and end no more than they must.

use anyhow::{Context as _, Result, ensure};
use skein_amqp1::{
    PROTOCOL_HEADER, SASL_HEADER,
    frame::Body,
    serde_amqp::Value,
    types::{
        messaging::TargetArchetype,
        performatives::{Attach, Detach, Open},
        sasl::SaslCode,
        transaction::Coordinator,
    },
};
use skein_cluster_tests::{
    amqp1::{
        Client,
        frames::{self, receiver, sender},
    },
    cluster::Cluster,
    fixture, scenario,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::steps::*;

#[tokio::test]
async fn refusals_spare_other_links_and_connections() {
    scenario::run_with(&one_node(""), LIMIT, async |scenario| {
        let bystander = &mut linked(&scenario.cluster, "q", &[]).await?;
        parts!(&scenario.cluster, sasl_is_required, links_are_refused, bad_frames_are_refused);
        rejects(bystander, "no sections".into(), "amqp:decode-error").await?;
        fill(bystander, "b").await?;
        drains(bystander, 9, "ab").await
    })
    .await;
}

async fn sasl_is_required(cluster: &Cluster) -> Result<()> {
    let (mut plain, mut answer) = (socket(cluster).await?, [0; 8]);
    plain.write_all(PROTOCOL_HEADER).await?;
    plain.read_exact(&mut answer).await?;
    ensure!(answer == *SASL_HEADER && plain.read(&mut answer).await? == 0);

    let mut client = Client::new(socket(cluster).await?);
    ensure!(client.log_in("ANONYMOUS", b"").await? == SaslCode::Ok);
    let open = client.open(&Open { idle_time_out: Some(200), ..frames::open() }).await?;
    ensure!(open.properties.context("no properties")?.get("product") == Some(&"RabbitMQ".into()));
    ensure!(matches!(client.next_frame().await?.body, Body::Heartbeat));
    client.close().await
}

async fn links_are_refused(cluster: &Cluster) -> Result<()> {
    let client = &mut sending(cluster, "q").await?;
    let target = Some(Box::new(TargetArchetype::Coordinator(Coordinator { capabilities: None })));
    let unsettled = Some([(vec![1_u8].into(), None)].into_iter().collect());
    for (link, condition) in [
        (sender(OTHER, "/queues/missing"), "not-found"),
        (receiver(OTHER, "/queues/missing"), "not-found"),
        (sender(OTHER, "/topics/q"), "invalid-field"),
        (receiver(OTHER, "/exchanges/amq.direct"), "invalid-field"),
        (Attach { target, ..sender(OTHER, "") }, "not-implemented"),
        (Attach { unsettled, ..receiver(OTHER, "q") }, "not-implemented"),
        (filtered("q", &[("apache.org:selector-filter:string", "a = 1".into())]), "not-implemented"),
        (filtered("q", &[("amqp:sql-filter", "a = 1".into())]), "not-implemented"),
        (filtered("q", &[("amqp:sql-filter", Value::Null)]), "invalid-field"),
    ] {
        let expected = format!("detach with amqp:{condition}");
        ended(client.attach(&link).await, &expected).with_context(|| format!("{link:?}"))?;
        client.send_frame(&Detach { handle: link.handle, closed: true, error: None });
    }
    fill(client, "a").await
}

async fn bad_frames_are_refused(cluster: &Cluster) -> Result<()> {
    let frame =
        |channel: u8, body: &[u8]| [&[0, 0, 0, body.len() as u8 + 8, 2, 0, 0, channel], body].concat();
    let deep = (0..60).fold(vec![0x45], |inner, _| [&[0xc0, inner.len() as u8 + 1, 1], &inner[..]].concat());
    let transfer = b"\0\x53\x14\xc0\x03\x02\x43\x43";
    for (bytes, expected) in [
        (vec![255, 255, 255, 255, 2, 0, 0, 0], "close with amqp:connection:framing-error"),
        (frame(0, &[b"\0\x53\x12", &deep[..]].concat()), "close with amqp:decode-error"),
        (frame(0, b"\0\x53\x12\xd0\0\0\0\x04\xff\xff\xff\xff"), "close with amqp:decode-error"),
        (frame(5, transfer), "close with amqp:"),
        (frame(0, transfer), "end with amqp:session:unattached-handle"),
    ] {
        let mut client = connect(cluster).await?;
        client.output.extend_from_slice(&bytes);
        ended(client.receive().await, expected)?;
    }
    let client = &mut sending(cluster, "q").await?;
    ended(client.attach(&receiver(SENDER, "q")).await, "end with amqp:session:handle-in-use")
}

#[tokio::test]
async fn a_cluster_at_a_lower_feature_level_refuses_connections() -> Result<()> {
    let cluster = fixture::open_held(&fixture::directory().join("level-10")).await?;
    part("the refusal", async { ended(connect(&cluster).await, "close with amqp:not-implemented") }).await
}
