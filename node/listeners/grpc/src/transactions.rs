//! The gRPC service `Transactions`.

use skein_node_service::ServiceSlot;
use skein_proto::schema::node::{self, transactions_server::Transactions};
use tonic::{Request, Response, Status};

use super::{admin::unary_calls, request::context_of};

/// Native transactions.
pub(super) struct TransactionsService(pub ServiceSlot);

unary_calls! {
    Transactions for TransactionsService by native {
        commit(CommitRequest) -> CommitResponse;
    }
}
