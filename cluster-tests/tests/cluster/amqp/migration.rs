//! Tests migration from RabbitMQ: importing its definitions, the management API, and native use of the same features.

use std::{path::PathBuf, process::Stdio, sync::LazyLock, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures::StreamExt as _;
use lapin::{
    BasicProperties, Channel,
    options::{
        BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicQosOptions, QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable},
};
use ring::digest::{self, Algorithm, SHA256, SHA512};
use serde_json::{Value, json};
use skein_client::{
    Client, CreateOptions, DeadLetterRoute, DeclaredBinding, Message, QueueDeclaration, QueueSettings,
    QueueUpdate, Reason, RedriveOptions, Role, Routing, TopicDeclaration,
};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    http::Caller,
    process::command_line_binary,
    scenario,
    security::{Security, basic},
    wait,
};
use tokio::{io::AsyncWriteExt as _, process::Command, task::JoinSet};

const LIMIT: Duration = Duration::from_secs(90);
const WAIT: Duration = Duration::from_secs(20);

/// Users with their passwords.
const APP: (&str, &str) = ("app", "geese");
const WATCHER: (&str, &str) = ("watcher", "swans");

/// The command line. Building it does not count towards a test's limit.
pub(super) static SKEIN: LazyLock<PathBuf> =
    LazyLock::new(|| command_line_binary().expect("the command line builds"));

#[tokio::test]
async fn imported_definitions_serve_amqp_clients_and_the_management_api() {
    LazyLock::force(&SKEIN);
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }.secured(), LIMIT, async |scenario| {
        let (cluster, admin) = (&scenario.cluster, scenario.client().await?);
        Box::pin(a_dry_run_foresees_the_import(cluster, &admin)).await.context("import")?;
        Box::pin(existing_users_are_unchanged(cluster, &admin)).await.context("second import")?;

        let follower = cluster.follower_of("jobs").await?;
        let (mut tunnels, connector) =
            (JoinSet::new(), cluster.security().context("it is secure")?.connector(None)?);
        let address = amqp::tls_tunnel(connector, cluster.amqp_address(follower)?, &mut tunnels).await?;
        let url = |password: &str| format!("amqp://app:{password}@{address}/shop");
        ensure!(amqp::connect_to(&url("wrong")).await.is_err(), "any password is accepted");
        let connection = amqp::connect_to(&url(APP.1)).await?;
        let (options, arguments) = (QueueDeclareOptions::durable(), FieldTable::default());
        let declared =
            connection.create_channel().await?.queue_declare("orders".into(), options, arguments).await;
        ensure!(
            declared.is_err_and(|error| error.to_string().contains("ACCESS")),
            "an empty pattern allows it"
        );

        // The policy limits the queue to three messages.
        let (channel, mut acks) = (amqp::confirming_channel(&connection).await?, Vec::new());
        for _ in 0..4 {
            acks.push(publish(&channel, "events", "order.placed", BasicProperties::default()).await?);
        }
        ensure!(acks == [true, true, true, false], "{acks:?}");
        channel.basic_qos(1, BasicQosOptions::default()).await?;
        let options = BasicConsumeOptions::default();
        let _consumer =
            channel.basic_consume("orders".into(), "".into(), options, FieldTable::default()).await?;
        Box::pin(a_follower_counts_and_lists(cluster, follower)).await.context("management API")?;
        Box::pin(users_see_only_permitted_resources(cluster, follower))
            .await
            .context("access to the management API")
    })
    .await;
}

