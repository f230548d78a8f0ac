//! The calls of Kafka clients. They find leaders themselves, so nothing on a message's path is forwarded.

mod admin;
mod authorizer;
mod catalog;
mod client_quotas;
mod cluster;
mod epochs;
mod group_service;
mod groups;
mod producer_ids;
mod records;
mod shared;
mod topics;
mod transactions;
mod unguarded;
mod users;

use std::sync::Arc;

use skein_node_service_admin::{AccessAdmin, QueueAdmin};
use skein_node_service_base::{
    DeliveryBudget, NodeHandles, guard::Guard, partition::Expansion, quota::Quotas, router::Router,
    transactions::Transactions,
};
use skein_node_service_writer::WritePath;

use self::{
    admin::Administration,
    authorizer::Authorizer,
    catalog::TopicCatalog,
    client_quotas::ClientQuotas,
    cluster::Leaders,
    group_service::GroupService,
    groups::{Coordinators, GroupLags, ShareGroups},
    producer_ids::ProducerIds,
    records::{
        Compressor, FetchService, FetchState, FollowerReads, Inflater, LocalPartitions, PartitionOffsets,
        ProduceService, ShareFetchService,
    },
    shared::SharedParts,
    transactions::TransactionCoordinator,
    users::KafkaUsers,
};
pub use self::{groups::shard_of as coordinator_shard, unguarded::UnguardedCalls};

/// The part of this crate that listeners may use.
pub mod api {
    pub use skein_node_core::{
        broker::OWNER_IDLE_MAX_MS as TRANSACTIONAL_ID_EXPIRATION_MS, offsets::OffsetRange,
    };

    pub use crate::{
        KafkaService,
        admin::*,
        catalog::TopicCatalog,
        client_quotas::{ClientQuotas, QuotaClient, QuotaEntity, Selector, Traffic},
        cluster::*,
        epochs::Placement,
        group_service::{FetchedOffset, GroupQuery, GroupService, OffsetToCommit},
        groups::{GroupConfig, GroupLags, ShareGroups, ShareOffset, ShareTopic},
        producer_ids::ProducerIds,
        records::*,
        topics::TopicKey,
        transactions::{TransactionCoordinator, TransactionalProducer},
        users::KafkaUsers,
    };
}

/// Holds the types that serve Kafka's clients on one node. Their calls that take a context check the caller's rights.
pub struct KafkaService {
    catalog: Arc<TopicCatalog>,
    leaders: Arc<Leaders>,
    admin: Administration,
    users: KafkaUsers,
    quotas: ClientQuotas,
    producer_ids: Arc<ProducerIds>,
    producing: Arc<ProduceService>,
    fetching: FetchService,
    share_fetching: ShareFetchService,
    offsets: Arc<PartitionOffsets>,
    groups: GroupService,
    share_groups: Arc<ShareGroups>,
    lags: Arc<GroupLags>,
    transactions: Arc<TransactionCoordinator>,
}

/// The parts that this crate shares with the rest of the service.
pub struct KafkaDeps<'a> {
    /// The parts of the node.
    pub handles: &'a Arc<NodeHandles>,
    /// Finds the leaders of shards.
    pub router: &'a Router,
    /// Paces publishers.
    pub quotas: &'a Arc<Quotas>,
    /// Stores records.
    pub path: &'a Arc<WritePath>,
    /// Bounds the memory of fetches.
    pub deliveries: &'a DeliveryBudget,
    /// Creates, changes and deletes topics.
    pub queues: &'a QueueAdmin,
    /// Reads and changes users.
    pub access: &'a Arc<AccessAdmin>,
    /// Runs the steps of transactions.
    pub transactions: &'a Transactions,
}

