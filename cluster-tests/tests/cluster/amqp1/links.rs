//! Tests addresses, flow control, outcomes, and the lifetime of links.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use skein_amqp1::{
    frame::{Body, Outcome},
    serde_amqp::Value,
    types::{
        messaging::{DeliveryState, Modified, Source, Target},
        performatives::{Attach, Begin, Detach, End, Flow, Open},
    },
};
use skein_cluster_tests::{
    amqp1::{
        Client,
        frames::{self, REJECTED, RELEASED, message, modified},
    },
    cluster::Cluster,
    scenario,
};

use super::steps::*;
use crate::command_line::says;

#[tokio::test]
async fn links_route_count_and_settle_as_specified() {
    scenario::run_with(&one_node(""), LIMIT, async |scenario| {
        parts!(
            &scenario.cluster,
            management_builds_the_routes_that_addresses_name,
            a_full_queue_rejects_and_a_deleted_one_detaches,
            credit_counts_transfers_and_a_drain_uses_it_up,
            lowered_credit_leaves_the_rest_of_all_partitions_to_others,
            a_window_of_one_small_frame_passes_large_messages,
            only_failed_deliveries_are_counted,
            a_receiver_ends_although_its_queue_is_declared_again,
            a_dynamic_queue_ends_with_its_link,
            a_link_follows_the_seek_of_its_group,
            handles_and_channels_are_reused_without_waiting,
        );
        Ok(())
    })
    .await;
}

async fn management_builds_the_routes_that_addresses_name(cluster: &Cluster) -> Result<()> {
    let client = &mut linked(cluster, "in box", &[]).await?;
    let binding =
        [("source", "shop".into()), ("destination_queue", "in box".into()), ("binding_key", "a/*".into())];
    manage(client, "PUT /exchanges/shop", map(&[]), "204").await?;
    manage(client, "PUT /exchanges/shop", map(&[("type", "fanout".into())]), "409").await?;
    manage(client, "POST /bindings", map(&binding), "204").await?;
    let routed = &mut sending(cluster, "/exchanges/shop/a%2F%2A").await?;
    fill(routed, "a").await?;
    fill(&mut sending(cluster, "in box").await?, "b").await?;

    let relay = &mut connect(cluster).await?;
    relay
        .attach(&Attach { target: Some(Box::new(Target::default().into())), ..frames::sender(SENDER, "") })
        .await?;
    let to = |address: &str| encode(&[properties(&[(TO, address.into())]), data("c")]);
    rejects(relay, message("no address"), "amqp:precondition-failed").await?;
    rejects(relay, to("/exchanges/missing"), "amqp:not-found").await?;
    ensure!(relay.publish(SENDER, to("/exchanges/shop/other")).await? == Outcome::Released);
    store(relay, to("/queues/in%20box")).await?;
    let first = take(client).await?;
    let route = ["x-exchange", "x-routing-key"].map(|key| entry(&first, ANNOTATIONS, key));
    ensure!(route == [Some("shop"), Some("a/*")], "{first:?}");
    drains(client, 9, "bc").await?;

    let listed =
        manage(client, "GET /bindings?src=shop&dstq=in%20box&key=a%2F%2A", Value::Null, "200").await?;
    let location = listed.section(VALUE).and_then(|list| list.list()?.next()?.get("location")?.text());
    manage(client, &format!("DELETE {}", location.context("no binding")?), Value::Null, "204").await?;
    ensure!(routed.publish(SENDER, message("unbound")).await? == Outcome::Released);
    manage(client, "DELETE /exchanges/shop", Value::Null, "204").await?;
    ended(sending(cluster, "/exchanges/shop").await, "detach with amqp:not-found")
}

async fn a_full_queue_rejects_and_a_deleted_one_detaches(cluster: &Cluster) -> Result<()> {
    let limits = [("x-max-length", Value::Long(2)), ("x-overflow", "reject-publish".into())];
    let (client, other) = (&mut linked(cluster, "short", &limits).await?, &mut connect(cluster).await?);
    fill(client, "ab").await?;
    rejects(client, message("c"), "amqp:").await?;
    ensure!(count(other, "DELETE /queues/short/messages").await? == 2);
    fill(client, "d").await?;
    ensure!(count(other, "DELETE /queues/short").await? == 1);
    ended(client.receive().await, "detach with amqp:resource-deleted")
}