#[tokio::test]
async fn an_imported_default_queue_type_serves_unchanged_applications() {
    LazyLock::force(&SKEIN);
    let setup = Setup { shards: 1, variables: Vec::new(), ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let queue =
            |name: &str, arguments: Value| json!({ "name": name, "vhost": "/", "arguments": arguments });
        let file = json!({
            "vhosts": [{ "name": "/", "metadata": { "default_queue_type": "quorum" } }],
            "queues": [
                queue("orders", json!({ "x-queue-type": "quorum" })),
                queue("untyped", json!({ "x-delivery-limit": 3 })),
                queue("bad", json!({ "x-queue-leader-locator": "nearest" })),
            ],
        });
        scenario.client().await?.declare_queue("older", QueueDeclaration::new()).await?;
        let foreseen = import(cluster, &file, true).await?;
        ensure!(foreseen == import(cluster, &file, false).await?, "{foreseen:?}");
        let created = ["created default queue type quorum", "created queue orders", "created queue untyped"];
        ensure!(foreseen.1[1..4] == created && foreseen.1[4] == "failed queue bad", "{foreseen:?}");

        let node_id = cluster.follower_of("orders").await?;
        let connection = amqp::connect(cluster, node_id).await?;
        let get = async |path: &str| anyhow::Ok(api(cluster, node_id, ("guest", "guest"), path).await?.1);
        let durable = QueueDeclareOptions::durable();
        for (name, options, expected) in [
            ("orders", durable, Ok("quorum")),
            ("new", durable, Ok("quorum")),
            ("transient", QueueDeclareOptions::default(), Ok("classic")),
            ("exclusive", QueueDeclareOptions { exclusive: true, ..durable }, Ok("classic")),
            ("auto-delete", QueueDeclareOptions { auto_delete: true, ..durable }, Ok("classic")),
            ("", durable, Err("server-named")),
            ("older", durable, Ok("classic")),
        ] {
            let channel = connection.create_channel().await?;
            match (channel.queue_declare(name.into(), options, FieldTable::default()).await, expected) {
                (Ok(_), Ok(kind)) => {
                    ensure!(get(&format!("queues/%2F/{name}")).await?["type"] == kind, "{name}");
                }
                (Err(error), Err(why)) => ensure!(error.to_string().contains(why), "{name}: {error}"),
                (declared, _) => anyhow::bail!("{name:?}: {declared:?}"),
            }
        }
        ensure!(get("vhosts").await?[0]["default_queue_type"] == "quorum");

        // The queue that is older than the default stays classic in a copy of the definitions.
        let (_, exported) = skein(cluster, &["definitions", "export"], "").await?;
        let older = &serde_json::from_str::<Value>(&exported)?["namespaces"]["default"]["queues"]["older"];
        ensure!(older["declared"]["arguments"]["x-queue-type"] == "classic", "{exported}");
        let (has_succeeded, said) =
            skein(cluster, &["namespace", "update", "default", "--default-queue-type", "classic"], "")
                .await?;
        ensure!(has_succeeded && get("vhosts/%2F").await?["default_queue_type"] == "classic", "{said}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn native_clients_use_what_amqp_has_brought() {
    LazyLock::force(&SKEIN);
    let settings = "[limits]\nmessage_bytes_max = 16777216\n".to_owned();
    let setup = Setup { shards: 1, settings, variables: Vec::new(), ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let cluster = &mut scenario.cluster;
        Box::pin(a_queue_and_a_topic_share_a_name(cluster, &client)).await.context("shared name")?;
        Box::pin(a_dead_letter_keeps_its_properties(cluster, &client)).await.context("redrive")?;
        Box::pin(a_native_server_answers_directly(cluster, &client)).await.context("direct reply")?;
        Box::pin(large_and_urgent_messages_reach_one_consumer(&client)).await.context("settings")?;

        let (survivor, path) = (cluster.follower_of("work").await?, "queues/%2F/work");
        ensure!(api(cluster, survivor, ("guest", "guest"), path).await?.0 == 200, "guest is refused");
        for node_id in cluster.node_ids().into_iter().filter(|node_id| *node_id != survivor) {
            cluster.kill(node_id)?;
        }
        let (status, body) = api(cluster, survivor, ("guest", "guest"), path).await?;
        ensure!(status == 503, "without a leader, nothing can be counted: {body}");
        Ok(())
    })
    .await;
}

fn definitions() -> Value {
    let hash = |algorithm: &'static Algorithm, password: &str| {
        let digest = digest::digest(algorithm, format!("salt{password}").as_bytes());
        BASE64_STANDARD.encode([&b"salt"[..], digest.as_ref()].concat())
    };
    json!({
        "vhosts": [{ "name": "/" }, { "name": "shop" }],
        "users": [
            { "name": "guest", "password_hash": hash(&SHA256, "guest"), "tags": ["administrator"] },
            { "name": APP.0, "password_hash": hash(&SHA256, APP.1), "tags": [] },
            { "name": WATCHER.0, "password_hash": hash(&SHA512, WATCHER.1), "tags": "monitoring",
              "hashing_algorithm": "rabbit_password_hashing_sha512" },
        ],
        "permissions": [{ "user": "app", "vhost": "shop", "configure": "", "write": "^events$", "read": "^ord" }],
        "parameters": [{ "component": "shovel", "name": "\u{1b}[2J", "vhost": "/", "value": {} }],
        "policies": [{
            "name": "short", "vhost": "shop", "pattern": "^orders$", "apply-to": "queues",
            "definition": { "max-length": 3, "overflow": "reject-publish" },
        }],
        "exchanges": [{ "name": "events", "vhost": "shop", "type": "topic" }],
        "queues": [
            { "name": "jobs", "vhost": "/" },
            { "name": "orders", "vhost": "shop", "arguments": { "x-queue-type": "classic" } },
            { "name": "secret", "vhost": "shop" },
            { "name": "bad", "vhost": "shop", "arguments": { "x-message-ttl": -1 } },
        ],
        "bindings": [
            { "vhost": "shop", "source": "events", "destination": "orders", "destination_type": "queue",
              "routing_key": "order.*" },
            { "vhost": "shop", "source": "events", "destination": "bad", "destination_type": "queue" },
        ],
    })
}

