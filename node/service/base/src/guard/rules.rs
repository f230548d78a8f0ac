//! The permissions that each request needs, and the fields that name queues and topics. `docs/operate/security.md` has
//! the same as a table.

use std::fmt::Debug;

use skein_node_core::broker::Role;
use skein_node_peer::forward::NodeUsageRequest;
use skein_proto::{
    limits::ACL_CHANGES_MAX,
    schema::node::{self, QueueSettings},
};

use super::{
    declarations::route,
    permissions::{
        Action::{self, Alter, AlterConfigs, Configure, Consume, Create, Delete, Describe, Publish},
        Requirement,
    },
};

/// One thing that a request uses. Every name of a queue or topic in it must be one: the guard checks and qualifies no
/// other.
pub enum Use<'a> {
    Queue(&'static [Action], &'a mut String),
    Topic(&'static [Action], &'a mut String),
    Policy(&'a mut String),
    KafkaGroup(&'static [Action], &'a mut String),
    Other(Requirement),
}

/// A request of a client.
pub trait Rule {
    /// Whether it proves its right by itself, with a join token.
    const NEEDS_NO_LOGIN: bool = false;

    /// Whether it is served before the node's catalog has caught up: operators need it when there is no quorum.
    const IS_DIAGNOSTIC: bool = false;

    fn uses(&mut self) -> Vec<Use<'_>>;

    /// Describes all of an administrative change for the audit log, without secrets. `None` for other calls.
    fn change(&self) -> Option<String> {
        None
    }
}

/// The parameters of a request that has no secret.
fn parameters(request: &impl Debug) -> String {
    format!("{request:?}")
}

macro_rules! rules {
    ($($request:ident $($changes:ident)? |$this:ident| $uses:expr;)*) => {$(
        impl Rule for node::$request {
            fn uses(&mut self) -> Vec<Use<'_>> {
                let $this = self;
                $uses.into_iter().collect()
            }

            $(fn change(&self) -> Option<String> {
                Some(rules!(@ $changes self))
            })?
        }
    )*};
    (@ changes $request:ident) => { parameters($request) };
}

pub(super) const ADMIN: Use<'static> = Use::Other(Requirement::Role(Role::Admin));

