//! Tests the commands that move messages: in pipes, under signals and without a quorum.

use std::{
    env,
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use skein_client::{Client, Message};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    process::command_line_binary,
    wait,
};
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, Command},
    time,
};

/// Timeout for a step whose speed is not under test.
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// Runs scripts in which `skein` talks to one cluster.
struct Shell {
    servers: String,
}

impl Shell {
    fn start(&self, script: &str) -> Result<Child> {
        let programs = command_line_binary()?.parent().context("no directory")?.to_owned();
        let path = env::var_os("PATH").unwrap_or_default();
        let path = env::join_paths([programs].into_iter().chain(env::split_paths(&path)))?;
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).env("PATH", path).env("SKEIN_SERVERS", &self.servers).kill_on_drop(true);
        Ok(shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
    }

    async fn run(&self, script: &str) -> Result<String> {
        let (code, stdout, stderr) = end_of(self.start(script)?).await?;
        ensure!(code == Some(0), "{script}: {stderr}");
        Ok(stdout)
    }
}

/// Returns the exit code, stdout and stderr.
async fn end_of(child: Child) -> Result<(Option<i32>, String, String)> {
    let Output { status, stdout, stderr } = time::timeout(STEP_LIMIT, child.wait_with_output()).await??;
    Ok((status.code(), String::from_utf8(stdout)?, String::from_utf8(stderr)?))
}

#[tokio::test]
async fn commands_say_what_became_of_each_message() -> Result<()> {
    let cluster = Cluster::start_with(&Setup { node_count: 1, ..Setup::patient() }).await?;
    let client = Client::connect(cluster.addresses()).await?;
    let shell = Shell { servers: cluster.addresses().join(",") };
    Box::pin(publishing_ends_while_stdin_is_open(&shell, &client)).await?;
    Box::pin(a_slow_reader_gets_each_message_once(&shell, &client)).await?;
    Box::pin(unwritten_messages_are_requeued(&shell, &client)).await?;
    Box::pin(bodies_and_answers_come_back_as_they_were(&shell, &client)).await?;

    shell.run("skein queue create once --partitions 2 --dedup-window 1m").await?;
    let said: Value = shell.run("seq 5 | skein --json pub once --message-id x").await?.parse()?;
    ensure!(said["published"] == 5 && said["discarded"] == 4, "{said}");

    let bench = "skein --json bench --queues 8 --producers 8 --consumers 8 --connection-per-client --size 1KiB \
                 --rate 200 --warmup 100ms --seconds 1";
    let figures: Value = shell.run(bench).await?.parse()?;
    ensure!(figures["lost"] == 0 && figures["confirmed_per_s"].as_f64() > Some(0.0), "{figures}");
    ensure!(client.list_queues_with_prefix("bench-").await?.is_empty());
    Ok(())
}

async fn publishing_ends_while_stdin_is_open(shell: &Shell, client: &Client) -> Result<()> {
    shell.run("skein queue create short --max-messages 1; skein queue create long").await?;
    let mut child = shell.start("exec skein publish short --format json")?;
    let mut stdin = child.stdin.take().context("no stdin")?;
    stdin.write_all(b"{\"body\":1}\n\n{\"body\":2}\n").await?;
    let (code, _, stderr) = end_of(child).await?;
    ensure!(code == Some(1) && stderr.contains("line 3") && stderr.contains("QUEUE_FULL"), "{stderr}");

    let mut child = shell.start("exec skein publish long")?;
    let mut stdin = child.stdin.take().context("no stdin")?;
    stdin.write_all(b"a\nb\n").await?;
    wait::until("two messages", STEP_LIMIT, async || {
        ensure!(client.get_queue("long").await?.message_count == 2);
        Ok(())
    })
    .await?;
    let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)).context("no process id")?;
    kill_process(pid, Signal::INT)?;
    let (code, _, stderr) = end_of(child).await?;
    ensure!(code == Some(130) && stderr.contains("go on from line 3"), "{code:?}: {stderr}");
    Ok(())
}

