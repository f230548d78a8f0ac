//! The fields of each request in their order on the wire, for the versions that are served.

use super::{Field, Kind};

pub(crate) const PRODUCE: &[Field] = &[
    STRING, // transactional_id
    INT16, // acks
    INT32, // timeout_ms
    structures(&[ // topic_data
        STRING, // name
        structures(&[ // partition_data
            INT32, // index
            BYTES, // records
        ]),
    ]),
];

pub(crate) const FETCH: &[Field] = &[
    STRING.since(12).tagged(0), // cluster_id
    INT32.until(14), // replica_id
    structure(&[ // replica_state
        INT32, // replica_id
        INT64, // replica_epoch
    ]).since(15).tagged(1),
    INT32, // max_wait_ms
    INT32, // min_bytes
    INT32, // max_bytes
    INT8, // isolation_level
    INT32.since(7), // session_id
    INT32.since(7), // session_epoch
    structures(&[ // topics
        STRING.until(12), // topic
        UUID.since(13), // topic_id
        structures(&[ // partitions
            INT32, // partition
            INT32.since(9), // current_leader_epoch
            INT64, // fetch_offset
            INT32.since(12), // last_fetched_epoch
            INT64.since(5), // log_start_offset
            INT32, // partition_max_bytes
        ]),
    ]),
    structures(&[ // forgotten_topics_data
        STRING.until(12), // topic
        UUID.since(13), // topic_id
        values(&INT32), // partitions
    ]).since(7),
    STRING.since(11), // rack_id
];

pub(crate) const LIST_OFFSETS: &[Field] = &[
    INT32, // replica_id
    INT8.since(2), // isolation_level
    structures(&[ // topics
        STRING, // name
        structures(&[ // partitions
            INT32, // partition_index
            INT32.since(4), // current_leader_epoch
            INT64, // timestamp
        ]),
    ]),
];

pub(crate) const METADATA: &[Field] = &[
    structures(&[ // topics
        UUID.since(10), // topic_id
        STRING, // name
    ]),
    BOOL.since(4), // allow_auto_topic_creation
    BOOL.since(8).until(10), // include_cluster_authorized_operations
    BOOL.since(8), // include_topic_authorized_operations
];

pub(crate) const OFFSET_COMMIT: &[Field] = &[
    STRING, // group_id
    INT32, // generation_id_or_member_epoch
    STRING, // member_id
    STRING.since(7), // group_instance_id
    INT64.until(4), // retention_time_ms
    structures(&[ // topics
        STRING, // name
        structures(&[ // partitions
            INT32, // partition_index
            INT64, // committed_offset
            INT32.since(6), // committed_leader_epoch
            STRING, // committed_metadata
        ]),
    ]),
];

pub(crate) const OFFSET_FETCH: &[Field] = &[
    STRING.until(7), // group_id
    structures(&[ // topics
        STRING, // name
        values(&INT32), // partition_indexes
    ]).until(7),
    structures(&[ // groups
        STRING, // group_id
        STRING.since(9), // member_id
        INT32.since(9), // member_epoch
        structures(&[ // topics
            STRING, // name
            values(&INT32), // partition_indexes
        ]),
    ]).since(8),
    BOOL.since(7), // require_stable
];

pub(crate) const FIND_COORDINATOR: &[Field] = &[
    STRING.until(3), // key
    INT8.since(1), // key_type
    values(&STRING).since(4), // coordinator_keys
];

pub(crate) const JOIN_GROUP: &[Field] = &[
    STRING, // group_id
    INT32, // session_timeout_ms
    INT32.since(1), // rebalance_timeout_ms
    STRING, // member_id
    STRING.since(5), // group_instance_id
    STRING, // protocol_type
    structures(&[ // protocols
        STRING, // name
        BYTES, // metadata
    ]),
    STRING.since(8), // reason
];

pub(crate) const HEARTBEAT: &[Field] = &[
    STRING, // group_id
    INT32, // generation_id
    STRING, // member_id
    STRING.since(3), // group_instance_id
];

pub(crate) const LEAVE_GROUP: &[Field] = &[
    STRING, // group_id
    STRING.until(2), // member_id
    structures(&[ // members
        STRING, // member_id
        STRING, // group_instance_id
        STRING.since(5), // reason
    ]).since(3),
];

pub(crate) const SYNC_GROUP: &[Field] = &[
    STRING, // group_id
    INT32, // generation_id
    STRING, // member_id
    STRING.since(3), // group_instance_id
    STRING.since(5), // protocol_type
    STRING.since(5), // protocol_name
    structures(&[ // assignments
        STRING, // member_id
        BYTES, // assignment
    ]),
];

