//! Upgrades a loaded cluster node by node, downgrades it, and upgrades it for good. Then adds nodes and shards.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skein_cluster_tests::{
    cluster::{Cluster, HOLD_LEVEL, Setup},
    process::Programs,
    wait,
};
use skein_proto::{features::FeatureLevel, limits::CLUSTER_NODES_MAX};

use crate::load::{CommandLine, KEPT, Load};

const NODES: [u64; 3] = [1, 2, 3];
const SHARDS: u32 = 4;
const FIRST: u32 = FeatureLevel::FIRST.get();
const NEWEST: u32 = FeatureLevel::NEWEST.get();

/// Timeout for anything that the cluster does by itself.
const LIMIT: Duration = Duration::from_secs(90);

/// The first release logs why its calls are refused only among the warnings of its Raft library.
const LOG_REFUSALS: (&str, &str) = ("SKEIN_LOG", "warn,skein_node=info");

/// The version that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    Old,
    /// The new version, with automatic raising of the feature level turned off.
    Held,
    New,
}

struct Roll {
    cluster: Cluster,
    old: Programs,
    new: Programs,
    /// The newest level of the old version.
    old_level: u32,
    begun: Instant,
}

pub(crate) async fn run(old: Programs, new: Programs) -> Result<()> {
    let cluster = Cluster::prepare(&Setup { shards: SHARDS, ..Setup::default() }).await?;
    let mut roll = Roll { cluster, old, new, old_level: FIRST, begun: Instant::now() };
    match roll.run().await {
        Ok(()) => {
            roll.say("passed: nothing is lost, and no call has failed");
            Ok(())
        }
        Err(error) => {
            println!("{}", roll.cluster.log_tails());
            Err(error)
                .context(format!("failed; the nodes' directories are in {}", roll.cluster.keep().display()))
        }
    }
}

impl Roll {
    async fn run(&mut self) -> Result<()> {
        for node_id in NODES {
            self.choose(node_id, Version::Old)?;
        }
        self.cluster.heal().await?;
        self.old_level = FeatureLevel::new(self.cluster.topology(1).await?.feature_level).get();
        // Until a feature needs a new level, the last release has the newest one.
        let is_raised = self.old_level < NEWEST;
        let has_early_nodes = tokio::sync::watch::Sender::new(self.old_level < 10);
        let mut load = Load::start(&self.skein(&self.old), has_early_nodes.subscribe()).await?;
        load.wait_progress().await?;
        self.visit(Version::New, &mut load).await?;

        self.say("up, with the feature level held");
        for node_id in NODES {
            self.restart(node_id, Version::Held, &mut load).await?;
            self.check_level(self.old_level).await?;
            if node_id == 1 && is_raised {
                self.check_raise_refused("nodes 2, 3 run a version that is too old").await?;
                self.check_releases_shown().await?;
            }
        }
        self.visit(Version::Old, &mut load).await?;

        self.say("down again");
        for node_id in NODES {
            self.restart(node_id, Version::Old, &mut load).await?;
        }

        self.say("up for good");
        for node_id in [1, 2] {
            self.restart(node_id, Version::New, &mut load).await?;
            self.check_level(self.old_level).await?;
        }
        self.cluster.terminate(3).await?;
        let backup = self.cluster.data_dir(3)?.with_extension("backup");
        copy(&self.cluster.data_dir(3)?, &backup)?;
        self.check_level(self.old_level).await?;
        has_early_nodes.send_replace(false);
        self.start(3, Version::New, &mut load).await?;
        wait::until("the raise", LIMIT, async || self.check_level(NEWEST).await).await?;
        self.say(&format!("the feature level is {NEWEST}"));
        load.wait_progress().await?;

        if is_raised {
            self.check_old_refused(&backup, &mut load).await?;
        }
        self.grow(&mut load).await?;
        let published = load.finish().await?;
        self.compare_replicas(published).await
    }

    async fn restart(&mut self, node_id: u64, version: Version, load: &mut Load) -> Result<()> {
        let status = self.cluster.terminate(node_id).await?;
        ensure!(status.success(), "node {node_id} ended with {status}");
        self.start(node_id, version, load).await
    }

