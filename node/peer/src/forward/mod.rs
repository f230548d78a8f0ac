//! Forwards clients' calls to the leader of their shard, as opaque messages.
//!
//! All calls from one node to one shard share a link: one gRPC stream that both ends always read. Each call has credit
//! of its own in both directions, so a client that stops reading stops only itself.

mod call;
mod client;
mod legacy;
mod link;
mod server;
#[cfg(test)]
mod tests;
mod window;

use skein_proto::limits::LARGE_GRPC_MESSAGE_BYTES_MAX;
pub use skein_proto::schema::peer::{
    AbsenceReport, AcksToStage, AllocateProducerIdsRequest, AllocateProducerIdsResponse, BlockingTransaction,
    ChangeQueuesRequest, ChangeQueuesResponse, CheckCaKeyRequest, CheckCaKeyResponse, CopyFramesRequest,
    CopyFramesResponse, DiskReport, FindOffsetRequest, FindOffsetResponse, FindOrphansRequest,
    FindOrphansResponse, HistoryFrame, HistoryRow, HomeStepRequest, HomeTransactionsRequest, InDoubtRequest,
    KafkaCommit, KafkaReader, KafkaReadersRequest, KafkaReadersResponse, LastReadingRequest,
    LastReadingResponse, LedShardReport, NativeGroupBacklog, NewQueue, NodeConnectionsRequest,
    NodeHistoryRequest, NodeOverviewRequest, NodeReadingRequest, NodeReadingResponse, NodeReport,
    NodeReportRequest, NodeUsage, NodeUsageRequest, PartitionBacklog, ProposeAccessRequest,
    ProposeAccessResponse, ProposeRestoreRequest, ProposeRestoreResponse, PublishSharesRequest,
    QueueBoundsResponse, QueueShare, QueueToDelete, QueueUse, RecordEnrollmentRequest,
    RecordEnrollmentResponse, RedriveRoundRequest, RedriveRoundResponse, ResolveRequest, ResolveResponse,
    SendToGroupRequest, SeriesName, SeriesReading, ShardBacklogsRequest, ShardBacklogsResponse, ShardReading,
    ShareToStage, StageSharesRequest, StageSharesResponse, StagedShare, StepOutcome, UseQueueRequest,
    UseQueueResponse, home_step_request::Mode as HomeStepMode, step_outcome::Kind as StepKind,
};

pub use self::{
    call::{CallEvent, CallHeader, Failure, ForwardError},
    client::{Forwarder, Replies},
    link::{CallReceiver, CallSender},
    server::{ForwardHandler, ForwardService, IncomingCall},
};

/// The largest gRPC message on a link: the largest message of a call, behind a batch of other frames.
pub const FRAMES_BYTES_MAX: usize = LARGE_GRPC_MESSAGE_BYTES_MAX + (1 << 20);
