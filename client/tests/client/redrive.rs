//! Tests moving dead letters back.

use std::time::Duration;

use skein_client::{
    Client, DeadLetterReason, Message, QueueSettings, REDRIVE_GROUP, Reason, RedriveError, RedriveOptions,
    RedriveProgress,
};

use skein_proto::broker;

use super::{
    cluster::{Batch, Cluster},
    soon,
};

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    client.create_queue("dead", QueueSettings::default()).await.unwrap();
    (cluster, client)
}

fn dead_letter(body: &str, reason: &'static str) -> Message {
    let headers =
        [("queue", "orders"), ("group", "mail"), ("offset", "7"), ("attempts", "20"), ("reason", reason)];
    let headers = headers.map(|(name, value)| (format!("skein-dead-letter-{name}"), value));
    Message::new(body.to_owned().into_bytes()).headers(headers)
}

async fn redrive(client: &Client, options: RedriveOptions) -> Result<RedriveProgress, RedriveError> {
    soon("the end", client.redrive("dead", options, |_| {})).await
}

fn progress(moved_count: u64, left_count: u64) -> RedriveProgress {
    let mut progress = RedriveProgress::default();
    (progress.moved_count, progress.left_count) = (moved_count, left_count);
    progress
}

fn bodies(cluster: &Cluster, queue: &str) -> Vec<String> {
    cluster.shared.state().queues[queue].bodies()
}

/// Returns how many messages the redrive group has acked, has been given back, and holds.
fn counts(cluster: &Cluster) -> (usize, usize, usize) {
    let state = cluster.shared.state();
    let group = &state.queues["dead"].groups[REDRIVE_GROUP];
    (group.acked.len(), group.returned.len(), group.leased.len())
}

#[tokio::test]
async fn dead_letters_go_back_as_they_were() {
    let (cluster, client) = start().await;
    let message = dead_letter("one", "expired").key("k").header("trace", "4bf9").priority(3);
    let message = message.message_id("id").ttl(Duration::from_secs(60));
    client.send("dead", vec![message, dead_letter("two", "max_deliveries")]).await.unwrap();
    let mut told = Vec::new();
    let moved = client.redrive("dead", RedriveOptions::new(), |progress| told.push(progress));
    assert_eq!(soon("the end", moved).await, Ok(progress(2, 0)));
    assert_eq!(told, [progress(1, 0), progress(2, 0)]);
    assert_eq!(counts(&cluster), (2, 0, 0));

    let expected = Message::new("one").key("k").header("trace", "4bf9").priority(3);
    let expected = expected.message_id("id").ttl(Duration::from_secs(60));
    let received = client.receive("orders", "mail", 2, Duration::ZERO).await.unwrap();
    assert_eq!(received[0].message, expected);
    assert_eq!(bodies(&cluster, "orders"), ["one", "two"]);
    assert_eq!(redrive(&client, RedriveOptions::new()).await, Ok(progress(0, 0)), "nothing is left");
}

#[tokio::test]
async fn what_does_not_match_is_left_and_can_be_moved_later() {
    let (cluster, client) = start().await;
    let messages = vec![
        dead_letter("one", "expired").header("customer", "7"),
        Message::new("two"),
        dead_letter("three", "overflow").header("customer", "7"),
        dead_letter("four", "expired"),
    ];
    client.send("dead", messages).await.unwrap();
    let matching = RedriveOptions::new().reason(DeadLetterReason::Expired).header("customer", "7");
    assert_eq!(redrive(&client, matching).await, Ok(progress(1, 3)));
    assert_eq!((bodies(&cluster, "orders"), counts(&cluster)), (vec!["one".into()], (1, 3, 0)));

    assert_eq!(redrive(&client, RedriveOptions::new()).await, Ok(progress(2, 1)));
    assert_eq!((bodies(&cluster, "orders").len(), counts(&cluster)), (3, (3, 1, 0)));

    client.create_queue("late", QueueSettings::default()).await.unwrap();
    assert_eq!(redrive(&client, RedriveOptions::new().to("late")).await, Ok(progress(1, 0)));
    assert_eq!((bodies(&cluster, "late"), counts(&cluster)), (vec!["two".into()], (4, 0, 0)));
}

#[tokio::test]
async fn no_more_are_moved_than_asked_for() {
    let (cluster, client) = start().await;
    let messages = (0..5).map(|number| dead_letter(&number.to_string(), "expired")).collect();
    client.send("dead", messages).await.unwrap();
    assert_eq!(redrive(&client, RedriveOptions::new().messages_max(2)).await, Ok(progress(2, 3)));
    assert_eq!((bodies(&cluster, "orders"), counts(&cluster)), (vec!["0".into(), "1".into()], (2, 3, 0)));
}

