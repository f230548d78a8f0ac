//! Builds catalogs with declarations, for tests.

use bytes::Bytes;
use skein_proto::{features::FeatureLevel, ids::NodeId};

use super::{NamedBinding, TopicDeclaration, TopologyCommand, TopologyOutcome};
use crate::broker::{
    Catalog, CatalogCommand, CatalogOutcome, EntryMeta, NodeAddresses, NodeCommand, Settings,
};

impl Catalog {
    /// Returns a catalog at the fourth feature level with these queues, whose ids count from 1.
    pub(crate) fn with_queues(names: &[&str]) -> Self {
        let (mut catalog, node) = (Self::new(), NodeId::new(1));
        catalog
            .run(CatalogCommand::Node(NodeCommand::Found { nodes: vec![(node, NodeAddresses::default())] }));
        let raise = NodeCommand::RaiseFeatureLevel { level: FeatureLevel::FOURTH, nodes: [node].into() };
        catalog.run(CatalogCommand::Node(raise));
        assert_eq!(catalog.feature_level(), FeatureLevel::FOURTH);
        for name in names {
            catalog.declare_queue(name, Settings::default());
        }
        catalog
    }

    pub(crate) fn run(&mut self, command: CatalogCommand) -> CatalogOutcome {
        self.apply(EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 }, &[command]).remove(0)
    }

    pub(crate) fn declare_queue(&mut self, name: &str, settings: Settings) -> CatalogOutcome {
        let command =
            TopologyCommand::DeclareQueue { name: name.to_owned(), settings, shard_count: 1, owner: None };
        self.run(CatalogCommand::Topology(command))
    }

    pub(crate) fn declare(&mut self, name: &str, declaration: TopicDeclaration) -> TopologyOutcome {
        self.change(TopologyCommand::DeclareTopic { name: name.to_owned(), declaration })
    }

    pub(crate) fn connect(&mut self, binding: NamedBinding) -> TopologyOutcome {
        self.change(TopologyCommand::DeclareBinding(binding))
    }

    pub(crate) fn change(&mut self, command: TopologyCommand) -> TopologyOutcome {
        match self.run(CatalogCommand::Topology(command)) {
            CatalogOutcome::Topology(outcome) => outcome,
            other => panic!("came out as {other:?}"),
        }
    }
}

impl NamedBinding {
    pub(crate) fn of_queue(source: &str, destination: &str, key: &str) -> Self {
        let (source, destination, key) = (source.to_owned(), destination.to_owned(), key.to_owned().into());
        Self { source, destination, to_topic: false, key, arguments: Bytes::new() }
    }

    pub(crate) fn of_topic(source: &str, destination: &str, key: &str) -> Self {
        Self { to_topic: true, ..Self::of_queue(source, destination, key) }
    }
}
