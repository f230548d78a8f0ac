//! `skein cluster`: shows the cluster, moves its leaders and replicas, and adds and removes nodes.

mod archive;
mod health;
mod invitations;
mod nodes;
mod placement;
mod planner;
mod recover;
mod status;
mod survey;

use std::time::Duration;

use anyhow::bail;
use clap::Subcommand;
use serde_json::json;
use skein_client::{Client, Error, NodeId, Reason, ShardId};
use skein_proto::schema::broker::MoveReplicaRequest;

pub(crate) use self::{health::tolerance, invitations::last_holder_warning};
use self::{invitations::TokenFlags, survey::Survey};
use crate::{args, output::Output};

/// How long a change is waited for without `--timeout`: enough to copy some tens of gigabytes to a new replica.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(600);

const ADD_EXAMPLES: &str = "\
Examples:
  skein cluster add               prints a token; start the new node with it:
  skein-node run --config node.toml --join-token TOKEN
  skein cluster wait              returns when every replica is where it belongs

In a secure cluster, the new node needs only the token and --data-dir. Otherwise its configuration has no node_id,
lists in cluster.members nodes that it can ask, and says in [advertise] where it is reached.";

const REPLACE_EXAMPLES: &str = "\
Examples:
  skein cluster replace 3         prints a token; start a node with it and an empty data_dir:
  skein-node run --config node.toml --join-token TOKEN
  skein cluster wait              returns when every replica is where it belongs, and node 3 is gone

The new node may run where the old one ran, with the old one's configuration: the token alone says who it is.";

const REINVITE_EXAMPLES: &str = "\
Examples:
  skein cluster status            shows which tokens are open, used or expired
  skein cluster reinvite 4        prints a new token; the node still replaces the same one, if any

If the old token has obtained a certificate, the node gets a new id, which voids that certificate too.";

const REMOVE_EXAMPLES: &str = "\
Examples:
  skein cluster remove 5          returns when it is gone
  skein cluster remove 5 --undo   as long as it is leaving: it stays after all";

const RECOVER_EXAMPLES: &str = "\
Examples:
  skein cluster recover --dry-run    shows what is left of each shard, and what may be lost
  skein cluster recover 4 5          nodes 4 and 5 are lost for good: goes on without them

Make sure that the lost nodes are off, and not only out of reach. They can never rejoin, and what they confirm from now
on is lost. A script must name them; on a terminal, the question does. If no node is lost, the command gives up a last
write that is torn or damaged on all nodes that had it.";

const REPLICAS_EXAMPLES: &str = "\
Examples:
  skein cluster replicas 5        two nodes may be lost at once
  skein cluster replicas 3        one may; five nodes have room for more

Returns when every replica is where it belongs. The catalog has one on every node, whatever is said here.";

const CHECK_EXAMPLES: &str = "\
Examples:
  skein cluster rolling-check                 may the first one go?
  systemctl restart skein-node                on its machine
  skein cluster rolling-check --wait 10m      returns when the next one may
  skein cluster rolling-check 2               may node 2 go? Its own faults do not count";

const RAISE_EXAMPLES: &str = "\
Examples:
  skein cluster status            shows each node's version, and what a raise waits for
  skein cluster raise-level       older versions cannot run in the cluster afterwards

Needed only if a node has cluster.auto_raise_feature_level = false.";

