//! Tests rereading a queue that retains acked messages, across leader deaths: by new groups, by seeks, and by browsing.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use skein_client::{
    BrowseOptions, Client, Filter, Message, Offset, Position, QueueSettings, QueueUpdate, Reason, Retention,
};
use skein_cluster_tests::{
    by_hand::{ARRIVES_WITHIN, body, expect_nothing, next, send, take_bodies},
    scenario, wait,
};
use skein_proto::{
    REASON_TRAILER,
    broker::{
        self, ConsumeRequest, ConsumeResponse, OffsetRange, Resume, Subscribe, Subscribed,
        broker_client::BrokerClient, consume_request::Request, queues_client::QueuesClient,
    },
};
use tokio::time;
use tonic::{Status, Streaming, transport::Channel};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Work in the background is done within this time.
const SOON: Duration = Duration::from_secs(15);

const QUEUE: &str = "prices";

async fn until(time: SystemTime) -> Result<()> {
    wait::until("a time to come", SOON, async || {
        ensure!(SystemTime::now() >= time);
        Ok(())
    })
    .await
}

fn stream() -> QueueSettings {
    QueueSettings { retention: Retention::Limits, ..QueueSettings::default() }
}

#[tokio::test]
async fn a_group_goes_on_from_wherever_it_is_moved() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, stream()).await?;
        let mut consumer = client.consumer(QUEUE, "shop").credit_messages(2).build().await?;
        send(&client, QUEUE, &["0", "1", "2"]).await?;
        take_bodies(&mut consumer, 2).await?;
        let before = next(&mut consumer).await?;
        before.ack().await?;
        // Times are in whole milliseconds.
        let later = before.published_at + Duration::from_millis(1);
        until(later).await?;
        send(&client, QUEUE, &["3", "4"]).await?;
        let after = next(&mut consumer).await?;
        after.ack().await?;
        let middle = after.published_at;
        ensure!(middle > before.published_at, "{after:?} is no later than {before:?}");
        take_bodies(&mut consumer, 1).await?;
        ensure!(client.get_queue(QUEUE).await?.message_count == 5, "what is acked is kept");

        for (position, expected) in [
            (Position::First, 0),
            (Position::Offset(Offset::new(2)), 2),
            (Position::Time(middle), 3),
            (Position::Next, 5),
            (Position::Offset(Offset::new(4)), 4),
        ] {
            let offset = client.seek_group(QUEUE, "shop", position).await?;
            ensure!(offset == Offset::new(expected), "{position:?} is {offset}");
            if expected == 2 {
                scenario.lose_leader(QUEUE).await?;
            }
            let count = 5 - expected as usize;
            let bodies = take_bodies(&mut consumer, count).await?;
            let wanted: Vec<_> = (expected..5).map(|number| number.to_string()).collect();
            ensure!(bodies == wanted, "after {position:?} came {bodies:?}");
        }
        // A seek voids all leases of the group, whether the consumer has read the message or not.
        client.seek_group(QUEUE, "shop", Position::Offset(Offset::new(3))).await?;
        let held = next(&mut consumer).await?;
        client.seek_group(QUEUE, "shop", Position::Offset(Offset::new(3))).await?;
        wait::until("the consumer to come again", SOON, async || {
            let group = client.get_group(QUEUE, "shop").await?;
            ensure!(group.consumer_count == 1 && group.leased_count == 2, "{group:?}");
            Ok(())
        })
        .await?;
        ensure!(held.ack().await.is_err(), "it is void, though the consumer holds the same message again");
        ensure!(take_bodies(&mut consumer, 2).await? == ["3", "4"], "they come again");
        expect_nothing(&mut consumer).await?;
        let late = client.seek_group(QUEUE, "shop", Position::Offset(Offset::new(6))).await;
        ensure!(
            late.is_err_and(|error| error.reason() == Reason::InvalidPosition),
            "there is no such offset"
        );

        for (group, position, first) in
            [("from-1", Position::Offset(Offset::new(1)), "1"), ("since", Position::Time(middle), "3")]
        {
            client.create_group(QUEUE, group, position).await?;
            let lag = client.get_group(QUEUE, group).await?;
            ensure!(lag.unacked_count > 0 && lag.unacked_bytes > 0, "{lag:?}");
            ensure!(lag.oldest_unacked_at.is_some(), "{lag:?}");
            let mut reader = client.consumer(QUEUE, group).build().await?;
            ensure!(take_bodies(&mut reader, 1).await? == [first], "{group} began elsewhere");
        }
        Ok(())
    })
    .await;
}

/// Opens a raw consume stream, so that it can be dropped and resumed at will.
async fn consume(channel: &Channel, resume: Option<Resume>) -> Result<Streaming<ConsumeResponse>, Status> {
    let (queue, group) = (QUEUE.to_owned(), "shop".to_owned());
    let subscribe = Subscribe { queue, group, resume, ..Subscribe::default() };
    let first = ConsumeRequest { request: Some(Request::Subscribe(subscribe)) };
    let requests = futures::stream::iter([first]).chain(futures::stream::pending());
    let mut broker = BrokerClient::new(channel.clone());
    Ok(broker.consume(requests).await?.into_inner())
}