pub(crate) const DESCRIBE_GROUPS: &[Field] = &[
    values(&STRING), // groups
    BOOL.since(3), // include_authorized_operations
];

pub(crate) const LIST_GROUPS: &[Field] = &[
    values(&STRING).since(4), // states_filter
    values(&STRING).since(5), // types_filter
];

pub(crate) const SASL_HANDSHAKE: &[Field] = &[
    STRING, // mechanism
];

pub(crate) const API_VERSIONS: &[Field] = &[
    STRING.since(3), // client_software_name
    STRING.since(3), // client_software_version
];

pub(crate) const CREATE_TOPICS: &[Field] = &[
    structures(&[ // topics
        STRING, // name
        INT32, // num_partitions
        INT16, // replication_factor
        structures(&[ // assignments
            INT32, // partition_index
            values(&INT32), // broker_ids
        ]),
        structures(&[ // configs
            STRING, // name
            STRING, // value
        ]),
    ]),
    INT32, // timeout_ms
    BOOL, // validate_only
];

pub(crate) const DELETE_TOPICS: &[Field] = &[
    structures(&[ // topics
        STRING, // name
        UUID, // topic_id
    ]).since(6),
    values(&STRING).until(5), // topic_names
    INT32, // timeout_ms
];

pub(crate) const DELETE_RECORDS: &[Field] = &[
    structures(&[ // topics
        STRING, // name
        structures(&[ // partitions
            INT32, // partition_index
            INT64, // offset
        ]),
    ]),
    INT32, // timeout_ms
];

pub(crate) const INIT_PRODUCER_ID: &[Field] = &[
    STRING, // transactional_id
    INT32, // transaction_timeout_ms
    INT64.since(3), // producer_id
    INT16.since(3), // producer_epoch
];

pub(crate) const OFFSET_FOR_LEADER_EPOCH: &[Field] = &[
    INT32.since(3), // replica_id
    structures(&[ // topics
        STRING, // topic
        structures(&[ // partitions
            INT32, // partition
            INT32, // current_leader_epoch
            INT32, // leader_epoch
        ]),
    ]),
];

pub(crate) const DESCRIBE_CONFIGS: &[Field] = &[
    structures(&[ // resources
        INT8, // resource_type
        STRING, // resource_name
        values(&STRING), // configuration_keys
    ]),
    BOOL, // include_synonyms
    BOOL.since(3), // include_documentation
];

pub(crate) const ALTER_CONFIGS: &[Field] = &[
    structures(&[ // resources
        INT8, // resource_type
        STRING, // resource_name
        structures(&[ // configs
            STRING, // name
            STRING, // value
        ]),
    ]),
    BOOL, // validate_only
];

pub(crate) const SASL_AUTHENTICATE: &[Field] = &[
    BYTES, // auth_bytes
];

pub(crate) const CREATE_PARTITIONS: &[Field] = &[
    structures(&[ // topics
        STRING, // name
        INT32, // count
        structures(&[ // assignments
            values(&INT32), // broker_ids
        ]),
    ]),
    INT32, // timeout_ms
    BOOL, // validate_only
];

pub(crate) const DELETE_GROUPS: &[Field] = &[
    values(&STRING), // groups_names
];

pub(crate) const INCREMENTAL_ALTER_CONFIGS: &[Field] = &[
    structures(&[ // resources
        INT8, // resource_type
        STRING, // resource_name
        structures(&[ // configs
            STRING, // name
            INT8, // config_operation
            STRING, // value
        ]),
    ]),
    BOOL, // validate_only
];

pub(crate) const OFFSET_DELETE: &[Field] = &[
    STRING, // group_id
    structures(&[ // topics
        STRING, // name
        structures(&[ // partitions
            INT32, // partition_index
        ]),
    ]),
];

pub(crate) const DESCRIBE_CLUSTER: &[Field] = &[
    BOOL, // include_cluster_authorized_operations
    INT8.since(1), // endpoint_type
    BOOL.since(2), // include_fenced_brokers
];

pub(crate) const CONSUMER_GROUP_HEARTBEAT: &[Field] = &[
    STRING, // group_id
    STRING, // member_id
    INT32, // member_epoch
    STRING, // instance_id
    STRING, // rack_id
    INT32, // rebalance_timeout_ms
    values(&STRING), // subscribed_topic_names
    STRING.since(1), // subscribed_topic_regex
    STRING, // server_assignor
    structures(&[ // topic_partitions
        UUID, // topic_id
        values(&INT32), // partitions
    ]),
];

pub(crate) const SHARE_GROUP_HEARTBEAT: &[Field] = &[
    STRING, // group_id
    STRING, // member_id
    INT32, // member_epoch
    STRING, // rack_id
    values(&STRING), // subscribed_topic_names
];

