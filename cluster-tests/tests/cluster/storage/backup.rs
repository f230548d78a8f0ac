//! Tests backups from end to end: of a running cluster and of one stopped node, restored into clusters of other sizes.

use std::{env, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_client::{BackupFile, BackupProgress, BackupWriter, Client, Message};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    fixture,
    kafka::{
        self,
        messages::{
            GroupId, OffsetCommitRequest,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        },
    },
    process::Programs,
    wait,
};
use skein_proto::limits::{LARGE_BODY_BYTES_MAX, LARGE_MESSAGE_BYTES_MAX};
use tempfile::TempDir;
use tokio::{process::Command, sync::Notify, time};

/// Limit for one command, or one wait.
const LIMIT: Duration = Duration::from_secs(45);

/// With this environment variable, the backup of [`FILL`] is saved in `fixtures/`, under the name that is its value.
const RECORD_VARIABLE: &str = "SKEIN_RECORD_BACKUP";

/// Nothing here expires, so that a recorded backup stays valid.
const FILL: &str = r#"
skein queue create dead
skein queue create orders --max-deliveries 3 --dead-letter-queue dead
skein group create orders mail && skein group create orders audit
skein group create orders europe --filter 'header.region = eu'
seq 1 4 | skein publish orders --header region=eu
seq 5 6 | skein publish orders --header region=us --key customer-7
skein consume orders --group mail --count 2
skein consume orders --group mail --count 1 --settle reject
skein consume dead --count 1 --settle nack
skein queue create clicks --partitions 3 --order-by-key
for key in a b c d; do skein publish clicks $key --key $key; done
skein topic create events && skein topic bind events clicks --filter 'key ~ click.*'
skein queue create once --dedup-window 1h && skein publish once first --message-id id-1
skein queue create history --retention limits --max-messages 3 && for n in 1 2 3 4 5; do skein publish history $n; done
skein namespace create shop
echo geese | skein user create billing --password-stdin
skein permission set billing --namespace shop --configure '*' --publish '*' --consume '*'
skein queue create 'größe' --namespace shop && skein publish 'größe' 'two geese' --namespace shop
"#;

/// Commands for a cluster that was restored from [`FILL`], and the words that they print.
const CHECKS: [(&str, &str); 9] = [
    ("skein consume orders --group mail --count 3", "4 5 6"),
    ("skein consume orders --group europe --count 4", "1 2 3 4"),
    ("skein publish orders 7 >&2 && skein consume orders --group audit --count 7", "1 2 3 4 5 6 7"),
    (r#"skein --json browse dead | grep -o '"body":"[^"]*"'"#, r#""body":"3""#),
    ("skein publish events e --key click.1 >&2 && skein browse clicks | sort", "a b c d e"),
    ("skein publish once again --message-id id-1 >&2; skein browse once", "first"),
    ("skein publish history 6 >&2 && skein browse history --from 3", "4 5 6"),
    ("SKEIN_USER=billing SKEIN_PASSWORD=geese skein browse größe --namespace shop", "two geese"),
    ("SKEIN_USER=billing SKEIN_PASSWORD=geese skein backup x 2>&1 | grep -c administrator", "1"),
];

/// Prints all messages with their offsets, times and properties.
const MESSAGES: &str =
    "for queue in orders dead clicks once history later; do skein --json browse $queue | sort; done";

/// The result of [`commit_kafka_offsets`]: the one in `history` is lowered to its end.
const KAFKA_OFFSETS: (&str, &str) =
    (r#"skein --json kafka-group show readers | grep -o 'committed_offset":[0-9]*' | cut -d: -f2"#, "5 2");

/// Runs commands in a directory of its own.
pub(crate) struct Shell(pub TempDir);

impl Shell {
    /// Runs a script, with `skein` pointed at the cluster and on the clock of its first node. Returns what it prints.
    pub(crate) async fn run(&self, cluster: &Cluster, script: &str) -> Result<String> {
        let Programs { node, command_line } = Programs::of_this_build()?;
        let folders =
            [node, command_line].into_iter().filter_map(|program| Some(program.parent()?.to_owned()));
        let path = env::var_os("PATH").unwrap_or_default();
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(self.0.path()).kill_on_drop(true);
        shell.env("PATH", env::join_paths(folders.chain(env::split_paths(&path)))?);
        shell.env("SKEIN_SERVERS", cluster.addresses().join(","));
        shell.envs(cluster.security().into_iter().flat_map(|security| security.admin_variables()));
        if let Ok(machine) = cluster.machine(1) {
            machine.run(shell.as_std_mut());
        }
        let output = time::timeout(LIMIT, shell.output()).await.with_context(|| format!("`{script}`"))??;
        let said = String::from_utf8_lossy(&output.stderr);
        // The summary of a test run has only the first lines.
        let last = said.lines().last().unwrap_or_default();
        ensure!(output.status.success(), "{last}\n`{script}` says: {said}\n{}", cluster.log_tails());
        Ok(String::from_utf8(output.stdout)?)
    }

    pub(crate) async fn json(&self, cluster: &Cluster, script: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(cluster, script).await?)?)
    }

    pub(crate) async fn expect(&self, cluster: &Cluster, checks: &[(&str, &str)]) -> Result<()> {
        for (script, words) in checks {
            let printed = self.run(cluster, script).await?;
            ensure!(printed.split_whitespace().eq(words.split_whitespace()), "`{script}` prints {printed}");
        }
        Ok(())
    }

    pub(crate) async fn refused(&self, cluster: &Cluster, command: &str, why: &str) -> Result<()> {
        let said = self.run(cluster, &format!("! {command} 2>&1")).await?;
        ensure!(said.contains(why), "`{command}` says {said}");
        Ok(())
    }
}