async fn a_dry_run_foresees_the_import(cluster: &Cluster, admin: &Client) -> Result<()> {
    let foreseen = import(cluster, &definitions(), true).await?;
    ensure!(admin.list_users().await?.len() == 1 && admin.list_namespaces().await?.len() == 1);
    ensure!(admin.list_queues().await?.is_empty(), "the dry run has created a queue");
    let (has_succeeded, outcomes) = import(cluster, &definitions(), false).await?;
    ensure!(foreseen == (has_succeeded, outcomes.clone()), "{foreseen:?}, and then {outcomes:?}");
    let others: Vec<_> = outcomes.iter().filter(|line| !line.starts_with("created")).collect();
    let expected = [
        "unchanged vhost /",
        "skipped user guest",
        "skipped shovel \u{1b}[2J",
        "failed queue bad",
        r#"failed binding "events" to queue "bad" with key """#,
    ];
    ensure!(!has_succeeded && others == expected, "{outcomes:?}");

    let (_, again) = import(cluster, &definitions(), false).await?;
    ensure!(
        again == outcomes.iter().map(|line| line.replace("created", "unchanged")).collect::<Vec<_>>(),
        "{again:?}"
    );
    let (_, text) =
        skein(cluster, &["import", "rabbitmq", "-", "--dry-run"], &definitions().to_string()).await?;
    ensure!(
        text.contains("would skip   shovel") && !text.contains('\u{1b}') && !text.contains("would create"),
        "{text}"
    );
    Ok(())
}

/// A later login checks that the password is unchanged.
async fn existing_users_are_unchanged(cluster: &Cluster, admin: &Client) -> Result<()> {
    let wider = json!({
        "users": [
            { "name": "app", "password": "wrong", "tags": "administrator" },
            { "name": "watcher", "password": "x", "tags": "monitoring" },
        ],
        "permissions": [{ "user": "app", "vhost": "shop", "configure": ".*", "write": ".*", "read": ".*" }],
    });
    let (has_succeeded, outcomes) = import(cluster, &wider, false).await?;
    let expected =
        ["unchanged vhost shop", "skipped user app", "unchanged user watcher", "skipped permission app"];
    ensure!(has_succeeded && outcomes == expected, "{outcomes:?}");
    let app = admin.get_user("app").await?;
    ensure!(app.role == Role::None && app.permissions[0].configure.is_empty(), "{app:?}");
    Ok(())
}