const REQUIRE_AUTH_EXAMPLES: &str = "\
Examples:
  skein user create ann --role admin
  skein --user ann cluster require-auth           anonymous clients are refused from now on
  skein --user ann cluster require-auth --undo    they may do everything; refused if a node has auth.required";

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show nodes with health and zone, shards and leaders, what the cluster can survive, invitations and warnings.
    #[command(after_help = "Example:\n  skein cluster status --json")]
    Status {
        /// End with an error if a node is down, sick or low on disk, a disk is stalled, a link is down, or a shard has
        /// no leader.
        #[arg(long)]
        check: bool,
    },
    /// Invite a node, and print the token to start it with.
    #[command(after_help = ADD_EXAMPLES)]
    Add {
        #[command(flatten)]
        flags: TokenFlags,
    },
    /// Invite a node to replace one that is dead or has lost its data, and print the token to start it with.
    #[command(after_help = REPLACE_EXAMPLES)]
    Replace {
        /// The node to replace.
        #[arg(value_name = "NODE")]
        node: u64,
        #[command(flatten)]
        flags: TokenFlags,
    },
    /// Make a new token for a node that has not joined yet, and invalidate the old one.
    #[command(after_help = REINVITE_EXAMPLES)]
    Reinvite {
        /// The invited node.
        #[arg(value_name = "NODE")]
        node: u64,
        #[command(flatten)]
        flags: TokenFlags,
    },
    /// Remove a node permanently, or withdraw an invitation, and wait until the node is gone.
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove {
        /// The node that leaves; skein cluster status lists them.
        #[arg(value_name = "NODE")]
        node: u64,
        /// Cancel the removal of a node that is still leaving.
        #[arg(long)]
        undo: bool,
    },
    /// Let shards that have lost their quorum for good go on from their newest replicas. May lose confirmed messages.
    #[command(after_help = RECOVER_EXAMPLES)]
    Recover {
        /// The nodes that are lost: all that do not answer.
        #[arg(value_name = "NODE")]
        nodes: Vec<u64>,
        /// Show what would be done, and change nothing. NODE may be left out.
        #[arg(long)]
        dry_run: bool,
    },
    /// Move all leaders off a node before maintenance. While it is away, its replicas are not rebuilt elsewhere.
    #[command(
        after_help = "Examples:\n  skein cluster drain 2\n  skein cluster drain 2 --undo     it may lead again"
    )]
    Drain {
        /// The node; skein cluster status lists them.
        #[arg(value_name = "NODE")]
        node: u64,
        /// Let it lead again.
        #[arg(long)]
        undo: bool,
    },
    /// Wait until every shard has its desired replicas.
    #[command(after_help = "Example:\n  skein cluster wait --timeout 10m")]
    Wait {
        /// Also wait until skein cluster status --check passes.
        #[arg(long)]
        healthy: bool,
    },
    /// Set the number of replicas per shard.
    #[command(after_help = REPLICAS_EXAMPLES)]
    Replicas {
        /// 1, 3, 5 or 7; capped by the number of nodes.
        #[arg(value_name = "COUNT")]
        count: u32,
    },
    /// Check whether a node may be taken down now, as in a rolling restart; ends with an error when none may.
    #[command(after_help = CHECK_EXAMPLES)]
    RollingCheck {
        /// Ask about this node only, such as a sick one.
        #[arg(value_name = "NODE")]
        node: Option<u64>,
        /// Wait up to this long until a node may be taken down.
        #[arg(long, value_name = "DURATION", value_parser = args::duration)]
        wait: Option<Duration>,
    },
    /// Finish an upgrade: raise the feature level to the newest one that the nodes support. Cannot be undone.
    #[command(after_help = RAISE_EXAMPLES)]
    RaiseLevel,
    /// Refuse clients without credentials on every node, and end their streams.
    #[command(after_help = REQUIRE_AUTH_EXAMPLES)]
    RequireAuth {
        /// Admit them again.
        #[arg(long)]
        undo: bool,
    },
    /// Spread leaders evenly now, rather than once the cluster has been quiet for a while.
    #[command(after_help = "Examples:\n  skein cluster rebalance\n  skein cluster rebalance --replicas")]
    Rebalance {
        /// Balance replicas by disk use and count instead, and wait until they have moved.
        #[arg(long)]
        replicas: bool,
    },
    /// Move one replica of a shard to another node, and wait until it is there.
    #[command(
        after_help = "Example:\n  skein cluster move 3 --from 1 --to 4     node 4 takes shard 3 from node 1"
    )]
    Move {
        /// The shard; skein cluster status lists them, skein queue show shows a queue's.
        #[arg(value_name = "SHARD")]
        shard: u32,
        /// The node that gives up its replica.
        #[arg(long, value_name = "NODE")]
        from: u64,
        /// The node that gets one.
        #[arg(long, value_name = "NODE")]
        to: u64,
    },
    /// Show zones and disk use, which replicas move and why, and which repairs are blocked.
    #[command(
        after_help = "Example:\n  skein cluster plan --json     also has each shard's size and traffic"
    )]
    Plan,
    /// Add shards for new queues and partitions. Cannot be undone.
    #[command(after_help = "Example:\n  skein cluster shards 16")]
    Shards {
        /// The new number of shards, without the catalog; at most 256.
        #[arg(value_name = "COUNT")]
        count: u32,
    },
    /// Pause repair and balancing, for example during maintenance. Moves that are already planned continue.
    #[command(after_help = "Example:\n  skein cluster pause --for 4h")]
    Pause {
        /// The length of the pause; at most 30d.
        #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = args::duration)]
        duration: Duration,
    },
    /// End a pause of repair and balancing.
    #[command(after_help = "Example:\n  skein cluster resume")]
    Resume,
    /// Let another replica lead a shard.
    #[command(after_help = "Example:\n  skein cluster transfer 3 2     node 2 leads shard 3")]
    Transfer {
        /// The shard; skein cluster status lists them, skein queue show shows a queue's.
        #[arg(value_name = "SHARD")]
        shard: u32,
        /// The new leader.
        #[arg(value_name = "NODE")]
        node: u64,
    },
}

