//! Tests a standby through the two programs: a lost site and the way back, the fence, and an operator's mistakes.

use std::{collections::BTreeMap, env, fs};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skein_client::Client;
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    fixture,
    kafka::{self, messages::ApiVersionsRequest},
    scenario,
    transactions::TransactionWorkload,
    wait,
};

use super::archive::{
    LIMIT, LONG_WINDOW, PACKED, RECORD_VARIABLE, REMOVALS, check_list, minio::Minio, open_fixture,
    site::Site, undo_removals,
};

/// A supervisor does not restart a node that exits with this code.
const FENCED_EXIT: i32 = 3;
const FAILURE_EXIT: i32 = 1;

const ORDERS: &str = "
skein queue create orders --retention limits; seq 1 9 | skein publish orders
skein consume orders --group mail --count 4
";

const USER: &str =
    "echo geese | skein user create billing --password-stdin; skein permission set billing --consume orders";

/// Prints messages with their offsets and times, a Kafka group's offset, and a user's permissions.
const STATE: &str = r#"
SKEIN_USER=billing SKEIN_PASSWORD=geese skein --json browse orders
skein --json kafka-group show readers | grep -o 'committed_offset":[0-9]*'
skein --json user show billing
"#;

#[tokio::test(flavor = "multi_thread")]
async fn the_books_balance_after_a_site_is_destroyed_and_after_the_way_back() -> Result<()> {
    if !Minio::is_installed() {
        scenario::skip("minio is missing; conda-forge has it as minio-server");
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let minio = Minio::prepare(dir.path())?;
    let (site, server) = (Site::with_bucket(minio.address)?, minio.start().await?);
    let (mut east, mut west) = (site.start(3, LONG_WINDOW).await?, prepare(3, 2).await?);
    follow(&site, &mut west, "west").await?;
    // This hashes passwords, so it comes before the workload, which takes all processor time.
    let state = fill(&site, &east).await?;
    let client = Client::connect([west.addresses(), east.addresses()].concat()).await?;
    let mut bank = Box::pin(TransactionWorkload::start(client, &[])).await?;
    bank.add_protocols(&east)?;
    let kept = bank.wait_progress(LIMIT).await?;
    site.wait_archived(&east).await?;

    // The last seconds are certain to be lost.
    server.pause()?;
    site.run(&east, "skein publish orders lost; skein consume orders --group mail --count 2").await?;
    bank.wait_progress(LIMIT).await?;
    for node_id in east.node_ids() {
        east.kill(node_id)?;
        fs::remove_dir_all(east.data_dir(node_id)?)?;
    }
    bank.interrupt().await;
    server.resume()?;
    wait_following(&site, &west, "west").await?;
    ensure!(promote(&site, &mut west, "west --force").await?["lost_after_ms"].is_u64());
    ensure!(site.run(&west, STATE).await? == state, "the promoted site has another state");
    site.counts(&west, "skein consume orders --group mail --count 3", 5, 7).await?;
    let mut bank = Box::pin(bank.resume_after_loss(&kept)).await?;
    bank.add_protocols(&west)?;
    bank.add_protocols(&east)?;

    follow(&site, &mut east, "east").await?;
    bank.wait_progress(LIMIT).await.with_context(|| west.log_tails())?;
    ensure!(promote(&site, &mut east, "east").await?["lost_after_ms"].is_null());
    wait_exit(&mut west, FENCED_EXIT, "is fenced").await?;
    bank.wait_progress(LIMIT).await.with_context(|| east.log_tails())?;
    Box::pin(bank.finish(LIMIT)).await.with_context(|| east.log_tails())?;
    ensure!(site.run(&east, STATE).await? == state, "the first site has another state");
    site.counts(&east, "skein consume orders --group mail", 8, 9).await?;
    site.wait_archived(&east).await?;
    site.run(&east, "archive verify").await.map(drop)
}

/// Creates all that [`STATE`] prints, and returns that.
async fn fill(site: &Site, cluster: &Cluster) -> Result<String> {
    site.run(cluster, &format!("{ORDERS}{USER}")).await?;
    wait::until("a Kafka group's commit", LIMIT, async || {
        let (_, mut coordinator) = kafka::coordinator(cluster, "readers").await?;
        let code = coordinator.commit("readers", ("", -1), "orders", &BTreeMap::from([(0, 6)])).await?;
        ensure!(code == 0, "error {code}");
        site.run(cluster, STATE).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_primary_is_fenced_for_good() -> Result<()> {
    let (site, mut east, mut west) = small_sites().await?;
    let promoted = promote(&site, &mut west, "west --force").await?;
    wait_exit(&mut east, FENCED_EXIT, "is fenced").await?;
    east.restart(1)?;
    wait_exit(&mut east, FENCED_EXIT, "is fenced").await?;
    east.set_section(1, "archive", None)?;
    east.restart(1)?;
    wait_exit(&mut east, FENCED_EXIT, "is fenced").await?;

    site.run(&west, "skein publish orders 10").await?;
    ensure!(promote(&site, &mut west, "west --force").await? == promoted, "it was promoted twice");
    site.counts(&west, "skein consume orders --group mail", 5, 10).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_node_restarts_and_is_joined_and_the_old_primary_stays_out() -> Result<()> {
    let (site, mut east, mut west) = small_sites().await?;
    west.kill(1)?;
    site.run(&east, "skein publish orders 10").await?;
    site.wait_archived(&east).await?;
    east.kill(1)?;
    site.refused(&west, "archive promote west --force", "it is down").await?;
    follow(&site, &mut west, "west").await?;
    promote(&site, &mut west, "west --force").await?;
    east.restart(1)?;
    wait_exit(&mut east, FENCED_EXIT, "is fenced").await?;

    site.run(&west, "skein publish orders 11").await?;
    west.kill(1)?;
    west.heal().await.with_context(|| west.log_tails())?;
    let invitation = west.invite(None).await?;
    west.join(&invitation, "")?;
    west.wait_ended(invitation.node_id, LIMIT).await?;
    ensure!(west.log_text(invitation.node_id)?.contains("the cluster has an archive"));
    // The nodes of a site share their settings, so a new one has archive.standby too.
    west.set_section(invitation.node_id, "archive", Some(&archive_lines(&site, Some("west"))?))?;
    west.start_with_token(invitation.node_id, &invitation.token)?;
    west.wait_settled(LIMIT).await.with_context(|| west.log_tails())?;
    west.make_leader("orders", invitation.node_id).await?;
    site.counts(&west, "skein consume orders --group mail", 5, 11).await?;
    site.wait_archived(&west).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_standby_or_a_hand_over_without_a_primary_changes_nothing() -> Result<()> {
    let (site, mut east, mut west) = small_sites().await?;
    east.kill(1)?;
    let objects = "ls store store/cuts store/tails";
    let before = site.run(&west, objects).await?;
    for command in ["archive promote north", "archive promote north --force"] {
        site.refused(&west, command, "no standby named \"north\"").await?;
    }
    ensure!(site.run(&west, objects).await? == before, "the archive was changed");
    site.refused(&west, "archive promote west", "the primary does not answer").await?;
    ensure!(!west.is_ready(1).await?, "the standby serves");

    east.heal().await?;
    site.run(&east, "skein publish orders 10").await?;
    promote(&site, &mut west, "west").await?;
    site.counts(&west, "skein consume orders --group mail", 5, 10).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_answers_probes_and_refuses_clients() -> Result<()> {
    let (site, mut east, west) = small_sites().await?;
    for (path, expected, words) in [
        ("/livez", 200, "ok"),
        ("/readyz", 503, "is a standby"),
        ("/readyz?exclude=disk&exclude=standby", 200, "s behind"),
        ("/metrics", 200, "\nskein_standby_problem 0"),
        ("/api/v1/queues", 503, "serves no clients"),
    ] {
        let (status, text) = west.get(1, path).await?;
        ensure!(status == expected && text.contains(words), "{path}: {text}");
    }
    // The alerts about a serving node would misread any other metric.
    let metrics = west.metrics(1).await?;
    let is_other = |line: &str| line.starts_with("skein_") && !line.starts_with("skein_standby_");
    ensure!(!metrics.lines().any(is_other), "{metrics}");

    east.kill(1)?;
    site.refused(&west, "skein --timeout 1s publish orders 10", "is a standby").await?;
    let by_kafka = async { kafka::connect(&west, 1).await?.call(0, &ApiVersionsRequest::default()).await };
    ensure!(tokio::time::timeout(LIMIT, by_kafka).await?.is_err(), "it serves Kafka's protocol");
    ensure!(tokio::time::timeout(LIMIT, amqp::connect(&west, 1)).await?.is_err(), "it serves AMQP");

    fs::rename(site.path("store"), site.path("away"))?;
    wait::until("a lag and a problem", LIMIT, async || {
        ensure!(west.metric(1, "skein_standby_lag_seconds").await? >= 2);
        ensure!(west.metric(1, "skein_standby_problem").await? == 1);
        ensure!(west.get(1, "/readyz?exclude=standby").await?.0 == 503);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_shard_count_and_a_directory_of_the_other_kind_are_refused() -> Result<()> {
    let (site, mut east) = small_primary().await?;
    let (mut west, advice) = (prepare(1, 3).await?, "the primary was formed with cluster.shards = 2");
    start_as(&site, &mut west, Some("west"))?;
    let listed = format!("archive list | grep '{advice}'");
    wait::until("the problem to be listed", LIMIT, async || site.run(&west, &listed).await).await?;
    site.refused(&west, "archive promote west --force", advice).await?;
    west.kill(1)?;
    let config = west.config_file(1)?;
    fs::write(config, fs::read_to_string(config)?.replace("shards = 3", "shards = 2"))?;

    start_as(&site, &mut west, None)?;
    wait_exit(&mut west, FAILURE_EXIT, "it belongs to a standby").await?;
    east.kill(1)?;
    start_as(&site, &mut east, Some("east"))?;
    wait_exit(&mut east, FAILURE_EXIT, "it belongs to a cluster").await?;

    // Neither directory is harmed.
    start_as(&site, &mut east, None)?;
    east.wait_ready().await?;
    follow(&site, &mut west, "west").await?;
    promote(&site, &mut west, "west").await?;
    site.counts(&west, "skein consume orders --group mail", 5, 9).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_with_entries_that_a_recovery_has_lost_stops_following() -> Result<()> {
    let site = Site::with_folder()?;
    fs::create_dir(site.path("store"))?;
    let (mut east, mut west) = (site.start(3, LONG_WINDOW).await?, prepare(1, 2).await?);
    site.run(&east, ORDERS).await?;
    site.wait_archived(&east).await?;
    east.wait_replicated().await?;
    east.kill(3)?;
    site.run(&east, "skein publish orders lost").await?;
    site.wait_archived(&east).await?;
    follow(&site, &mut west, "west").await?;
    east.kill(1)?;
    east.kill(2)?;
    east.restart(3)?;
    for script in ["SKEIN_YES=1 skein cluster recover 1 2", "archive list | grep 'the primary has lost'"] {
        wait::until(script, LIMIT, async || site.run(&east, script).await).await?;
    }
    site.refused(&west, "archive promote west --force", "the primary has lost").await
}

/// With [`RECORD_VARIABLE`], this archive is saved.
#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_cluster_reads_cold_messages_and_continues_the_archive() -> Result<()> {
    let (site, mut east) = small_primary().await?;
    let cold = [("retention.ms", "-1"), ("remote.storage.enable", "true"), ("local.retention.bytes", "0")];
    kafka::create_topic(&east, "history", 1, &cold).await?;
    site.run(&east, &format!("seq 1 300 | skein publish history{PACKED}")).await?;
    wait::until("the queue to have cold messages", LIMIT, async || {
        let queue = site.json(&east, "skein --json queue show history").await?;
        ensure!(queue["cold_bytes"].as_u64() > Some(0), "{queue}");
        Ok(())
    })
    .await?;
    let mut west = prepare(1, 2).await?;
    follow(&site, &mut west, "west").await?;
    site.wait_archived(&east).await?;
    east.kill(1)?;
    promote(&site, &mut west, "west --force").await?;
    site.run(&west, REMOVALS).await?;
    site.counts(&west, "skein browse history", 1, 300).await?;
    site.wait_archived(&west).await?;
    wait::until("the removals to be listed", LIMIT, async || check_list(&site, &west).await).await?;
    west.kill(1)?;
    if let Some(name) = env::var_os(RECORD_VARIABLE) {
        let dir = fixture::directory().join(name);
        site.run(&west, &format!("mkdir -p {dir:?}; tar -czf {dir:?}/data.tar.gz store")).await?;
    }
    site.run(&west, "archive verify").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_archive_with_a_promotion_is_restored_and_followed() -> Result<()> {
    let (site, restored) = open_fixture("archive-1-promoted").await?;
    site.run(&restored, "archive verify; archive extract newest; skein restore newest").await?;
    check_list(&site, &restored).await?;
    undo_removals(&site, &restored).await?;
    let mut north = prepare(1, 2).await?;
    follow(&site, &mut north, "north").await?;
    promote(&site, &mut north, "north --force").await?;
    for cluster in [&restored, &north] {
        site.counts(cluster, "skein browse history", 1, 300).await?;
        site.counts(cluster, "skein browse kept", 1, 510).await?;
        site.counts(cluster, "skein consume orders --group mail", 5, 9).await?;
    }
    Ok(())
}

/// Returns an archive in a folder that has [`ORDERS`] in its tails, and its primary of one node.
async fn small_primary() -> Result<(Site, Cluster)> {
    let site = Site::with_folder()?;
    fs::create_dir(site.path("store"))?;
    let east = site.start(1, LONG_WINDOW).await?;
    // Entries from before the first cut get into no tail.
    site.wait_archived(&east).await?;
    site.run(&east, ORDERS).await?;
    site.wait_archived(&east).await?;
    Ok((site, east))
}

/// Like [`small_primary`], with the standby `west`, which takes the number of shards from the archive.
async fn small_sites() -> Result<(Site, Cluster, Cluster)> {
    let ((site, east), mut west) = (small_primary().await?, prepare(1, 0).await?);
    follow(&site, &mut west, "west").await?;
    Ok((site, east, west))
}

async fn prepare(node_count: u64, shards: u32) -> Result<Cluster> {
    Box::pin(Cluster::prepare(&Setup { node_count, shards, ..Setup::default() })).await
}

fn archive_lines(site: &Site, standby: Option<&str>) -> Result<String> {
    let lines = fs::read_to_string(site.path("archive.toml"))?.replace("[archive]\n", "");
    Ok(lines + &standby.map(|name| format!("standby = {name:?}\n")).unwrap_or_default())
}

fn start_as(site: &Site, cluster: &mut Cluster, standby: Option<&str>) -> Result<()> {
    for node_id in cluster.node_ids() {
        cluster.set_section(node_id, "archive", Some(&archive_lines(site, standby)?))?;
        cluster.restart(node_id)?;
    }
    Ok(())
}

/// Starts the nodes as a standby, and waits until that can be promoted.
async fn follow(site: &Site, cluster: &mut Cluster, name: &str) -> Result<()> {
    start_as(site, cluster, Some(name))?;
    wait_following(site, cluster, name).await
}

async fn wait_following(site: &Site, cluster: &Cluster, name: &str) -> Result<()> {
    let following = wait::until("the standby to follow", LIMIT, async || {
        for node_id in cluster.node_ids() {
            let (status, text) = cluster.get(node_id, "/readyz?exclude=standby").await?;
            ensure!(status == 200, "{text}");
        }
        let listed = site.run(cluster, "archive list").await?;
        let is_ready = |node_id| listed.contains(&format!("standby {name}, node {node_id}: ready"));
        ensure!(cluster.node_ids().into_iter().all(is_ready), "{listed}");
        Ok(())
    });
    Box::pin(following).await.with_context(|| cluster.log_tails())
}

/// Returns the command's answer, once the standby serves.
async fn promote(site: &Site, standby: &mut Cluster, arguments: &str) -> Result<Value> {
    let answer = site.json(standby, &format!("archive promote {arguments} --json")).await?;
    standby.wait_ready().await.with_context(|| standby.log_tails())?;
    Ok(answer)
}

async fn wait_exit(cluster: &mut Cluster, code: i32, why: &str) -> Result<()> {
    for node_id in cluster.node_ids() {
        let status = cluster.wait_ended(node_id, LIMIT).await.with_context(|| cluster.log_tails())?;
        let log = cluster.log_text(node_id)?;
        ensure!(
            status.code() == Some(code) && log.contains(why),
            "node {node_id} ended with {status}: {log}"
        );
    }
    Ok(())
}