    /// Starts a node as an operator would, rebalances the leaders, and waits until the load makes progress.
    async fn start(&mut self, node_id: u64, version: Version, load: &mut Load) -> Result<()> {
        self.choose(node_id, version)?;
        self.cluster.heal().await?;
        let skein = self.skein(&self.old);
        skein.run("cluster rolling-check --wait 60s").await?;
        skein.run("cluster rebalance").await?;
        load.wait_progress().await?;
        skein.run("cluster rolling-check --wait 60s").await?;
        self.say(&format!("node {node_id} runs {version:?}"));
        Ok(())
    }

    /// Adds a node and removes it again, so that snapshots travel from one version to the other.
    async fn visit(&mut self, version: Version, load: &mut Load) -> Result<()> {
        let node_id = self.join(version).await?;
        self.cluster.wait_ready().await?;
        self.cluster.wait_settled(LIMIT).await?;
        self.skein(&self.old).run("cluster rebalance").await?;
        load.wait_progress().await?;
        self.cluster.remove(node_id).await?;
        self.cluster.wait_removed(node_id, LIMIT).await?;
        self.cluster.wait_settled(LIMIT).await?;
        self.say(&format!("node {node_id} has joined as {version:?}, and left"));
        Ok(())
    }

    async fn join(&mut self, version: Version) -> Result<u64> {
        let invitation = self.cluster.invite(None).await?;
        self.cluster.prepare_to_join(invitation.node_id, "")?;
        self.choose(invitation.node_id, version)?;
        self.cluster.start_with_token(invitation.node_id, &invitation.token)?;
        Ok(invitation.node_id)
    }

    /// Adds more nodes and shards than old versions allow, and uses them with the old command line.
    async fn grow(&mut self, load: &mut Load) -> Result<()> {
        while self.cluster.running().len() <= CLUSTER_NODES_MAX {
            self.join(Version::New).await?;
        }
        self.cluster.wait_ready().await?;
        self.skein(&self.new).run("cluster shards 8").await?;
        let old = self.skein(&self.old);
        old.run("cluster wait").await?;
        self.cluster.wait_settled(LIMIT).await?;
        old.run("queue create grown").await?;
        ensure!(self.cluster.shard_of("grown").await? > SHARDS, "the queue is not on an added shard");
        for command in
            ["publish grown goose", "consume grown --count 1 --follow", "cluster rolling-check --wait 60s"]
        {
            old.run(command).await?;
        }
        self.say("the cluster has grown to 8 nodes and 8 shards");
        load.wait_progress().await
    }

    /// Checks that the old version is refused after the feature level was raised: on its node's directory, on a backup,
    /// and as a new node.
    async fn check_old_refused(&mut self, backup: &Path, load: &mut Load) -> Result<()> {
        self.cluster.terminate(3).await?;
        self.choose(3, Version::Old)?;
        self.cluster.restart(3)?;
        let is_first = self.old_level == FIRST;
        let advice = if is_first { "run the version that wrote it, or a newer one" } else { "; upgrade it" };
        self.check_ends_saying(3, advice).await?;

        let dir = self.cluster.data_dir(3)?;
        let aside = dir.with_extension("aside");
        fs::rename(&dir, &aside)?;
        fs::rename(backup, &dir)?;
        self.cluster.set_variables(3, &[LOG_REFUSALS])?;
        self.cluster.restart(3)?;
        match is_first {
            true => self.check_shut_out(load).await?,
            false => self.check_ends_saying(3, "says; upgrade it").await?,
        }
        self.say("an old node with a directory from before the raise is shut out");
        fs::remove_dir_all(&dir)?;
        fs::rename(&aside, &dir)?;
        self.start(3, Version::New, load).await?;

        let node_id = self.join(Version::Old).await?;
        self.check_ends_saying(node_id, "the cluster refuses this node: the node is too old").await?;
        self.cluster.remove(node_id).await
    }

    /// The first release keeps running when the cluster refuses it, so this checks that it receives no more entries.
    async fn check_shut_out(&mut self, load: &mut Load) -> Result<()> {
        wait::until("node 3 to be shut out", LIMIT, async || {
            ensure!(self.cluster.log_text(3)?.contains("node 3 is too old"), "it does not say why");
            ensure!(self.cluster.log_text(1)?.contains("the node is too old"), "node 1 does not say why");
            let node = &self.status().await?["nodes"][2];
            ensure!(node["feature_level"] == FIRST && node["reachable"] == false, "the status has {node}");
            Ok(())
        })
        .await?;
        let before = self.applied_indexes(3).await?;
        load.wait_progress().await?;
        ensure!(self.applied_indexes(3).await? == before, "node 3 still gets entries");
        self.cluster.kill(3)
    }