impl ClusterCommand {
    /// Whether it waits for the cluster to change.
    pub(crate) fn waits(&self) -> bool {
        matches!(self, Self::Remove { .. } | Self::Drain { .. } | Self::Wait { .. } | Self::Replicas { .. })
            || matches!(self, Self::Shards { .. } | Self::Move { .. } | Self::Rebalance { replicas: true })
            || matches!(self, Self::Recover { .. })
    }
}

/// How long a change is waited for. The change itself continues afterwards.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitLimit {
    timeout: Duration,
}

pub(crate) async fn run(
    client: &Client,
    command: ClusterCommand,
    timeout: Option<Duration>,
    output: &Output,
) -> anyhow::Result<()> {
    let limit = WaitLimit { timeout: timeout.unwrap_or(CHANGE_TIMEOUT) };
    match command {
        ClusterCommand::Status { check } => show_status(client, check, output).await?,
        ClusterCommand::RequireAuth { undo } => require_auth(client, !undo, output).await?,
        ClusterCommand::Add { flags } => invitations::invite(client, None, flags, output).await?,
        ClusterCommand::Replace { node, flags } => {
            invitations::invite(client, Some(NodeId::new(node)), flags, output).await?;
        }
        ClusterCommand::Reinvite { node, flags } => {
            invitations::reinvite(client, NodeId::new(node), flags, output).await?;
        }
        ClusterCommand::Remove { node, undo } => {
            nodes::remove(client, NodeId::new(node), undo, limit, output).await?;
        }
        ClusterCommand::Recover { nodes, dry_run } => {
            recover::run(client, nodes, dry_run, limit, output).await?;
        }
        ClusterCommand::Drain { node, undo } => {
            nodes::drain(client, NodeId::new(node), undo, limit, output).await?;
        }
        ClusterCommand::Wait { healthy } => nodes::wait_settled(client, healthy, limit, output).await?,
        ClusterCommand::Replicas { count } => {
            client.set_replicas(count).await?;
            nodes::wait_replicas(client, limit, output).await?;
        }
        ClusterCommand::RollingCheck { node, wait } => {
            nodes::rolling_check(client, node.map(NodeId::new), wait, output).await?;
        }
        ClusterCommand::RaiseLevel => {
            let level = client.raise_feature_level().await?;
            output.result(&json!({ "feature_level": level }), || {
                format!("the cluster has feature level {level}")
            })?;
        }
        ClusterCommand::Rebalance { replicas: false } => nodes::rebalance(client, output).await?,
        ClusterCommand::Rebalance { replicas: true } => planner::balance(client, limit, output).await?,
        ClusterCommand::Move { shard, from, to } => {
            let request = MoveReplicaRequest { shard_id: shard, from_node_id: from, to_node_id: to };
            planner::move_replica(client, request, limit, output).await?;
        }
        ClusterCommand::Plan => placement::show(client, output).await?,
        ClusterCommand::Shards { count } => planner::add_shards(client, count, limit, output).await?,
        ClusterCommand::Pause { duration } => planner::pause(client, duration, output).await?,
        ClusterCommand::Resume => planner::resume(client, output).await?,
        ClusterCommand::Transfer { shard, node } => {
            let term = client.transfer_leader(ShardId::new(shard), NodeId::new(node)).await?;
            let value = json!({ "shard_id": shard, "leader_node_id": node, "term": term });
            output.result(&value, || format!("node {node} leads shard {shard}, in term {term}"))?;
            // The transfer is done, even if the note below cannot be given.
            let topology = client.topology_of_leaders().await.ok();
            let led_by = topology.as_ref().and_then(|topology| topology.node(NodeId::new(node)));
            if led_by.is_some_and(|node| node.drained) {
                output.note(&format!(
                    "node {node} is drained, so that others take over again; let it lead with skein cluster drain \
                     {node} --undo"
                ));
            }
        }
    }
    Ok(())
}

