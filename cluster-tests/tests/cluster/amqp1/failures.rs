//! Tests links while nodes die and disks fill.

use std::fs;

use anyhow::ensure;
use rustix::fs::{FallocateFlags, fallocate};
use skein_amqp1::frame::{Body, Outcome};
use skein_cluster_tests::{
    amqp1::{
        Event,
        frames::{self, message},
    },
    cluster::Setup,
    mount::DiskKind,
    scenario, wait,
};

use super::steps::*;

#[tokio::test]
async fn a_leaders_death_is_invisible_and_nothing_is_accepted_without_a_quorum() {
    const COUNT: u32 = 200;
    scenario::run_with(&Setup { node_count: 3, ..one_node("") }, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let client = &mut linked(cluster, "q", &[]).await?;
        cluster.make_leader("q", 2).await?;
        fill(client, "a").await?;
        let unsettled = take(client).await?;
        client.credit(RECEIVER, COUNT);
        for number in 0..COUNT {
            client.send(SENDER, message(number.to_be_bytes()));
            if number == COUNT / 2 {
                client.flush().await?;
                cluster.kill(2)?;
            }
        }
        let (mut accepted, mut received) = (0, 0_u32);
        while accepted < COUNT || received < COUNT {
            match client.next_event().await?.unless_ended()? {
                Event::Delivery(delivery) => {
                    ensure!(delivery.body()? == received.to_be_bytes(), "not {received}: {delivery:?}");
                    client.accept(delivery.id);
                    received += 1;
                }
                Event::Frame(Body::Disposition(answer)) => {
                    ensure!(answer.outcome == Some(Outcome::Accepted), "{answer:?}");
                    accepted += answer.last - answer.first + 1;
                }
                Event::Frame(_) => {}
            }
        }
        client.accept(unsettled.id);
        client.detach(RECEIVER).await?;
        drains(&mut receiving(cluster, "q").await?, 9, "").await?;

        cluster.make_leader("q", 1).await?;
        cluster.kill(3)?;
        ended(client.publish(SENDER, message("alone")).await, "close with amqp:connection:forced")
    })
    .await;
}

#[tokio::test]
async fn a_low_disk_stops_credit_but_neither_acks_nor_management() {
    const MARK_BYTES: u64 = 100 << 20;
    let settings = format!("[log]\nsegment_bytes = {}\n[limits]\ndisk_low_bytes = {MARK_BYTES}\n", 16 << 20);
    let setup = Setup { disk: DiskKind::Tmpfs { bytes: 2 * MARK_BYTES }, ..one_node(&settings) };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        linked(cluster, "waiting", &[]).await?;
        let client = &mut linked(cluster, "q", &[]).await?;
        fill(client, "ab").await?;
        client.attach(&frames::sender(OTHER, "waiting")).await?;
        client.detach(SENDER).await?;
        let filler = cluster.data_dir(1)?.join("filler");
        fallocate(fs::File::create(&filler)?, FallocateFlags::empty(), 0, MARK_BYTES)?;
        wait::until("a low disk", STEP_LIMIT, async || {
            ensure!(!cluster.is_ready(1).await?, "the node is ready");
            Ok(())
        })
        .await?;

        // Earlier credit stays valid, and its message holds nothing else up.
        client.send(OTHER, message("c"));
        client.attach(&frames::sender(SENDER, "waiting")).await?;
        drains(client, 1, "a").await?;
        client.detach(RECEIVER).await?;
        ensure!(count(client, "GET /queues/q").await? == 1);
        ensure!(client.session.links[&SENDER].credit() == 0);
        fs::remove_file(filler)?;
        fill(client, "d").await?;
        drains(&mut receiving(cluster, "waiting").await?, 9, "cd").await
    })
    .await;
}
