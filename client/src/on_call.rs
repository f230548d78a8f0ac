//! The calls for operators. Few programs need them, so they take and return the protobuf messages directly.

use skein_proto::{
    limits::LARGE_GRPC_MESSAGE_BYTES_MAX,
    schema::broker::{
        self, Reason, backlogs_client::BacklogsClient, backups_client::BackupsClient,
        connections_client::ConnectionsClient, history_client::HistoryClient,
        open_transactions_client::OpenTransactionsClient, placement_client::PlacementClient,
        search_client::SearchClient,
    },
};
use tonic::Code;

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
};

macro_rules! calls {
    ($($(#[$doc:meta])* $stub:ident.$method:ident($request:ident) -> $response:ident, $repeat:ident;)*) => {
        impl Client {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// When the cluster refuses or does not answer; with [`Reason::NodeTooOld`] if a node lacks the call.
            pub async fn $method(&self, request: &broker::$request) -> Result<broker::$response, Error> {
                let answer = self.call(Repeat::$repeat, None, |channel| async move {
                    let mut stub = $stub::new(channel).max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
                    stub.$method(request.clone()).await
                });
                answer.await.map_err(explain_unimplemented)
            }
        )*}
    };
}

/// Defines released calls whose responses have grown. A hidden method beside each returns the whole response.
macro_rules! frozen_calls {
    ($($(#[$doc:meta])* $stub:ident.$method:ident($request:ident) -> $response:ident,
        $repeat:ident, $live:ident;)*) => {
        impl Client {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// When the cluster refuses or does not answer; with [`Reason::NodeTooOld`] if a node lacks the call.
            pub async fn $method(&self, request: &broker::$request) -> Result<skein_proto::broker::$response, Error> {
                self.$live(request).await.map(Into::into)
            }

            #[doc(hidden)]
            pub async fn $live(&self, request: &broker::$request) -> Result<broker::$response, Error> {
                let answer = self.call(Repeat::$repeat, None, |channel| async move {
                    let mut stub = $stub::new(channel).max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
                    stub.$method(request.clone()).await
                });
                answer.await.map_err(explain_unimplemented)
            }
        )*}
    };
}

frozen_calls! {
    /// Lists the busiest connections with their rates and queues. Needs the role monitor or admin.
    ConnectionsClient.list_connection_traffic(ListConnectionTrafficRequest) -> ListConnectionTrafficResponse,
        Reads, connection_traffic;
    /// Closes a client's connection to any node. Needs the role admin.
    ConnectionsClient.close_connection(CloseConnectionRequest) -> CloseConnectionResponse,
        IfNotDone, disconnect;
    /// Scans the next part of a queue. Repeat the call with the response's cursor while `more` is true.
    SearchClient.search_messages(SearchMessagesRequest) -> SearchMessagesResponse,
        Reads, search;
}

calls! {
    /// Lists a group's oldest unacked messages.
    BacklogsClient.list_unacked(ListUnackedRequest) -> ListUnackedResponse, Reads;
    /// Acks, dead-letters or retries one unacked message.
    BacklogsClient.resolve_message(ResolveMessageRequest) -> ResolveMessageResponse, IfNotDone;
    /// Stops or resumes a group's deliveries.
    BacklogsClient.pause_group(PauseGroupRequest) -> PauseGroupResponse, Always;
    /// Sets the committed offsets of a Kafka group that has no members.
    BacklogsClient.reset_kafka_group(ResetKafkaGroupRequest) -> ResetKafkaGroupResponse, IfNotDone;
    /// Lists the namespace's unfinished transactions, the oldest first.
    OpenTransactionsClient.list_open_transactions(ListOpenTransactionsRequest) -> ListOpenTransactionsResponse, Reads;
    /// Aborts an undecided transaction, as its timeout would. Needs the role admin.
    OpenTransactionsClient.abort_transaction(AbortTransactionRequest) -> AbortTransactionResponse, IfNotDone;
    /// Aborts a transaction where it blocks queues, while its deciding shard has no quorum. Needs the role admin.
    OpenTransactionsClient.force_abort_transaction(ForceAbortTransactionRequest) -> AbortTransactionResponse, IfNotDone;
    /// Returns the last hour's rates and depths of the namespace, a queue or a group.
    HistoryClient.get_history(GetHistoryRequest) -> GetHistoryResponse, Reads;
    /// Lists the last hour's events of nodes, links and leaders.
    HistoryClient.list_events(ListEventsRequest) -> ListEventsResponse, Reads;
    /// Adds message shards, which are formed in the background. Needs the role admin.
    PlacementClient.set_shard_count(SetShardCountRequest) -> SetShardCountResponse, Always;
    /// Stops planning repairs, balancing and new shards for a time. Needs the role admin.
    PlacementClient.pause_planner(PausePlannerRequest) -> PausePlannerResponse, Always;
    /// Ends a pause of the planner. Needs the role admin.
    PlacementClient.resume_planner(ResumePlannerRequest) -> ResumePlannerResponse, Always;
    /// Has the planner balance the replicas by disk use and count. Needs the role admin.
    PlacementClient.balance_replicas(BalanceReplicasRequest) -> BalanceReplicasResponse, Always;
    /// Moves one replica of a shard to another node, in the background. Needs the role admin.
    PlacementClient.move_replica(MoveReplicaRequest) -> MoveReplicaResponse, IfNotDone;
    /// Shows what is left after nodes are lost for good, or lets the shards go on from that. Needs the role admin.
    PlacementClient.recover_cluster(RecoverClusterRequest) -> RecoverClusterResponse, Always;
}

impl Client {
    /// Lists one page of queues with their unread messages and their groups of all protocols.
    ///
    /// # Errors
    /// When the cluster refuses or does not answer; with [`Reason::NodeTooOld`] if a node lacks the call.
    pub async fn list_backlogs(
        &self,
        request: &skein_proto::broker::ListBacklogsRequest,
    ) -> Result<skein_proto::broker::ListBacklogsResponse, Error> {
        self.backlogs(&request.clone().into()).await.map(Into::into)
    }

    /// Like [`list_backlogs`](Self::list_backlogs), with the fields that were added since its release.
    #[doc(hidden)]
    pub async fn backlogs(
        &self,
        request: &broker::ListBacklogsRequest,
    ) -> Result<broker::ListBacklogsResponse, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| async move {
            let mut stub =
                BacklogsClient::new(channel).max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
            stub.list_backlogs(request.clone()).await
        });
        answer.await.map_err(explain_unimplemented)
    }

    /// Describes zones, disk use, moves of replicas and fault tolerance. Needs the role monitor or admin.
    ///
    /// # Errors
    /// When the cluster refuses or does not answer; with [`Reason::NodeTooOld`] if a node lacks the call.
    pub async fn get_placement(
        &self,
        _request: &broker::GetPlacementRequest,
    ) -> Result<skein_proto::broker::GetPlacementResponse, Error> {
        self.placement().await.map(Into::into)
    }

    /// Like [`get_placement`](Self::get_placement), with the fields that were added since its release.
    #[doc(hidden)]
    pub async fn placement(&self) -> Result<broker::GetPlacementResponse, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| async move {
            let mut stub =
                PlacementClient::new(channel).max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
            stub.get_placement(broker::GetPlacementRequest {}).await
        });
        answer.await.map_err(explain_unimplemented)
    }

    /// Says how current the continuous backup is. Needs the role monitor or admin.
    #[doc(hidden)]
    pub async fn archive_status(&self) -> Result<broker::GetArchiveResponse, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| async move {
            BackupsClient::new(channel).get_archive(broker::GetArchiveRequest {}).await
        });
        answer.await.map_err(explain_unimplemented)
    }
}

fn explain_unimplemented(error: Error) -> Error {
    if error.cause().code != Code::Unimplemented {
        return error;
    }
    let sentence = "a node runs an older release, which cannot do this; upgrade every node";
    Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence))
}
