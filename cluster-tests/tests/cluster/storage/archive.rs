//! Tests the archive through the two programs: on a real S3 server, in a folder, and with an operator's mistakes.

pub(super) mod minio;
pub(super) mod site;

use std::{collections::BTreeMap, env, fs, sync::mpsc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use axum::{
    Router,
    http::{Method, Uri},
};
use bytes::Bytes;
use lapin::options::QueueDeclareOptions;
use serde_json::{Value, json};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    fixture, scenario, wait,
};
use tokio::net::TcpListener;

use self::{minio::Minio, site::Site};
use crate::amqp1::steps::{self, UNUSUAL};

/// Limit for one wait.
pub(super) const LIMIT: Duration = Duration::from_secs(45);

/// With this environment variable, the archive of [`PACKED`] and [`REMOVALS`] is saved in `fixtures/`, under the name
/// that is its value.
pub(super) const RECORD_VARIABLE: &str = "SKEIN_RECORD_ARCHIVE";

const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const OTHER_KEY: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";
const BUCKET: &str = "backups";
const USER: &str = "skein";
const PASSWORD: &str = "seven-geese";

/// With this window, each shard gets one base, and nothing is deleted.
pub(super) const LONG_WINDOW: &str = "window_s = 3600\n";
const SHORT_WINDOW: &str = "window_s = 3\n";

/// Runs before the archive begins, so these messages are only in packs. Nothing expires, so a recording stays valid.
pub(super) const PACKED: &str = "
skein queue create clicks --partitions 3 && skein queue create jobs && skein queue create kept
for queue in clicks jobs; do skein group create $queue mail && skein group create $queue audit; done
for n in 1 2 3 4 5 6; do skein publish clicks $n --key $n; done
seq 1 10 | skein publish jobs && seq 1 500 | skein publish kept
";

/// These messages and acks are only in tails.
pub(super) const REMOVALS: &str = r#"
skein consume clicks --group mail --count 6 && skein consume jobs --group mail --count 4
seq 7 60 | sed 's/.*/{"key":"&","body":"&"}/' | skein publish clicks --format json && skein queue purge clicks
seq 11 20 | skein publish jobs && skein queue delete jobs
skein publish clicks 61 && seq 501 510 | skein publish kept
"#;

