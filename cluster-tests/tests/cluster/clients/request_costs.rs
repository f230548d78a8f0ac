//! Tests that the largest form of every request of every protocol leaves a node ready, and within its memory.
//!
//! The node has 1 GiB. Requests are sent sixteen at a time, as a user with all rights and as one with none.
//!
//! The requests are made from the tables of calls, so a new call is covered without a change here. Sixteen copies of
//! one request are sent only for the costliest. With `SKEIN_SWEEP_CASES=all` they are sent for all, and nested parts
//! are as large as the others.

mod amqp;
mod cgroup;
mod grpc;
mod http;
mod kafka;
mod management;
mod shape;

use std::{convert::Infallible, env, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future;
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    scenario,
};
use skein_proto::broker::{CreateUserRequest, Permission, Role, access_client::AccessClient};
use tokio::time;

use self::cgroup::Cgroup;

/// The node's memory. Its budgets take half of it.
const MEMORY_BYTES: u64 = 1 << 30;

const AT_ONCE: usize = 16;

/// A probe is answered within this time, also on a machine that is busy with other tests.
const PROBE_LIMIT: Duration = Duration::from_secs(15);

/// The longest error, with the headers around it.
const ERROR_BYTES_MAX: usize = 8 << 10;

/// A user with the role admin, one whose permission matches nothing, and one whose permission matches only [`KNOWN`].
const ADMIN: &str = "root";
const NOBODY: &str = "nobody";
const LIMITED: &str = "limited";
const PASSWORD: &str = "a password for all";

/// The name of a queue, a user and a namespace that exist, and that of a topic.
const KNOWN: &str = "known";
const KNOWN_TOPIC: &str = "events";

/// A request, whose body is built only when it is sent.
struct Case {
    name: String,
    /// The method and the path, where the protocol has them.
    target: String,
    body: Box<dyn Fn() -> Bytes>,
}

/// Sends a request as a user, and returns the size of the response.
trait Sender: AsyncFn(&Cluster, &Case, Bytes, &'static str) -> Result<usize> {}
impl<T: AsyncFn(&Cluster, &Case, Bytes, &'static str) -> Result<usize>> Sender for T {}

#[tokio::test]
async fn no_kafka_request_takes_a_node_down() {
    on_capped_node(async |cluster| {
        let cases = kafka::cases(cluster).await?;
        let sizes = sweep(cluster, &cases, kafka::send).await?;
        for (case, _) in
            cases.iter().zip(sizes).filter(|(case, (_, answer))| *answer == 0 && kafka::is_served(case))
        {
            let alone = wave(cluster, &[case], &[ADMIN], &kafka::send).await?;
            ensure!(alone[0].1 > 0, "{} is not answered even alone", case.name);
        }
        // These requests need a permission on the group, and then one on each topic.
        let of_shares: Vec<_> = cases.iter().filter(|case| case.name.contains("ShareGroupOffsets")).collect();
        wave(cluster, &of_shares, &[LIMITED], &kafka::send).await?;
        kafka::check_closings(cluster)?;
        check_budgets(cluster)
    })
    .await;
}

#[tokio::test]
async fn no_grpc_or_amqp_request_takes_a_node_down() {
    on_capped_node(async |cluster| {
        grpc::check_refusal_in_stream(cluster).await?;
        sweep(cluster, &amqp::cases()?, amqp::send).await?;
        check_budgets(cluster)?;
        // The flow-control windows of HTTP/2 are outside of the budgets.
        sweep(cluster, &grpc::cases()?, grpc::send).await.map(drop)
    })
    .await;
}

#[tokio::test]
async fn no_http_request_takes_a_node_down() {
    on_capped_node(async |cluster| {
        management::check_filters(cluster).await?;
        sweep(cluster, &management::cases()?, http::send).await?;
        sweep(cluster, &http::cases(cluster).await?, http::send).await?;
        check_budgets(cluster)
    })
    .await;
}

fn is_long_form() -> bool {
    env::var("SKEIN_SWEEP_CASES").is_ok_and(|cases| cases == "all")
}

/// Runs a test against a node with one thread, as the Helm chart gives it, and probes the node meanwhile.
async fn on_capped_node(test: impl AsyncFnOnce(&Cluster) -> Result<()>) {
    let cgroup = Cgroup::create(MEMORY_BYTES);
    let memory = if cgroup.is_some() { String::new() } else { format!("memory_bytes = {MEMORY_BYTES}\n") };
    let settings = format!("[http]\napi = true\n[runtime]\nthreads = 1\ndefer_teardown = false\n{memory}");
    let setup = Setup { node_count: 1, shards: 2, settings, variables: Vec::new(), ..Setup::default() };
    let limit = Duration::from_mins(if is_long_form() { 55 } else { 5 });
    scenario::run_with(&setup, limit, async |scenario| {
        if let Some(cgroup) = &cgroup {
            cgroup.restart_within(&mut scenario.cluster).await?;
        }
        let cluster = &scenario.cluster;
        create_users(cluster).await?;
        create_known(cluster).await?;
        tokio::select! {
            ended = Box::pin(test(cluster)) => ended,
            Err(error) = probe(cluster) => Err(error.context("the node is not ready")),
        }
    })
    .await;
}

async fn probe(cluster: &Cluster) -> Result<Infallible> {
    loop {
        let answer = time::timeout(PROBE_LIMIT, http::call(cluster, "GET /readyz", b"", NOBODY)).await;
        let (status, why) = answer.context("no answer")??;
        ensure!(status == 200, "{why}");
        time::sleep(Duration::from_millis(50)).await;
    }
}

/// Sends each request as both users. Then sends sixteen copies of the largest request, and of the one with the largest
/// response. Returns the sizes as [`wave`] does.
async fn sweep(cluster: &Cluster, cases: &[Case], send: impl Sender) -> Result<Vec<(usize, usize)>> {
    let mut sizes = Vec::new();
    for some in cases.chunks(AT_ONCE / 2) {
        sizes.extend(wave(cluster, &Vec::from_iter(some), &[ADMIN, NOBODY], &send).await?);
    }
    let largest = |size: fn(&(usize, usize)) -> usize| (0..sizes.len()).max_by_key(|at| size(&sizes[*at]));
    let costliest = [largest(|(request, _)| *request), largest(|(_, answer)| *answer)];
    for (_, case) in
        cases.iter().enumerate().filter(|(at, _)| is_long_form() || costliest.contains(&Some(*at)))
    {
        for user in [ADMIN, NOBODY] {
            wave(cluster, &[case], &[user; AT_ONCE], &send).await?;
        }
    }
    Ok(sizes)
}

/// Sends each request as each user, all at once. Returns the size of each request, and of its largest response.
async fn wave(
    cluster: &Cluster,
    cases: &[&Case],
    users: &[&'static str],
    send: &impl Sender,
) -> Result<Vec<(usize, usize)>> {
    create_known(cluster).await?;
    let sending = cases.iter().map(async |case| {
        let body = (case.body)();
        let answers = future::try_join_all(users.iter().map(|user| send(cluster, case, body.clone(), user)));
        let answers = answers.await.with_context(|| case.name.clone())?;
        anyhow::Ok((body.len(), answers.into_iter().max().unwrap_or_default()))
    });
    let sizes = future::try_join_all(sending).await;
    let names: Vec<_> = cases.iter().map(|case| &case.name).collect();
    let peak = peak_bytes(cluster).with_context(|| format!("the node has ended during {names:?}"))?;
    ensure!(peak < MEMORY_BYTES, "the node has taken {} MiB for {names:?}", peak >> 20);
    sizes
}

/// Checks that the peak memory of the whole node is within the sum of its budgets.
fn check_budgets(cluster: &Cluster) -> Result<()> {
    let peak = peak_bytes(cluster)?;
    ensure!(peak <= MEMORY_BYTES / 2, "the node has taken {} MiB", peak >> 20);
    Ok(())
}

fn peak_bytes(cluster: &Cluster) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.process(1)?.id()))?;
    let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).context("no VmHWM")?;
    Ok(kib.parse::<u64>()? << 10)
}