/// Returns the consumer's identity, once it has this many messages leased, whether resumed or delivered.
async fn who_holds(stream: &mut Streaming<ConsumeResponse>, messages: u32) -> Result<Subscribed> {
    let (mut who, mut held) = (None, 0);
    while held < messages {
        let response = time::timeout(ARRIVES_WITHIN, stream.message()).await??.context("it ended")?;
        let resumed = response.subscribed.iter().flat_map(|subscribed| &subscribed.resumed);
        held += resumed.map(|range| range.count).sum::<u32>();
        held += response.deliveries.iter().map(|batch| batch.count).sum::<u32>();
        who = response.subscribed.or(who);
    }
    who.context("nobody said who it is")
}

async fn expect_moved(channel: &Channel, resume: &Resume) -> Result<()> {
    let Err(refused) = consume(channel, Some(resume.clone())).await else {
        anyhow::bail!("{resume:?} was accepted");
    };
    let reason = refused.metadata().get(REASON_TRAILER).and_then(|name| name.to_str().ok());
    ensure!(reason == Some(Reason::GroupMoved.as_str_name()), "{refused:?}");
    Ok(())
}

async fn make_queue(client: &Client) -> Result<()> {
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    client.create_group(QUEUE, "shop", Position::First).await?;
    send(client, QUEUE, &["0", "1", "2"]).await
}