const ACKNOWLEDGED_TOPICS: Field = structures(&[
    UUID, // topic_id
    structures(&[ // partitions
        INT32, // partition_index
        structures(&[ // acknowledgement_batches
            INT64, // first_offset
            INT64, // last_offset
            BYTES, // acknowledge_types: an array of single bytes
        ]),
    ]),
]);

pub(crate) const SHARE_FETCH: &[Field] = &[
    STRING, // group_id
    STRING, // member_id
    INT32, // share_session_epoch
    INT32, // max_wait_ms
    INT32, // min_bytes
    INT32, // max_bytes
    INT32, // max_records
    INT32, // batch_size
    INT8.since(2), // share_acquire_mode
    BOOL.since(2), // is_renew_ack
    ACKNOWLEDGED_TOPICS,
    structures(&[ // forgotten_topics_data
        UUID, // topic_id
        values(&INT32), // partitions
    ]),
];

pub(crate) const SHARE_ACKNOWLEDGE: &[Field] = &[
    STRING, // group_id
    STRING, // member_id
    INT32, // share_session_epoch
    BOOL.since(2), // is_renew_ack
    ACKNOWLEDGED_TOPICS,
];

pub(crate) const DESCRIBE_SHARE_GROUP_OFFSETS: &[Field] = &[
    structures(&[ // groups
        STRING, // group_id
        structures(&[ // topics
            STRING, // topic_name
            values(&INT32), // partitions
        ]),
    ]),
];

pub(crate) const ALTER_SHARE_GROUP_OFFSETS: &[Field] = &[
    STRING, // group_id
    structures(&[ // topics
        STRING, // topic_name
        structures(&[ // partitions
            INT32, // partition_index
            INT64, // start_offset
        ]),
    ]),
];

pub(crate) const DELETE_SHARE_GROUP_OFFSETS: &[Field] = &[
    STRING, // group_id
    structures(&[ // topics
        STRING, // topic_name
    ]),
];

pub(crate) const CONSUMER_GROUP_DESCRIBE: &[Field] = &[
    values(&STRING), // group_ids
    BOOL, // include_authorized_operations
];

pub(crate) const ADD_PARTITIONS_TO_TXN: &[Field] = &[
    STRING, // transactional_id
    INT64, // producer_id
    INT16, // producer_epoch
    structures(&[ // topics
        STRING, // name
        values(&INT32), // partitions
    ]),
];

pub(crate) const ADD_OFFSETS_TO_TXN: &[Field] = &[
    STRING, // transactional_id
    INT64, // producer_id
    INT16, // producer_epoch
    STRING, // group_id
];

pub(crate) const END_TXN: &[Field] = &[
    STRING, // transactional_id
    INT64, // producer_id
    INT16, // producer_epoch
    BOOL, // committed
];

pub(crate) const WRITE_TXN_MARKERS: &[Field] = &[
    structures(&[ // markers
        INT64, // producer_id
        INT16, // producer_epoch
        BOOL, // transaction_result
        structures(&[ // topics
            STRING, // name
            values(&INT32), // partition_indexes
        ]),
        INT32, // coordinator_epoch
    ]),
];

pub(crate) const TXN_OFFSET_COMMIT: &[Field] = &[
    STRING, // transactional_id
    STRING, // group_id
    INT64, // producer_id
    INT16, // producer_epoch
    INT32.since(3), // generation_id
    STRING.since(3), // member_id
    STRING.since(3), // group_instance_id
    structures(&[ // topics
        STRING, // name
        structures(&[ // partitions
            INT32, // partition_index
            INT64, // committed_offset
            INT32.since(2), // committed_leader_epoch
            STRING, // committed_metadata
        ]),
    ]),
];

pub(crate) const DESCRIBE_PRODUCERS: &[Field] = &[
    structures(&[ // topics
        STRING, // name
        values(&INT32), // partition_indexes
    ]),
];

pub(crate) const DESCRIBE_TRANSACTIONS: &[Field] = &[
    values(&STRING), // transactional_ids
];

pub(crate) const LIST_TRANSACTIONS: &[Field] = &[
    values(&STRING), // state_filters
    values(&INT64), // producer_id_filters
    INT64.since(1), // duration_filter
    STRING.since(2), // transactional_id_pattern
];

pub(crate) const DESCRIBE_ACLS: &[Field] = &[
    INT8, // resource_type_filter
    STRING, // resource_name_filter
    INT8, // pattern_type_filter
    STRING, // principal_filter
    STRING, // host_filter
    INT8, // operation
    INT8, // permission_type
];

pub(crate) const CREATE_ACLS: &[Field] = &[
    structures(&[ // creations
        INT8, // resource_type
        STRING, // resource_name
        INT8, // resource_pattern_type
        STRING, // principal
        STRING, // host
        INT8, // operation
        INT8, // permission_type
    ]),
];

