//! The gRPC services for operators: connections, backlogs, open transactions, placement, search and history.

use futures::{StreamExt as _, stream};
use skein_node_service::ServiceSlot;
use skein_proto::schema::node::{
    self, backlogs_server::Backlogs, connections_server::Connections, history_server::History,
    open_transactions_server::OpenTransactions, placement_server::Placement, search_server::Search,
};
use tonic::{Request, Response, Status};

use super::{admin::unary_calls, delivery_body::BodySlot, request::context_of};

/// Implements all these services.
pub(super) struct OnCallService(pub ServiceSlot);

unary_calls! {
    Connections for OnCallService by native {
        list_connection_traffic(ListConnectionTrafficRequest) -> ListConnectionTrafficResponse;
        list_channels(ListChannelsRequest) -> ListChannelsResponse;
    }

    async fn close_connection(
        &self,
        mut request: Request<node::CloseConnectionRequest>,
    ) -> Result<Response<node::CloseConnectionResponse>, Status> {
        let context = context_of(&mut request)?;
        Ok(Response::new(self.0.service()?.native().disconnect_client(&context, request.into_inner()).await?))
    }
}

unary_calls! {
    Backlogs for OnCallService by native {
        list_backlogs(ListBacklogsRequest) -> ListBacklogsResponse;
        reset_kafka_group(ResetKafkaGroupRequest) -> ResetKafkaGroupResponse;
        list_unacked(ListUnackedRequest) -> ListUnackedResponse;
        resolve_message(ResolveMessageRequest) -> ResolveMessageResponse;
        pause_group(PauseGroupRequest) -> PauseGroupResponse;
    }
}

unary_calls! {
    OpenTransactions for OnCallService by native {
        list_open_transactions(ListOpenTransactionsRequest) -> ListOpenTransactionsResponse;
        abort_transaction(AbortTransactionRequest) -> AbortTransactionResponse;
        force_abort_transaction(ForceAbortTransactionRequest) -> AbortTransactionResponse;
    }
}

unary_calls! {
    History for OnCallService by native {
        get_history(GetHistoryRequest) -> GetHistoryResponse;
        list_events(ListEventsRequest) -> ListEventsResponse;
    }
}

unary_calls! {
    Placement for OnCallService by native {
        get_placement(GetPlacementRequest) -> GetPlacementResponse;
        set_shard_count(SetShardCountRequest) -> SetShardCountResponse;
        pause_planner(PausePlannerRequest) -> PausePlannerResponse;
        resume_planner(ResumePlannerRequest) -> ResumePlannerResponse;
        balance_replicas(BalanceReplicasRequest) -> BalanceReplicasResponse;
        move_replica(MoveReplicaRequest) -> MoveReplicaResponse;
        recover_cluster(RecoverClusterRequest) -> RecoverClusterResponse;
    }
}

#[tonic::async_trait]
impl Search for OnCallService {
    async fn search_messages(
        &self,
        mut request: Request<node::SearchMessagesRequest>,
    ) -> Result<Response<node::SearchMessagesResponse>, Status> {
        let (context, body) = (context_of(&mut request)?, BodySlot::of(&request));
        let found = self.0.service()?.native().search_messages(&context, request.into_inner()).await?;
        let Some(body) = body else { return Ok(Response::new(found.response)) };
        body.fill(stream::iter([Ok(found)]).boxed());
        Ok(Response::new(node::SearchMessagesResponse::default()))
    }
}
