//! Tests that consumers pay nothing when their leader is told to stop.

use std::time::Duration;

use anyhow::ensure;
use skein_client::QueueSettings;
use skein_cluster_tests::{
    by_hand::{next, send, stored_bodies},
    cluster::Setup,
    scenario,
};

const LIMIT: Duration = Duration::from_secs(90);
const QUEUE: &str = "orders";
const DEAD_LETTERS: &str = "orders-failed";

#[tokio::test]
async fn a_message_in_its_last_attempt_stays_with_its_consumer() {
    // A lone node leads to its end, as one does whose successor is slow. It then waits for the consumer however busy
    // the machine is.
    let settings = "[raft]\ngrace_ms = 10000\n".to_owned();
    let setup = Setup { node_count: 1, shards: 1, settings, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(DEAD_LETTERS, QueueSettings::default()).await?;
        let settings = QueueSettings {
            lease: Some(LIMIT),
            max_deliveries: Some(1),
            dead_letter_queue: Some(DEAD_LETTERS.to_owned()),
            ..QueueSettings::default()
        };
        client.create_queue(QUEUE, settings).await?;
        let mut consumer = client.consumer(QUEUE, "workers").build().await?;
        for _ in 0..10 {
            send(&client, QUEUE, &["order"]).await?;
            let delivery = next(&mut consumer).await?;
            scenario.cluster.terminate(1).await?;
            scenario.cluster.heal().await?;
            delivery.ack().await?;
        }
        ensure!(stored_bodies(&client, DEAD_LETTERS).await?.is_empty());
        Ok(())
    })
    .await;
}