/// Sets the receiver's credit, and returns the node's delivery count and credit.
async fn echo(client: &mut Peer, credit: u32) -> Result<(u32, u32)> {
    let flow = Flow { echo: true, ..client.session.link_flow(RECEIVER, credit) };
    client.send_frame(&flow);
    let state = |body: &Body| match body {
        Body::Flow(own) if own.handle == flow.handle => own.delivery_count.zip(own.link_credit),
        _ => None,
    };
    client.answer(state).await
}

async fn credit_counts_transfers_and_a_drain_uses_it_up(cluster: &Cluster) -> Result<()> {
    let client = &mut linked(cluster, "credit", &[]).await?;
    drains(client, 5, "").await?;
    ensure!(echo(client, 0).await? == (5, 0));
    fill(client, "abcde").await?;
    let first = take(client).await?;
    client.accept(first.id);
    fill(client, "f").await?;
    ensure!(echo(client, 0).await? == (6, 0), "an ack has returned credit");
    drains(client, 2, "bc").await?;
    drains(client, 100, "def").await?;

    // More than the sender's first credit, and neither side settles afterwards.
    client.detach(RECEIVER).await?;
    client.attach(&settled(frames::sender(OTHER, "credit"))).await?;
    client.attach(&settled(frames::receiver(RECEIVER, "credit"))).await?;
    let total = 3 * client.session.links[&OTHER].credit().unsigned_abs();
    (0..total).for_each(|number| _ = client.send(OTHER, message(number.to_be_bytes())));
    client.credit(RECEIVER, u32::MAX);
    for number in 0..total {
        let delivery = client.receive().await?;
        ensure!(delivery.is_settled && delivery.body()? == number.to_be_bytes(), "{delivery:?}");
    }
    client.detach(RECEIVER).await?;
    ensure!(total > 0 && count(client, "GET /queues/credit").await? == 0);
    Ok(())
}

async fn lowered_credit_leaves_the_rest_of_all_partitions_to_others(cluster: &Cluster) -> Result<()> {
    says(cluster, "queue create parts --partitions 3", true, &[]).await?;
    let (slow, other) = (&mut receiving(cluster, "parts").await?, &mut receiving(cluster, "parts").await?);
    ensure!(echo(slow, 100).await? == (0, 100) && echo(slow, 2).await? == (0, 2));
    for partition in ["parts/0", "parts/1", "parts/2"] {
        fill(&mut sending(cluster, partition).await?, "abc").await?;
    }
    slow.receive().await?;
    slow.receive().await?;
    for _ in 0..7 {
        ensure!(take(other).await?.is_first_acquirer());
    }
    drains(slow, 9, "").await
}

/// The client fails if a frame exceeds its size or its window.
async fn a_window_of_one_small_frame_passes_large_messages(cluster: &Cluster) -> Result<()> {
    linked(cluster, "narrow", &[]).await?;
    let open = Open { max_frame_size: 512.into(), ..frames::open() };
    let begin = Begin { incoming_window: 1, next_outgoing_id: u32::MAX - 3, ..frames::begin() };
    let client = &mut Client::guest(socket(cluster).await?, &open, &begin).await?;
    client
        .attach(&Attach { initial_delivery_count: Some(u32::MAX), ..frames::sender(SENDER, "narrow") })
        .await?;
    client.attach(&frames::receiver(RECEIVER, "narrow")).await?;
    let body: String = (0..1_500).map(|number| number.to_string()).collect();
    for _ in 0..3 {
        store(client, message(&body)).await?;
    }
    drains(client, 9, &body.repeat(3)).await
}

async fn only_failed_deliveries_are_counted(cluster: &Cluster) -> Result<()> {
    let dead = &mut linked(cluster, "dead", &[]).await?;
    let arguments = [
        ("x-queue-type", "quorum".into()),
        ("x-delivery-limit", Value::Long(6)),
        ("x-dead-letter-exchange", "".into()),
        ("x-dead-letter-routing-key", "dead".into()),
    ];
    let (client, failed) = (&mut linked(cluster, "work", &arguments).await?, || modified(true, false));
    let returns =
        vec![(0, RELEASED), (0, modified(false, false)), (0, failed()), (1, RELEASED), (1, failed())];
    for (outcomes, reason) in [
        ([returns, vec![(2, RELEASED), (2, failed())]].concat(), "delivery_limit"),
        (vec![(0, REJECTED)], "rejected"),
        (vec![(0, modified(true, true))], "rejected"),
    ] {
        store(client, UNUSUAL.into()).await?;
        for (round, (failures, outcome)) in outcomes.into_iter().enumerate() {
            let delivery = take(client).await?;
            let header = (delivery.delivery_count(), delivery.is_first_acquirer());
            ensure!(header == (failures, round == 0), "{header:?} in round {round}");
            client.settle(delivery.id, outcome);
        }
        client.flush().await?;
        let letter = take(dead).await?;
        ensure!(entry(&letter, ANNOTATIONS, "x-first-death-reason") == Some(reason), "{letter:?}");
        ensure!(letter.message.ends_with(UNUSUAL), "{letter:?}");
    }

    fill(client, "a").await?;
    let (id, due) = (take(client).await?.id, SystemTime::now() + Duration::from_millis(300));
    // The node rounds to milliseconds several times.
    let time = Value::Timestamp((due.duration_since(UNIX_EPOCH)?.as_millis() as i64 + 20).into());
    let message_annotations = Some([("x-opt-delivery-time".into(), time)].into_iter().collect());
    let later = Modified { delivery_failed: Some(true), undeliverable_here: None, message_annotations };
    client.settle(id, DeliveryState::Modified(later));
    ensure!(take(client).await?.body()? == b"a" && SystemTime::now() >= due, "the message was not delayed");
    Ok(())
}