/// Creates the calls for listeners, and those for the rest of the service.
pub fn assemble(guard: &Arc<Guard>, deps: &KafkaDeps<'_>) -> (Arc<KafkaService>, UnguardedCalls) {
    let KafkaDeps { handles, router, quotas, path, deliveries, queues, access, transactions } = *deps;
    let catalog = Arc::new(TopicCatalog::new(handles));
    let shared = SharedParts {
        handles: Arc::clone(handles),
        router: router.clone(),
        guard: Arc::clone(guard),
        quotas: Arc::clone(quotas),
        path: Arc::clone(path),
        deliveries: deliveries.clone(),
        queues: queues.clone(),
        homes: transactions.clone(),
        expansion: Expansion::new(handles),
        authorizer: Arc::new(Authorizer::new(guard, &catalog)),
        catalog,
        leaders: Arc::new(Leaders::new(handles)),
    };

    let coordinators = Arc::new(Coordinators::new(&shared));
    let lags = Arc::new(GroupLags::new(&shared, &coordinators));
    let share_groups = Arc::new(ShareGroups::new(&shared, &coordinators));
    let producer_ids = Arc::new(ProducerIds::new(&shared));
    let transactions = Arc::new(TransactionCoordinator::new(&shared, &coordinators, &producer_ids));

    let partitions = Arc::new(LocalPartitions::new(&shared));
    let followers = Arc::new(FollowerReads::new(&shared));
    let (fetches, inflater, compressor) =
        (Arc::new(FetchState::default()), Inflater::new(), Compressor::new());
    let producing = Arc::new(ProduceService::new(&shared, &partitions, &followers, &transactions, &inflater));
    let offsets = Arc::new(PartitionOffsets::new(&shared, &partitions, &inflater));

    let unguarded =
        UnguardedCalls::new(&shared, &coordinators, &lags, &share_groups, &producer_ids, &offsets);
    let service = KafkaService {
        admin: Administration::new(&shared),
        users: KafkaUsers::new(guard, access),
        quotas: ClientQuotas::new(&shared, access),
        fetching: FetchService::new(&shared, &partitions, &followers, &fetches, &compressor),
        share_fetching: ShareFetchService::new(&shared, &partitions, &share_groups, &fetches, &compressor),
        groups: GroupService::new(&shared, &coordinators, &share_groups, &transactions, &offsets),
        catalog: shared.catalog,
        leaders: shared.leaders,
        producer_ids,
        producing,
        offsets,
        share_groups,
        lags,
        transactions,
    };
    (Arc::new(service), unguarded)
}

impl KafkaService {
    /// Returns this node's catalog.
    pub fn catalog(&self) -> &TopicCatalog {
        &self.catalog
    }

    /// Returns the live brokers and the leaders among them.
    pub fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    /// Returns the calls about topics, configurations and brokers.
    pub const fn admin(&self) -> &Administration {
        &self.admin
    }

    /// Returns the calls about users and their ACLs.
    pub const fn users(&self) -> &KafkaUsers {
        &self.users
    }

    /// Returns the quotas of users and client ids.
    pub const fn quotas(&self) -> &ClientQuotas {
        &self.quotas
    }

    /// Returns the source of producer ids.
    pub fn producer_ids(&self) -> &ProducerIds {
        &self.producer_ids
    }

    /// Returns the calls that store records, and those about their producers.
    pub fn producing(&self) -> &ProduceService {
        &self.producing
    }

    /// Returns the calls that read records by offset.
    pub const fn fetching(&self) -> &FetchService {
        &self.fetching
    }

    /// Returns the calls that acquire and settle records for share groups.
    pub const fn share_fetching(&self) -> &ShareFetchService {
        &self.share_fetching
    }

    /// Returns the calls about the offsets of partitions.
    pub fn offsets(&self) -> &PartitionOffsets {
        &self.offsets
    }

    /// Returns the calls about the members and the committed offsets of groups.
    pub const fn groups(&self) -> &GroupService {
        &self.groups
    }

    /// Returns the calls about the offsets of share groups.
    pub fn share_groups(&self) -> &ShareGroups {
        &self.share_groups
    }

    /// Returns the figures of groups, for metrics.
    pub fn lags(&self) -> &GroupLags {
        &self.lags
    }

    /// Returns the calls about transactional ids.
    pub fn transactions(&self) -> &TransactionCoordinator {
        &self.transactions
    }
}
