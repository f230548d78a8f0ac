//! Tests declared topics and bindings through the native API: their rules, their routing, and that they outlive nodes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{
    Client, DeclaredBinding, Message, Policy, QueueDeclaration, Reason, Routing, TopicDeclaration,
};
use skein_cluster_tests::{by_hand::stored_bodies, cluster::Cluster, scenario};
use skein_proto::broker::{
    self as wire, DeclareTopicRequest, RemoveTopicRequest, declarations_client::DeclarationsClient,
};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

#[tokio::test]
async fn declarations_follow_rabbitmqs_rules_and_outlive_the_catalogs_leader() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        routes(&client).await?;
        native_calls_work_on_declared_topics(&client).await?;
        let cluster = &mut scenario.cluster;
        let leader = client.topology().await?.shards[0].leader.context("the catalog has no leader")?.get();
        let follower = cluster.node_ids().into_iter().find(|node| *node != leader).context("no follower")?;
        refusals(cluster, follower, &client).await?;

        // This caller does not retry: its node does.
        let mut declarations = DeclarationsClient::new(cluster.channel(follower)?);
        let bindings = client.list_bindings(None).await?;
        cluster.kill(leader)?;
        declarations.declare_topic(declare("later", Some(wire::TopicDeclaration::default()))).await?;
        declarations.declare_topic(declare("later", None)).await?;
        cluster.restart(leader)?;
        cluster.wait_ready().await?;
        let mut restarted = DeclarationsClient::new(cluster.channel(leader)?);
        restarted.declare_topic(declare("later", None)).await?;
        let listed = restarted.list_bindings(wire::ListBindingsRequest::default()).await?.into_inner();
        let listed: Vec<DeclaredBinding> = listed.bindings.into_iter().map(Into::into).collect();
        ensure!(listed == bindings && !listed.is_empty(), "{listed:?}");
        Ok(())
    })
    .await;
}

fn declare(name: &str, declaration: Option<wire::TopicDeclaration>) -> DeclareTopicRequest {
    DeclareTopicRequest { name: name.to_owned(), declaration }
}

fn message(key: &str) -> Message {
    Message::new(key.to_owned()).key(key.to_owned())
}

async fn routes(client: &Client) -> Result<()> {
    let orders = TopicDeclaration::new(Routing::Topic).argument("alternate-exchange", "amq.fanout");
    ensure!(client.declare_topic("orders", orders.clone()).await?, "it is new");
    ensure!(!client.declare_topic("orders", orders).await?, "it exists");
    let mut regions = TopicDeclaration::new(Routing::Headers);
    regions.internal = true;
    client.declare_topic("regions", regions).await?;
    for queue in ["orders", "europe", "rest"] {
        client.declare_queue(queue, QueueDeclaration::new()).await?;
    }
    let paid = DeclaredBinding::to_queue("orders", "orders").key("*.paid");
    let bindings = [
        paid.clone(),
        DeclaredBinding::to_queue("orders", "orders").key("7.#"),
        DeclaredBinding::to_topic("orders", "regions").key("*.*"),
        DeclaredBinding::to_topic("regions", "orders"),
        DeclaredBinding::to_queue("regions", "europe").argument("zone", 1_i64),
        DeclaredBinding::to_queue("amq.fanout", "rest"),
    ];
    for binding in bindings {
        ensure!(client.declare_binding(binding.clone()).await?, "{binding:?} is new");
        ensure!(!client.declare_binding(binding.clone()).await?, "{binding:?} exists");
    }
    let batch =
        vec![message("7.paid"), message("8.sent").header("zone", "1"), message("9.sent"), message("x")];
    let routed = client.publish_to_topic("orders", batch).await?;
    ensure!((routed.copies, routed.unrouted) == (3, 1), "{routed:?}");
    for (queue, body) in [("orders", "7.paid"), ("europe", "8.sent"), ("rest", "x")] {
        let stored = stored_bodies(client, queue).await?;
        ensure!(stored == [body], "{queue} has {stored:?}");
    }
    let refused = client.publish_to_topic("regions", vec![message("x")]).await;
    ensure!(refused.as_ref().is_err_and(|error| error.reason() == Reason::Reserved), "{refused:?}");
    ensure!(client.remove_binding(paid.clone()).await? && !client.remove_binding(paid).await?);
    ensure!(client.publish_to_topic("orders", vec![message("8.paid")]).await?.unrouted == 1);

    client.declare_topic("jobs", TopicDeclaration::new(Routing::Direct)).await?;
    ensure!(client.publish_to_topic("jobs", vec![message("y")]).await?.unrouted == 1);
    client.set_policy(Policy::new("keep", "^jobs$").set("alternate-exchange", "amq.fanout")).await?;
    ensure!(client.publish_to_topic("jobs", vec![message("y")]).await?.copies == 1, "the policy applies");
    client.delete_policy("keep").await?;
    ensure!(client.publish_to_topic("jobs", vec![message("y")]).await?.unrouted == 1, "the policy is gone");
    Ok(())
}