#[tokio::test]
async fn nothing_is_acked_before_it_is_confirmed_and_a_crash_doubles_nothing() {
    let (cluster, client) = start().await;
    client.send("dead", vec![dead_letter("one", "expired"), dead_letter("two", "expired")]).await.unwrap();
    cluster.shared.state().holds_confirms = true;
    let crashed = tokio::spawn({
        let client = client.clone();
        async move { client.redrive("dead", RedriveOptions::new(), |_| {}).await }
    });
    let mut news = cluster.shared.news.subscribe();
    soon("storing", async {
        while bodies(&cluster, "orders").is_empty() {
            news.changed().await.unwrap();
        }
    })
    .await;
    // Long enough for an ack that does not wait for the confirm.
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(counts(&cluster), (0, 0, 2));
    crashed.abort();
    assert!(crashed.await.unwrap_err().is_cancelled());
    cluster.shared.state().holds_confirms = false;

    let moved = redrive(&client, RedriveOptions::new()).await.unwrap();
    assert_eq!((moved.moved_count, moved.duplicate_count, moved.left_count), (1, 1, 0));
    assert_eq!((bodies(&cluster, "orders"), counts(&cluster)), (vec!["one".into(), "two".into()], (2, 0, 0)));
    let sent: Vec<_> =
        cluster.shared.state().sent.iter().filter(|(queue, ..)| queue == "orders").cloned().collect();
    assert_eq!((sent.len(), &sent[0]), (3, &sent[1]), "the first one was sent twice as the same");
}

#[tokio::test]
async fn a_newer_one_that_comes_first_is_left_and_the_others_are_moved() {
    let (cluster, client) = start().await;
    client.send("dead", ["0", "1", "2"].map(|body| dead_letter(body, "expired")).into()).await.unwrap();
    // Another consumer holds them until the urgent message is there.
    client.receive("dead", REDRIVE_GROUP, 3, Duration::ZERO).await.unwrap();
    let mut moving = Box::pin(client.redrive("dead", RedriveOptions::new(), |_| {}));
    soon("the subscription", async {
        while cluster.shared.state().subscribed.is_empty() {
            assert!(futures::poll!(&mut moving).is_pending());
            tokio::task::yield_now().await;
        }
    })
    .await;
    {
        let mut state = cluster.shared.state();
        let dead = state.queues.get_mut("dead").unwrap();
        let urgent = broker::Message { body: "urgent".into(), priority: 9, ..Default::default() };
        dead.batches.push(Batch { first_offset: 3, messages: vec![urgent] });
        let group = dead.groups.get_mut(REDRIVE_GROUP).unwrap();
        group.returned = std::mem::take(&mut group.leased);
    }
    cluster.shared.announce();
    assert_eq!(soon("the end", moving).await, Ok(progress(3, 0)));
    assert_eq!((bodies(&cluster, "orders").len(), counts(&cluster)), (3, (3, 1, 0)));
}

