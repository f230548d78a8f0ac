//! Tests who may do what: every call as every kind of user through every node, listings, revocation and the audit log.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message as _;
use skein_cluster_tests::{cluster::Cluster, security, wait};
use skein_proto::{broker::*, features::FeatureLevel};
use tonic::{
    Code, Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::callers::{ANSWER_LIMIT, Caller, answer, batch, failure, permission, reason, refused, run};

/// The names that the users of the table have permissions on. `parts` has partitions, and `gone` does not exist.
const OWN: &[&str] = &["q", "dead", "topic", "parts", "gone", "new.*"];

/// The callers, in namespace `shop`. `c`, `p` and `r` stand for configure, publish and consume on [`OWN`]. `others` has
/// all three on other names, `elsewhere` on everything in another namespace.
const EVERYBODY: &str = "anonymous nobody elsewhere others c p r cp cr pr cpr monitor admin";
const USERS: &str = "nobody elsewhere others c p r cp cr pr cpr monitor admin";
const IN_NAMESPACE: &str = "others c p r cp cr pr cpr monitor admin";
const DESCRIBERS: &str = "c p r cp cr pr cpr monitor admin";
const CONFIGURERS: &str = "c cp cr cpr admin";
const PUBLISHERS: &str = "p cp pr cpr admin";
const CONSUMERS: &str = "r cr pr cpr admin";
const MOVERS: &str = "pr cpr admin";
const ADMIN: &str = "admin";

/// A call, its first message, the callers who may make it, and the error that they get, if any.
struct Row(&'static str, Vec<u8>, &'static str, Option<Reason>);

macro_rules! rows {
    ($($method:literal $request:ident { $($field:ident: $value:expr),* } => $allowed:expr $(, $reason:ident)?;)*) => {
        vec![$(Row(
            $method,
            $request { $($field: $value.into(),)* ..Default::default() }.encode_to_vec(),
            $allowed,
            [$(Reason::$reason)?].into_iter().next(),
        )),*]
    };
}

#[allow(clippy::needless_update, reason = "rows name only the fields that matter")]
fn message_rows() -> Vec<Row> {
    let open = |queue: &str| {
        publish_request::Request::Open(PublishOpen { queue: queue.into(), ..Default::default() })
    };
    let subscribe = |queue: &str| {
        consume_request::Request::Subscribe(Subscribe {
            queue: queue.into(),
            group: "g".into(),
            ..Default::default()
        })
    };
    let also = |queue: &str| vec![QueueBatch { queue: queue.into(), batch: Some(batch("m")) }];
    let to = |queue: &str| {
        vec![TransactionBatch { queue: queue.into(), batch: Some(batch("m")), ..Default::default() }]
    };
    let from = |queue: &str| {
        let lease_tokens = vec!["0.0.0".to_owned()];
        vec![TransactionAcks { queue: queue.into(), group: "g".into(), lease_tokens, ..Default::default() }]
    };
    rows! {
        "Broker/Publish" PublishRequest { request: open("q") } => PUBLISHERS;
        "Broker/Publish" PublishRequest { request: open("topic") } => PUBLISHERS;
        "Broker/Publish" PublishRequest { request: open("parts/1") } => PUBLISHERS;
        "Broker/Send" SendRequest { queue: "q", batch: batch("m") } => PUBLISHERS;
        "Broker/Send" SendRequest { queue: "parts", batch: batch("m") } => PUBLISHERS;
        "Broker/Send" SendRequest { queue: "other/1", batch: batch("m") } => "others admin";
        "Broker/Send" SendRequest { queue: "q", batch: batch("m"), also: also("dead") } => PUBLISHERS;
        "Broker/Send" SendRequest { queue: "q", batch: batch("m"), also: also("other") } => ADMIN;
        "Broker/Send" SendRequest { queue: "other", batch: batch("m"), also: also("q") } => ADMIN;
        "Broker/Consume" ConsumeRequest { request: subscribe("q") } => CONSUMERS;
        "Broker/Consume" ConsumeRequest { request: subscribe("parts/1") } => CONSUMERS;
        "Broker/Receive" ReceiveRequest { queue: "q", group: "g" } => CONSUMERS;
        "Broker/Settle" SettleRequest { queue: "q", group: "g" } => CONSUMERS;
        "Broker/Browse" BrowseRequest { queue: "q" } => CONSUMERS;
        "Transactions/Commit" CommitRequest { batches: to("topic") } => PUBLISHERS;
        "Transactions/Commit" CommitRequest { batches: [to("q"), to("other")].concat() } => ADMIN;
        "Transactions/Commit" CommitRequest { acks: from("q") } => CONSUMERS, LeaseLost;
        "Transactions/Commit" CommitRequest { batches: to("parts"), acks: from("q") } => MOVERS, LeaseLost;
    }
}

#[allow(clippy::needless_update, reason = "rows name only the fields that matter")]
fn queue_rows() -> Vec<Row> {
    let dead = |queue: &str| QueueSettings { dead_letter_queue: queue.into(), ..Default::default() };
    let field = |name: &str| vec![name.to_owned()];
    let first = Position { position: Some(position::Position::Start(GroupStart::First.into())) };
    rows! {
        "Queues/CreateQueue" CreateQueueRequest { name: "new.a" } => CONFIGURERS;
        "Queues/CreateQueue" CreateQueueRequest { name: "new.b", settings: dead("dead") } => "cpr admin";
        "Queues/CreateQueue" CreateQueueRequest { name: "new.c", settings: dead("other") } => ADMIN;
        "Queues/CreateQueue" CreateQueueRequest { name: "new.d", colocated_with: "q" } => CONFIGURERS;
        "Queues/CreateQueue" CreateQueueRequest { name: "new.e", colocated_with: "other" } => ADMIN;
        "Queues/UpdateQueue" UpdateQueueRequest { name: "q", settings: dead("other"), update_fields: field("lease_ms") }
            => CONFIGURERS;
        "Queues/UpdateQueue" UpdateQueueRequest {
            name: "q", settings: dead("dead"), update_fields: field("dead_letter_queue")
        } => "cpr admin";
        "Queues/UpdateQueue" UpdateQueueRequest {
            name: "q", settings: dead("other"), update_fields: field("dead_letter_queue")
        } => ADMIN;
        "Queues/DeleteQueue" DeleteQueueRequest { name: "gone" } => CONFIGURERS, QueueNotFound;
        "Queues/PurgeQueue" PurgeQueueRequest { name: "dead" } => CONFIGURERS;
        "Queues/GetQueue" GetQueueRequest { name: "parts" } => DESCRIBERS;
        "Queues/GetQueue" GetQueueRequest { name: "gone" } => DESCRIBERS, QueueNotFound;
        "Queues/ListQueues" ListQueuesRequest {} => IN_NAMESPACE;
        "Queues/CreateGroup" CreateGroupRequest { queue: "q", group: "g" } => CONSUMERS;
        "Queues/UpdateGroup" UpdateGroupRequest { queue: "q", group: "g" } => CONSUMERS;
        "Queues/SeekGroup" SeekGroupRequest { queue: "q", group: "g", position: first } => CONSUMERS;
        "Queues/DeleteGroup" DeleteGroupRequest { queue: "q", group: "gone" } => CONSUMERS, GroupNotFound;
        "Queues/GetGroup" GetGroupRequest { queue: "q", group: "g" } => DESCRIBERS;
        "Queues/Unpark" UnparkRequest { queue: "q" } => MOVERS;
        "Queues/Unpark" UnparkRequest { queue: "q", discard: true } => CONSUMERS;
        "DeadLetters/Redrive" RedriveCall { queue: "parts" } => CONSUMERS;
        "DeadLetters/Redrive" RedriveCall { queue: "dead", to: "q" } => MOVERS;
        "DeadLetters/Redrive" RedriveCall { queue: "dead", to: "other" } => ADMIN;
        "KafkaGroups/ListKafkaGroups" ListKafkaGroupsRequest {} => IN_NAMESPACE;
        "KafkaGroups/ListKafkaGroups" ListKafkaGroupsRequest { queue: "parts" } => DESCRIBERS;
        "KafkaGroups/GetKafkaGroup" GetKafkaGroupRequest { name: "gone" } => DESCRIBERS, GroupNotFound;
        "KafkaGroups/DeleteKafkaGroup" DeleteKafkaGroupRequest { name: "gone" } => CONFIGURERS;
        "Topics/CreateTopic" CreateTopicRequest { name: "new.f" } => CONFIGURERS;
        "Topics/CreateTopic" CreateTopicRequest { name: "new.g", alternate_queue: "q" } => "cpr admin";
        "Topics/CreateTopic" CreateTopicRequest { name: "new.h", alternate_queue: "other" } => ADMIN;
        "Topics/UpdateTopic" UpdateTopicRequest { name: "topic" } => CONFIGURERS;
        "Topics/UpdateTopic" UpdateTopicRequest { name: "topic", alternate_queue: "q" } => "cpr admin";
        "Topics/UpdateTopic" UpdateTopicRequest { name: "topic", alternate_queue: "other" } => ADMIN;
        "Topics/DeleteTopic" DeleteTopicRequest { name: "gone" } => CONFIGURERS, TopicNotFound;
        "Topics/GetTopic" GetTopicRequest { name: "parts/7" } => "monitor admin";
        "Topics/GetTopic" GetTopicRequest { name: "topic" } => DESCRIBERS;
        "Topics/ListTopics" ListTopicsRequest {} => IN_NAMESPACE;
        "Topics/Bind" BindRequest { topic: "topic", queue: "q" } => MOVERS;
        "Topics/Bind" BindRequest { topic: "topic", queue: "other" } => ADMIN;
        "Topics/Bind" BindRequest { topic: "other.topic", queue: "q" } => ADMIN;
        "Topics/Unbind" UnbindRequest { topic: "topic", queue: "dead" } => MOVERS;
        "Topics/Unbind" UnbindRequest { topic: "topic", queue: "other" } => ADMIN;
    }
}

#[allow(clippy::needless_update, reason = "rows name only the fields that matter")]
fn declaration_rows() -> Vec<Row> {
    let texts = |pairs: &[(&str, &'static str)]| {
        let text = |text: &'static str| Value { kind: Some(value::Kind::Text(text.into())) };
        Some(Arguments {
            values: pairs.iter().map(|(name, value)| ((*name).to_owned(), text(value))).collect(),
        })
    };
    let queue = |pairs| QueueDeclaration { durable: true, arguments: texts(pairs), ..Default::default() };
    let topic = |pairs| TopicDeclaration { arguments: texts(pairs), ..Default::default() };
    let (exchange, key) = ("x-dead-letter-exchange", "x-dead-letter-routing-key");
    let route = |topic: &str| QueueSettings {
        dead_letter_route: Some(DeadLetterRoute { topic: topic.into(), ..Default::default() }),
        ..Default::default()
    };
    let binding = |source: &str, destination: &str, to_topic| DeclaredBinding {
        source: source.into(),
        destination: destination.into(),
        to_topic,
        ..Default::default()
    };
    let (to_own, to_other, to_any) = ([(exchange, "topic")], [(exchange, "other.topic")], [(exchange, "")]);
    let (by_own_key, by_other_key) = ([(exchange, ""), (key, "q")], [(exchange, ""), (key, "other")]);
    let (own_alternate, other_alternate) =
        ([("alternate-exchange", "topic")], [("alternate-exchange", "other.topic")]);
    let definition = texts(&[("dead-letter-exchange", "topic")]);
    let policy = Policy { name: "p".into(), pattern: "^none$".into(), definition, ..Default::default() };
    rows! {
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "q" } => DESCRIBERS;
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "new.i", declaration: queue(&[]) } => CONFIGURERS;
        "Declarations/DeclareQueue" DeclareQueueRequest { declaration: queue(&[]) } => ADMIN;
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "amq.mine", declaration: queue(&[]) }
            => ADMIN, Reserved;
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "new.j", declaration: queue(&to_own) } => "cpr admin";
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "new.k", declaration: queue(&to_other) } => ADMIN;
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "new.l", declaration: queue(&to_any) } => ADMIN;
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "new.m", declaration: queue(&by_own_key) }
            => "cpr admin";
        "Declarations/DeclareQueue" DeclareQueueRequest { name: "new.n", declaration: queue(&by_other_key) } => ADMIN;
        "Queues/CreateQueue" CreateQueueRequest { name: "new.o", settings: route("topic") } => "cpr admin";
        "Queues/CreateQueue" CreateQueueRequest { name: "new.p", settings: route("") } => ADMIN;
        "Declarations/RemoveQueue" RemoveQueueRequest { name: "gone" } => CONFIGURERS;
        "Declarations/DiscardReady" DiscardReadyRequest { queue: "new.i" } => CONSUMERS;
        "Declarations/DeclareTopic" DeclareTopicRequest { name: "topic" } => DESCRIBERS;
        "Declarations/DeclareTopic" DeclareTopicRequest { name: "new.q", declaration: topic(&[]) } => CONFIGURERS;
        "Declarations/DeclareTopic" DeclareTopicRequest { name: "new.r", declaration: topic(&own_alternate) }
            => "cpr admin";
        "Declarations/DeclareTopic" DeclareTopicRequest { name: "new.s", declaration: topic(&other_alternate) }
            => ADMIN;
        "Declarations/RemoveTopic" RemoveTopicRequest { name: "gone" } => CONFIGURERS;
        "Declarations/DeclareBinding" DeclareBindingRequest { binding: binding("topic", "q", false) } => MOVERS;
        "Declarations/DeclareBinding" DeclareBindingRequest { binding: binding("topic", "other.topic", true) } => ADMIN;
        "Declarations/DeclareBinding" DeclareBindingRequest { binding: binding("other.topic", "q", false) } => ADMIN;
        "Declarations/RemoveBinding" RemoveBindingRequest { binding: binding("topic", "dead", false) } => MOVERS;
        "Declarations/RemoveBinding" RemoveBindingRequest { binding: binding("topic", "other", false) } => ADMIN;
        "Declarations/ListBindings" ListBindingsRequest {} => IN_NAMESPACE;
        "Declarations/SetPolicy" SetPolicyRequest { policy: policy } => ADMIN;
        "Declarations/DeletePolicy" DeletePolicyRequest { name: "p" } => ADMIN;
        "Declarations/ListPolicies" ListPoliciesRequest {} => IN_NAMESPACE;
    }
}

