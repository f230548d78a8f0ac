//! The gRPC service `Backups`.

use futures::stream::BoxStream;
use skein_node_service::ServiceSlot;
use skein_proto::schema::node::{self, backups_server::Backups};
use tonic::{Request, Response, Status};

use super::{admin::unary_calls, request::context_of, status};

/// Taking and restoring backups.
pub(super) struct BackupsService(pub ServiceSlot);

unary_calls! {
    Backups for BackupsService by native {
        prepare_backup(PrepareBackupRequest) -> PrepareBackupResponse;
        begin_restore(BeginRestoreRequest) -> BeginRestoreResponse;
        begin_queue_restore(BeginQueueRestoreRequest) -> BeginQueueRestoreResponse;
        restore_piece(RestorePieceRequest) -> RestorePieceResponse;
        finish_restore(FinishRestoreRequest) -> FinishRestoreResponse;
        abort_restore(AbortRestoreRequest) -> AbortRestoreResponse;
        get_archive(GetArchiveRequest) -> GetArchiveResponse;
    }

    type ReadShardStream = BoxStream<'static, Result<node::ReadShardResponse, Status>>;

    async fn read_shard(
        &self,
        mut request: Request<node::ReadShardRequest>,
    ) -> Result<Response<Self::ReadShardStream>, Status> {
        let context = context_of(&mut request)?;
        Ok(status::stream(self.0.service()?.native().read_shard(&context, request.into_inner()).await?))
    }
}
