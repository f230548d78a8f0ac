//! The nodes' software versions, and whether the cluster's feature level can be raised.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_core::broker::{Catalog, MemberState};
use skein_proto::{features::FeatureLevel, ids::NodeId, limits::NODE_TEXT_BYTES_MAX, schema::peer};

/// The most characters of a version that are kept: more than any release has.
const VERSION_CHARS_MAX: usize = 64;

/// The software version that a node reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeVersion {
    /// Its release. Empty for the first one, which reports nothing.
    pub version: String,
    /// The highest feature level that it supports.
    pub supports: FeatureLevel,
    /// Whether its configuration forbids raising the cluster's level without a command.
    pub holds_level: bool,
    /// The `host:port` at which Kafka clients reach it, if it speaks their protocol.
    pub kafka_address: Option<String>,
}

/// How the nodes of a cluster stand to the feature level after the cluster's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LevelSurvey {
    /// The cluster's level.
    pub current: FeatureLevel,
    /// The nodes that have joined, with their currently reported versions.
    nodes: BTreeMap<NodeId, Option<NodeVersion>>,
}

impl NodeVersion {
    /// Returns the report of this program.
    pub fn own(holds_level: bool) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            supports: FeatureLevel::NEWEST,
            holds_level,
            kafka_address: None,
        }
    }

    pub(super) fn to_proto(&self) -> peer::NodeVersion {
        peer::NodeVersion {
            version: self.version.clone(),
            feature_level: self.supports.get(),
            holds_feature_level: self.holds_level,
            kafka_address: self.kafka_address.clone().unwrap_or_default(),
        }
    }

    pub(super) fn from_proto(reported: Option<peer::NodeVersion>) -> Self {
        let peer::NodeVersion { version, feature_level, holds_feature_level, kafka_address } =
            reported.unwrap_or_default();
        let version = match version.strip_prefix("0.2.0") {
            // The programs of release 0.3.0 call themselves 0.2.0. Only their feature level tells the two apart.
            Some(build) if feature_level == FeatureLevel::ACLS.get() => format!("0.3.0{build}"),
            _ => version,
        };
        Self {
            // It ends up in terminals.
            version: version.chars().filter(char::is_ascii_graphic).take(VERSION_CHARS_MAX).collect(),
            supports: FeatureLevel::new(feature_level),
            holds_level: holds_feature_level,
            kafka_address: Some(kafka_address)
                .filter(|address| (1..=NODE_TEXT_BYTES_MAX).contains(&address.len())),
        }
    }
}

impl LevelSurvey {
    /// Matches the nodes in a catalog with their reports. Leaving nodes count: they still apply entries.
    pub fn of(catalog: &Catalog, reports: &BTreeMap<NodeId, NodeVersion>) -> Self {
        let joined = catalog.nodes().filter(|(_, node)| node.standing != MemberState::Invited);
        let nodes = joined.map(|(id, _)| (id, reports.get(&id).cloned())).collect();
        Self { current: catalog.feature_level(), nodes }
    }

    /// Returns the nodes that were surveyed.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the level to raise the cluster to without a command, if every node supports a higher one and none holds
    /// the level. A raise cannot be undone, so one node that holds it is enough.
    pub fn automatic_raise(&self) -> Option<FeatureLevel> {
        let agreed = |report: &Option<NodeVersion>| {
            report.as_ref().filter(|report| !report.holds_level).map(|report| report.supports)
        };
        // `None` is the least.
        self.nodes.values().map(agreed).min().flatten().filter(|level| *level > self.current)
    }

    /// Whether only an operator can bring the cluster to this level: a node is too old for it, or holds the level.
    pub fn needs_operator(&self, level: FeatureLevel) -> bool {
        self.has_too_old(level) || self.nodes.values().flatten().any(|report| report.holds_level)
    }

    /// Whether a node reports that it does not support this level.
    pub fn has_too_old(&self, level: FeatureLevel) -> bool {
        self.nodes.values().flatten().any(|report| report.supports < level)
    }

    /// Names the nodes that are too old for this level or do not say; `None` if all support it.
    pub fn obstacles(&self, level: FeatureLevel) -> Option<String> {
        let too_old = self.some(
            |report| report.is_some_and(|report| report.supports < level),
            ["runs a version that is too old", "run a version that is too old"],
        );
        let silent = self.some(|report| report.is_none(), ["does not answer", "do not answer"]);
        let both: Vec<_> = too_old.into_iter().chain(silent).collect();
        (!both.is_empty()).then(|| both.join("; "))
    }

