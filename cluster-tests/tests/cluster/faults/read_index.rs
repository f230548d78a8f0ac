//! Tests that a leader answers a linearizable read only if a quorum has followed it since the read began.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use skein_client::{Code, Message, QueueSettings, ShardId};
use skein_cluster_tests::{
    by_hand::{hand_over, send},
    cluster::{Cluster, Setup},
    links::Flow,
    scenario, wait,
};
use skein_proto::{
    broker::{GetGroupRequest, UpdateQueueRequest, queues_client::QueuesClient},
    peer::{ReadIndexRequest, StandingsRequest, peer_client::PeerClient},
};
use tokio::time;

const LIMIT: Duration = Duration::from_secs(90);

/// The least time between two steps on the leader that cannot be observed from outside.
const STEP: Duration = Duration::from_millis(100);

/// The default of `raft.heartbeat_ms`.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(200);

/// Several heartbeats, and much less than an election timeout.
const PAUSE: Duration = Duration::from_millis(800);

const QUEUE: &str = "orders";
const SHARD: u32 = 1;

async fn last_log_index(cluster: &Cluster, node_id: u64) -> Result<u64> {
    let request = StandingsRequest { shard_ids: vec![SHARD] };
    let answer = PeerClient::new(cluster.peer_channel(node_id)?).standings(request).await?.into_inner();
    Ok(answer.standings.first().and_then(|replica| replica.last_log_id).context("there is no log")?.index)
}

/// The first late response commits the entry. The second one must not count for the commit notice, which was sent after
/// the read began: by then the followers may have elected another leader.
#[tokio::test]
async fn answers_to_what_was_sent_before_a_read_do_not_confirm_it() {
    scenario::run_with(&Setup { links: true, shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        send(&client, QUEUE, &["first"]).await?;
        let (leader, links) = (cluster.leader_of(QUEUE).await?, cluster.links()?);
        let followers: Vec<_> = cluster.node_ids().into_iter().filter(|node_id| *node_id != leader).collect();
        let producer = client.producer(QUEUE).build().await?;
        producer.send(Message::new("second")).await?.await?;
        let mut peer = PeerClient::new(cluster.peer_channel(leader)?);
        let request = ReadIndexRequest { shard_id: SHARD };
        let before = peer.read_index(request).await?.into_inner().index;
        let wait_for_followers = async |index| {
            wait::until("both followers to have the entry", LIMIT, async || {
                for follower in &followers {
                    ensure!(last_log_index(cluster, *follower).await? >= index, "node {follower} lacks it");
                }
                Ok(())
            })
            .await
        };
        wait_for_followers(before).await?;

        links.set_to(leader, Flow::CUT);
        let confirm = producer.send(Message::new("third")).await?;
        wait_for_followers(before + 1).await?;
        links.set_from(leader, Flow::CUT);
        let release = async {
            for follower in &followers {
                time::sleep(STEP).await;
                links.set(*follower, leader, Flow::OPEN);
            }
        };
        let (read, ()) = tokio::join!(peer.read_index(request), release);
        ensure!(read.is_err(), "no follower has heard from the leader since the read: {read:?}");

        links.heal();
        confirm.await?;
        wait::until("a read that a quorum confirms", LIMIT, async || {
            let mut leader = PeerClient::new(cluster.peer_channel(cluster.leader_of(QUEUE).await?)?);
            ensure!(leader.read_index(request).await?.into_inner().index > before, "the index is old");
            Ok(())
        })
        .await
    })
    .await;
}

/// After a pause, a leader expects late answers, and tells Raft in time that its followers have answered.
#[tokio::test]
async fn answers_that_a_leader_only_expects_do_not_confirm_a_read() {
    scenario::run_with(&Setup { links: true, shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let leader = cluster.leader_of(QUEUE).await?;
        let mut peer = PeerClient::new(cluster.peer_channel(leader)?);
        let request = ReadIndexRequest { shard_id: SHARD };
        cluster.process(leader)?.pause()?;
        time::sleep(PAUSE).await;
        cluster.process(leader)?.resume()?;
        wait::until("a read after the pause", LIMIT, async || Ok(peer.read_index(request).await?)).await?;

        cluster.links()?.set_from(leader, Flow::CUT);
        let read = peer.read_index(request).await;
        ensure!(read.is_err(), "no follower has heard from the leader since the read: {read:?}");
        cluster.links()?.heal();
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_leader_that_is_cut_off_does_not_say_that_a_queue_or_a_group_is_missing() {
    scenario::run_with(&Setup { links: true, shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        send(&client, QUEUE, &["first"]).await?;
        let leader = cluster.leader_of(QUEUE).await?;
        hand_over(&client, ShardId::CATALOG, leader).await?;
        let node = QueuesClient::new(cluster.channel(leader)?);
        for (flow, expected) in [(Flow::OPEN, Code::NotFound), (Flow::CUT, Code::Unavailable)] {
            cluster.links()?.set_from(leader, flow);
            let update = UpdateQueueRequest { name: "new".to_owned(), ..UpdateQueueRequest::default() };
            let get = GetGroupRequest { queue: QUEUE.to_owned(), group: "new".to_owned() };
            let (mut first, mut second) = (node.clone(), node.clone());
            let (queue, group) = tokio::join!(first.update_queue(update), second.get_group(get));
            let codes = [queue.err(), group.err()].map(|refusal| refusal.map(|status| status.code()));
            ensure!(codes == [Some(expected); 2], "{codes:?}");
        }
        cluster.links()?.heal();
        Ok(())
    })
    .await;
}

/// The responses to entries keep such a leader in power, although every heartbeat is answered late.
#[tokio::test]
async fn a_busy_leader_whose_round_trip_is_longer_than_a_heartbeat_confirms_reads() {
    scenario::run_with(&Setup { links: true, shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let producer = client.producer(QUEUE).build().await?;
        producer.send(Message::new("first")).await?.await?;
        let leader = cluster.leader_of(QUEUE).await?;
        cluster.links()?.set_to(leader, Flow::slow(HEARTBEAT_EVERY));
        cluster.links()?.set_from(leader, Flow::slow(HEARTBEAT_EVERY));
        let mut peer = PeerClient::new(cluster.peer_channel(leader)?);
        let publish = async {
            while producer.send(Message::new("next")).await?.await.is_ok() {}
            bail!("a publish has failed")
        };
        tokio::select! {
            read = peer.read_index(ReadIndexRequest { shard_id: SHARD }) => Ok(read.map(drop)?),
            failed = publish => failed,
        }
    })
    .await;
}