#[tokio::test]
async fn leases_are_extended_of_all_that_is_held() {
    let (cluster, client) = start().await;
    let lease = Some(Duration::from_millis(60));
    client.create_queue("brief", QueueSettings { lease, ..Default::default() }).await.unwrap();
    client.send("brief", vec![Message::new("left"), dead_letter("one", "expired")]).await.unwrap();
    client.send("brief", vec![dead_letter("two", "expired")]).await.unwrap();
    cluster.shared.state().holds_confirms = true;
    let mut news = cluster.shared.news.subscribe();
    let mut moving = Box::pin(client.redrive("brief", RedriveOptions::new(), |_| {}));
    soon("extending", async {
        loop {
            tokio::select! {
                ended = &mut moving => panic!("nothing was confirmed: {ended:?}"),
                changed = news.changed() => changed.unwrap(),
            }
            let extended = match cluster.shared.state().queues["brief"].groups.get(REDRIVE_GROUP) {
                Some(group) => group.extended.clone(),
                None => continue,
            };
            if (0..3).all(|offset| extended.iter().filter(|extended| **extended == offset).count() > 1) {
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn what_came_from_a_queue_that_is_gone_is_left_and_others_are_moved() {
    let (cluster, client) = start().await;
    let of = |queue: &str, body: &str| {
        dead_letter(body, "expired").header("skein-dead-letter-queue", queue.to_owned())
    };
    client.create_queue("bills", QueueSettings::default()).await.unwrap();
    let letters = [("orders", "one"), ("bills", "two"), ("orders", "three"), ("bills", "four")];
    client.send("dead", letters.map(|(queue, body)| of(queue, body)).into()).await.unwrap();
    client.delete_queue("orders").await.unwrap();
    let moved = redrive(&client, RedriveOptions::new()).await.unwrap();
    assert_eq!((moved.moved_count, moved.left_count, moved.gone_count), (2, 2, 2));
    assert_eq!(bodies(&cluster, "bills"), ["two", "four"]);
    assert_eq!(counts(&cluster), (2, 2, 0));
    assert_eq!(redrive(&client, RedriveOptions::new().to("bills")).await, Ok(progress(2, 0)));
    assert_eq!(bodies(&cluster, "bills"), ["two", "four", "one", "three"]);
}

#[tokio::test]
async fn a_missing_queue_ends_it_and_nothing_is_lost() {
    let (cluster, client) = start().await;
    client.send("dead", vec![dead_letter("one", "expired")]).await.unwrap();
    let error = redrive(&client, RedriveOptions::new().to("nothing")).await.unwrap_err();
    assert!(matches!(&error, RedriveError::NotSeen(_)), "{error}");
    assert_eq!((error.reason(), error.is_retryable()), (Reason::QueueNotFound, false));
    assert_eq!(bodies(&cluster, "dead"), ["one"]);
    let error = redrive(&client, RedriveOptions::new().to("dead")).await.unwrap_err();
    assert!(matches!(&error, RedriveError::ToItself { .. }), "{error}");
    let error = soon("the end", client.redrive("nothing", RedriveOptions::new(), |_| {})).await.unwrap_err();
    assert_eq!(error.reason(), Reason::QueueNotFound);
}

#[tokio::test]
async fn it_ends_early_when_too_much_does_not_match() {
    let (cluster, client) = start().await;
    let mut messages: Vec<_> = (0..1_000).map(|_| dead_letter("left", "expired")).collect();
    messages.insert(500, dead_letter("moved", "overflow"));
    messages.push(dead_letter("hidden", "overflow"));
    messages.push(dead_letter("hidden", "overflow"));
    client.send("dead", messages).await.unwrap();
    let overflowed = RedriveOptions::new().reason(DeadLetterReason::Overflow);
    let ended = redrive(&client, overflowed).await.unwrap();
    assert!(ended.stopped_early && ended.left_count == 1_002, "{ended:?}");
    assert_eq!(bodies(&cluster, "orders"), ["moved"]);
    assert_eq!(counts(&cluster), (1, 1_000, 0));
}

#[tokio::test]
async fn being_looked_at_again_and_again_uses_nothing_up() {
    let (cluster, client) = start().await;
    client
        .create_queue("worn", QueueSettings { max_deliveries: Some(4), ..Default::default() })
        .await
        .unwrap();
    client.send("worn", vec![dead_letter("left", "expired")]).await.unwrap();
    let overflowed = || RedriveOptions::new().reason(DeadLetterReason::Overflow);
    for _ in 0..6 {
        let ended = soon("the end", client.redrive("worn", overflowed(), |_| {})).await;
        assert_eq!(ended, Ok(progress(0, 1)));
    }
    assert_eq!(bodies(&cluster, "worn"), ["left"], "it is where it was, and nobody else gets it twice");

    // A redrive that dies while looking has used up a delivery.
    for _ in 0..2 {
        let (looked, mut has_looked) = tokio::sync::mpsc::unbounded_channel();
        let (client, options) = (client.clone(), overflowed());
        let looking = tokio::spawn(async move {
            client.redrive("worn", options, |progress| looked.send(progress).unwrap()).await
        });
        soon("looking", has_looked.recv()).await.unwrap();
        looking.abort();
        assert!(looking.await.unwrap_err().is_cancelled());
    }
    // In its third delivery of four, the message is put at the end of the queue, where it may be delivered at once.
    assert_eq!(soon("the end", client.redrive("worn", overflowed(), |_| {})).await, Ok(progress(0, 1)));
    assert_eq!(bodies(&cluster, "worn"), ["left", "left"]);
    let acked = cluster.shared.state().queues["worn"].groups[REDRIVE_GROUP].acked.clone();
    assert_eq!(acked, [0]);
    let moved = soon("the end", client.redrive("worn", RedriveOptions::new(), |_| {})).await;
    assert_eq!(moved, Ok(progress(1, 0)));
    assert_eq!(bodies(&cluster, "orders"), ["left"]);
}