#[allow(clippy::needless_update, reason = "rows name only the fields that matter")]
fn cluster_rows() -> Vec<Row> {
    let all = permission("shop", [&["*"]; 3]);
    rows! {
        "Cluster/GetCluster" GetClusterRequest {} => USERS;
        "Health/GetHealth" GetHealthRequest {} => USERS;
        "Cluster/WatchCluster" WatchClusterRequest {} => USERS;
        "Cluster/GetOverview" GetOverviewRequest {} => IN_NAMESPACE;
        "Cluster/ListConnections" ListConnectionsRequest {} => "monitor admin";
        "Cluster/TransferLeader" TransferLeaderRequest { shard_id: 99_u32 } => ADMIN, ShardNotFound;
        "Cluster/AddNode" AddNodeRequest { replaces_node_id: 99_u64 } => ADMIN, NodeNotFound;
        "Invitations/InviteNode" InviteNodeRequest { replaces_node_id: 99_u64, with_ca_key: true }
            => ADMIN, NodeNotFound;
        "Invitations/RenewInvitation" RenewInvitationRequest { node_id: 99_u64 } => ADMIN, NodeNotFound;
        "Invitations/ListInvitations" ListInvitationsRequest {} => "monitor admin";
        "Cluster/RemoveNode" RemoveNodeRequest { node_id: 99_u64 } => ADMIN, NodeNotFound;
        "Cluster/DrainNode" DrainNodeRequest { node_id: 1_u64 } => ADMIN;
        "Cluster/SetReplicas" SetReplicasRequest { replicas: 3_u32 } => ADMIN;
        "Cluster/RaiseFeatureLevel" RaiseFeatureLevelRequest {} => ADMIN;
        "Placement/GetPlacement" GetPlacementRequest {} => "monitor admin";
        "Placement/SetShardCount" SetShardCountRequest {} => ADMIN, InvalidSetting;
        "Placement/PausePlanner" PausePlannerRequest {} => ADMIN;
        "Placement/ResumePlanner" ResumePlannerRequest {} => ADMIN;
        "Placement/BalanceReplicas" BalanceReplicasRequest {} => ADMIN;
        "Placement/MoveReplica" MoveReplicaRequest {} => ADMIN, InvalidSetting;
        "Placement/RecoverCluster" RecoverClusterRequest { lost_node_ids: [99_u64] } => ADMIN, Unspecified;
        "Cluster/JoinNode" JoinNodeRequest {
            join_token: "wrong", feature_level: 99_u32, directory: "d",
            grpc_address: "127.0.0.1:1", http_address: "127.0.0.1:1", client_address: "127.0.0.1:1"
        } => EVERYBODY, TokenInvalid;
        "Enrollment/EnrollNode" EnrollNodeRequest { join_token: "wrong" } => EVERYBODY, TokenInvalid;
        "Backups/PrepareBackup" PrepareBackupRequest { shard_id: 99_u32 } => ADMIN, ShardNotFound;
        "Backups/ReadShard" ReadShardRequest { shard_id: 99_u32 } => ADMIN, ShardNotFound;
        "Backups/BeginRestore" BeginRestoreRequest { backup_id: "b" } => ADMIN, ClusterNotEmpty;
        "Backups/BeginQueueRestore" BeginQueueRestoreRequest { queue: "q", name: "q" } => ADMIN, BackupInvalid;
        "Backups/RestorePiece" RestorePieceRequest {} => ADMIN, BackupInvalid;
        "Backups/FinishRestore" FinishRestoreRequest {} => ADMIN, BackupInvalid;
        "Backups/AbortRestore" AbortRestoreRequest {} => ADMIN;
        "Backups/GetArchive" GetArchiveRequest {} => "monitor admin";
        "Access/WhoAmI" WhoAmIRequest {} => USERS;
        "Access/GetSecurity" GetSecurityRequest {} => "monitor admin";
        "Access/RequireAuthentication" RequireAuthenticationRequest { required: true } => ADMIN;
        "Access/CreateUser" CreateUserRequest {} => ADMIN, InvalidName;
        "Access/UpdateUser" UpdateUserRequest { name: "cpr" } => ADMIN;
        "Access/DeleteUser" DeleteUserRequest { name: "gone" } => ADMIN, UserNotFound;
        "Access/GetUser" GetUserRequest { name: "cpr" } => "cpr admin";
        "Access/ListUsers" ListUsersRequest {} => ADMIN;
        "Access/SetPassword" SetPasswordRequest { user: "cpr" } => ADMIN;
        "Passwords/RotatePassword" RotatePasswordRequest { user: "cpr" } => ADMIN;
        "Access/SetPassword" SetPasswordRequest { user: "cpr", imported_hash: ImportedHash::default() }
            => ADMIN, InvalidSetting;
        "Access/SetPermission" SetPermissionRequest { user: "gone", permission: all } => ADMIN, UserNotFound;
        "Access/CreateToken" CreateTokenRequest { user: "cpr", name: "main" } => ADMIN, ApiTokenExists;
        "Access/RevokeToken" RevokeTokenRequest { user: "cpr", name: "gone" } => "cpr admin", ApiTokenNotFound;
        "JwtSubjects/GetJwtSubjects" GetJwtSubjectsRequest { user: "cpr" } => "cpr admin";
        "JwtSubjects/SetJwtSubjects" SetJwtSubjectsRequest { user: "cpr" } => ADMIN;
        "Acls/ListAcls" ListAclsRequest {} => "monitor admin";
        "Acls/ChangeAcls" ChangeAclsRequest {} => ADMIN;
        "Access/CreateNamespace" CreateNamespaceRequest { name: "shop" } => ADMIN;
        "Access/UpdateNamespace" UpdateNamespaceRequest { name: "shop" } => ADMIN;
        "Access/DeleteNamespace" DeleteNamespaceRequest { name: "shop" } => ADMIN, NamespaceInUse;
        "Access/ListNamespaces" ListNamespacesRequest {} => USERS;
        "Definitions/CheckChanges" CheckChangesRequest {} => USERS;
        "Namespaces/ListDefaultQueueTypes" ListDefaultQueueTypesRequest {} => USERS;
        "Namespaces/SetDefaultQueueType" SetDefaultQueueTypeRequest { name: "shop" } => ADMIN;
    }
}

