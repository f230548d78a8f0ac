//! The gRPC services `Queues`, `Topics` and `Cluster`.

use futures::stream::BoxStream;
use skein_proto::{
    ASKED_NODE_METADATA,
    ids::NodeId,
    node::{self, cluster_server::Cluster, queues_server::Queues, topics_server::Topics},
};
use tonic::{Request, Response, Status};

use super::{request::context_of, status};
use crate::service::ServiceSlot;

/// Queues and groups.
#[derive(Clone)]
pub struct QueuesService(pub ServiceSlot);

/// Topics and their bindings.
#[derive(Clone)]
pub struct TopicsService(pub ServiceSlot);

/// Nodes and shards.
#[derive(Clone)]
pub struct ClusterService(pub ServiceSlot);

/// Implements a gRPC service whose unary methods each call one method of the service layer.
macro_rules! unary_calls {
    (
        $trait:ident for $type:ident {
            $($method:ident($request:ident) -> $response:ident = $part:ident.$call:ident;)*
        }
        $($other:tt)*
    ) => {
        #[tonic::async_trait]
        impl $trait for $type {
            $(async fn $method(&self, request: Request<node::$request>) -> Result<Response<node::$response>, Status> {
                let context = context_of(&request);
                Ok(Response::new(self.0.service()?.$part().$call(&context, request.into_inner()).await?))
            })*

            $($other)*
        }
    };
}

unary_calls! {
    Queues for QueuesService {
        create_queue(CreateQueueRequest) -> CreateQueueResponse = queues.create;
        update_queue(UpdateQueueRequest) -> UpdateQueueResponse = queues.update;
        delete_queue(DeleteQueueRequest) -> DeleteQueueResponse = queues.delete;
        get_queue(GetQueueRequest) -> GetQueueResponse = queues.get;
        purge_queue(PurgeQueueRequest) -> PurgeQueueResponse = queues.purge;
        list_queues(ListQueuesRequest) -> ListQueuesResponse = queues.list;
        create_group(CreateGroupRequest) -> CreateGroupResponse = groups.create;
        update_group(UpdateGroupRequest) -> UpdateGroupResponse = groups.update;
        seek_group(SeekGroupRequest) -> SeekGroupResponse = groups.seek;
        delete_group(DeleteGroupRequest) -> DeleteGroupResponse = groups.delete;
        get_group(GetGroupRequest) -> GetGroupResponse = groups.get;
        unpark(UnparkRequest) -> UnparkResponse = groups.unpark;
    }
}

unary_calls! {
    Topics for TopicsService {
        create_topic(CreateTopicRequest) -> CreateTopicResponse = topics.create;
        update_topic(UpdateTopicRequest) -> UpdateTopicResponse = topics.update;
        delete_topic(DeleteTopicRequest) -> DeleteTopicResponse = topics.delete;
        get_topic(GetTopicRequest) -> GetTopicResponse = topics.get;
        list_topics(ListTopicsRequest) -> ListTopicsResponse = topics.list;
        bind(BindRequest) -> BindResponse = topics.bind;
        unbind(UnbindRequest) -> UnbindResponse = topics.unbind;
    }
}

unary_calls! {
    Cluster for ClusterService {
        add_node(AddNodeRequest) -> AddNodeResponse = nodes.add;
        join_node(JoinNodeRequest) -> JoinNodeResponse = nodes.join;
        remove_node(RemoveNodeRequest) -> RemoveNodeResponse = nodes.remove;
        drain_node(DrainNodeRequest) -> DrainNodeResponse = nodes.drain;
        set_replicas(SetReplicasRequest) -> SetReplicasResponse = nodes.set_replicas;
        raise_feature_level(RaiseFeatureLevelRequest) -> RaiseFeatureLevelResponse = nodes.raise_feature_level;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse = cluster.transfer_leader;
    }

    type WatchClusterStream = BoxStream<'static, Result<node::WatchClusterResponse, Status>>;

    async fn get_cluster(
        &self,
        request: Request<node::GetClusterRequest>,
    ) -> Result<Response<node::GetClusterResponse>, Status> {
        let (cluster, context) = (self.0.service()?.cluster(), context_of(&request));
        let answer = match asked_node(&request)? {
            Some(node) => cluster.get_from(&context, node).await,
            None => cluster.get(&context, request.into_inner()).await,
        };
        Ok(Response::new(answer?))
    }

    async fn watch_cluster(
        &self,
        request: Request<node::WatchClusterRequest>,
    ) -> Result<Response<Self::WatchClusterStream>, Status> {
        Ok(status::stream(self.0.service()?.cluster().watch(&context_of(&request))?))
    }
}

/// Returns the node whose view of the cluster the caller wants.
fn asked_node<T>(request: &Request<T>) -> Result<Option<NodeId>, Status> {
    let Some(named) = request.metadata().get(ASKED_NODE_METADATA) else { return Ok(None) };
    match named.to_str().ok().and_then(|id| id.parse().ok()) {
        Some(id) => Ok(Some(NodeId::new(id))),
        None => {
            Err(Status::not_found(format!("{ASKED_NODE_METADATA} is not the id of a node of this cluster")))
        }
    }
}