rules! {
    PublishOpen |open| [Use::Queue(&[Publish], &mut open.queue)];
    SendRequest |send| {
        let also = send.also.iter_mut().map(|also| &mut also.queue);
        [&mut send.queue].into_iter().chain(also).map(|queue| Use::Queue(&[Publish], queue))
    };
    CommitRequest |commit| {
        let published = commit.batches.iter_mut().map(|batch| Use::Queue(&[Publish], &mut batch.queue));
        published.chain(commit.acks.iter_mut().flat_map(|acks| in_group(&mut acks.queue, Consume, &acks.group)))
    };
    Subscribe |subscribe| in_group(&mut subscribe.queue, Consume, &subscribe.group);
    ReceiveRequest |receive| in_group(&mut receive.queue, Consume, &receive.group);
    SettleRequest |settle| in_group(&mut settle.queue, Consume, &settle.group);
    BrowseRequest |browse| [Use::Queue(&[Consume], &mut browse.queue)];

    CreateQueueRequest changes |create| {
        let neighbour = optional(&[Describe], &mut create.colocated_with);
        configured(&[Create, Consume], &mut create.name, &mut create.settings, |_| true).chain(neighbour)
    };
    UpdateQueueRequest changes |update| {
        let is_set = |name: &str| update.update_fields.iter().any(|field| field == name);
        let actions: &[_] = match (is_set("partitions"), update.update_fields.len()) {
            (false, _) => &[AlterConfigs, Consume],
            (true, 1) => &[Alter, Consume],
            (true, _) => &[Alter, AlterConfigs, Consume],
        };
        configured(actions, &mut update.name, &mut update.settings, is_set)
    };
    DeleteQueueRequest changes |delete| [Use::Queue(&[Delete], &mut delete.name)];
    PurgeQueueRequest changes |purge| [Use::Queue(&[Delete], &mut purge.name)];
    GetQueueRequest |get| [Use::Queue(&[Describe], &mut get.name)];
    ListQueuesRequest |_list| [Use::Other(Requirement::Namespace)];

    CreateGroupRequest changes |create| in_group(&mut create.queue, Consume, &create.group);
    UpdateGroupRequest changes |update| in_group(&mut update.queue, AlterConfigs, &update.group);
    SeekGroupRequest changes |seek| in_group(&mut seek.queue, Consume, &seek.group);
    DeleteGroupRequest changes |delete| in_group(&mut delete.queue, Delete, &delete.group);
    GetGroupRequest |get| [Use::Queue(&[Describe], &mut get.queue), group(Describe, &get.group)];
    ListUnackedRequest |list| in_group(&mut list.queue, Consume, &list.group);
    ResolveMessageRequest changes |resolve| in_group(&mut resolve.queue, Consume, &resolve.group);
    PauseGroupRequest changes |pause| in_group(&mut pause.queue, Consume, &pause.group);
    UnparkRequest changes |unpark| {
        let queue = Use::Queue(if unpark.discard { &[Consume] } else { &[Consume, Publish] }, &mut unpark.queue);
        [queue, group(Consume, &unpark.group)]
    };

    ListKafkaGroupsRequest |list| optional(&[Describe], &mut list.queue).or(Some(Use::Other(Requirement::Namespace)));
    GetKafkaGroupRequest |get| [Use::KafkaGroup(&[Describe], &mut get.name)];
    DeleteKafkaGroupRequest changes |delete| [Use::KafkaGroup(&[Delete], &mut delete.name)];
    ResetKafkaGroupRequest changes |reset| {
        [Use::KafkaGroup(&[Consume], &mut reset.name), Use::Queue(&[Consume], &mut reset.queue)]
    };
    ListBacklogsRequest |list| optional(&[Describe], &mut list.queue).or(Some(Use::Other(Requirement::Namespace)));

    CreateTopicRequest changes |create| with_alternate(&mut create.name, &mut create.alternate_queue);
    UpdateTopicRequest changes |update| with_alternate(&mut update.name, &mut update.alternate_queue);
    DeleteTopicRequest changes |delete| [Use::Topic(&[Configure], &mut delete.name)];
    GetTopicRequest |get| [Use::Topic(&[Describe], &mut get.name)];
    ListTopicsRequest |_list| [Use::Other(Requirement::Namespace)];
    BindRequest changes |bind| [Use::Topic(&[Consume], &mut bind.topic), Use::Queue(&[Publish], &mut bind.queue)];
    UnbindRequest changes |bind| [Use::Topic(&[Consume], &mut bind.topic), Use::Queue(&[Publish], &mut bind.queue)];

    GetOverviewRequest |_get| [Use::Other(Requirement::Namespace)];
    // Its handler qualifies the names, and has no points for those that the caller may not describe.
    GetHistoryRequest |_get| [Use::Other(Requirement::Namespace)];
    ListOpenTransactionsRequest |list| {
        optional(&[Describe], &mut list.queue).or(Some(Use::Other(Requirement::Namespace)))
    };
    AbortTransactionRequest changes |_abort| [ADMIN, Use::Other(Requirement::Namespace)];
    ForceAbortTransactionRequest changes |_abort| [ADMIN, Use::Other(Requirement::Namespace)];
    CloseConnectionRequest changes |_close| [ADMIN];
    TransferLeaderRequest changes |_transfer| [ADMIN];
    AddNodeRequest changes |_add| [ADMIN];
    InviteNodeRequest changes |_invite| [ADMIN];
    RenewInvitationRequest changes |_renew| [ADMIN];
    RemoveNodeRequest changes |_remove| [ADMIN];
    DrainNodeRequest changes |_drain| [ADMIN];
    SetReplicasRequest changes |_set| [ADMIN];
    RaiseFeatureLevelRequest changes |_raise| [ADMIN];
    SetShardCountRequest changes |_set| [ADMIN];
    PausePlannerRequest changes |_pause| [ADMIN];
    ResumePlannerRequest changes |_resume| [ADMIN];
    BalanceReplicasRequest changes |_balance| [ADMIN];
    MoveReplicaRequest changes |_move| [ADMIN];

    PrepareBackupRequest changes |_prepare| [ADMIN];
    ReadShardRequest |_read| [ADMIN];
    BeginRestoreRequest changes |_begin| [ADMIN];
    BeginQueueRestoreRequest changes |begin| {
        [ADMIN, Use::Queue(&[Consume], &mut begin.queue), Use::Queue(&[Create], &mut begin.name)]
    };
    RestorePieceRequest |_piece| [ADMIN];
    FinishRestoreRequest changes |_finish| [ADMIN];
    AbortRestoreRequest changes |_abort| [ADMIN];

    WhoAmIRequest |_who| [];
    RequireAuthenticationRequest changes |_require| [ADMIN];
    UpdateUserRequest changes |_update| [ADMIN];
    DeleteUserRequest changes |_delete| [ADMIN];
    GetUserRequest |get| [Use::Other(Requirement::Account(get.name.clone()))];
    ListUsersRequest |_list| [ADMIN];
    SetPermissionRequest changes |_set| [ADMIN];
    CreateTokenRequest changes |create| [Use::Other(Requirement::Secrets(create.user.clone()))];
    RevokeTokenRequest changes |revoke| [Use::Other(Requirement::Account(revoke.user.clone()))];
    GetJwtSubjectsRequest |get| [Use::Other(Requirement::Account(get.user.clone()))];
    SetJwtSubjectsRequest changes |_set| [ADMIN];
    GetLabelsRequest |get| [Use::Other(match get.kind.as_str() {
        "users" => Requirement::Account(get.name.clone()),
        _ => Requirement::Role(Role::Monitor),
    })];
    SetLabelsRequest changes |_set| [ADMIN];
    ListAclsRequest |_list| [Requirement::Cluster(Describe, Role::Monitor), Requirement::Namespace].map(Use::Other);
    CreateNamespaceRequest changes |_create| [ADMIN];
    UpdateNamespaceRequest changes |_update| [ADMIN];
    SetDefaultQueueTypeRequest changes |_set| [ADMIN];
    DeleteNamespaceRequest changes |_delete| [ADMIN];
    ListNamespacesRequest |_list| [];
    ListDefaultQueueTypesRequest |_list| [];
}

