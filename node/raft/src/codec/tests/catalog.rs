//! Commands and records of the catalog, of every kind.

use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*, sample::select};
use skein_node_core::broker::{
    Binding, CatalogCommand, CatalogQueueRecord, CatalogRecord, CatalogTopicRecord, ClusterNode,
    DeadLetterRoute, DeclaredBinding, Destination, MemberState, NamedBinding, NodeAddresses, NodeCommand,
    Policy, QueueDeclaration, Record, RecordKey, Routing, Settings, TopicDeclaration, TopologyCommand,
    TopologyKey, TopologyRecord,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, QueueId, ShardId, TopicId},
};

use super::{
    access::{access_command, keyed_access_record},
    settings,
};
use crate::ProposedCommand;

pub(super) fn catalog_command() -> impl Strategy<Value = CatalogCommand> {
    prop_oneof![
        (".{0,9}", settings(), any::<u32>(), option::of("[a-z]{1,8}")).prop_map(
            |(name, settings, shard_count, colocated_with)| CatalogCommand::CreateQueue {
                name,
                settings,
                shard_count,
                colocated_with,
            }
        ),
        (".{0,9}", settings(), settings(), any::<u32>()).prop_map(
            |(name, expected, settings, shard_count)| CatalogCommand::UpdateQueue {
                name,
                expected,
                settings,
                shard_count,
            }
        ),
        (".{0,9}", option::of(1..9_u64)).prop_map(|(name, queue)| {
            CatalogCommand::DeleteQueue { name, queue: queue.map(QueueId::new) }
        }),
        (".{0,9}", option::of("[a-z]{1,8}"), any::<bool>()).prop_map(|(name, alternate, is_new)| {
            if is_new {
                CatalogCommand::CreateTopic { name, alternate }
            } else {
                CatalogCommand::UpdateTopic { name, alternate }
            }
        }),
        ".{0,9}".prop_map(|name| CatalogCommand::DeleteTopic { name }),
        (".{0,9}", ".{0,9}", vec(any::<u8>(), 0..5), any::<bool>()).prop_map(
            |(topic, queue, filter, binds)| {
                if binds {
                    CatalogCommand::Bind { topic, queue, filter }
                } else {
                    CatalogCommand::Unbind { topic, queue, filter }
                }
            }
        ),
        node_command().prop_map(CatalogCommand::Node),
        access_command().prop_map(CatalogCommand::Access),
        owned_queue(),
        Just(CatalogCommand::SkipIds),
        (vec((node(), addresses()), 0..4), vec(vec(node(), 0..4), 0..3)).prop_map(|(nodes, voters)| {
            let voters = voters.into_iter().map(FromIterator::from_iter);
            CatalogCommand::Promote { nodes, placement: (0..).map(ShardId::new).zip(voters).collect() }
        }),
        vec(1..9_u32, 0..4).prop_map(|ids| CatalogCommand::SetUnavailableShards(
            ids.into_iter().map(ShardId::new).collect()
        )),
        topology_command().prop_map(CatalogCommand::Topology),
    ]
}

fn owned_queue() -> BoxedStrategy<CatalogCommand> {
    let parts = (".{0,9}", ".{0,9}", settings(), any::<u32>(), option::of("[a-z]{1,8}"));
    let command = |(owner, name, settings, shard_count, colocated_with)| CatalogCommand::CreateOwnedQueue {
        owner,
        name,
        settings,
        shard_count,
        colocated_with,
    };
    parts.prop_map(command).boxed()
}

fn node_command() -> impl Strategy<Value = NodeCommand> {
    prop_oneof![
        vec((node(), addresses()), 0..4).prop_map(|nodes| NodeCommand::Found { nodes }),
        (".{0,9}", option::of(node())).prop_map(|(token, replaces)| NodeCommand::Invite { token, replaces }),
        (".{0,9}", ".{0,9}", addresses())
            .prop_map(|(token, directory, addresses)| { NodeCommand::Join { token, directory, addresses } }),
        node().prop_map(|node| NodeCommand::Remove { node }),
        node().prop_map(|node| NodeCommand::Keep { node }),
        vec(node(), 0..4).prop_map(|nodes| NodeCommand::RaiseFeatureLevel {
            level: FeatureLevel::NEWEST,
            nodes: nodes.into_iter().collect(),
        }),
        node().prop_map(|node| NodeCommand::Forget { node }),
        (node(), any::<bool>()).prop_map(|(node, is_drained)| NodeCommand::Drain { node, is_drained }),
    ]
}

