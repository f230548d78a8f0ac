//! Builds catalogs with declarations and users, for tests.

use bytes::Bytes;
use skein_proto::{features::FeatureLevel, ids::NodeId};

use super::{
    AccessCommand, AccessOutcome, Catalog, CatalogCommand, CatalogOutcome, EntryMeta, NamedBinding,
    NodeAddresses, NodeCommand, Settings, TopicDeclaration, TopologyCommand, TopologyOutcome,
};

impl Catalog {
    /// Returns a catalog at feature level 4 with these queues, whose ids count from 1.
    pub fn with_queues(names: &[&str]) -> Self {
        let (mut catalog, node) = (Self::new(), NodeId::new(1));
        catalog
            .run(CatalogCommand::Node(NodeCommand::Found { nodes: vec![(node, NodeAddresses::default())] }));
        let raise = NodeCommand::RaiseFeatureLevel { level: FeatureLevel::AMQP, nodes: [node].into() };
        catalog.run(CatalogCommand::Node(raise));
        assert_eq!(catalog.feature_level(), FeatureLevel::AMQP);
        for name in names {
            catalog.declare_queue(name, Settings::default());
        }
        catalog
    }

    /// Applies one command, as entry 1 at time 0, and returns its outcome.
    pub fn run(&mut self, command: CatalogCommand) -> CatalogOutcome {
        self.apply_entry(EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 }, &[command]).remove(0)
    }

    /// Declares a queue without an owner, with a shard count of 1.
    pub fn declare_queue(&mut self, name: &str, settings: Settings) -> CatalogOutcome {
        let command =
            TopologyCommand::DeclareQueue { name: name.to_owned(), settings, shard_count: 1, owner: None };
        self.run(CatalogCommand::Topology(command))
    }

    /// Declares a topic.
    pub fn declare(&mut self, name: &str, declaration: TopicDeclaration) -> TopologyOutcome {
        self.change(TopologyCommand::DeclareTopic { name: name.to_owned(), declaration })
    }

    /// Declares a binding.
    pub fn connect(&mut self, binding: NamedBinding) -> TopologyOutcome {
        self.change(TopologyCommand::DeclareBinding(binding))
    }

    /// Applies a topology command. Panics if the outcome is not a topology outcome.
    pub fn change(&mut self, command: TopologyCommand) -> TopologyOutcome {
        match self.run(CatalogCommand::Topology(command)) {
            CatalogOutcome::Topology(outcome) => outcome,
            other => panic!("came out as {other:?}"),
        }
    }

    /// Returns an empty catalog of this feature level, from 4 on.
    pub fn held_at(level: FeatureLevel) -> Self {
        let mut catalog = Self::with_queues(&[]);
        raise(&mut catalog, level);
        catalog
    }

    /// Applies commands that must each change something.
    #[track_caller]
    pub fn change_users(&mut self, commands: impl IntoIterator<Item = AccessCommand>) {
        for command in commands {
            let outcome = self.run(CatalogCommand::Access(command.clone()));
            assert_eq!(outcome, CatalogOutcome::Access(AccessOutcome::Changed), "{command:?}");
        }
    }
}

pub(super) fn raise(catalog: &mut Catalog, level: FeatureLevel) {
    catalog
        .run(CatalogCommand::Node(NodeCommand::RaiseFeatureLevel { level, nodes: [NodeId::new(1)].into() }));
}

impl NamedBinding {
    /// Returns a binding from a topic to a queue, without arguments.
    pub fn of_queue(source: &str, destination: &str, key: &str) -> Self {
        let (source, destination, key) = (source.to_owned(), destination.to_owned(), key.to_owned().into());
        Self { source, destination, to_topic: false, key, arguments: Bytes::new() }
    }

    /// Returns a binding from a topic to another topic, without arguments.
    pub fn of_topic(source: &str, destination: &str, key: &str) -> Self {
        Self { to_topic: true, ..Self::of_queue(source, destination, key) }
    }
}
