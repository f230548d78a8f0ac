//! The leader's end: accepts links, and hands their calls to the service layer.

use std::sync::Arc;

use futures::{StreamExt as _, stream::BoxStream};
use skein_node_env::tasks;
use skein_proto::{
    ids::NodeId,
    schema::peer::{ForwardFrames, forwarding_server::Forwarding},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{
    call::{CallHeader, Failure},
    link::{CallReceiver, CallSender, Link, Role},
};
use crate::{
    health::view::{ClusterHealth, Verdict},
    identity_check,
};

/// A call that another node forwards.
pub struct IncomingCall {
    /// The call's purpose and caller.
    pub header: CallHeader,
    /// The client's messages.
    pub requests: CallReceiver,
    /// The answers. Unless an outcome is set, the call fails when this is dropped.
    pub replies: CallSender,
}

/// Serves forwarded calls.
pub trait ForwardHandler: Send + Sync + 'static {
    /// Begins to serve a call, without waiting for anything.
    fn serve(&self, call: IncomingCall);
}

/// The gRPC service `Forwarding`.
#[derive(Clone)]
pub struct ForwardService {
    handler: Arc<dyn ForwardHandler>,
    closed: CancellationToken,
    health: Option<watch::Receiver<ClusterHealth>>,
}

impl ForwardService {
    /// Passes calls to `handler`. Links drain once `closed` is cancelled.
    pub fn new(handler: Arc<dyn ForwardHandler>, closed: CancellationToken) -> Self {
        Self { handler, closed, health: None }
    }

    /// Also ends the calls of a node that goes down, so that the messages which its consumers hold go to others.
    #[must_use]
    pub fn with_health(self, health: watch::Receiver<ClusterHealth>) -> Self {
        Self { health: Some(health), ..self }
    }

    async fn goes_down(&self, caller: Option<NodeId>) -> Option<()> {
        let (mut health, caller) = (self.health.clone()?, caller?);
        // A node that is back may call before its heartbeats arrive.
        health.wait_for(|health| health.verdict(caller) != Verdict::Down).await.ok()?;
        health.wait_for(|health| health.verdict(caller) == Verdict::Down).await.ok().map(drop)
    }

    async fn read(self, caller: Option<NodeId>, link: Link, mut frames: Streaming<ForwardFrames>) {
        let reading = async {
            while let Ok(Some(frames)) = frames.message().await {
                let Ok(calls) = link.receive(frames) else { return };
                for (header, mut replies, requests) in calls {
                    replies.set_outcome(Err(abandoned()));
                    self.handler.serve(IncomingCall { header, requests, replies });
                }
            }
        };
        let draining = async {
            self.closed.cancelled().await;
            link.drain();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = reading => {}
            () = draining => {}
            Some(()) = self.goes_down(caller) => {}
        }
        link.close("the caller closed it");
    }
}

#[tonic::async_trait]
impl Forwarding for ForwardService {
    type ForwardStream = BoxStream<'static, Result<ForwardFrames, Status>>;

    async fn forward(
        &self,
        request: Request<Streaming<ForwardFrames>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let link = Link::new(Role::Leader);
        tasks::spawn(self.clone().read(identity_check::source(&request), link.clone(), request.into_inner()));
        Ok(Response::new(link.frames().map(Ok).boxed()))
    }
}

fn abandoned() -> Failure {
    Failure {
        code: Code::Unavailable.into(),
        reason: String::new(),
        message: "the leader gave no answer".to_owned(),
    }
}
