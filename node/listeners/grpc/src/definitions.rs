//! The gRPC service `Definitions`.

use futures::{StreamExt as _, TryStreamExt as _};
use skein_node_service::{Error, ErrorKind, ServiceSlot};
use skein_proto::schema::node::{
    CheckChangesRequest, CheckChangesResponse, Reason, definitions_server::Definitions,
};
use tonic::{Request, Response, Status, Streaming};

use super::request::context_of;

/// Checking many changes at once.
pub(super) struct DefinitionsService(pub ServiceSlot);

#[tonic::async_trait]
impl Definitions for DefinitionsService {
    async fn check_changes(
        &self,
        mut request: Request<Streaming<CheckChangesRequest>>,
    ) -> Result<Response<CheckChangesResponse>, Status> {
        let context = context_of(&mut request)?;
        // A stream that breaks must not pass for a whole one.
        let unreadable = |status: Status| {
            let message = format!("a change cannot be read: {}", status.message());
            Error::new(ErrorKind::InvalidArgument, Reason::InvalidSetting, message)
        };
        let changes = request.into_inner().map_err(unreadable).boxed();
        Ok(Response::new(self.0.service()?.native().check_changes(&context, changes).await?))
    }
}