#[tokio::test]
async fn leases_from_before_a_seek_are_void_when_a_consumer_resumes() {
    scenario::run(LIMIT, async |scenario| {
        let (client, channel) = (scenario.client().await?, scenario.cluster.channel(1)?);
        make_queue(&client).await?;
        let mut stream = consume(&channel, None).await?;
        let Subscribed { consumer_id, run, .. } = who_holds(&mut stream, 3).await?;
        let held = vec![OffsetRange { first: 0, count: 3 }];
        let resume = Resume { held, consumer_id, run, ..Resume::default() };
        drop(stream);
        who_holds(&mut consume(&channel, Some(resume.clone())).await?, 3).await?;
        client.seek_group(QUEUE, "shop", Position::First).await?;
        expect_moved(&channel, &resume).await?;
        scenario.lose_leader(QUEUE).await?;
        wait::until("the next leader to know", SOON, async || expect_moved(&channel, &resume).await).await?;

        // These are other messages, under the same names and at the same offsets.
        client.delete_queue(QUEUE).await?;
        make_queue(&client).await?;
        expect_moved(&channel, &resume).await?;
        let mut consumer = client.consumer(QUEUE, "shop").build().await?;
        ensure!(take_bodies(&mut consumer, 3).await? == ["0", "1", "2"], "they were nobody's");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn following_a_queue_shows_each_message_once() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, stream()).await?;
        send(&client, QUEUE, &["0", "1"]).await?;
        let options = BrowseOptions::new().from(Position::Offset(Offset::new(1))).follow();
        let mut browsed = client.browse_with(QUEUE, options).await?;
        for expected in 1..6 {
            if expected > 1 {
                send(&client, QUEUE, &[&expected.to_string()]).await?;
            }
            let next = time::timeout(ARRIVES_WITHIN, browsed.next()).await.context("nothing came")?;
            let next = next.context("it ended")??;
            let seen = (next.offset, body(&next.message));
            ensure!(seen == (Offset::new(expected), expected.to_string()), "{seen:?}");
            if expected == 3 {
                scenario.lose_leader(QUEUE).await?;
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn browsing_shows_only_messages_that_match_the_filter() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, stream()).await?;
        let keyed =
            |keys: &[&'static str]| keys.iter().map(|key| Message::new(*key).key(*key)).collect::<Vec<_>>();
        client.send(QUEUE, keyed(&["eu.1", "eu.2", "us.3", "eu.4", "us.5"])).await?;
        let european = || BrowseOptions::new().filter(Filter::key_prefix("eu."));
        let some = client.browse_with(QUEUE, european().messages_max(2)).await?;
        let seen: Vec<_> = some.map_ok(|seen| (seen.offset.get(), body(&seen.message))).try_collect().await?;
        ensure!(seen == [(0, "eu.1".to_owned()), (1, "eu.2".to_owned())], "{seen:?}");

        // Messages that the filter skips do not count, neither before nor after another leader is asked.
        let from = Position::Offset(Offset::new(1));
        let browsed = client.browse_with(QUEUE, european().from(from).messages_max(3).follow()).await?;
        let mut browsed = std::pin::pin!(browsed);
        for expected in [(1, "eu.2"), (3, "eu.4"), (6, "eu.7")] {
            if expected.0 == 6 {
                scenario.lose_leader(QUEUE).await?;
                client.send(QUEUE, keyed(&["us.6", "eu.7", "eu.8"])).await?;
            }
            let next = time::timeout(ARRIVES_WITHIN, browsed.next()).await.context("nothing came")?;
            let next = next.context("it ended")??;
            let seen = (next.offset.get(), body(&next.message));
            ensure!(seen == (expected.0, expected.1.to_owned()), "{seen:?}");
        }
        let more = time::timeout(ARRIVES_WITHIN, browsed.next()).await.context("it goes on")?;
        ensure!(more.is_none(), "more came than were wanted: {more:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_group_begins_nowhere_that_cannot_be_told() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, stream()).await?;
        let to_come = Position::Time(SystemTime::now() + Duration::from_secs(60));
        let refused = client.create_group(QUEUE, "tomorrow", to_come).await;
        ensure!(refused.is_err_and(|error| error.reason() == Reason::InvalidPosition), "it waits for a time");
        let refused = client.browse_with(QUEUE, BrowseOptions::new().from(to_come)).await.err();
        ensure!(refused.is_some_and(|error| error.reason() == Reason::InvalidPosition), "it ended at once");
        let settings = QueueSettings { partitions: Some(3), ..QueueSettings::default() };
        client.create_queue("spread", settings).await?;
        let refused = client.create_group("spread", "some", Position::Offset(Offset::ZERO)).await;
        ensure!(refused.is_err_and(|error| error.reason() == Reason::Partitioned), "an offset of which one?");
        for queue in [QUEUE, "spread", "spread/0"] {
            let groups = client.get_queue(queue).await?.groups;
            ensure!(groups.is_empty(), "{queue} has {groups:?}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn groups_and_readers_begin_at_the_newest_message() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, stream()).await?;
        send(&client, QUEUE, &["0", "1", "2"]).await?;
        let channel = scenario.cluster.channel(1)?;
        let last = broker::position::Position::Start(broker::GroupStart::Last.into());
        let position = Some(broker::Position { position: Some(last) });
        let (queue, group) = (QUEUE.to_owned(), "late".to_owned());
        let create = broker::CreateGroupRequest { queue, group, position, ..Default::default() };
        QueuesClient::new(channel.clone()).create_group(create).await?;
        let mut late = client.consumer(QUEUE, "late").build().await?;
        ensure!(take_bodies(&mut late, 1).await? == ["2"], "it begins elsewhere");
        let browse = broker::BrowseRequest { queue: QUEUE.to_owned(), position, ..Default::default() };
        let mut browsed = BrokerClient::new(channel).browse(browse).await?.into_inner();
        let response = browsed.message().await?.context("nothing was read")?;
        ensure!(response.batches.iter().map(|batch| batch.first_offset).eq([2]), "{response:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn following_from_a_future_time_shows_nothing_older() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, stream()).await?;
        let time = SystemTime::now() + Duration::from_secs(8);
        let options = BrowseOptions::new().from(Position::Time(time)).follow();
        let mut browsed = client.browse_with(QUEUE, options).await?;
        let mut next = std::pin::pin!(browsed.next());
        // Reading begins before the first message is there.
        ensure!(time::timeout(Duration::from_millis(200), &mut next).await.is_err(), "nothing is there");
        send(&client, QUEUE, &["early"]).await?;
        until(time).await?;
        send(&client, QUEUE, &["late"]).await?;
        let seen = time::timeout(ARRIVES_WITHIN, next).await.context("nothing came")?;
        let seen = seen.context("it ended")??;
        ensure!(body(&seen.message) == "late", "{seen:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_stream_retains_messages_up_to_its_limits() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { max_messages: Some(3), ..stream() }).await?;
        client.create_group(QUEUE, "slow", Position::First).await?;
        send(&client, QUEUE, &["0", "1", "2"]).await?;
        send(&client, QUEUE, &["3", "4"]).await?;
        scenario.lose_leader(QUEUE).await?;
        let queue = client.get_queue(QUEUE).await?;
        ensure!((queue.first_offset, queue.message_count) == (Offset::new(2), 3), "{queue:?}");
        let mut slow = client.consumer(QUEUE, "slow").build().await?;
        ensure!(take_bodies(&mut slow, 3).await? == ["2", "3", "4"], "the oldest are gone");
        ensure!(client.get_group(QUEUE, "slow").await?.dropped_count == 2, "it missed two");

        client.update_queue(QUEUE, QueueUpdate::new().max_age(Duration::from_secs(2))).await?;
        wait::until("everything to be too old", SOON, async || {
            let queue = client.get_queue(QUEUE).await?;
            ensure!(queue.message_count == 0, "{queue:?}");
            Ok(())
        })
        .await?;
        // Acked messages are deleted again once the queue is an ordinary one.
        let ordinary = QueueUpdate::new().retention(Retention::UntilAcked).no_max_age().no_max_messages();
        client.update_queue(QUEUE, ordinary).await?;
        send(&client, QUEUE, &["5"]).await?;
        ensure!(take_bodies(&mut slow, 1).await? == ["5"], "it goes on");
        ensure!(client.get_queue(QUEUE).await?.message_count == 0, "it was acked");
        Ok(())
    })
    .await;
}
