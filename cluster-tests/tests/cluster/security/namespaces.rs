//! Tests that namespaces keep equal names apart, and that names with any characters are preserved.

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::wait;
use skein_proto::{
    broker::{
        BindRequest, CreateTopicRequest, GetQueueRequest, ListQueuesRequest, ListTopicsRequest, Message,
        QueueSettings, Reason, ReceiveRequest, ReceivedMessage, SettleRequest, TokenNack,
    },
    dead_letter, names,
};

use crate::callers::{ANSWER_LIMIT, Caller, refused, run};

/// Each name as it is, and as it is sent.
const NAMESPACES: [(&str, &str); 3] =
    [("default", ""), ("shop", "shop"), ("/laden \"ü\"", "/laden%20%22%C3%BC%22")];

#[tokio::test]
async fn the_same_names_in_different_namespaces_never_meet() {
    run(3, async |scenario| {
        let cluster = &scenario.cluster;
        let long = "ü".repeat(127) + "x";
        let mut queues = ["celery@host.pidbox", "_schemas", "bestellungen-ü", "two words", "../../x", &long];
        queues.sort_unstable();
        for (node_id, (namespace, encoded)) in (1..).zip(NAMESPACES) {
            let caller = Caller::admin(cluster, encoded)?.at(cluster, node_id)?;
            if namespace != "default" {
                refused(caller.create_queue("q", QueueSettings::default()).await, Reason::NamespaceNotFound)?;
                caller.create_namespace(namespace).await?;
            }
            for queue in queues {
                caller.create_queue(queue, QueueSettings::default()).await?;
                caller.send(queue, namespace).await?;
            }
        }
        for (node_id, (namespace, encoded)) in (1..=3).rev().zip(NAMESPACES) {
            let caller = Caller::admin(cluster, encoded)?.at(cluster, node_id)?;
            let listed = caller.queues().list_queues(ListQueuesRequest::default()).await?.into_inner().queues;
            ensure!(listed.iter().map(|queue| &queue.name).eq(queues), "{listed:?}");
            for queue in queues {
                ensure!(message(&receive(&caller, queue).await?).body == namespace.as_bytes());
            }
            check_indirect_ways(&caller, namespace).await?;
            check_no_way_out(&caller).await?;
        }
        Ok(())
    })
    .await;
}

/// Sends a message through a topic to a partition, and from there to a dead-letter queue.
async fn check_indirect_ways(caller: &Caller, namespace: &str) -> Result<()> {
    let (topic, queue, dead) = ("é vents", "j obs", "two words");
    let settings = QueueSettings { partitions: 2, dead_letter_queue: dead.into(), ..Default::default() };
    caller.create_queue(queue, settings).await?;
    let described = caller.queues().get_queue(GetQueueRequest { name: queue.into() }).await?.into_inner();
    let described = described.queue.unwrap_or_default();
    ensure!(described.name == queue && described.settings.unwrap_or_default().dead_letter_queue == dead);
    let request = CreateTopicRequest { name: topic.into(), alternate_queue: "_schemas".into() };
    caller.topics().create_topic(request).await?;
    caller.topics().bind(BindRequest { topic: topic.into(), queue: queue.into(), filter: None }).await?;
    let topics = caller.topics().list_topics(ListTopicsRequest::default()).await?.into_inner().topics;
    let [listed] = &topics[..] else { anyhow::bail!("{topics:?}") };
    ensure!(
        listed.name == topic && listed.alternate_queue == "_schemas" && listed.bindings[0].queue == queue
    );

    caller.send(topic, namespace).await?;
    let lease_token = receive(caller, queue).await?.lease_token;
    let nacks = vec![TokenNack { lease_token, reject: true, delay_ms: None }];
    caller
        .broker()
        .settle(SettleRequest { queue: queue.into(), group: GROUP.into(), nacks, ..Default::default() })
        .await?;
    let letter = message(&receive(caller, dead).await?);
    ensure!(letter.body == namespace.as_bytes(), "{letter:?}");
    ensure!(letter.headers[dead_letter::HEADER_QUEUE] == queue.as_bytes(), "{letter:?}");
    Ok(())
}

/// Checks that a qualified name, as nodes store it, does not reach another namespace.
async fn check_no_way_out(caller: &Caller) -> Result<()> {
    let inside = names::qualify("shop", "_schemas");
    refused(caller.send(&inside, "m").await, Reason::InvalidName)?;
    let settings = QueueSettings { dead_letter_queue: inside, ..Default::default() };
    refused(caller.create_queue("q", settings).await, Reason::InvalidName)?;
    let prefix = names::qualify("shop", "");
    let listed =
        caller.queues().list_queues(ListQueuesRequest { prefix, ..Default::default() }).await?.into_inner();
    ensure!(listed.queues.is_empty(), "{listed:?}");
    refused(caller.within("a%1Fb").send("_schemas", "m").await, Reason::InvalidName)?;
    let sentence = refused(caller.send("gone", "m").await, Reason::QueueNotFound)?;
    ensure!(sentence.contains("\"gone\"") && sentence.contains("skein queue create gone"), "{sentence}");
    Ok(())
}

const GROUP: &str = "grüppe 1";

/// Takes the one message that is ready.
async fn receive(caller: &Caller, queue: &str) -> Result<ReceivedMessage> {
    let request = ReceiveRequest {
        queue: queue.into(),
        group: GROUP.into(),
        messages_max: 9,
        bytes_max: 0,
        wait_ms: 500,
    };
    let mut messages = wait::until("a message", ANSWER_LIMIT, async || {
        let messages = caller.broker().receive(request.clone()).await?.into_inner().messages;
        ensure!(!messages.is_empty(), "{queue} is empty");
        Ok(messages)
    })
    .await?;
    ensure!(messages.len() == 1, "{messages:?}");
    messages.pop().context("no message")
}

fn message(received: &ReceivedMessage) -> Message {
    received.message.clone().unwrap_or_default()
}