async fn start(node_count: u64, shards: u32) -> Result<Cluster> {
    Cluster::start_with(&Setup { node_count, shards, ..Setup::default() }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_outlives_a_leader_and_restores_into_other_clusters() -> Result<()> {
    let shell = Shell(tempfile::tempdir()?);
    let settings = format!("[limits]\nmessage_bytes_max = {LARGE_MESSAGE_BYTES_MAX}\n");
    let mut source =
        Cluster::start_with(&Setup { shards: 3, settings, variables: Vec::new(), ..Setup::default() })
            .await?;
    Box::pin(fill_and_check_files(&shell, &source)).await?;
    shell
        .run(&source, "skein queue create later && skein publish later soon --delay 1d --priority 7")
        .await?;
    Box::pin(commit_kafka_offsets(&source)).await?;
    let messages = shell.run(&source, MESSAGES).await?;
    Box::pin(back_up_while_the_leader_dies(&shell, &mut source)).await?;

    // Two nodes are left, so both have everything that is confirmed from now on.
    shell
        .run(&source, "skein queue delete bulk && skein queue create last && skein publish last words")
        .await?;
    let survivor = source.running()[0];
    let dir = source.data_dir(survivor)?.display().to_string();
    shell.refused(&source, &format!("skein-node backup {dir} survivor"), "in use by a running node").await?;
    source.running().into_iter().try_for_each(|node_id| source.kill(node_id))?;
    let listing = format!("find {dir} -type f -printf '%p %s %T@\\n' | sort");
    let before = shell.run(&source, &listing).await?;
    let report = shell.json(&source, &format!("skein-node backup --json {dir} survivor")).await?;
    ensure!(
        report["missing_shards"] == json!([]) && report["shards"][0]["last_entry_at_ms"].is_u64(),
        "{report}"
    );
    shell.run(&source, &format!("skein-node export {dir} orders --unacked-by mail > unacked")).await?;
    shell.expect(&source, &[(&format!("skein-node export {dir} clicks | wc -l"), "4")]).await?;
    shell.refused(&source, &format!("skein-node export {dir} bulk"), "there is no queue").await?;
    ensure!(shell.run(&source, &listing).await? == before, "the directory was changed");
    drop(source);

    let target = Cluster::start_with(&Setup { shards: 2, ..Setup::secure() }).await?;
    Box::pin(restore_with_an_interruption(&shell, &target)).await?;
    ensure!(shell.run(&target, MESSAGES).await? == messages, "the messages differ from {messages}");
    let bulk_bytes = (LARGE_BODY_BYTES_MAX + LARGE_BODY_BYTES_MAX / 4 + 2).to_string();
    shell.expect(&target, &[("skein browse bulk | wc -c", &bulk_bytes), KAFKA_OFFSETS]).await?;
    shell.expect(&target, &CHECKS).await?;
    drop(target);

    let target = start(1, 5).await?;
    shell.run(&target, "skein restore survivor").await?;
    ensure!(shell.run(&target, MESSAGES).await? == messages, "the messages differ from {messages}");
    shell.expect(&target, &CHECKS).await?;
    let republish = "skein publish last --format json < unacked >&2 && skein browse last";
    shell.expect(&target, &[(republish, "words 4 5 6"), KAFKA_OFFSETS]).await
}

/// Commits an offset past the end of `history`, as if its shard had been saved earlier, and one within `orders`.
async fn commit_kafka_offsets(source: &Cluster) -> Result<()> {
    let topics = [("history", 99), ("orders", 2)].map(|(name, offset)| {
        let partitions = vec![OffsetCommitRequestPartition::default().with_committed_offset(offset)];
        OffsetCommitRequestTopic::default().with_name(kafka::topic(name)).with_partitions(partitions)
    });
    let request = OffsetCommitRequest::default().with_group_id(GroupId(kafka::text("readers")));
    let request = request.with_generation_id_or_member_epoch(-1).with_topics(topics.into());
    wait::until("the offsets to be committed", LIMIT, async || {
        let answer = kafka::coordinator(source, "readers").await?.1.call(8, &request).await?;
        let mut partitions = answer.topics.iter().flat_map(|topic| &topic.partitions);
        ensure!(partitions.all(|partition| partition.error_code == 0), "{answer:?}");
        Ok(())
    })
    .await
}

async fn fill_and_check_files(shell: &Shell, source: &Cluster) -> Result<()> {
    shell.run(source, FILL).await?;
    let client = source.admin_client().await?;
    wait::until("the dead letter to be moved", LIMIT, async || {
        ensure!(client.get_group("orders", "mail").await?.dead_letters_waiting_count == 0, "it waits");
        Ok(())
    })
    .await?;
    let written = shell.json(source, "skein --json backup small").await?;
    ensure!(written["queue_count"] == 8 && written["message_count"] == 16, "{written}");
    ensure!(shell.json(source, "skein --json backup --verify small").await? == written);
    let piped = shell.json(source, "skein backup - | skein --json backup --verify -").await?;
    ensure!(piped["message_count"] == 16 && piped["backup_id"] != written["backup_id"], "{piped}");
    shell.run(source, "head -c 300 small > short").await?;
    shell.refused(source, "skein restore short", "it ends too early").await?;
    shell.refused(source, "skein --json restore small", "CLUSTER_NOT_EMPTY").await?;
    if let Some(name) = env::var_os(RECORD_VARIABLE) {
        fs::copy(shell.0.path().join("small"), fixture::directory().join(name))?;
    }
    Ok(())
}

/// Reads through a node that does not lead the large queue, and kills its leader while the queue is being transferred.
async fn back_up_while_the_leader_dies(shell: &Shell, source: &mut Cluster) -> Result<()> {
    shell.run(source, "skein queue create bulk").await?;
    let admin = source.admin_client().await?;
    // More than the flow-control windows hold.
    for bytes in [LARGE_BODY_BYTES_MAX, LARGE_BODY_BYTES_MAX / 4] {
        admin.send("bulk", vec![Message::new(vec![b'x'; bytes])]).await?;
    }
    let (leader, follower) = (source.leader_of("bulk").await?, source.follower_of("bulk").await?);
    let address = source.grpc_address(follower)?.to_string();
    let builder = Client::builder().servers([address]).only_given_servers(true);
    let (mut killed, mut restart_count) = (None, 0);
    let on_progress = |progress: BackupProgress| {
        killed.get_or_insert_with(|| source.kill(leader));
        restart_count = progress.restart_count;
    };
    let writer = BackupWriter::create(shell.0.path().join("running"))?;
    let summary = builder.connect().await?.backup(writer, on_progress).await?;
    killed.context("there was no progress")??;
    ensure!(restart_count > 0 && summary.message_count() == 19, "{restart_count} restarts, {summary:?}");
    Ok(())
}

async fn restore_with_an_interruption(shell: &Shell, target: &Cluster) -> Result<()> {
    let (client, begun) = (target.admin_client().await?, Notify::new());
    let file = BackupFile::open(shell.0.path().join("running"), drop)?;
    tokio::select! {
        biased;
        () = begun.notified() => {}
        ended = Box::pin(client.restore(&file, |_| begun.notify_one())) => anyhow::bail!("it ended: {ended:?}"),
    }
    shell.expect(target, &[("skein --json queue list", "")]).await?;
    shell.refused(target, "skein --json queue create early", "RESTORE_IN_PROGRESS").await?;
    let restored = shell.json(target, "skein --json restore running").await?;
    ensure!(restored["was_resumed"] == true && restored["was_finished"] == false, "{restored}");
    ensure!(shell.json(target, "skein --json restore running").await?["was_finished"] == true);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_names_the_queues_that_it_has_no_replica_of() -> Result<()> {
    let (shell, mut source) = (Shell(tempfile::tempdir()?), start(5, 2).await?);
    shell
        .run(&source, "for queue in a b; do skein queue create $queue && skein publish $queue kept; done")
        .await?;
    let (with_a, with_b) = (source.replicas_of("a").await?, source.replicas_of("b").await?);
    let survivor = with_a.into_iter().find(|node_id| !with_b.contains(node_id)).context("all have both")?;
    source.make_leader("a", survivor).await?;
    shell.run(&source, &format!("skein --servers {} browse b", source.grpc_address(survivor)?)).await?;
    source.running().into_iter().try_for_each(|node_id| source.kill(node_id))?;
    let dir = source.data_dir(survivor)?.display().to_string();
    let report = shell.run(&source, &format!("skein-node backup {dir} survivor")).await?;
    ensure!(
        report.contains("there is no replica of it.\n    \"b\"\n")
            && !report.contains("\"a\"")
            && report.contains("wrote 2 queues and 1 message;"),
        "{report}"
    );
    shell.refused(&source, &format!("skein-node export {dir} b"), "no replica").await?;
    drop(source);

    let target = start(1, 1).await?;
    shell.expect(&target, &[("skein restore survivor 2>&1 | grep -c 'backup lacks shards'", "1")]).await?;
    shell.expect(&target, &[("skein browse a", "kept"), ("skein browse b", "")]).await
}

/// Seven of its messages expire an hour after they were published or parked.
const EXPIRING: &str = r#"
skein namespace create shop --default-queue-type quorum
skein queue create log --retention limits --max-age 1h --partitions 2 -n shop
skein queue create jobs --message-ttl 1h && skein group create jobs workers
skein queue create mixed && skein group create mixed workers
skein queue create parks --max-deliveries 1 --parking 1h
skein queue create history --retention limits --message-ttl 1h
for key in a b c; do skein publish log $key --key $key -n shop; done
seq 1 3 | skein publish jobs && skein consume jobs --group workers --count 1
skein publish mixed brief --ttl 1h && skein publish mixed lasting && skein publish mixed later --ttl 1h --delay 1d
skein publish parks one && skein consume parks --count 1 --settle nack
skein publish history kept && skein publish history too
skein queue create sink && skein queue redrive history --to sink --count 1
skein backup old
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_says_what_has_expired_and_keeps_default_queue_types() -> Result<()> {
    let (shell, source) = (Shell(tempfile::tempdir()?), start(1, 2).await?);
    shell.run(&source, EXPIRING).await?;
    drop(source);
    let target =
        Cluster::start_with(&Setup { node_count: 1, shards: 1, machines: true, ..Setup::default() }).await?;
    let verify = "skein --json backup --verify old";
    ensure!(shell.json(&target, verify).await?["expired"] == json!([]));
    target.machine(1)?.set_clock(2 * 3_600_000)?;
    let verified = shell.json(&target, verify).await?;
    let of =
        |namespace, queue, count| json!({ "namespace": namespace, "queue": queue, "expired_count": count });
    let expected = [
        of("default", "jobs", 2),
        of("default", "mixed", 1),
        of("default", "parks", 1),
        of("shop", "log", 3),
    ];
    ensure!(verified["expired"] == json!(expected) && verified["expired_count"] == 7, "{verified}");
    let said = shell.run(&target, "skein restore old 2>&1").await?;
    ensure!(
        said.starts_with("skein: 7 messages will expire") && said.contains("  3 of \"log\" in \"shop\"\n"),
        "{said}"
    );
    ensure!(said.ends_with(", of which 7 had expired\n"), "{said}");
    let left = [
        ("skein browse log -n shop", ""),
        ("skein browse jobs", ""),
        ("skein browse mixed", "lasting later"),
        ("skein browse parks", ""),
        ("skein browse history", "kept too"),
        ("skein namespace list | grep -c 'shop.*quorum'", "1"),
    ];
    wait::until("just those to be gone", LIMIT, async || shell.expect(&target, &left).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_the_first_format_is_restored() -> Result<()> {
    let (shell, target) = (Shell(tempfile::tempdir()?), start(1, 2).await?);
    fs::copy(fixture::directory().join("backup-1.skein"), shell.0.path().join("old"))?;
    shell.run(&target, "skein restore old").await?;
    shell.expect(&target, &CHECKS).await
}