#[allow(clippy::needless_update, reason = "rows name only the fields that matter")]
fn on_call_rows() -> Vec<Row> {
    let first = Position { position: Some(position::Position::Start(GroupStart::First.into())) };
    rows! {
        "Connections/ListConnectionTraffic" ListConnectionTrafficRequest {} => "monitor admin";
        "Connections/ListChannels" ListChannelsRequest {} => USERS;
        "Labels/GetLabels" GetLabelsRequest { kind: "users", name: "cpr" } => "cpr admin";
        "Labels/GetLabels" GetLabelsRequest { kind: "namespaces", name: "default" } => "monitor admin";
        "Labels/SetLabels" SetLabelsRequest { kind: "users", name: "cpr" } => ADMIN;
        "Connections/CloseConnection" CloseConnectionRequest { id: "1-gone" } => ADMIN, Unspecified;
        "Backlogs/ListBacklogs" ListBacklogsRequest {} => IN_NAMESPACE;
        "Backlogs/ListBacklogs" ListBacklogsRequest { queue: "parts" } => DESCRIBERS;
        "Backlogs/ListUnacked" ListUnackedRequest { queue: "q", group: "g" } => CONSUMERS;
        "Backlogs/ResolveMessage" ResolveMessageRequest { queue: "q", group: "g" } => CONSUMERS, InvalidSetting;
        "Backlogs/PauseGroup" PauseGroupRequest { queue: "q", group: "g", resume: true } => CONSUMERS;
        "Backlogs/ResetKafkaGroup" ResetKafkaGroupRequest { name: "gone", queue: "q", position: first }
            => CONSUMERS, GroupNotFound;
        "Backlogs/ResetKafkaGroup" ResetKafkaGroupRequest { name: "gone", queue: "other", position: first }
            => ADMIN, GroupNotFound;
        "OpenTransactions/ListOpenTransactions" ListOpenTransactionsRequest {} => IN_NAMESPACE;
        "OpenTransactions/ListOpenTransactions" ListOpenTransactionsRequest { queue: "parts" } => DESCRIBERS;
        "OpenTransactions/AbortTransaction" AbortTransactionRequest { id: "1-0" } => ADMIN, Unspecified;
        "OpenTransactions/ForceAbortTransaction" ForceAbortTransactionRequest { id: "1-0" } => ADMIN, Unspecified;
        "Search/SearchMessages" SearchMessagesRequest { queue: "parts", text: "m" } => CONSUMERS;
        "History/GetHistory" GetHistoryRequest {} => IN_NAMESPACE;
        "History/ListEvents" ListEventsRequest {} => USERS;
    }
}