async fn show_status(client: &Client, check: bool, output: &Output) -> anyhow::Result<()> {
    let survey =
        async { if check { Survey::take_for_check(client).await } else { Survey::take(client).await } };
    let placed = Box::pin(placement::if_available(client));
    let (survey, placed, security, invited, archived) = tokio::join!(
        Box::pin(survey),
        placed,
        client.security(),
        client.invitations(),
        Box::pin(client.archive_status())
    );
    let survey = survey?;
    // Old nodes lack these calls, and not every user may make them. The rest of the status is still worth showing.
    let is_expected = |error: &Error| matches!(error.reason(), Reason::NodeTooOld | Reason::AccessDenied);
    if let Some(error) = security.as_ref().err().filter(|error| !is_expected(error)) {
        output.note(&format!("security warnings are left out: {error}"));
    }
    if let Some(error) = invited.as_ref().err().filter(|error| !is_expected(error)) {
        output.note(&format!("invitations are left out: {error}"));
    }
    if let Err(error) = &placed {
        output.note(&format!("zones and fault tolerance are left out: {error}"));
    }
    if let Some(error) = archived.as_ref().err().filter(|error| !is_expected(error)) {
        output.note(&format!("the archive is left out: {error}"));
    }
    let archived = archived.ok().filter(|archived| archived.enabled);
    let (security, invited, placed) = (security.ok(), invited.ok(), placed.ok().flatten());
    let warnings = security.as_ref().map_or(&[][..], |security| &security.warnings);
    let mut value = status::value(&survey);
    value["authentication_required"] =
        json!(security.as_ref().map(|security| security.authentication_required));
    value["security_warnings"] = warnings
        .iter()
        .map(|warning| json!({ "node_id": warning.node.get(), "text": warning.text }))
        .collect();
    invitations::add_to_status(&mut value, invited.as_ref());
    value["placement"] = placed.as_ref().map(placement::value).into();
    value["archive"] = archived.as_ref().map(archive::value).into();
    let faults = survey.faults();
    value["healthy"] = faults.is_none().into();
    // The extra column is only for terminals, because scripts rely on column positions.
    let with_peers = output.terminal_size().is_some();
    let shown = output.result(&value, || {
        let invited = invited.as_ref().map(invitations::text).unwrap_or_default();
        status::text(&survey, &placed.unwrap_or_default(), with_peers)
            + &archived.as_ref().map(archive::text).unwrap_or_default()
            + &invited
            + &status::warnings_text(warnings)
    });
    if let Some(faults) = faults.filter(|_| check) {
        bail!("the cluster is not healthy: {faults}");
    }
    Ok(shown?)
}

async fn require_auth(client: &Client, required: bool, output: &Output) -> anyhow::Result<()> {
    client.require_authentication(required).await?;
    Ok(output.result(&json!({ "authentication_required": required }), || match required {
        true => "clients without credentials are refused".to_owned(),
        false => "clients without credentials may do everything".to_owned(),
    })?)
}
