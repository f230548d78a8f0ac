//! Tests `skein push` against a node and an endpoint on loopback.

use std::{future, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use axum::{
    Router,
    http::{HeaderMap, StatusCode},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::hmac;
use rustix::process::{Pid, Signal, kill_process};
use skein_client::{Client, Group, Message, QueueSettings};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    process::command_line_binary,
    wait,
};
use skein_proto::dead_letter::HEADER_ERROR;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::TcpSocket,
    process::{Child, Command},
    sync::{mpsc, oneshot},
    task::JoinSet,
    time,
};

/// Timeout for a step whose speed is not under test.
const STEP_LIMIT: Duration = Duration::from_secs(60);

const KEY: [u8; 32] = [7; 32];

/// A node with the queue `orders`, whose messages have one attempt, and the URL to push them to.
struct Shop {
    cluster: Cluster,
    client: Client,
    url: String,
}

/// An endpoint whose requests the test answers one by one.
struct Endpoint {
    posts: mpsc::UnboundedReceiver<Post>,
    _serving: JoinSet<std::io::Result<()>>,
}

struct Post {
    headers: HeaderMap,
    body: String,
    response: oneshot::Sender<(StatusCode, String)>,
}

#[tokio::test]
async fn a_request_is_a_signed_event_and_its_answer_settles_the_message() -> Result<()> {
    let (shop, socket) = Shop::start().await?;
    let mut endpoint = Endpoint::listen(socket)?;
    let headers = [("traceparent", "00-4bf9-00f0-01"), ("region", "eu"), ("note", "two\nlines")];
    let order = Message::new("two geese").key("Zoë 7").content_type("text/plain").headers(headers);
    shop.client.send("orders", vec![order, "ducks".into(), "swans".into()]).await?;
    let _push = shop.push("--concurrency 1 --reject-on 404")?;

    let post = endpoint.next().await?;
    for (name, value) in [
        ("ce-source", "/queues/orders"),
        ("ce-id", post.header("webhook-id")),
        ("ce-partitionkey", "Zo%C3%AB%207"),
        ("content-type", "text/plain"),
        ("traceparent", "00-4bf9-00f0-01"),
        ("skein-header-region", "eu"),
        ("skein-header-note", ""),
    ] {
        assert_eq!(post.header(name), value, "{name}");
    }
    assert_eq!(post.body, "two geese");
    let signed = format!("{}.{}.two geese", post.header("webhook-id"), post.header("webhook-timestamp"));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &KEY), signed.as_bytes());
    assert_eq!(post.header("webhook-signature"), format!("v1,{}", STANDARD.encode(tag)));
    post.answer(200, &"long".repeat(100_000))?;

    endpoint.next().await?.answer(500, "no such customer\n")?;
    shop.expect_dead_letter("ducks", "HTTP 500: no such customer").await?;
    endpoint.next().await?.answer(404, "")?;
    shop.expect_dead_letter("swans", "HTTP 404").await?;
    shop.wait_for(|group| group.unacked_count == 0).await
}

#[tokio::test]
async fn an_outage_costs_no_attempt_even_across_a_restart() -> Result<()> {
    let (shop, socket) = Shop::start().await?;
    let statuses = [301, 401, 403, 404, 405, 429, 502, 503];
    shop.client.send("orders", vec![Message::new("geese"); statuses.len()]).await?;
    let mut push = shop.push("")?;
    expect_note(&mut push, "cannot connect").await?;
    terminate(&push)?;
    expect_success(push).await?;

    let mut endpoint = Endpoint::listen(socket)?;
    let _push = shop.push("--concurrency 1")?;
    for status in statuses {
        let post = endpoint.next().await?;
        let id = post.header("webhook-id").to_owned();
        post.answer(status, "")?;
        let again = endpoint.next().await?;
        assert_eq!((again.header("webhook-id"), again.header("ce-attempt")), (id.as_str(), "1"), "{status}");
        again.answer(204, "")?;
    }
    shop.wait_for(|group| group.unacked_count == 0 && group.dead_lettered_count == 0).await
}

#[tokio::test]
async fn a_message_that_breaks_a_working_endpoint_becomes_a_dead_letter() -> Result<()> {
    let (shop, socket) = Shop::start().await?;
    let mut endpoint = Endpoint::listen(socket)?;
    shop.client.send("orders", vec!["poison".into()]).await?;
    let mut push = shop.push("")?;
    endpoint.next().await?.answer(502, "")?;
    expect_note(&mut push, "HTTP 502").await?;
    shop.client.send("orders", vec!["geese".into()]).await?;
    let mut post = endpoint.next().await?;
    while post.body == "poison" {
        post.answer(502, "")?;
        post = endpoint.next().await?;
    }
    post.answer(200, "")?;
    endpoint.next().await?.answer(502, "again")?;
    shop.expect_dead_letter("poison", "HTTP 502: again").await
}

