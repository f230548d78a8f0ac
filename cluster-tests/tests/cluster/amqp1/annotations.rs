//! Tests the annotations and the counts of returned messages.

use anyhow::{Result, ensure};
use skein_amqp1::{
    serde_amqp::Value,
    types::messaging::{DeliveryState, Modified},
};
use skein_cluster_tests::{
    amqp1::{Delivery, frames::RELEASED},
    cluster::Setup,
    scenario,
};

use super::steps::*;

pub(super) fn annotate(is_failed: bool, name: &str, value: Value) -> DeliveryState {
    let message_annotations = Some(std::iter::once((name.into(), value)).collect());
    DeliveryState::Modified(Modified {
        delivery_failed: Some(is_failed),
        undeliverable_here: None,
        message_annotations,
    })
}

/// Returns the failures, the returns, and the application's own count.
fn counts(delivery: &Delivery) -> (u64, Option<i64>, Option<i64>) {
    let number = |name| delivery.section(ANNOTATIONS)?.get(name)?.integer();
    (delivery.delivery_count(), number("x-delivery-count"), number("x-opt-retries"))
}

pub(super) async fn give_back(
    client: &mut Peer,
    delivery: &Delivery,
    state: DeliveryState,
) -> Result<Delivery> {
    client.settle(delivery.id, state);
    take(client).await
}

#[tokio::test]
async fn annotations_and_counts_outlive_the_leader_and_reach_the_dead_letter() {
    scenario::run_with(&Setup { node_count: 3, ..one_node("") }, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let dead = &mut linked(cluster, "dead", &[]).await?;
        let arguments = [
            ("x-queue-type", "quorum".into()),
            ("x-delivery-limit", Value::Long(3)),
            ("x-dead-letter-exchange", "".into()),
            ("x-dead-letter-routing-key", "dead".into()),
        ];
        let client = &mut linked(cluster, "work", &arguments).await?;
        cluster.make_leader("work", 2).await?;
        store(client, UNUSUAL.into()).await?;
        let first = take(client).await?;
        let second = give_back(client, &first, annotate(false, "x-opt-why", "busy".into())).await?;
        ensure!(counts(&second) == (0, Some(1), None), "{second:?}");
        let third = give_back(client, &second, annotate(true, "x-opt-retries", Value::Long(7))).await?;
        ensure!(counts(&third) == (1, Some(2), Some(7)), "{third:?}");

        cluster.kill(2)?;
        let fourth = give_back(client, &third, RELEASED).await?;
        ensure!(counts(&fourth) == (1, Some(3), Some(7)), "{fourth:?}");
        client.settle(fourth.id, annotate(false, "x-opt-retries", Value::Long(8)));
        client.flush().await?;
        let letter = take(dead).await?;
        ensure!(counts(&letter) == (1, None, Some(8)) && letter.message.ends_with(UNUSUAL), "{letter:?}");
        ensure!(entry(&letter, ANNOTATIONS, "x-opt-why") == Some("busy"), "{letter:?}");

        // An oversized discard takes effect, and keeps its small annotation.
        fill(client, "a").await?;
        let id = take(client).await?.id;
        let values = [
            ("x-a-trace".into(), Value::String("x".repeat(5_000))),
            ("x-opt-retries".into(), Value::Long(9)),
        ];
        let message_annotations = Some(values.into_iter().collect());
        let discard = Modified { delivery_failed: None, undeliverable_here: Some(true), message_annotations };
        client.settle(id, DeliveryState::Modified(discard));
        drains(client, 1, "").await?;
        let letter = take(dead).await?;
        ensure!(
            counts(&letter).2 == Some(9) && entry(&letter, ANNOTATIONS, "x-a-trace").is_none(),
            "{letter:?}"
        );
        Ok(())
    })
    .await;
}