impl Rule for node::RecoverClusterRequest {
    const IS_DIAGNOSTIC: bool = true;

    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![ADMIN]
    }

    fn change(&self) -> Option<String> {
        self.apply.then(|| parameters(self))
    }
}

impl Rule for node::ChangeAclsRequest {
    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![ADMIN, Use::Other(Requirement::Namespace)]
    }

    fn change(&self) -> Option<String> {
        let removed = self.remove.iter().map(|acl| format!("remove: {acl:?}"));
        let lines = removed.chain(self.add.iter().map(|acl| format!("add: {acl:?}")));
        // A call with more is refused.
        Some(lines.take(ACL_CHANGES_MAX).collect::<Vec<_>>().join("\n"))
    }
}

/// A change of a Kafka group's configuration.
#[derive(Debug)]
pub struct ConfigureGroup {
    pub group: String,
    pub changes: std::collections::BTreeMap<String, String>,
    pub validate_only: bool,
}

impl Rule for ConfigureGroup {
    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![Use::KafkaGroup(&[AlterConfigs], &mut self.group)]
    }

    fn change(&self) -> Option<String> {
        (!self.validate_only).then(|| parameters(self))
    }
}

/// Kafka's request to delete offsets of a group. Each topic is allowed or refused by itself.
pub struct DeleteOffsets {
    pub group: String,
    /// Their names, quoted, each with its partitions.
    pub topics: String,
}

impl Rule for DeleteOffsets {
    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![Use::KafkaGroup(&[Delete], &mut self.group)]
    }

    fn change(&self) -> Option<String> {
        Some(format!("group: {:?}, topics: {}", self.group, self.topics))
    }
}

/// Kafka's request to change a credential or a quota, as the audit log describes it.
pub struct ChangeUser(pub String);

impl Rule for ChangeUser {
    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![ADMIN]
    }

    fn change(&self) -> Option<String> {
        Some(self.0.clone())
    }
}

/// The request for a node's metrics, which name queues of all namespaces.
pub struct Scrape;

macro_rules! diagnostics {
    ($($request:ty => $role:ident;)*) => {$(
        impl Rule for $request {
            const IS_DIAGNOSTIC: bool = true;

            fn uses(&mut self) -> Vec<Use<'_>> {
                vec![Use::Other(Requirement::Role(Role::$role))]
            }
        }
    )*};
}

diagnostics! {
    // Every client needs the topology to find leaders.
    node::GetClusterRequest => None;
    node::WatchClusterRequest => None;
    node::GetHealthRequest => None;
    node::ListEventsRequest => None;
    node::GetSecurityRequest => Monitor;
    node::ListConnectionsRequest => Monitor;
    node::ListConnectionTrafficRequest => Monitor;
    // Its handler leaves out the connections of other users.
    node::ListChannelsRequest => None;
    // Its handler returns data only to monitors.
    NodeUsageRequest => None;
    node::ListInvitationsRequest => Monitor;
    node::GetPlacementRequest => Monitor;
    node::GetArchiveRequest => Monitor;
    Scrape => Monitor;
}