fn table() -> Vec<Row> {
    [message_rows(), queue_rows(), declaration_rows(), cluster_rows(), on_call_rows()]
        .into_iter()
        .flatten()
        .collect()
}

#[test]
fn every_call_has_a_row() {
    let schema = prost_types::FileDescriptorSet::decode(skein_proto::DESCRIPTORS).unwrap();
    let files = schema.file.iter().filter(|file| !file.package().starts_with("skein.peer."));
    let calls: BTreeSet<_> = files
        .flat_map(|file| &file.service)
        .flat_map(|service| {
            service.method.iter().map(|method| format!("{}/{}", service.name(), method.name()))
        })
        .collect();
    assert_eq!(table().iter().map(|row| row.0.to_owned()).collect::<BTreeSet<_>>(), calls);
}

#[tokio::test]
async fn every_call_is_served_for_those_in_its_row_and_refused_for_all_others() {
    run(3, async |scenario| {
        let cluster = &scenario.cluster;
        let callers = prepare(cluster).await?;
        let mut wrong = Vec::new();
        for node_id in cluster.node_ids() {
            for (name, caller) in &callers {
                let caller = caller.at(cluster, node_id)?;
                for (number, Row(method, request, allowed, fails)) in table().into_iter().enumerate() {
                    let expected = match *name {
                        name if allowed.split(' ').any(|allowed| allowed == name) => fails,
                        "anonymous" => Some(Reason::CredentialsMissing),
                        _ => Some(Reason::AccessDenied),
                    };
                    let status = call(&caller, method, request).await.err().unwrap_or_else(|| Status::ok(""));
                    let is_bare = matches!(status.code(), Code::NotFound | Code::FailedPrecondition);
                    let is_as_expected = reason(&status).or(is_bare.then_some(Reason::Unspecified))
                        == expected
                        && (status.code() == Code::Ok) == expected.is_none();
                    // The separator of qualified names, as it is or escaped.
                    if !is_as_expected
                        || status.message().contains('\u{1f}')
                        || status.message().contains("{1f}")
                    {
                        wrong.push(format!("row {number}, {method} as {name} at node {node_id}: {status}"));
                    }
                }
            }
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        check_listings(&callers).await?;
        check_forwarded_calls(cluster).await?;
        check_metrics(cluster, &callers).await
    })
    .await;
}

async fn prepare(cluster: &Cluster) -> Result<Vec<(&'static str, Caller)>> {
    let admin = Caller::admin(cluster, "shop")?;
    admin.create_namespace("shop").await?;
    admin.create_queue("q", QueueSettings::default()).await?;
    admin
        .queues()
        .create_group(CreateGroupRequest { queue: "q".into(), group: "g".into(), ..Default::default() })
        .await?;
    // A topic with the name of a partition that `parts` does not have.
    admin.topics().create_topic(CreateTopicRequest { name: "parts/7".into(), ..Default::default() }).await?;
    admin.create_queue("parts", QueueSettings { partitions: 2, ..Default::default() }).await?;
    for name in ["dead", "other", "other/1"] {
        let request = CreateQueueRequest { name: name.into(), settings: None, colocated_with: "q".into() };
        admin.queues().create_queue(request).await?;
    }
    let declaration = Some(QueueDeclaration { durable: true, ..Default::default() });
    let declare = DeclareQueueRequest { name: "new.i".into(), declaration };
    call(&admin, "Declarations/DeclareQueue", declare.encode_to_vec()).await?;
    for name in ["topic", "other.topic"] {
        admin.topics().create_topic(CreateTopicRequest { name: name.into(), ..Default::default() }).await?;
    }
    let mut callers = Vec::new();
    for name in EVERYBODY.split(' ') {
        let has = |letter| if name.contains(letter) { OWN } else { &[] };
        let (role, granted) = match name {
            "anonymous" | "nobody" => (Role::None, None),
            "elsewhere" => (Role::None, permission("default", [&["*"]; 3])),
            // The second pattern must not match the partition parts/1.
            "others" => (Role::None, permission("shop", [&["other*", "*/1"]; 3])),
            "monitor" => (Role::Monitor, None),
            _ => (Role::None, permission("shop", [has('c'), has('p'), has('r')])),
        };
        let caller = match name {
            "anonymous" => Caller { authorization: None, ..admin.clone() },
            "admin" => admin.clone(),
            _ => admin.create_user(name, role, granted).await?,
        };
        callers.push((name, caller));
    }
    // Anonymous calls come last, on connections that others have kept open.
    callers.rotate_left(1);
    Ok(callers)
}

fn find<'a>(callers: &'a [(&str, Caller)], wanted: &str) -> Result<&'a Caller> {
    callers.iter().find(|(name, _)| *name == wanted).map(|(_, caller)| caller).context("no such caller")
}