    /// Says what keeps the cluster from its next level; `None` if nothing does, or no node supports that level.
    pub fn waits_for(&self) -> Option<String> {
        let next = FeatureLevel::new(self.current.get().saturating_add(1));
        if !self.nodes.values().flatten().any(|report| report.supports >= next) {
            return None;
        }
        let held = self.some(|report| report.is_some_and(|report| report.holds_level), ["has", "have"]).map(
            |nodes| format!("{nodes} automatic raising turned off (skein cluster raise-level raises it)"),
        );
        let all: Vec<_> = self.obstacles(next).into_iter().chain(held).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// Makes a statement about the nodes that are meant; `None` if there are none.
    fn some(
        &self,
        is_meant: impl Fn(Option<&NodeVersion>) -> bool,
        [one, more]: [&str; 2],
    ) -> Option<String> {
        let meant = self.nodes.iter().filter(|(_, report)| is_meant(report.as_ref()));
        let ids: Vec<_> = meant.map(|(id, _)| id.to_string()).collect();
        match &ids[..] {
            [] => None,
            [id] => Some(format!("node {id} {one}")),
            ids => Some(format!("nodes {} {more}", ids.join(", "))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Surveys nodes 1, 2, and so on, each with the level that it supports and whether it holds the cluster's.
    fn survey(current: u32, reports: &[Option<(u32, bool)>]) -> LevelSurvey {
        let report = |(supports, holds_level)| NodeVersion {
            kafka_address: None,
            version: String::new(),
            supports: FeatureLevel::new(supports),
            holds_level,
        };
        let nodes = (1..).map(NodeId::new).zip(reports.iter().map(|said| said.map(report)));
        LevelSurvey { current: FeatureLevel::new(current), nodes: nodes.collect() }
    }

    #[test]
    fn the_level_rises_by_itself_only_when_every_node_supports_and_allows_it() {
        let (old, new, newer, held) = (Some((1, false)), Some((2, false)), Some((3, false)), Some((2, true)));
        let off = "node 2 has automatic raising turned off (skein cluster raise-level raises it)";
        let cases = [
            (1, vec![new, new, new], Some(2), None),
            (1, vec![new, newer, newer], Some(2), None),
            (2, vec![new, new, None], None, None),
            (1, vec![], None, None),
            (1, vec![new, old, old], None, Some("nodes 2, 3 run a version that is too old")),
            (1, vec![new, new, None], None, Some("node 3 does not answer")),
            (1, vec![new, held, new], None, Some(off)),
            (
                2,
                vec![newer, new, None],
                None,
                Some("node 2 runs a version that is too old; node 3 does not answer"),
            ),
        ];
        for (current, reports, raise, waits_for) in cases {
            let survey = survey(current, &reports);
            assert_eq!(survey.automatic_raise(), raise.map(FeatureLevel::new), "{survey:?}");
            assert_eq!(survey.waits_for().as_deref(), waits_for, "{survey:?}");
        }
        assert_eq!(survey(1, &[new, held]).obstacles(FeatureLevel::PARKING), None, "a command may raise it");
    }

    #[test]
    fn the_two_releases_that_report_the_same_version_are_told_apart() {
        for (version, feature_level, shown) in
            [("0.2.0", 6, "0.2.0"), ("0.2.0", 10, "0.3.0"), ("0.4.0", 11, "0.4.0")]
        {
            let reported =
                peer::NodeVersion { version: version.to_owned(), feature_level, ..Default::default() };
            assert_eq!(NodeVersion::from_proto(Some(reported)).version, shown);
        }
    }

    #[test]
    fn a_node_that_reports_nothing_has_the_first_level_and_a_version_is_plain_text() {
        let first = NodeVersion {
            version: String::new(),
            supports: FeatureLevel::FIRST,
            holds_level: false,
            kafka_address: None,
        };
        assert_eq!(NodeVersion::from_proto(None), first);
        let own = NodeVersion { kafka_address: Some("a:9092".to_owned()), ..NodeVersion::own(true) };
        assert_eq!(NodeVersion::from_proto(Some(own.to_proto())), own);
        let odd = peer::NodeVersion { version: "1.\u{1b}[2J\n".repeat(99), ..own.to_proto() };
        let shown = NodeVersion::from_proto(Some(odd)).version;
        assert!(shown.len() == VERSION_CHARS_MAX && !shown.contains(char::is_control), "{shown:?}");
    }
}