async fn a_follower_counts_and_lists(cluster: &Cluster, node_id: u64) -> Result<()> {
    let get = async |path: &str| {
        let (status, body) = api(cluster, node_id, WATCHER, path).await?;
        ensure!(status == 200, "{path}: {status} {body}");
        Ok(body)
    };
    let orders = wait::until("the consumer holds a message", WAIT, async || {
        let orders = get("queues/shop/orders").await?;
        ensure!(orders["messages_unacknowledged"] == 1, "{orders}");
        Ok(orders)
    });
    let orders = orders.await?;
    let seen = ["messages", "messages_ready", "consumers", "policy", "type", "vhost"].map(|key| &orders[key]);
    ensure!(json!(seen) == json!([3, 2, 1, "short", "classic", "shop"]), "{orders}");
    ensure!(
        orders["message_stats"]["publish"] == 3 && orders["message_stats"]["deliver_get"] == 1,
        "{orders}"
    );

    // The same request as KEDA's. The rates are measured since the first request.
    let path = "queues/%2F?page=1&use_regex=true&pagination=false&name=%5Ejo&page_size=100";
    ensure!(get(path).await?["items"][0]["messages"] == 0);
    let admin = cluster.admin_client().await?;
    admin.send("jobs", vec![Message::new("job"); 2]).await?;
    ensure!(admin.receive("jobs", "default", 1, WAIT).await?.len() == 1);
    let page = get(path).await?;
    let rate = |name: &str| page["items"][0]["message_stats"][name]["rate"].as_f64().unwrap_or_default();
    ensure!(page["page_count"] == 1 && page["items"][0]["messages"] == 2, "{page}");
    ensure!(
        rate("deliver_get_details") > 0.0 && rate("publish_details") > rate("deliver_get_details"),
        "{page}"
    );

    let overview = get("overview").await?;
    ensure!(
        overview["queue_totals"]["messages"] == 5 && overview["object_totals"]["queues"] == 3,
        "{overview}"
    );
    ensure!(column(&get("bindings/shop").await?, "routing_key") == ["orders", "secret", "order.*"]);
    ensure!(column(&get("exchanges/shop").await?, "name").contains(&"events"));
    ensure!(get("policies").await?[0]["definition"]["max-length"] == 3);
    ensure!(get("whoami").await? == json!({ "name": "watcher", "tags": ["monitoring"] }));
    ensure!(get("health/checks/alarms").await?["status"] == "ok");
    ensure!(get("aliveness-test/%2F").await?["status"] == "ok");
    Ok(())
}

async fn users_see_only_permitted_resources(cluster: &Cluster, node_id: u64) -> Result<()> {
    for (user, path, names) in [
        (WATCHER, "queues", &["jobs", "orders", "secret"][..]),
        (WATCHER, "vhosts", &["/", "shop"][..]),
        (APP, "queues", &["orders"][..]),
        (APP, "vhosts", &["shop"][..]),
    ] {
        let (_, listed) = api(cluster, node_id, user, path).await?;
        ensure!(column(&listed, "name") == names, "{} sees {listed}", user.0);
    }
    for (user, path, expected) in [
        (APP, "queues/shop/secret", 401),
        (APP, "queues/%2F", 401),
        (APP, "policies/%2F", 401),
        (("app", "wrong"), "whoami", 401),
        (("guest", "guest"), "whoami", 401),
        (WATCHER, "queues/shop/none", 404),
        (WATCHER, "queues/none", 404),
        (WATCHER, "aliveness-test/none", 404),
        (WATCHER, "none", 404),
    ] {
        let (status, body) = api(cluster, node_id, user, path).await?;
        ensure!(status == expected && body["error"].is_string(), "{path} as {}: {status} {body}", user.0);
    }
    ensure!(cluster.http_caller()?.get(cluster.http_address(node_id)?, "/api/queues").await?.0 == 401);
    Ok(())
}