pub(crate) const DELETE_ACLS: &[Field] = &[
    structures(&[ // filters
        INT8, // resource_type_filter
        STRING, // resource_name_filter
        INT8, // pattern_type_filter
        STRING, // principal_filter
        STRING, // host_filter
        INT8, // operation
        INT8, // permission_type
    ]),
];

pub(crate) const DESCRIBE_CLIENT_QUOTAS: &[Field] = &[
    structures(&[ // components
        STRING, // entity_type
        INT8, // match_type
        STRING, // match
    ]),
    BOOL, // strict
];

pub(crate) const ALTER_CLIENT_QUOTAS: &[Field] = &[
    structures(&[ // entries
        structures(&[ // entity
            STRING, // entity_type
            STRING, // entity_name
        ]),
        structures(&[ // ops
            STRING, // key
            FLOAT64, // value
            BOOL, // remove
        ]),
    ]),
    BOOL, // validate_only
];

pub(crate) const DESCRIBE_USER_SCRAM_CREDENTIALS: &[Field] = &[
    structures(&[ // users
        STRING, // name
    ]),
];

pub(crate) const ALTER_USER_SCRAM_CREDENTIALS: &[Field] = &[
    structures(&[ // deletions
        STRING, // name
        INT8, // mechanism
    ]),
    structures(&[ // upsertions
        STRING, // name
        INT8, // mechanism
        INT32, // iterations
        BYTES, // salt
        BYTES, // salted_password
    ]),
];

pub(crate) const DESCRIBE_LOG_DIRS: &[Field] = &[
    structures(&[ // topics
        STRING, // topic
        values(&INT32), // partitions
    ]),
];

pub(crate) const ALTER_REPLICA_LOG_DIRS: &[Field] = &[
    structures(&[ // dirs
        STRING, // path
        structures(&[ // topics
            STRING, // name
            values(&INT32), // partitions
        ]),
    ]),
];

pub(crate) const ELECT_LEADERS: &[Field] = &[
    INT8.since(1), // election_type
    structures(&[ // topic_partitions
        STRING, // topic
        values(&INT32), // partitions
    ]),
    INT32, // timeout_ms
];

pub(crate) const ALTER_PARTITION_REASSIGNMENTS: &[Field] = &[
    INT32, // timeout_ms
    BOOL.since(1), // allow_replication_factor_change
    structures(&[ // topics
        STRING, // name
        structures(&[ // partitions
            INT32, // partition_index
            values(&INT32), // replicas
        ]),
    ]),
];

pub(crate) const LIST_PARTITION_REASSIGNMENTS: &[Field] = &[
    INT32, // timeout_ms
    structures(&[ // topics
        STRING, // name
        values(&INT32), // partition_indexes
    ]),
];

pub(crate) const DESCRIBE_QUORUM: &[Field] = &[
    structures(&[ // topics
        STRING, // topic_name
        structures(&[ // partitions
            INT32, // partition_index
        ]),
    ]),
];

pub(crate) const UPDATE_FEATURES: &[Field] = &[
    INT32, // timeout_ms
    structures(&[ // feature_updates
        STRING, // feature
        INT16, // max_version_level
        BOOL.until(0), // allow_downgrade
        INT8.since(1), // upgrade_type
    ]),
    BOOL.since(1), // validate_only
];

pub(crate) const LIST_CONFIG_RESOURCES: &[Field] = &[
    values(&INT8).since(1), // resource_types
];

const BOOL: Field = field(Kind::Fixed(1));
const INT8: Field = field(Kind::Fixed(1));
const INT16: Field = field(Kind::Fixed(2));
const INT32: Field = field(Kind::Fixed(4));
const INT64: Field = field(Kind::Fixed(8));
const FLOAT64: Field = field(Kind::Fixed(8));
const UUID: Field = field(Kind::Fixed(16));
const STRING: Field = field(Kind::String);
const BYTES: Field = field(Kind::Bytes);

const fn values(element: &'static Field) -> Field {
    field(Kind::Values(element))
}

const fn structure(fields: &'static [Field]) -> Field {
    field(Kind::Structure(fields))
}

const fn structures(fields: &'static [Field]) -> Field {
    field(Kind::Structures(fields))
}

const fn field(kind: Kind) -> Field {
    Field { kind, first_version: 0, last_version: i16::MAX, tag: None }
}

impl Field {
    const fn since(self, first_version: i16) -> Self {
        Self { first_version, ..self }
    }

    const fn until(self, last_version: i16) -> Self {
        Self { last_version, ..self }
    }

    const fn tagged(self, tag: u32) -> Self {
        Self { tag: Some(tag), ..self }
    }
}