/// The queues that messages came from are authorised one by one, as a redrive meets them.
impl Rule for node::RedriveCall {
    fn uses(&mut self) -> Vec<Use<'_>> {
        [Use::Queue(&[Consume], &mut self.queue)]
            .into_iter()
            .chain(optional(&[Publish], &mut self.to))
            .collect()
    }

    fn change(&self) -> Option<String> {
        // The values of headers are parts of messages.
        let (Self { queue, to, reason, offset, messages_max, prepare, .. }, headers) =
            (self, self.headers.keys());
        Some(format!(
            "queue: {queue:?}, to: {to:?}, reason: {reason:?}, offset: {offset:?}, headers: {headers:?}, \
             messages_max: {messages_max}, prepare: {prepare}"
        ))
    }
}

impl Rule for node::CreateUserRequest {
    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![ADMIN]
    }

    fn change(&self) -> Option<String> {
        let (Self { name, quota, .. }, role, has_password) = (self, self.role(), !self.password.is_empty());
        Some(format!("name: {name:?}, role: {role:?}, quota: {quota:?}, has_password: {has_password}"))
    }
}

impl Rule for node::SetPasswordRequest {
    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![if self.imported_hash.is_some() {
            ADMIN
        } else {
            Use::Other(Requirement::Secrets(self.user.clone()))
        }]
    }

    fn change(&self) -> Option<String> {
        let imports_hash = self.imported_hash.is_some();
        let removes = self.password.is_empty() && !imports_hash;
        Some(format!("user: {:?}, removes: {removes}, imports_hash: {imports_hash}", self.user))
    }
}

impl Rule for node::RotatePasswordRequest {
    fn uses(&mut self) -> Vec<Use<'_>> {
        vec![Use::Other(Requirement::Secrets(self.user.clone()))]
    }

    fn change(&self) -> Option<String> {
        Some(format!("user: {:?}, removes: {}", self.user, self.password.is_empty()))
    }
}

impl Rule for node::JoinNodeRequest {
    const NEEDS_NO_LOGIN: bool = true;

    fn uses(&mut self) -> Vec<Use<'_>> {
        Vec::new()
    }

    fn change(&self) -> Option<String> {
        let Self { grpc_address, http_address, client_address, directory, feature_level, .. } = self;
        Some(format!(
            "grpc_address: {grpc_address:?}, http_address: {http_address:?}, client_address: {client_address:?}, \
             directory: {directory:?}, feature_level: {feature_level}"
        ))
    }
}

impl Rule for node::EnrollNodeRequest {
    const NEEDS_NO_LOGIN: bool = true;

    fn uses(&mut self) -> Vec<Use<'_>> {
        Vec::new()
    }

    fn change(&self) -> Option<String> {
        // Without a token, it only asks for the CA's certificate.
        (!self.join_token.is_empty()).then(|| format!("hosts: {:?}", self.hosts))
    }
}

/// A dead-letter queue or route takes messages out of one queue and puts them into others. The last of `actions` is
/// needed only then.
fn configured<'a>(
    actions: &'static [Action],
    queue: &'a mut String,
    settings: &'a mut Option<QueueSettings>,
    is_set: impl Fn(&str) -> bool,
) -> std::vec::IntoIter<Use<'a>> {
    let mut uses = Vec::new();
    if let Some(QueueSettings { dead_letter_queue, dead_letter_route, .. }) = settings {
        uses.extend(optional(&[Publish], dead_letter_queue).filter(|_| is_set("dead_letter_queue")));
        let onward = dead_letter_route.as_ref().filter(|_| is_set("dead_letter_route"));
        uses.extend(onward.map(|to| Use::Other(route(&to.topic, to.key.as_deref()))));
    }
    uses.insert(0, Use::Queue(&actions[..actions.len() - usize::from(uses.is_empty())], queue));
    uses.into_iter()
}

fn in_group<'a>(queue: &'a mut String, action: Action, name: &str) -> [Use<'a>; 2] {
    [Use::Queue(&[Consume], queue), group(action, name)]
}

fn group(action: Action, name: &str) -> Use<'static> {
    Use::Other(Requirement::QueueGroup(action, name.to_owned()))
}

/// An alternate queue is a binding.
fn with_alternate<'a>(topic: &'a mut String, alternate: &'a mut String) -> impl Iterator<Item = Use<'a>> {
    let target = optional(&[Publish], alternate);
    [Use::Topic(source_actions(target.is_some()), topic)].into_iter().chain(target)
}

const fn source_actions(has_target: bool) -> &'static [Action] {
    if has_target { &[Configure, Consume] } else { &[Configure] }
}

fn optional<'a>(actions: &'static [Action], queue: &'a mut String) -> Option<Use<'a>> {
    (!queue.is_empty()).then_some(Use::Queue(actions, queue))
}