async fn create_users(cluster: &Cluster) -> Result<()> {
    for (user, pattern) in [(NOBODY, "nothing"), (LIMITED, KNOWN)] {
        let (namespace, consume) = ("default".to_owned(), vec![pattern.to_owned()]);
        cluster
            .create_user(user, PASSWORD, &[Permission { namespace, consume, ..Permission::default() }])
            .await?;
    }
    let (name, password) = (ADMIN.to_owned(), PASSWORD.to_owned());
    let admin =
        CreateUserRequest { name, password, role: Role::Admin.into(), ..CreateUserRequest::default() };
    AccessClient::new(cluster.admin_channel(1)?).create_user(admin).await?;
    // Only the first login of each has to hash the password.
    for user in [ADMIN, NOBODY, LIMITED] {
        http::call(cluster, "GET /api/whoami", b"", user).await?;
    }
    Ok(())
}

/// Creates the objects that requests name, since earlier requests may have deleted them.
async fn create_known(cluster: &Cluster) -> Result<()> {
    let mut objects = vec![
        (format!("vhosts/{KNOWN}"), "{}"),
        (format!("users/{KNOWN}"), r#"{"password_hash": "", "tags": ""}"#),
    ];
    for vhost in ["%2F", KNOWN] {
        objects.push((format!("queues/{vhost}/{KNOWN}"), r#"{"durable": true}"#));
        objects.push((format!("exchanges/{vhost}/{KNOWN_TOPIC}"), r#"{"type": "topic", "durable": true}"#));
    }
    for (path, body) in objects {
        if http::call(cluster, &format!("GET /api/{path}"), b"", ADMIN).await?.0 == 404 {
            // A request may also have given the name to something else.
            http::call(cluster, &format!("PUT /api/{path}"), body.as_bytes(), ADMIN).await?;
        }
    }
    Ok(())
}

/// Returns the name of an existing object for a field or a parameter that takes a name.
fn known(field: &str) -> Option<&'static str> {
    match field {
        "name" | "queue" | "group" | "user" | "destination" => Some(KNOWN),
        "topic" | "source" | "exchange" | "from" => Some(KNOWN_TOPIC),
        "namespace" => Some("default"),
        _ => None,
    }
}