const CHECKSUMS: &str = "find store -type f | sort | xargs cksum";

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_outlives_a_leader_its_own_outages_and_the_whole_cluster() -> Result<()> {
    if !Minio::is_installed() {
        scenario::skip("minio is missing; conda-forge has it as minio-server");
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut minio = Minio::prepare(dir.path())?;
    let site = Site::with_bucket(minio.address)?;
    site.use_tls(&minio.require_tls()?)?;
    let mut source = site.start(3, SHORT_WINDOW).await?;
    let groups = "for q in orders clicks; do skein group create $q mail && skein group create $q audit; done";
    site.run(
        &source,
        &format!("skein queue create orders; skein queue create clicks --partitions 3; {groups}"),
    )
    .await?;
    site.run(&source, &traffic(1)).await?;
    site.wait_problem(&source, "Connection refused").await?;

    site.set_password("wrong-geese")?;
    let server = minio.start().await?;
    site.wait_problem(&source, "the store answers SignatureDoesNotMatch").await?;
    site.refused(&source, "archive list", "check archive.credentials_file").await?;
    site.set_password(PASSWORD)?;
    site.wait_archived(&source).await?;
    site.run(&source, &traffic(2)).await?;
    let status = site.json(&source, "skein --json cluster status").await?;
    source.kill(status["shards"][0]["leader_node_id"].as_u64().context("the catalog has no leader")?)?;
    site.run(&source, &traffic(3)).await?;
    site.wait_archived(&source).await?;
    source.heal().await?;

    server.pause()?;
    site.wait_problem(&source, "the store is slow").await?;
    site.run(&source, &traffic(4)).await?;
    ensure!(source.metric(1, "skein_archive_lag_seconds").await? > 0);
    let (_, answer) = source.get(1, "/api/v1/cluster/archive").await?;
    let answer: Value = answer.split_once("\r\n\r\n").unwrap_or_default().1.parse()?;
    ensure!(answer["lag_ms"].as_u64() >= Some(1_000), "{answer}");
    server.resume()?;
    site.wait_archived(&source).await?;
    // All earlier tails may have left the window by now.
    site.run(&source, "skein topic create news").await?;
    wait_collected(&minio).await?;

    // However slow the machine is, the time below must stay in the window.
    restart_with(&mut source, &[1, 2, 3], SHORT_WINDOW, LONG_WINDOW).await?;
    let earlier_ms = site.wait_archived(&source).await?;
    site.run(&source, &traffic(5)).await?;
    site.wait_archived(&source).await?;
    let browse = "skein --json browse orders; skein --json browse clicks | sort";
    let messages = site.run(&source, browse).await?;
    drop(source);

    let target = start_without_archive().await?;
    site.run(&target, "archive verify; archive extract newest; skein restore newest").await?;
    ensure!(site.run(&target, browse).await? == messages, "the messages differ");
    check_traffic(&site, &target, 5).await?;
    drop(target);

    let target = start_without_archive().await?;
    let at = format!("$(date -u -d @{} +%FT%T).{:03}Z", earlier_ms / 1_000, earlier_ms % 1_000);
    site.run(&target, &format!("archive extract earlier --at {at}; skein restore earlier")).await?;
    site.refused(&target, "archive extract none --at 2020-01-01T00:00:00Z", "no state up to that time")
        .await?;
    check_traffic(&site, &target, 4).await
}

/// Returns a script that publishes the next 200 numbers to both queues, over several cuts, and acks 50.
fn traffic(round: u32) -> String {
    let numbers = format!("seq {} {}", 200 * round - 199, 200 * round);
    format!(
        "{numbers} | skein publish clicks --rate 1000; {numbers} | skein publish orders --rate 1000
         skein consume orders --group mail --count 50"
    )
}

async fn check_traffic(site: &Site, cluster: &Cluster, rounds: u32) -> Result<()> {
    site.counts(cluster, "skein consume orders --group audit", 1, 200 * rounds).await?;
    site.counts(cluster, "skein consume orders --group mail", 50 * rounds + 1, 200 * rounds).await?;
    site.counts(cluster, "skein consume clicks --group audit | sort -n", 1, 200 * rounds).await
}

/// Waits until the present cuts, tails and bases of the catalog are gone.
async fn wait_collected(minio: &Minio) -> Result<()> {
    let old = wait::until("objects of each kind", LIMIT, async || {
        let old =
            [minio.objects("shop/cuts")?, minio.objects("shop/tails")?, minio.objects("shop/shards/0")?];
        ensure!(old.iter().all(|objects| !objects.is_empty()), "{old:?}");
        Ok(old)
    })
    .await?;
    wait::until("old objects to be deleted", LIMIT, async || {
        let left = old.iter().flatten().find(|object| object.exists());
        ensure!(left.is_none(), "{left:?} is left");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_and_a_deletion_are_undone_in_the_running_cluster() -> Result<()> {
    let site = Site::with_folder()?;
    let cluster = site.start(3, LONG_WINDOW).await?;
    site.run(&cluster, PACKED).await?;
    site.wait_problem(&cluster, "create or mount it").await?;
    fs::create_dir(site.path("store"))?;
    site.wait_archived(&cluster).await?;
    site.run(&cluster, REMOVALS).await?;
    site.wait_archived(&cluster).await?;
    // A shard closes a queue a moment after the catalog has deleted it.
    wait::until("both to be listed", LIMIT, async || check_list(&site, &cluster).await).await?;
    if let Some(name) = env::var_os(RECORD_VARIABLE) {
        let dir = fixture::directory().join(name);
        site.run(&cluster, &format!("mkdir -p {dir:?}; tar -czf {dir:?}/data.tar.gz store")).await?;
    }
    undo_removals(&site, &cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_and_a_deletion_through_amqp_are_undone() -> Result<()> {
    let site = Site::with_folder()?;
    fs::create_dir(site.path("store"))?;
    let cluster = site.start(1, LONG_WINDOW).await?;
    site.wait_archived(&cluster).await?;
    let connection = amqp::connect(&cluster, 1).await?;
    let channel = connection.create_channel().await?;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    for queue in ["purged", "deleted"] {
        channel.queue_declare(queue.into(), durable, Default::default()).await?;
        site.run(&cluster, &format!("seq 1 9 | skein publish {queue}; skein consume {queue} --count 2"))
            .await?;
    }
    steps::store(&mut steps::linked(&cluster, "sections", &[]).await?, UNUSUAL.into()).await?;
    channel.queue_delete("sections".into(), Default::default()).await?;
    channel.queue_purge("purged".into(), Default::default()).await?;
    channel.queue_delete("deleted".into(), Default::default()).await?;
    let extract = "archive extract a --before-removal purged; archive extract b --before-removal deleted";
    wait::until("both to be archived", LIMIT, async || site.run(&cluster, extract).await).await?;
    let extract = "archive extract c --before-removal sections";
    wait::until("the third to be archived", LIMIT, async || site.run(&cluster, extract).await).await?;
    site.run(&cluster, "skein restore c --queue sections").await?;
    let mut reader = steps::receiving(&cluster, "sections").await?;
    ensure!(tokio::time::timeout(LIMIT, steps::take(&mut reader)).await??.message.ends_with(UNUSUAL));
    let restore = "skein restore a --queue purged --as copy; skein queue redrive copy --to purged
                   skein restore b --queue deleted";
    site.run(&cluster, restore).await?;
    for queue in ["purged", "deleted"] {
        channel.queue_declare(queue.into(), durable, Default::default()).await?;
        site.counts(&cluster, &format!("skein consume {queue}"), 3, 9).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_of_the_first_format_is_restored() -> Result<()> {
    let (site, cluster) = open_fixture("archive-1").await?;
    site.run(&cluster, "archive verify; archive extract newest; skein restore newest").await?;
    ensure!(!site.run(&cluster, "skein cluster status").await?.contains("archive"));
    ensure!(site.json(&cluster, "skein --json cluster status").await?.get("archive") == Some(&Value::Null));
    check_list(&site, &cluster).await?;
    undo_removals(&site, &cluster).await
}

pub(super) async fn check_list(site: &Site, cluster: &Cluster) -> Result<()> {
    let listed = site.json(cluster, "archive list --json").await?;
    let removals = listed["removals"].as_array().into_iter().flatten();
    let removals: Value =
        removals.map(|it| json!([it["action"], it["queue"], it["message_count"]])).collect();
    ensure!(removals == json!([["deleted", "jobs", 20], ["purged", "clicks", 60]]), "{listed}");
    Ok(())
}

pub(super) async fn undo_removals(site: &Site, cluster: &Cluster) -> Result<()> {
    let script =
        "archive extract purged --before-removal clicks; skein restore purged --queue clicks --as back
                  archive extract deleted --before-removal jobs; skein restore deleted --queue jobs";
    site.run(cluster, script).await?;
    for (script, first, last) in [
        ("skein consume back --group audit | sort -n", 1, 60),
        ("skein consume back --group mail | sort -n", 7, 60),
        ("skein consume jobs --group audit", 1, 20),
        ("skein consume jobs --group mail", 5, 20),
        ("skein browse clicks", 61, 61),
        ("skein browse kept", 1, 510),
    ] {
        site.counts(cluster, script, first, last).await?;
    }
    site.refused(cluster, "archive extract none --before-removal kept", "no purge or deletion").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_or_missing_object_is_named_and_no_file_is_written() -> Result<()> {
    let (site, cluster) = open_fixture("archive-1").await?;
    fs::create_dir(site.path("out"))?;
    // A pack, a tail, and the two newest cuts.
    let pick = "cd store; ls -S shards/*/* | head -1; ls -S tails/* | head -1; ls cuts/* | tail -2";
    let names = site.run(&cluster, pick).await?;
    ensure!(names.lines().count() == 4, "{names}");
    let is_named = async |name, fault| {
        for command in ["archive verify", "archive extract out/file"] {
            site.refused(&cluster, command, &format!("{name} is {fault}")).await?;
        }
        ensure!(fs::read_dir(site.path("out"))?.count() == 0, "a file was written without {name}");
        Ok(())
    };
    for name in names.lines() {
        let path = site.path("store").join(name);
        let intact = fs::read(&path)?;
        let mut damaged = intact.clone();
        damaged[intact.len() / 2] ^= 1;
        fs::write(&path, damaged)?;
        is_named(name, "damaged").await?;
        if names.lines().last() == Some(name) {
            // Nothing refers to the newest cut, so only its damage shows. The error names a time that works.
            site.refused(&cluster, "archive list", name).await?;
            let advice = "archive extract older 2>&1 | grep -o -e '--at [^Z]*Z'";
            site.run(&cluster, &format!("archive extract older $({advice})")).await?;
        } else {
            fs::remove_file(&path)?;
            is_named(name, "missing").await?;
        }
        fs::write(&path, intact)?;
    }
    site.run(&cluster, "archive verify; archive extract out/file").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_or_another_clusters_prefix_changes_nothing() -> Result<()> {
    let site = Site::with_folder()?;
    fs::create_dir(site.path("store"))?;
    let mut owner = site.start(1, LONG_WINDOW).await?;
    site.run(&owner, "skein queue create orders; seq 1 5 | skein publish orders").await?;
    site.wait_archived(&owner).await?;
    let cluster_id = owner.topology(1).await?.cluster_id;
    owner.kill(1)?;
    let before = site.run(&owner, CHECKSUMS).await?;

    let other = site.start(1, SHORT_WINDOW).await?;
    site.wait_problem(&other, &format!("the archive belongs to the cluster {cluster_id}")).await?;
    wait::until("its collector to have had its turns", LIMIT, async || {
        ensure!(other.metric(1, "skein_archive_lag_seconds").await? > 3);
        Ok(())
    })
    .await?;
    drop(other);

    site.set_keys(&[OTHER_KEY])?;
    owner.heal().await?;
    site.run(&owner, "seq 6 9 | skein publish orders").await?;
    site.wait_problem(&owner, "is encrypted with another key").await?;
    for command in ["archive list", "archive verify", "archive extract file"] {
        site.refused(&owner, command, "is encrypted with another key").await?;
    }
    ensure!(site.run(&owner, CHECKSUMS).await? == before, "the archive was changed");

    site.set_keys(&[KEY])?;
    site.wait_archived(&owner).await?;
    ensure!(site.json(&owner, "archive verify --json").await?["message_count"] == 9);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_another_folder_is_named_and_harms_nothing() -> Result<()> {
    let site = Site::with_folder()?;
    let mut cluster = site.start(3, LONG_WINDOW).await?;
    site.run(&cluster, "mkdir store other; skein queue create orders; seq 1 5 | skein publish orders")
        .await?;
    site.wait_archived(&cluster).await?;
    let checksums = "find store -type f ! -name '*#*' | xargs cksum";
    let before = site.run(&cluster, checksums).await?;
    restart_with(&mut cluster, &[3], "/store'", "/other'").await?;
    // As the catalog's leader, it finds its folder empty, and the others cannot follow it there.
    for (coordinator, leader) in [(1, 3), (3, 2)] {
        let transfer = format!("skein cluster transfer 0 {coordinator}");
        wait::until(&transfer, LIMIT, async || site.run(&cluster, &transfer).await).await?;
        cluster.make_leader("orders", leader).await?;
        site.run(&cluster, "skein publish orders more").await?;
        site.wait_problem(&cluster, "all nodes need the same archive.url").await?;
        site.run(&cluster, "archive verify").await?;
    }
    restart_with(&mut cluster, &[3], "/other'", "/store'").await?;
    site.wait_archived(&cluster).await?;
    let after = site.run(&cluster, checksums).await?;
    ensure!(before.lines().all(|line| after.contains(line)), "an object was changed");
    ensure!(site.json(&cluster, "archive verify --json").await?["message_count"] == 7);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_rotated_without_a_restart() -> Result<()> {
    let site = Site::with_folder()?;
    let mut cluster = site.start(1, SHORT_WINDOW).await?;
    site.run(&cluster, "skein queue create orders; seq 1 5 | skein publish orders; mkdir store").await?;
    site.wait_archived(&cluster).await?;
    let (_, old_id) = key_ids(&site, &cluster).await?.pop_first().context("there is no object")?;
    site.set_keys(&[OTHER_KEY, KEY])?;
    site.run(&cluster, "seq 6 9 | skein publish orders").await?;
    wait::until("all objects to have the new key", LIMIT, async || {
        let mut old = key_ids(&site, &cluster).await?;
        old.retain(|_, id| *id == old_id);
        ensure!(old.is_empty(), "{:?} have the old one", old.keys());
        Ok(())
    })
    .await?;
    site.set_keys(&[OTHER_KEY])?;
    site.run(&cluster, "skein publish orders 10").await?;
    site.wait_archived(&cluster).await?;
    cluster.kill(1)?;
    ensure!(site.json(&cluster, "archive verify --json").await?["message_count"] == 10);
    site.set_keys(&[KEY])?;
    site.refused(&cluster, "archive list", "is encrypted with another key").await
}

/// Returns the id of each object's key, without the objects that are deleted meanwhile.
async fn key_ids(site: &Site, cluster: &Cluster) -> Result<BTreeMap<String, Vec<u8>>> {
    let names = site.run(cluster, "echo store/cuts/* store/tails/* store/shards/*/*").await?;
    let read = |name: &str| Some((name.to_owned(), fs::read(site.path(name)).ok()?.get(12..20)?.to_vec()));
    Ok(names.split_whitespace().filter_map(read).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_overwrites_objects_is_refused() -> Result<()> {
    let (listener, (writes, written)) = (TcpListener::bind("127.0.0.1:0").await?, mpsc::channel());
    let site = Site::with_bucket(listener.local_addr()?)?;
    let answer = move |method: Method, uri: Uri, _: Bytes| async move {
        if method != Method::GET {
            let _ = writes.send(uri.path().to_owned());
        }
        ([("etag", "\"1\"")], "<ListBucketResult></ListBucketResult>")
    };
    let routes: Router = Router::new().fallback(answer);
    tokio::spawn(axum::serve(listener, routes).into_future());
    let cluster = site.start(1, LONG_WINDOW).await?;
    site.wait_problem(&cluster, "it overwrites objects in spite of If-None-Match").await?;
    site.run(&cluster, "skein queue create orders; skein publish orders one").await?;
    let mut written: Vec<_> = written.try_iter().collect();
    written.dedup();
    ensure!(written == [format!("/{BUCKET}/shop/probe")], "{written:?}");
    Ok(())
}

/// Returns a copy of a recorded archive, and an empty cluster.
pub(super) async fn open_fixture(name: &str) -> Result<(Site, Cluster)> {
    let (site, cluster) = (Site::with_folder()?, start_without_archive().await?);
    site.run(&cluster, &format!("tar -xzf {:?}", fixture::directory().join(name).join("data.tar.gz")))
        .await?;
    Ok((site, cluster))
}

async fn start_without_archive() -> Result<Cluster> {
    Box::pin(Cluster::start_with(&Setup { node_count: 1, shards: 3, ..Setup::default() })).await
}

/// Kills nodes, replaces a text in their configurations, and starts them again.
async fn restart_with(cluster: &mut Cluster, node_ids: &[u64], old: &str, new: &str) -> Result<()> {
    for node_id in node_ids {
        cluster.kill(*node_id)?;
        let config = cluster.data_dir(*node_id)?.with_file_name("node.toml");
        fs::write(&config, fs::read_to_string(&config)?.replace(old, new))?;
    }
    cluster.heal().await
}