fn node() -> impl Strategy<Value = NodeId> {
    (1..u64::MAX).prop_map(NodeId::new)
}

fn addresses() -> impl Strategy<Value = NodeAddresses> {
    (".{0,9}", ".{0,9}", ".{0,9}").prop_map(|(grpc, http, clients)| NodeAddresses { grpc, http, clients })
}

pub(super) fn keyed_catalog_record() -> impl Strategy<Value = (RecordKey, Record)> {
    let next = 1..u64::MAX;
    let head = (any::<[u64; 3]>(), next.clone(), next, 1_u32..9).prop_map(
        |(numbers, next_topic, next_node, shard_replicas)| {
            Record::Catalog(CatalogRecord {
                next_queue: QueueId::new(numbers[0]),
                revision: numbers[1],
                replicated_index: numbers[2],
                next_topic: TopicId::new(next_topic),
                next_node: NodeId::new(next_node),
                shard_replicas,
                feature_level: FeatureLevel::new(shard_replicas % 3),
                unavailable_shards: (1..shard_replicas).map(ShardId::new).collect(),
            })
        },
    );
    let queue = (".{0,9}", any::<(u32, u64, u32)>(), settings()).prop_map(|(name, numbers, settings)| {
        let (shard, settings_revision, partitions_before) = (ShardId::new(numbers.0), numbers.1, numbers.2);
        let record = CatalogQueueRecord { name, shard, settings, settings_revision, partitions_before };
        Record::CatalogQueue(record)
    });
    let binding = ((1..9_u64).prop_map(QueueId::new), vec(any::<u8>(), 0..5))
        .prop_map(|(queue, filter)| Binding { queue, filter });
    let alternate = option::of((1..9_u64).prop_map(QueueId::new));
    let topic = (".{0,9}", vec(binding, 0..4), alternate, any::<u64>()).prop_map(
        |(name, bindings, alternate, revision)| {
            Record::CatalogTopic(CatalogTopicRecord { name, bindings, alternate, revision })
        },
    );
    let standing =
        prop_oneof![Just(MemberState::Invited), Just(MemberState::Member), Just(MemberState::Leaving)];
    let cluster_node =
        (standing, addresses(), ".{0,9}", ".{0,9}", option::of(node()), (node(), any::<bool>())).prop_map(
            |(standing, addresses, token, directory, replaces, (seat, is_drained))| {
                let node = ClusterNode { standing, addresses, token, directory, replaces, seat, is_drained };
                Record::CatalogNode(node)
            },
        );
    prop_oneof![
        (Just(RecordKey::Catalog), head),
        (any::<u64>().prop_map(|id| RecordKey::CatalogQueue { queue: QueueId::new(id) }), queue),
        (any::<u64>().prop_map(|id| RecordKey::CatalogTopic { topic: TopicId::new(id) }), topic),
        (any::<u64>().prop_map(|id| RecordKey::CatalogNode { node: NodeId::new(id) }), cluster_node),
        keyed_access_record(),
        keyed_topology_record(),
    ]
}

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..5).prop_map(Bytes::from)
}

fn topic_declaration() -> impl Strategy<Value = TopicDeclaration> {
    let routing = select(&[Routing::Topic, Routing::Direct, Routing::Fanout, Routing::Headers][..]);
    (routing, any::<[bool; 4]>(), option::of(".{0,3}"), bytes()).prop_map(
        |(routing, [durable, auto_delete, internal, delayed], alternate, arguments)| TopicDeclaration {
            routing,
            durable,
            auto_delete,
            internal,
            delayed,
            alternate,
            arguments,
        },
    )
}