#[tokio::test]
async fn a_stop_lets_requests_finish_and_timeouts_end_them() -> Result<()> {
    let (shop, socket) = Shop::start().await?;
    let mut endpoint = Endpoint::listen(socket)?;
    shop.client.send("orders", vec!["geese".into(), "ducks".into(), "swans".into()]).await?;
    let push = shop.push("--concurrency 1 --stop-timeout 1h --request-timeout 1h")?;
    let running = endpoint.next().await?;
    terminate(&push)?;
    shop.wait_for(|group| group.consumer_count == 0).await?;
    running.answer(200, "")?;
    expect_success(push).await?;
    shop.wait_for(|group| group.unacked_count == 2 && group.dead_lettered_count == 0).await?;

    let mut push = shop.push("--concurrency 1 --stop-timeout 10ms")?;
    assert_eq!(endpoint.next().await?.body, "ducks");
    terminate(&push)?;
    expect_note(&mut push, "has cut off 1 of the requests").await?;
    expect_success(push).await?;
    assert_eq!(shop.dead_letter().await?.body, "ducks");

    let _push = shop.push("--request-timeout 100ms")?;
    shop.expect_dead_letter("swans", "there is no answer within 100ms").await
}

impl Shop {
    /// Also returns the URL's socket, which refuses connections until it listens.
    async fn start() -> Result<(Self, TcpSocket)> {
        let cluster = Box::pin(Cluster::start_with(&Setup { node_count: 1, ..Setup::patient() })).await?;
        let client = Client::connect(cluster.addresses()).await?;
        client.create_queue("dead", QueueSettings::default()).await?;
        let dead_letter_queue = Some("dead".to_owned());
        let settings =
            QueueSettings { max_deliveries: Some(1), dead_letter_queue, ..QueueSettings::default() };
        client.create_queue("orders", settings).await?;
        let socket = TcpSocket::new_v4()?;
        socket.bind("127.0.0.1:0".parse()?)?;
        let url = format!("http://{}/orders", socket.local_addr()?);
        Ok((Self { cluster, client, url }, socket))
    }

    fn push(&self, options: &str) -> Result<Child> {
        let mut command = Command::new(command_line_binary()?);
        command
            .args(["push", "orders", "--group", "mail", "--to"])
            .arg(&self.url)
            .args(options.split_whitespace());
        command.env("SKEIN_SERVERS", self.cluster.addresses().join(","));
        command.env("SKEIN_PUSH_SECRET", STANDARD.encode(KEY));
        Ok(command.stderr(Stdio::piped()).kill_on_drop(true).spawn()?)
    }

    async fn wait_for(&self, condition: fn(&Group) -> bool) -> Result<()> {
        wait::until("the group's state", STEP_LIMIT, async || {
            let group = self.client.get_group("orders", "mail").await?;
            ensure!(condition(&group), "{group:?}");
            Ok(())
        })
        .await
    }

    async fn expect_dead_letter(&self, body: &str, error: &str) -> Result<()> {
        let letter = self.dead_letter().await?;
        assert_eq!(letter.body, body);
        assert_eq!(letter.headers[HEADER_ERROR], error);
        Ok(())
    }

    async fn dead_letter(&self) -> Result<Message> {
        let mut letters = self.client.consumer("dead", "test").build().await?;
        let letter = time::timeout(STEP_LIMIT, letters.next()).await?.context("the consumer has ended")??;
        letter.ack().await?;
        letters.close().await;
        Ok(letter.message)
    }
}

impl Endpoint {
    fn listen(socket: TcpSocket) -> Result<Self> {
        let (sender, posts) = mpsc::unbounded_channel();
        let handler = move |headers: HeaderMap, body: String| {
            let (response, answered) = oneshot::channel();
            let _ = sender.send(Post { headers, body, response });
            async move {
                match answered.await {
                    Ok(answer) => answer,
                    Err(_) => future::pending().await,
                }
            }
        };
        let routes: Router = Router::new().route("/orders", axum::routing::post(handler));
        let mut serving = JoinSet::new();
        serving.spawn(axum::serve(socket.listen(128)?, routes).into_future());
        Ok(Self { posts, _serving: serving })
    }

    async fn next(&mut self) -> Result<Post> {
        time::timeout(STEP_LIMIT, self.posts.recv()).await.ok().flatten().context("no request has come")
    }
}

impl Post {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    fn answer(self, status: u16, body: &str) -> Result<()> {
        let sent = self.response.send((StatusCode::from_u16(status)?, body.to_owned()));
        sent.ok().context("the request was abandoned")
    }
}

async fn expect_note(push: &mut Child, note: &str) -> Result<()> {
    let mut lines = BufReader::new(push.stderr.as_mut().context("no stderr")?).lines();
    let deadline = time::Instant::now() + STEP_LIMIT;
    while let Some(line) = time::timeout_at(deadline, lines.next_line()).await?? {
        if line.contains(note) {
            return Ok(());
        }
    }
    bail!("the command has ended without saying {note:?}")
}

fn terminate(push: &Child) -> Result<()> {
    let id = push.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    Ok(kill_process(id.context("the command has ended")?, Signal::TERM)?)
}

async fn expect_success(push: Child) -> Result<()> {
    let output = time::timeout(STEP_LIMIT, push.wait_with_output()).await??;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
