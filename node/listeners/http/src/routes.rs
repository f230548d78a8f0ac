//! The table of routes: which method and path make which call.

use axum::http::StatusCode;
use percent_encoding::percent_decode_str;
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use skein_node_service::ErrorKind;
use skein_proto::{
    limits::{BATCH_BYTES_MAX, LARGE_BATCH_BYTES_MAX},
    schema::node::Reason,
};

use super::{PREFIX, failure::Failure, schema};

/// A method and a path below [`PREFIX`]. A segment in braces names the field of the request that it fills.
#[derive(Debug)]
pub(super) struct Route {
    pub method: &'static str,
    pub path: &'static str,
    pub action: Action,
}

/// The action of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Makes the unary call `Service/Method`.
    Call(&'static str),
    Publish,
    PublishToTopic,
    Commit,
    Receive,
    Browse,
    Search,
    Redrive,
}

/// The fields that a path gives, by name.
pub(super) type PathFields = Vec<(&'static str, String)>;

pub(super) const ROUTES: &[Route] = &[
    Route { method: "POST", path: "/queues/{queue}/messages", action: Action::Publish },
    Route { method: "POST", path: "/topics/{queue}/messages", action: Action::PublishToTopic },
    Route { method: "GET", path: "/queues/{queue}/messages", action: Action::Browse },
    Route { method: "GET", path: "/queues/{queue}/search", action: Action::Search },
    Route { method: "POST", path: "/queues/{queue}/groups/{group}/receive", action: Action::Receive },
    Route { method: "POST", path: "/queues/{queue}/redrive", action: Action::Redrive },
    Route { method: "POST", path: "/transactions", action: Action::Commit },
    call("POST", "/queues/{queue}/groups/{group}/settle", "Broker/Settle"),
    call("POST", "/queues/{queue}/unpark", "Queues/Unpark"),
    call("GET", "/queues", "Queues/ListQueues"),
    call("POST", "/queues", "Queues/CreateQueue"),
    call("GET", "/queues/{name}", "Queues/GetQueue"),
    call("PATCH", "/queues/{name}", "Queues/UpdateQueue"),
    call("DELETE", "/queues/{name}", "Queues/DeleteQueue"),
    call("POST", "/queues/{name}/purge", "Queues/PurgeQueue"),
    call("POST", "/queues/{queue}/groups", "Queues/CreateGroup"),
    call("GET", "/queues/{queue}/groups/{group}", "Queues/GetGroup"),
    call("PATCH", "/queues/{queue}/groups/{group}", "Queues/UpdateGroup"),
    call("DELETE", "/queues/{queue}/groups/{group}", "Queues/DeleteGroup"),
    call("POST", "/queues/{queue}/groups/{group}/seek", "Queues/SeekGroup"),
    call("GET", "/queues/{queue}/groups/{group}/unacked", "Backlogs/ListUnacked"),
    call("POST", "/queues/{queue}/groups/{group}/resolve", "Backlogs/ResolveMessage"),
    call("POST", "/queues/{queue}/groups/{group}/pause", "Backlogs/PauseGroup"),
    call("GET", "/topics", "Topics/ListTopics"),
    call("POST", "/topics", "Topics/CreateTopic"),
    call("GET", "/topics/{name}", "Topics/GetTopic"),
    call("PATCH", "/topics/{name}", "Topics/UpdateTopic"),
    call("DELETE", "/topics/{name}", "Topics/DeleteTopic"),
    call("POST", "/topics/{topic}/bindings", "Topics/Bind"),
    call("DELETE", "/topics/{topic}/bindings/{queue}", "Topics/Unbind"),
    call("POST", "/declarations/queues", "Declarations/DeclareQueue"),
    call("DELETE", "/declarations/queues/{name}", "Declarations/RemoveQueue"),
    call("POST", "/declarations/queues/{queue}/discard", "Declarations/DiscardReady"),
    call("POST", "/declarations/topics", "Declarations/DeclareTopic"),
    call("DELETE", "/declarations/topics/{name}", "Declarations/RemoveTopic"),
    call("GET", "/declarations/bindings", "Declarations/ListBindings"),
    call("POST", "/declarations/bindings", "Declarations/DeclareBinding"),
    call("POST", "/declarations/bindings/remove", "Declarations/RemoveBinding"),
    call("GET", "/policies", "Declarations/ListPolicies"),
    call("PUT", "/policies/{policy.name}", "Declarations/SetPolicy"),
    call("DELETE", "/policies/{name}", "Declarations/DeletePolicy"),
    call("GET", "/kafka-groups", "KafkaGroups/ListKafkaGroups"),
    call("GET", "/kafka-groups/{name}", "KafkaGroups/GetKafkaGroup"),
    call("DELETE", "/kafka-groups/{name}", "KafkaGroups/DeleteKafkaGroup"),
    call("GET", "/cluster", "Cluster/GetCluster"),
    call("PATCH", "/cluster", "Cluster/SetReplicas"),
    call("GET", "/cluster/health", "Health/GetHealth"),
    call("GET", "/cluster/archive", "Backups/GetArchive"),
    call("POST", "/cluster/feature-level/raise", "Cluster/RaiseFeatureLevel"),
    call("GET", "/cluster/placement", "Placement/GetPlacement"),
    call("POST", "/cluster/placement/pause", "Placement/PausePlanner"),
    call("POST", "/cluster/placement/resume", "Placement/ResumePlanner"),
    call("POST", "/cluster/placement/balance", "Placement/BalanceReplicas"),
    call("POST", "/cluster/placement/move", "Placement/MoveReplica"),
    call("POST", "/cluster/recover", "Placement/RecoverCluster"),
    call("PUT", "/cluster/shard-count", "Placement/SetShardCount"),
    call("GET", "/overview", "Cluster/GetOverview"),
    call("GET", "/connections", "Cluster/ListConnections"),
    call("GET", "/connections/traffic", "Connections/ListConnectionTraffic"),
    call("POST", "/connections/{id}/close", "Connections/CloseConnection"),
    call("GET", "/channels", "Connections/ListChannels"),
    call("GET", "/backlogs", "Backlogs/ListBacklogs"),
    call("POST", "/kafka-groups/{name}/seek", "Backlogs/ResetKafkaGroup"),
    call("GET", "/transactions", "OpenTransactions/ListOpenTransactions"),
    call("POST", "/transactions/{id}/abort", "OpenTransactions/AbortTransaction"),
    call("POST", "/transactions/{id}/force-abort", "OpenTransactions/ForceAbortTransaction"),
    call("GET", "/history", "History/GetHistory"),
    call("GET", "/cluster/events", "History/ListEvents"),
    call("POST", "/nodes", "Cluster/AddNode"),
    call("PATCH", "/nodes/{node_id}", "Cluster/DrainNode"),
    call("DELETE", "/nodes/{node_id}", "Cluster/RemoveNode"),
    call("GET", "/invitations", "Invitations/ListInvitations"),
    call("POST", "/invitations", "Invitations/InviteNode"),
    call("POST", "/invitations/{node_id}/renew", "Invitations/RenewInvitation"),
    call("PUT", "/shards/{shard_id}/leader", "Cluster/TransferLeader"),
    call("GET", "/whoami", "Access/WhoAmI"),
    call("GET", "/security", "Access/GetSecurity"),
    call("PATCH", "/security", "Access/RequireAuthentication"),
    call("GET", "/users", "Access/ListUsers"),
    call("POST", "/users", "Access/CreateUser"),
    call("GET", "/users/{name}", "Access/GetUser"),
    call("PATCH", "/users/{name}", "Access/UpdateUser"),
    call("DELETE", "/users/{name}", "Access/DeleteUser"),
    call("PUT", "/users/{user}/password", "Access/SetPassword"),
    call("POST", "/users/{user}/password/rotate", "Passwords/RotatePassword"),
    call("PUT", "/users/{user}/permissions/{permission.namespace}", "Access/SetPermission"),
    call("POST", "/users/{user}/tokens", "Access/CreateToken"),
    call("DELETE", "/users/{user}/tokens/{name}", "Access/RevokeToken"),
    call("GET", "/users/{user}/jwt-subjects", "JwtSubjects/GetJwtSubjects"),
    call("PUT", "/users/{user}/jwt-subjects", "JwtSubjects/SetJwtSubjects"),
    call("GET", "/labels/{kind}/{name}", "Labels/GetLabels"),
    call("PUT", "/labels/{kind}/{name}", "Labels/SetLabels"),
    call("GET", "/acls", "Acls/ListAcls"),
    call("POST", "/acls", "Acls/ChangeAcls"),
    call("GET", "/namespaces", "Access/ListNamespaces"),
    call("POST", "/namespaces", "Access/CreateNamespace"),
    call("PATCH", "/namespaces/{name}", "Access/UpdateNamespace"),
    call("PUT", "/namespaces/{name}/default-queue-type", "Namespaces/SetDefaultQueueType"),
    call("GET", "/default-queue-types", "Namespaces/ListDefaultQueueTypes"),
    call("DELETE", "/namespaces/{name}", "Access/DeleteNamespace"),
];

const fn call(method: &'static str, path: &'static str, rpc: &'static str) -> Route {
    Route { method, path, action: Action::Call(rpc) }
}

/// Finds the route of a request.
pub(super) fn find(method: &str, path: &str) -> Result<(&'static Route, PathFields), Failure> {
    let of_path = || ROUTES.iter().filter(|route| route.has_path(path));
    if let Some(route) = of_path().find(|route| route.method == method) {
        let segments = route.path.split('/').zip(path.split('/'));
        let fields = segments.filter_map(|(pattern, segment)| Some((field_of(pattern)?, segment)));
        let fields = fields.map(|(field, segment)| decode(segment).map(|name| (field, name)));
        return Ok((route, fields.collect::<Result<_, _>>()?));
    }
    let methods = of_path().map(|route| route.method).collect::<Vec<_>>().join(", ");
    if methods.is_empty() {
        let message = format!(
            "there is no such route; see {PREFIX}/openapi.json, and write a slash within a name as %2F"
        );
        return Err(Failure::new(ErrorKind::NotFound, Reason::Unspecified, message));
    }
    let mut failure =
        Failure::new(ErrorKind::Unimplemented, Reason::Unspecified, format!("this path takes {methods}"));
    failure.allow = Some(methods);
    Err(failure.with_status(StatusCode::METHOD_NOT_ALLOWED))
}

impl Route {
    /// Returns the RPC that the route stands for. `None` if its answer is not that of one call.
    pub(super) fn rpc(&self) -> Option<MethodDescriptor> {
        match self.action {
            Action::Call(rpc) => Some(schema::method(rpc)),
            Action::Publish | Action::PublishToTopic => Some(schema::method("Broker/Send")),
            Action::Commit => Some(schema::method("Transactions/Commit")),
            Action::Receive => Some(schema::method("Broker/Receive")),
            Action::Search => Some(schema::method("Search/SearchMessages")),
            Action::Browse | Action::Redrive => None,
        }
    }

    /// Returns the types of the request and of the response.
    pub(super) fn types(&self) -> (MessageDescriptor, MessageDescriptor) {
        match (self.rpc(), self.action) {
            (Some(rpc), _) => (rpc.input(), rpc.output()),
            (None, Action::Browse) => {
                (schema::message("BrowsePageRequest"), schema::message("BrowsePageResponse"))
            }
            (None, _) => (schema::message("RedriveCall"), schema::message("RedriveProgress")),
        }
    }

    pub(super) fn path_fields(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.path.split('/').filter_map(field_of)
    }

    pub(super) const fn publishes(&self) -> bool {
        matches!(self.action, Action::Publish | Action::PublishToTopic)
    }

    /// The largest message fits in hex. Other requests may be as large as in gRPC.
    pub(super) const fn body_bytes_max(&self) -> usize {
        if self.publishes() || matches!(self.action, Action::Commit) {
            2 * LARGE_BATCH_BYTES_MAX
        } else {
            BATCH_BYTES_MAX
        }
    }

    fn has_path(&self, path: &str) -> bool {
        let mut segments = path.split('/');
        let fits = |pattern: &'static str| {
            let is_field = field_of(pattern).is_some();
            segments
                .next()
                .is_some_and(|segment| if is_field { !segment.is_empty() } else { segment == pattern })
        };
        self.path.split('/').all(fits) && segments.next().is_none()
    }
}

fn field_of(pattern: &'static str) -> Option<&'static str> {
    pattern.strip_prefix('{')?.strip_suffix('}')
}

fn decode(segment: &str) -> Result<String, Failure> {
    match percent_decode_str(segment).decode_utf8().as_deref() {
        // Clients would remove these two names from a path, even if they are percent-encoded. No name has a tab.
        Ok(name @ (".\t" | "..\t")) => Ok(name.trim_end().to_owned()),
        Ok(name) => Ok(name.to_owned()),
        Err(_) => {
            let message = "a name in the path is not percent-encoded UTF-8";
            Err(Failure::new(ErrorKind::InvalidArgument, Reason::InvalidName, message))
        }
    }
}
