//! Tests redrives that are interrupted, or that run at the same time.

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, QueueSettings, RedriveOptions};
use skein_cluster_tests::{by_hand::stored_bodies, process::command_line_binary, scenario::Scenario, wait};
use skein_proto::broker::{RedriveCall, dead_letters_client::DeadLettersClient};

use super::{SOON, create_with_groups, numbers, run, skein_redrive, slow_letters};

const QUEUE: &str = "work";
const DEAD: &str = "work.dead";

/// How many messages each stage moves: enough for a fault to come in the middle.
const STAGE: u64 = 300;

#[tokio::test]
async fn nothing_is_lost_or_stored_twice_when_nodes_die_and_callers_leave() {
    command_line_binary().expect("the command line builds");
    run(async |scenario| {
        let client = scenario.client().await?;
        create_with_groups(&client, QUEUE, QueueSettings::default()).await?;
        client.send(DEAD, slow_letters(QUEUE, 0..5 * STAGE)).await?;

        // Clients call the leader of the dead-letter queue, so the node that serves them dies with it.
        for (stage, victim) in [(0, DEAD), (1, QUEUE)] {
            let moving = Box::pin(client.redrive(DEAD, RedriveOptions::new().messages_max(STAGE), drop));
            let done = kill_during(scenario, stage, victim, async { Ok(moving.await?) }).await?;
            let counts = (done.moved_count + done.duplicate_count, done.left_count);
            ensure!(counts == (STAGE, (4 - stage) * STAGE), "the leader of {victim} died: {done:?}");
        }
        let moving = skein_redrive(&scenario.cluster, &[DEAD, "--count", &STAGE.to_string()])?;
        kill_during(scenario, 2, DEAD, moving).await.context("the command line")?;
        let channel = scenario.cluster.channel(3)?;
        kill_during(scenario, 3, DEAD, without_retries(channel)).await.context("through a follower")?;

        tokio::select! {
            done = client.redrive(DEAD, RedriveOptions::new(), drop) => { done?; }
            begun = wait_beyond(&client, 4 * STAGE) => begun?,
        }
        let both = [(); 2].map(|()| client.redrive(DEAD, RedriveOptions::new(), drop));
        futures::future::try_join_all(both).await?;

        ensure!(stored_bodies(&client, QUEUE).await? == numbers(0..5 * STAGE), "lost, doubled or reordered");
        for group in ["charge", "receipt"] {
            let group = client.get_group(QUEUE, group).await?;
            ensure!([group.unacked_count, group.ready_count] == [5 * STAGE / 2; 2], "{group:?}");
        }
        ensure!(
            stored_bodies(&client, DEAD).await?.is_empty() && client.get_queue(DEAD).await?.groups.is_empty()
        );
        Ok(())
    })
    .await;
}

/// Kills the leader of a queue once a redrive has begun a stage, and checks that it moves exactly that stage.
async fn kill_during<T>(
    scenario: &mut Scenario,
    stage: u64,
    victim: &str,
    moving: impl Future<Output = Result<T>>,
) -> Result<T> {
    let client = scenario.client().await?;
    let killing = async {
        wait_beyond(&client, stage * STAGE).await?;
        scenario.lose_leader(victim).await
    };
    let (done, ()) = tokio::try_join!(Box::pin(moving), Box::pin(killing))?;
    scenario.cluster.heal().await?;
    let stored = stored_bodies(&client, QUEUE).await?.len() as u64;
    ensure!(stored == (stage + 1) * STAGE, "{stored} were moved by the end of stage {stage}");
    scenario.cluster.make_leader(DEAD, 1).await?;
    scenario.cluster.make_leader(QUEUE, 2).await?;
    Ok(done)
}

/// Moves a stage as HTTP clients do: without retries, leaving failovers to their node.
async fn without_retries(channel: tonic::transport::Channel) -> Result<()> {
    let (mut dead_letters, mut cursor, mut room) = (DeadLettersClient::new(channel), String::new(), STAGE);
    while room > 0 {
        let messages_max = u32::try_from(room)?;
        let request = RedriveCall { queue: DEAD.to_owned(), messages_max, cursor, ..Default::default() };
        let progress = dead_letters.redrive(request).await?.into_inner().progress.context("no progress")?;
        room =
            room.checked_sub((progress.moved + progress.duplicates).into()).context("too many were moved")?;
        cursor = progress.cursor;
    }
    Ok(())
}

async fn wait_beyond(client: &Client, count: u64) -> Result<()> {
    wait::until("the redrive to begin", SOON, async || {
        ensure!(client.get_queue(QUEUE).await?.next_offset.get() > count, "nothing is moved");
        Ok(())
    })
    .await
}