async fn a_queue_and_a_topic_share_a_name(cluster: &Cluster, client: &Client) -> Result<()> {
    let run = async |line: &str| {
        let (has_succeeded, text) = skein(cluster, &line.split(' ').collect::<Vec<_>>(), "").await?;
        ensure!(has_succeeded, "{line}: {text}");
        Ok(text)
    };
    run(r#"policy set short ^copy$ {"max-length":7}"#).await?;
    run("queue declare shared").await?;
    run("queue declare copy --argument x-max-priority=5").await?;
    run("topic declare shared --type direct").await?;
    run("topic bind shared copy --key k").await?;
    run("publish shared older --key k").await?;
    run("publish shared routed --key k --to topic").await?;
    client.producer("shared").to_topic().build().await?.send(Message::new("routed").key("k")).await?.await?;
    let (shared, copy) = (client.get_queue("shared").await?, client.get_queue("copy").await?);
    ensure!((shared.groups[0].ready_count, copy.groups[0].ready_count) == (1, 2), "{shared:?} {copy:?}");
    ensure!((copy.settings.max_messages, copy.priority_max) == (Some(7), Some(5)), "{copy:?}");
    ensure!(copy.declaration == Some(QueueDeclaration::new().argument("x-max-priority", 5)), "{copy:?}");
    let shown = run("topic show shared").await?;
    ensure!(shown.contains("declared   direct") && shown.contains("copy   key \"k\""), "{shown}");
    ensure!(run("policy list").await?.contains("^copy$"));

    run("policy delete short").await?;
    run("topic unbind shared copy --key k").await?;
    ensure!(client.list_policies().await?.is_empty() && client.list_bindings(None).await?.is_empty());
    ensure!(client.discard_ready("copy").await? == 2);
    Ok(())
}

async fn a_dead_letter_keeps_its_properties(cluster: &Cluster, client: &Client) -> Result<()> {
    client.declare_topic("dead", TopicDeclaration::new(Routing::Fanout)).await?;
    client.declare_queue("morgue", QueueDeclaration::new()).await?;
    client.declare_binding(DeclaredBinding::to_queue("dead", "morgue")).await?;
    let options = CreateOptions::new().dead_letter_route(DeadLetterRoute::new("dead"));
    client.create_queue_with("work", QueueSettings::default(), options).await?;
    let connection = amqp::connect(cluster, 1).await?;
    let channel = amqp::confirming_channel(&connection).await?;
    let mut headers = FieldTable::default();
    headers.insert("n".into(), AMQPValue::LongLongInt(7));
    let properties = BasicProperties::default().with_headers(headers).with_app_id("shop".into());
    ensure!(publish(&channel, "", "work", properties).await?);

    let mut consumer = client.consumer("work", "default").build().await?;
    consumer.next().await.context("no delivery")??.reject().await?;
    consumer.close().await;
    let dead = client.receive("morgue", "default", 1, WAIT).await?.pop().context("no dead letter")?;
    let death = dead.provenance.deaths.first().context("it has not died")?;
    ensure!(
        [&death.queue, &death.reason, &dead.provenance.topic] == ["work", "rejected", "dead"],
        "{dead:?}"
    );

    ensure!(client.redrive("morgue", RedriveOptions::new(), |_| ()).await?.moved_count == 1);
    let producer = client.producer("work").build().await?;
    producer.republish(dead.message.clone(), &dead.provenance).await?.await?;
    producer.republish(dead.message.clone().header("n", "8"), &dead.provenance).await?.await?;
    for expected in [AMQPValue::LongLongInt(7), AMQPValue::LongLongInt(7), AMQPValue::LongString("8".into())]
    {
        let got =
            channel.basic_get("work".into(), BasicGetOptions { no_ack: true }).await?.context("too few")?;
        let headers = got.delivery.properties.headers().as_ref().context("no headers")?.inner();
        ensure!(headers.get("n") == Some(&expected) && !headers.contains_key("x-death"), "{headers:?}");
    }
    Ok(())
}

async fn a_native_server_answers_directly(cluster: &Cluster, client: &Client) -> Result<()> {
    client.declare_queue("echo", QueueDeclaration::new()).await?;
    let connection = amqp::connect(cluster, 2).await?;
    let channel = amqp::confirming_channel(&connection).await?;
    let (address, options) =
        ("amq.rabbitmq.reply-to", BasicConsumeOptions { no_ack: true, ..Default::default() });
    let mut replies =
        channel.basic_consume(address.into(), "".into(), options, FieldTable::default()).await?;
    ensure!(publish(&channel, "", "echo", BasicProperties::default().with_reply_to(address.into())).await?);
    let reply = tokio::select! {
        reply = replies.next() => reply.context("no reply")??,
        ended = client.serve("echo", |_| async { Ok(Message::new("answer")) }) => anyhow::bail!("{ended:?}"),
    };
    ensure!(reply.data == b"answer");
    Ok(())
}

async fn large_and_urgent_messages_reach_one_consumer(client: &Client) -> Result<()> {
    client.create_queue("large", QueueSettings::default()).await?;
    client.update_queue("large", QueueUpdate::new().priority_max(Some(200))).await?;
    let large = Message::new(vec![7; 9 << 20]);
    client.send("large", vec![large.clone()]).await?;
    let urgent = large.clone().priority(200);
    client.producer("large").build().await?.send(urgent.clone()).await?.await?;
    let mut consumer = client.consumer("large", "only").exclusive().build().await?;
    for expected in [urgent, large] {
        let delivery = consumer.next().await.context("no delivery")??;
        ensure!(delivery.message == expected, "another message came at offset {}", delivery.offset);
        delivery.ack().await?;
    }
    let refused = client.consumer("large", "only").build().await?.next().await.context("no refusal")?;
    ensure!(refused.is_err_and(|error| error.reason() == Reason::ConsumerExclusive));
    Ok(())
}

/// Returns whether the import has succeeded, and the outcome, kind and name of each definition.
pub(super) async fn import(
    cluster: &Cluster,
    definitions: &Value,
    is_dry_run: bool,
) -> Result<(bool, Vec<String>)> {
    // On a busy machine, creating a user can take longer than the default timeout.
    let arguments = ["import", "rabbitmq", "-", "--json", "--timeout=60s", "--dry-run"];
    let arguments = &arguments[..5 + usize::from(is_dry_run)];
    let (has_succeeded, text) = skein(cluster, arguments, &definitions.to_string()).await?;
    let steps = text.lines().filter(|line| !line.starts_with("skein: clients without credentials"));
    let values = steps.map(serde_json::from_str).collect::<Result<Vec<Value>, _>>().context(text.clone())?;
    let line = |value: &Value| {
        Some(format!(
            "{} {} {}",
            value["outcome"].as_str()?,
            value["kind"].as_str()?,
            value["name"].as_str()?
        ))
    };
    let lines: Vec<_> = values.iter().filter_map(line).collect();
    ensure!(!lines.is_empty(), "{text}");
    Ok((has_succeeded, lines))
}

/// Runs the command line as the administrator. Returns whether it succeeded, and its stdout and stderr.
pub(crate) async fn skein(cluster: &Cluster, arguments: &[&str], input: &str) -> Result<(bool, String)> {
    let mut command = Command::new(&*SKEIN);
    command.envs(cluster.security().into_iter().flat_map(Security::admin_variables));
    command.args(["--servers", &cluster.addresses().join(",")]).args(arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    child.stdin.take().context("it has an input")?.write_all(input.as_bytes()).await?;
    let output = child.wait_with_output().await?;
    Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

pub(super) async fn api(
    cluster: &Cluster,
    node_id: u64,
    (user, password): (&str, &str),
    path: &str,
) -> Result<(u16, Value)> {
    let caller = Caller { authorization: Some(basic(user, password)), ..cluster.http_caller()? };
    let (status, answer) = caller.get(cluster.http_address(node_id)?, &format!("/api/{path}")).await?;
    let (_, body) = answer.split_once("\r\n\r\n").context("no body")?;
    Ok((status, serde_json::from_str(body).with_context(|| answer.clone())?))
}

pub(super) fn column<'a>(items: &'a Value, key: &str) -> Vec<&'a str> {
    items.as_array().into_iter().flatten().filter_map(|item| item[key].as_str()).collect()
}

/// Returns whether the message was acked.
pub(super) async fn publish(
    channel: &Channel,
    exchange: &str,
    key: &str,
    properties: BasicProperties,
) -> Result<bool> {
    let options = BasicPublishOptions::default();
    Ok(channel
        .basic_publish(exchange.into(), key.into(), options, b"body", properties)
        .await?
        .await?
        .is_ack())
}
