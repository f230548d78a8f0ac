//! The standbys in `skein-node archive list`, and `skein-node archive promote`.

use anyhow::{Result, ensure};
use serde_json::json;
use skein_node_config::ArchiveConfig;
use skein_node_env::Env;
use skein_node_service_archive::{Promoted, PromotionMode, Store, promote, standby_reports};

use super::Report;
use crate::program::backup::time;

#[derive(clap::Args)]
pub(super) struct Promote {
    /// The name that its nodes have in archive.standby.
    standby: String,
    /// Do without the primary. Whatever it has confirmed after the newest restorable time is lost.
    #[arg(long)]
    force: bool,
    /// Take the newest state even if some shards were behind in it. Transactions may then be incomplete.
    #[arg(long, requires = "force")]
    partial: bool,
    /// Take the newest state of the whole cluster, even if most shards were archived for long after it.
    #[arg(long, requires = "force", conflicts_with = "partial")]
    whole: bool,
}

impl Promote {
    pub(super) async fn run(&self, config: &ArchiveConfig) -> Result<Report> {
        let mode = match (self.force, self.partial) {
            (false, _) => PromotionMode::HandOver,
            (true, false) if self.whole => PromotionMode::ForcedWhole,
            (true, false) => PromotionMode::Forced,
            (true, true) => PromotionMode::ForcedPartial,
        };
        let (env, name) = (Env::real(), &self.standby);
        let Promoted { lost_after_ms, waiting_nodes, is_complete } =
            Box::pin(promote(&env, config, name, mode)).await?;
        ensure!(
            is_complete,
            "{name} is promoted and the primary is fenced, but the nodes {waiting_nodes:?} have not taken over yet; \
             see their logs, and run this again to go on waiting"
        );
        let state = match lost_after_ms {
            Some(at_ms) => format!("the state as of {}", time(at_ms)),
            None => "all that the primary has confirmed".to_owned(),
        };
        let json = json!({ "standby": name, "lost_after_ms": lost_after_ms });
        Ok(Report { lines: vec![format!("promoted {name}, with {state}")], json, faults: Vec::new() })
    }
}

pub(super) async fn add_to_list(mut list: Report, store: &Store, config: &ArchiveConfig) -> Result<Report> {
    let mut listed = Vec::new();
    for node in standby_reports(store).await?.into_iter().filter(|node| !node.is_promoted) {
        let problem = node.obstacle(config, Env::real().clock().wall_ms());
        let state = match (&problem, node.cut) {
            (Some(problem), _) => problem.replace(char::is_control, " "),
            (None, 0) => "catching up".to_owned(),
            (None, _) => format!("ready, with the state as of {}", time(node.cut_time_ms)),
        };
        list.lines.push(format!("standby {}, node {}: {state}", node.standby, node.node_id));
        listed.push(json!({
            "standby": node.standby, "node_id": node.node_id, "reported_at_ms": node.time_ms, "problem": problem,
            "state_at_ms": node.cut_time_ms, "compared_count": node.compared_count,
        }));
    }
    list.json["standbys"] = listed.into();
    Ok(list)
}