async fn check_listings(callers: &[(&str, Caller)]) -> Result<()> {
    let (others, mut names) = (find(callers, "others")?, Vec::new());
    // Pages of one, so that hidden queues lie before, between and behind them.
    loop {
        let after = names.last().cloned().unwrap_or_default();
        let request = ListQueuesRequest { after, page_size: 1, ..Default::default() };
        let ListQueuesResponse { queues, more } = others.queues().list_queues(request).await?.into_inner();
        ensure!(queues.len() == 1, "{queues:?} after {names:?}");
        names.extend(queues.into_iter().map(|queue| queue.name));
        if !more {
            break;
        }
    }
    ensure!(names == ["other", "other/1"], "{names:?}");
    let topics = others.topics().list_topics(ListTopicsRequest::default()).await?.into_inner().topics;
    // Its binding to q is hidden.
    ensure!(
        topics.len() == 1 && topics[0].name == "other.topic" && topics[0].bindings.is_empty(),
        "{topics:?}"
    );
    let topic =
        find(callers, "monitor")?.topics().get_topic(GetTopicRequest { name: "other.topic".into() }).await?;
    ensure!(topic.into_inner().topic.unwrap_or_default().bindings[0].queue == "q");
    for (name, expected) in [("others", &["shop"][..]), ("nobody", &[]), ("monitor", &["default", "shop"])] {
        let listed =
            find(callers, name)?.access().list_namespaces(ListNamespacesRequest {}).await?.into_inner();
        ensure!(listed.namespaces.iter().map(|namespace| &namespace.name).eq(expected), "{name}: {listed:?}");
    }
    // Only users who may see all namespaces learn whether one exists.
    let list = async |caller: &Caller| {
        caller.within("gone").queues().list_queues(ListQueuesRequest::default()).await
    };
    refused(list(others).await, Reason::AccessDenied)?;
    refused(list(find(callers, "monitor")?).await, Reason::NamespaceNotFound).map(drop)
}