fn policy() -> impl Strategy<Value = Policy> {
    (".{0,9}", ".{0,9}", ".{0,9}", any::<i32>(), bytes()).prop_map(
        |(name, pattern, apply_to, priority, definition)| Policy {
            name,
            pattern,
            apply_to,
            priority,
            definition,
        },
    )
}

fn topology_command() -> BoxedStrategy<TopologyCommand> {
    let parts =
        (0..7_u32, ".{0,9}", ".{1,9}", any::<bool>(), bytes(), topic_declaration(), policy(), settings());
    let command = parts.prop_map(|(kind, name, other, flag, key, declaration, policy, settings)| {
        let (source, destination, arguments) = (name.clone(), other.clone(), declaration.arguments.clone());
        let binding = NamedBinding { source, destination, to_topic: flag, key, arguments };
        match kind {
            0 => {
                TopologyCommand::DeclareQueue { name, settings, shard_count: 3, owner: flag.then_some(other) }
            }
            1 => TopologyCommand::DeclareTopic { name, declaration },
            2 => TopologyCommand::RemoveTopic { name, if_unused: flag },
            3 => TopologyCommand::DeclareBinding(binding),
            4 => TopologyCommand::RemoveBinding(binding),
            5 => TopologyCommand::SetPolicy { namespace: other, policy },
            _ => TopologyCommand::DeletePolicy { namespace: other, name },
        }
    });
    command.boxed()
}

fn keyed_topology_record() -> BoxedStrategy<(RecordKey, Record)> {
    let parts = (0..3_u32, any::<[u64; 3]>(), any::<bool>(), bytes(), topic_declaration(), policy());
    let keyed = parts.prop_map(|(kind, [number, source, other], flag, key, declaration, policy)| {
        let (queue, topic) = (QueueId::new(other.max(1)), TopicId::new(other));
        let binding = DeclaredBinding {
            source: TopicId::new(source),
            key: key.to_vec().into(),
            destination: if flag { Destination::Topic(topic) } else { Destination::Queue(queue) },
            arguments: declaration.arguments.to_vec().into(),
        };
        let (key, record) = match kind {
            0 => (
                TopologyKey::Topic(topic),
                TopologyRecord::Topic { declaration, older_queue: flag.then_some(queue) },
            ),
            1 => (TopologyKey::Binding(number), TopologyRecord::Binding(binding)),
            _ => (
                TopologyKey::Policy(number),
                TopologyRecord::Policy { namespace: source.to_string(), policy },
            ),
        };
        (RecordKey::Topology(key), Record::Topology(record))
    });
    keyed.boxed()
}

#[test]
fn declarations_and_their_settings_need_level_4() {
    let route = DeadLetterRoute { topic: String::new(), key: None, hold_unroutable: false };
    let all = [
        Settings { dead_letter_route: Some(route), ..Settings::default() },
        Settings { priority_max: Some(0), ..Settings::default() },
        Settings { limits_spare_leased: true, ..Settings::default() },
        Settings { declaration: Some(QueueDeclaration::default()), ..Settings::default() },
    ];
    let name = || "a".to_owned();
    let levels = |settings: Settings| {
        let (shard_count, copy) = (1, || settings.clone());
        let commands = [
            CatalogCommand::CreateQueue { name: name(), settings: copy(), shard_count, colocated_with: None },
            CatalogCommand::UpdateQueue {
                name: name(),
                expected: copy(),
                settings: Settings::default(),
                shard_count,
            },
            CatalogCommand::CreateOwnedQueue {
                owner: name(),
                name: name(),
                settings: copy(),
                shard_count,
                colocated_with: None,
            },
            CatalogCommand::Topology(TopologyCommand::DeclareQueue {
                name: name(),
                settings,
                shard_count,
                owner: None,
            }),
            CatalogCommand::Topology(TopologyCommand::RemoveTopic { name: name(), if_unused: false }),
        ];
        commands.map(|command| ProposedCommand::for_catalog(&command).feature_level())
    };
    assert_eq!(levels(Settings::default()), [1, 1, 3, 4, 4].map(FeatureLevel::new));
    assert_eq!(all.map(levels), [[FeatureLevel::AMQP; 5]; 4]);
}