    async fn check_ends_saying(&mut self, node_id: u64, words: &str) -> Result<()> {
        let status = self.cluster.wait_ended(node_id, LIMIT).await?;
        let log = self.cluster.log_text(node_id)?;
        let sentence = log.lines().find(|line| line.contains(words)).filter(|_| status.code() == Some(1));
        self.say(sentence.with_context(|| format!("node {node_id} ended with {status}: {log}"))?);
        Ok(())
    }

    /// Checks that `raise-level` is refused with these words, by node 1, which runs the new version, and by nodes of
    /// the first release. Other old nodes are not asked: they may answer that the cluster has the newest level they
    /// know.
    async fn check_raise_refused(&self, words: &str) -> Result<()> {
        let asked = if self.old_level == FIRST { usize::MAX } else { 1 };
        for server in self.cluster.addresses().into_iter().take(asked) {
            let skein = CommandLine { servers: vec![server], ..self.skein(&self.new) };
            let refused = skein.run("cluster raise-level").await.err().context("the level was raised")?;
            ensure!(refused.to_string().contains(words), "{refused}");
        }
        Ok(())
    }

    /// Checks that node 1, which runs the new version, shows its own release and that of node 2.
    async fn check_releases_shown(&self) -> Result<()> {
        let old = match self.old_level {
            FIRST => None,
            6 => Some("0.2.0"),
            _ => Some("0.3.0"),
        };
        let nodes = &self.status().await?["nodes"];
        let shown = [0, 1].map(|index| nodes[index]["version"].as_str()?.split('+').next());
        ensure!(shown == [Some(env!("CARGO_PKG_VERSION")), old], "the status shows the releases {shown:?}");
        Ok(())
    }

    async fn check_level(&self, level: u32) -> Result<()> {
        for node_id in self.cluster.running() {
            let found = FeatureLevel::new(self.cluster.topology(node_id).await?.feature_level).get();
            ensure!(found == level, "node {node_id} has feature level {found}, and should have {level}");
        }
        Ok(())
    }

    /// Makes each replica in turn lead the queue that retains its messages, and compares the messages that they have.
    async fn compare_replicas(&self, published: u64) -> Result<()> {
        let mut first = None;
        for node_id in self.cluster.replicas_of(KEPT).await? {
            self.cluster.make_leader(KEPT, node_id).await?;
            let messages = self.skein(&self.old).run(&format!("browse {KEPT}")).await?;
            let bodies =
                messages.iter().map(|message| message["body"].as_str().and_then(|body| body.parse().ok()));
            ensure!(
                bodies.eq((0..published).map(Some)),
                "node {node_id} lacks messages, or has them out of order"
            );
            ensure!(
                *first.get_or_insert_with(|| messages.clone()) == messages,
                "node {node_id} differs from the first replica"
            );
        }
        Ok(())
    }

    async fn status(&self) -> Result<Value> {
        let skein =
            CommandLine { servers: vec![self.cluster.grpc_address(1)?.to_string()], ..self.skein(&self.new) };
        skein.run("cluster status").await?.pop().context("no status")
    }

    async fn applied_indexes(&self, node_id: u64) -> Result<Vec<u64>> {
        Ok(self.cluster.topology(node_id).await?.shards.iter().map(|shard| shard.applied_index).collect())
    }

    fn choose(&mut self, node_id: u64, version: Version) -> Result<()> {
        let programs = if version == Version::Old { &self.old } else { &self.new };
        self.cluster.set_program(node_id, Some(&programs.node))?;
        self.cluster.set_variables(node_id, if version == Version::Held { &[HOLD_LEVEL] } else { &[] })
    }

    fn skein(&self, programs: &Programs) -> CommandLine {
        let servers = self.cluster.addresses().into_iter().take(NODES.len()).collect();
        CommandLine { program: programs.command_line.clone(), servers }
    }

    fn say(&self, what: &str) {
        println!("{:>4} s  {what}", self.begun.elapsed().as_secs());
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-R").args([from, to]).status()?;
    ensure!(status.success(), "{} cannot be copied", from.display());
    Ok(())
}