/// Forwards a call as a node would that has not learnt yet that authentication is required.
async fn check_forwarded_calls(cluster: &Cluster) -> Result<()> {
    use skein_proto::peer::{ForwardFrame, ForwardFrames, ForwardOpen, forwarding_client::ForwardingClient};
    use tokio_stream::StreamExt as _;
    for (principal, expected) in [("", Code::Unavailable), ("monitor", Code::Ok)] {
        let (method, remote_address) = ("Queues/ListQueues".to_owned(), "127.0.0.1:9".to_owned());
        let open = Some(ForwardOpen {
            method,
            remote_address,
            principal: principal.to_owned(),
            ..Default::default()
        });
        let frame = ForwardFrame { call_id: 1, open, messages: vec![Bytes::new()], ..Default::default() };
        let frames = tokio_stream::once(ForwardFrames { frames: vec![frame], draining: false });
        let mut request = Request::new(frames.chain(tokio_stream::pending()));
        request.metadata_mut().insert("skein-source-node-id", 1.into());
        request.metadata_mut().insert("skein-source-feature-level", FeatureLevel::NEWEST.get().into());
        let mut answers =
            ForwardingClient::new(cluster.peer_channel(1)?).forward(request).await?.into_inner();
        let end = loop {
            if let Some(end) = answer(&mut answers).await?.frames.into_iter().find_map(|frame| frame.end) {
                break end;
            }
        };
        ensure!(end.code == expected as i32, "{principal:?}: {end:?}");
    }
    Ok(())
}