async fn native_calls_work_on_declared_topics(client: &Client) -> Result<()> {
    let implicit = client.get_topic("amq.direct").await?.declaration;
    ensure!(implicit == Some(TopicDeclaration::new(Routing::Direct)), "{implicit:?}");
    ensure!(client.bind("amq.direct", "rest", None).await?);
    ensure!(client.publish_to_topic("amq.direct", vec![message("any")]).await?.copies == 1);
    let mut brief = TopicDeclaration::new(Routing::Fanout);
    brief.auto_delete = true;
    client.declare_topic("brief", brief.clone()).await?;
    client.bind("brief", "rest", None).await?;
    let topics = client.list_topics().await?;
    ensure!(topics.iter().any(|topic| topic.declaration.as_ref() == Some(&brief)), "{topics:?}");
    client.unbind("brief", "rest", None).await?;
    ensure!(client.get_topic("brief").await.is_err_and(|error| error.reason() == Reason::TopicNotFound));
    Ok(())
}

async fn refusals(cluster: &Cluster, node: u64, client: &Client) -> Result<()> {
    let mut declarations = DeclarationsClient::new(cluster.channel(node)?);
    let durable = wire::TopicDeclaration { durable: true, ..wire::TopicDeclaration::default() };
    declarations.declare_topic(declare("amq.topic", Some(durable.clone()))).await?;
    let declared = [
        (declare("missing", None), "no exchange 'missing' in vhost '/'"),
        (
            declare("amq.mine", Some(durable.clone())),
            "exchange name 'amq.mine' contains reserved prefix 'amq.*'",
        ),
        (
            declare("jobs", Some(durable.clone())),
            "inequivalent arg 'type' for exchange 'jobs' in vhost '/': received 'topic' but current is 'direct'",
        ),
        (
            declare("orders", Some(durable)),
            "inequivalent arg 'alternate-exchange' for exchange 'orders' in vhost '/': received none but current is \
             the value 'amq.fanout' of type 'longstr'",
        ),
    ];
    for (request, text) in declared {
        let refused = declarations.declare_topic(request).await.err().context(text)?;
        ensure!(refused.message() == text, "{refused:?}");
    }
    let remove = |name: &str| RemoveTopicRequest { name: name.to_owned(), if_unused: true };
    let refused = declarations.remove_topic(remove("orders")).await.err().context("it has bindings")?;
    ensure!(refused.message() == "exchange 'orders' in vhost '/' in use", "{refused:?}");
    for was_there in [true, false] {
        ensure!(declarations.remove_topic(remove("jobs")).await?.into_inner().removed == was_there);
    }
    let bound = [
        (DeclaredBinding::to_queue("missing", "missing"), Reason::TopicNotFound),
        (DeclaredBinding::to_queue("orders", "regions"), Reason::QueueNotFound),
        (DeclaredBinding::to_topic("orders", "rest"), Reason::TopicNotFound),
        (DeclaredBinding::to_queue("regions", "rest").argument("x-match", "some"), Reason::InvalidSetting),
    ];
    for (binding, reason) in bound {
        let refused = client.declare_binding(binding.clone()).await;
        ensure!(refused.as_ref().is_err_and(|error| error.reason() == reason), "{binding:?}: {refused:?}");
        ensure!(!client.remove_binding(binding).await?, "there is nothing to remove");
    }
    Ok(())
}