async fn a_slow_reader_gets_each_message_once(shell: &Shell, client: &Client) -> Result<()> {
    shell.run("skein queue create slow --lease 1s; seq -f %01000g 300 | skein publish slow").await?;
    let child = shell.start("exec skein consume slow --count 300")?;
    // Its output is not read until a lease that began after its own has expired.
    wait::until("the leases", STEP_LIMIT, async || {
        ensure!(client.get_group("slow", "default").await?.leased_count == 300);
        Ok(())
    })
    .await?;
    for attempt in [1, 2] {
        let received = client.receive("slow", "clock", 1_000, STEP_LIMIT).await?;
        ensure!(received.first().is_some_and(|first| first.attempt == attempt), "no attempt {attempt}");
    }
    let (code, stdout, stderr) = end_of(child).await?;
    ensure!(code == Some(0) && stdout.lines().count() == 300, "{stderr}");
    ensure!(client.get_group("slow", "default").await?.unacked_count == 0);
    Ok(())
}

async fn unwritten_messages_are_requeued(shell: &Shell, client: &Client) -> Result<()> {
    shell.run("skein queue create cut --lease 1h; seq -f %01000g 500 | skein publish cut").await?;
    for (group, options) in [("counted", "--count 500"), ("streamed", "")] {
        let script = format!("skein consume cut --group {group} {options} | head -1");
        shell.run(&format!("skein group create cut spare-{group}")).await?;
        let (_, _, stderr) = end_of(shell.start(&script)?).await?;
        ensure!(stderr.contains(&format!("creating the group \"{group}\" beside")), "{stderr}");
        wait::until("the unwritten messages", STEP_LIMIT, async || {
            let found = client.get_group("cut", group).await?;
            let acked = format!("reading; {} message", 500 - found.unacked_count);
            ensure!(found.leased_count == 0 && stderr.contains(&acked), "{found:?}: {stderr}");
            Ok(())
        })
        .await?;
        let again = client.receive("cut", group, 500, STEP_LIMIT).await?;
        let spent_count = again.iter().filter(|received| received.attempt > 1).count();
        ensure!(!again.is_empty() && spent_count <= 1, "{group}: {spent_count} have spent an attempt");
    }
    Ok(())
}

async fn bodies_and_answers_come_back_as_they_were(shell: &Shell, client: &Client) -> Result<()> {
    shell
        .run(r"skein queue create echo; printf 'a\0\r\nb' | skein publish echo --format whole --file -")
        .await?;
    ensure!(
        shell.run("skein browse echo --raw; skein consume echo --group server --raw").await?
            == "a\0\r\nba\0\r\nb"
    );
    let serving = client.serve("echo", |request: Message| async move {
        Ok(Message::new(request.body).headers(request.headers))
    });
    let answer: Value = tokio::select! {
        served = serving => anyhow::bail!("the server has ended: {served:?}"),
        answer = shell.run("skein request echo geese -H 'a: b' --json --timeout 30s") => answer?.parse()?,
    };
    ensure!(
        answer["body"] == "geese" && answer["headers"]["a"] == "b" && answer.get("offset").is_none(),
        "{answer}"
    );
    ensure!(client.list_queues_with_prefix("reply.").await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn without_a_quorum_a_message_is_known_not_to_be_stored() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    Shell { servers: cluster.addresses().join(",") }.run("skein queue create orders").await?;
    let survivor = cluster.follower_of("orders").await?;
    let shell = Shell { servers: cluster.grpc_address(survivor)?.to_string() };
    let leader = cluster.leader_of("orders").await?;
    // The leader is killed last, so that the survivor is never elected.
    for node in
        cluster.node_ids().into_iter().filter(|node| ![survivor, leader].contains(node)).chain([leader])
    {
        cluster.kill(node)?;
    }
    let (code, _, stderr) = end_of(shell.start("skein publish orders geese --timeout 5s")?).await?;
    ensure!(code == Some(1) && stderr.contains("NO_LEADER") && !stderr.contains("unknown"), "{stderr}");
    Ok(())
}