/// A leader may report the new queue as a move of the group, which a link survives.
async fn a_receiver_ends_although_its_queue_is_declared_again(cluster: &Cluster) -> Result<()> {
    let admin = &mut connect(cluster).await?;
    manage(admin, "PUT /queues/again", map(&[]), "201").await?;
    for _ in 0..8 {
        let old = &mut receiving(cluster, "again").await?;
        echo(old, 1).await?;
        manage(admin, "DELETE /queues/again", Value::Null, "200").await?;
        manage(admin, "PUT /queues/again", map(&[]), "201").await?;
        fill(&mut sending(cluster, "again").await?, "a").await?;
        ended(old.receive().await, "detach with amqp:resource-deleted")?;
        manage(admin, "DELETE /queues/again/messages", Value::Null, "200").await?;
    }
    Ok(())
}

async fn a_dynamic_queue_ends_with_its_link(cluster: &Cluster) -> Result<()> {
    let owner = &mut connect(cluster).await?;
    let answer = owner.attach(&receiver_of(Source { dynamic: true, ..Source::default() })).await?;
    let address = answer.source.and_then(|source| source.address).context("no address")?;
    fill(&mut sending(cluster, &address).await?, "a").await?;
    ended(receiving(cluster, &address).await, "detach with amqp:resource-locked")?;
    drains(owner, 9, "a").await?;
    owner.detach(RECEIVER).await?;
    manage(owner, &format!("GET {address}"), Value::Null, "404").await.map(drop)
}

async fn a_link_follows_the_seek_of_its_group(cluster: &Cluster) -> Result<()> {
    says(cluster, "queue create history --retention limits --max-age 1d", true, &[]).await?;
    let client = &mut receiving(cluster, "history").await?;
    fill(&mut sending(cluster, "history").await?, "ab").await?;
    drains(client, 1, "a").await?;
    let stale = take(client).await?;
    says(cluster, "group seek history default --from first", true, &[]).await?;
    ensure!(take(client).await?.body()? == b"a");
    client.accept(stale.id);
    drains(client, 9, "b").await
}

async fn handles_and_channels_are_reused_without_waiting(cluster: &Cluster) -> Result<()> {
    let client = &mut linked(cluster, "reused", &[]).await?;
    fill(client, "a").await?;
    take(client).await?;
    let link = frames::receiver(RECEIVER, "reused");
    for ends_session in [false, true] {
        let mut flow = Flow { delivery_count: None, ..client.session.link_flow(RECEIVER, 1) };
        if ends_session {
            client.send_frame(&End { error: None });
            client.send_frame(&frames::begin());
            (flow.next_incoming_id, flow.next_outgoing_id) = (None, 0);
        } else {
            client.send_frame(&Detach { handle: RECEIVER.into(), closed: true, error: None });
        }
        client.send_frame(&link);
        client.send_frame(&flow);
        let (mut attached, mut has_ended, mut has_returned) = (None, false, false);
        while !(has_ended && has_returned) {
            let frame = client.next_frame().await?;
            match frame.body {
                Body::Attach(it) => attached = Some((frame.channel, it.handle.0)),
                Body::Detach(it) if it.error.is_none() && attached.is_none() => has_ended = true,
                Body::End(it) if it.error.is_none() && frame.channel == 0 => has_ended = true,
                Body::Transfer(it, _) if attached == Some((frame.channel, it.handle)) => has_returned = true,
                other => ensure!(matches!(other, Body::Begin(_) | Body::Flow(_)), "{other:?}"),
            }
        }
    }
    Ok(())
}