async fn check_metrics(cluster: &Cluster, callers: &[(&str, Caller)]) -> Result<()> {
    for (name, expected) in [("anonymous", 401), ("cpr", 403), ("monitor", 200), ("admin", 200)] {
        let mut http = cluster.http_caller()?;
        http.authorization = find(callers, name)?.authorization.clone();
        let (status, text) = http.get(cluster.http_address(2)?, "/metrics").await?;
        ensure!(status == expected, "{name}: {status} {text}");
        ensure!(http.get(cluster.http_address(2)?, "/readyz").await?.0 == 200);
    }
    ensure!(cluster.metric(2, "skein_access_denied_total").await? > 100);
    Ok(())
}

#[tokio::test]
async fn revoking_ends_open_streams_on_every_node_and_is_audited() {
    run(3, async |scenario| {
        let cluster = &scenario.cluster;
        let admin = Caller::admin(cluster, "default")?;
        admin.create_queue("q", QueueSettings::default()).await?;
        let all = || permission("default", [&["*"]; 3]);
        let bystander = admin.create_user("bystander", Role::None, all()).await?;
        let (send, mut confirms) = bystander.publish("q").await?;
        for way in ["permission", "token", "user", "password", "role"] {
            let (role, granted) = if way == "role" { (Role::Admin, None) } else { (Role::None, all()) };
            let mut caller = admin.create_user(way, role, granted).await?;
            if way == "password" {
                admin
                    .access()
                    .set_password(SetPasswordRequest {
                        user: way.into(),
                        password: "old".into(),
                        imported_hash: None,
                    })
                    .await?;
                caller.authorization = Some(security::basic(way, "old"));
            }
            let mut streams = Vec::new();
            for node_id in cluster.node_ids() {
                let caller = caller.at(cluster, node_id)?;
                let browse = BrowseRequest { queue: "q".into(), follow: true, ..Default::default() };
                let browsing = caller.broker().browse(browse).await?.into_inner();
                streams.push((caller.publish("q").await?, caller.consume("q").await?, browsing));
            }
            let expected = Some(revoke(&admin, &caller, way).await?);
            for ((_send, publishing), consuming, browsing) in streams {
                for status in
                    [failure(publishing).await?, failure(consuming).await?, failure(browsing).await?]
                {
                    ensure!(reason(&status) == expected, "{way}: {status}");
                }
            }
            ensure!(reason(&caller.send("q", "m").await.err().context("it may still send")?) == expected);
        }
        send("m");
        ensure!(answer(&mut confirms).await?.confirms.len() == 1);
        wait::until("the audit log", ANSWER_LIMIT, async || check_audit_log(&cluster.log_text(1)?)).await
    })
    .await;
}

/// Takes a user's rights away in this way, and returns the reason with which its calls fail.
async fn revoke(admin: &Caller, user: &Caller, way: &str) -> Result<Reason> {
    let (mut access, name) = (admin.access(), way.to_owned());
    match way {
        "permission" => {
            let permission = permission("default", [&["*"], &["other"], &["other"]]);
            access.set_permission(SetPermissionRequest { user: name, permission }).await?;
            return Ok(Reason::AccessDenied);
        }
        "role" => {
            access
                .update_user(UpdateUserRequest { name, role: Some(Role::Monitor.into()), quota: None })
                .await?;
            return Ok(Reason::AccessDenied);
        }
        "token" => drop(access.revoke_token(RevokeTokenRequest { user: name, name: "main".into() }).await?),
        "user" => drop(access.delete_user(DeleteUserRequest { name }).await?),
        // A user that has given its password may change it.
        _ => {
            user.access()
                .set_password(SetPasswordRequest { user: name, password: "new".into(), imported_hash: None })
                .await?;
        }
    }
    Ok(Reason::CredentialsInvalid)
}

fn check_audit_log(log: &str) -> Result<()> {
    for words in [
        &["event=\"login\"", "user=\"bystander\"", "method=\"token\"", "from=127."][..],
        &["event=\"change\"", "user=\"admin\"", "call=\"CreateQueue\"", "name: \"q\""],
        &["event=\"change\"", "user=\"password\"", "call=\"SetPassword\""],
        &["event=\"revoked\"", "user=\"permission\"", "call=\"Consume\""],
        &["event=\"refused\"", "user=\"role\"", "call=\"Send\""],
        &["event=\"login_failed\"", "user=\"password\""],
    ] {
        let is_it = |line: &str| line.contains(" audit: ") && words.iter().all(|word| line.contains(word));
        ensure!(log.lines().any(is_it), "no line has {words:?}");
    }
    Ok(())
}

/// Makes any call, and waits for its first answer. On the wire, every call is a stream in both directions.
async fn call(caller: &Caller, method: &str, request: Vec<u8>) -> Result<(), Status> {
    let mut grpc = Grpc::new(caller.service());
    grpc.ready().await.map_err(|error| Status::unknown(error.to_string()))?;
    let path = format!("/skein.broker.v1.{method}").parse().expect("the path is valid");
    let request = Request::new(tokio_stream::once(Bytes::from(request)));
    grpc.streaming(request, path, RawCodec).await?.into_inner().message().await.map(drop)
}

/// Passes messages through as they are encoded.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        buffer.advance(buffer.remaining());
        Ok(Some(()))
    }
}
