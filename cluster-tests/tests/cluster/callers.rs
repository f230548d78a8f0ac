//! Tests use these plain generated clients to make calls as a given user, in a given namespace.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    scenario::{self, Scenario},
    security::{self, ADMIN},
};
use skein_proto::{
    NAMESPACE_METADATA, REASON_TRAILER,
    broker::{
        ConsumeRequest, ConsumeResponse, CreateNamespaceRequest, CreateQueueRequest, CreateTokenRequest,
        CreateUserRequest, Message, MessageBatch, Permission, PublishBatch, PublishOpen, PublishRequest,
        PublishResponse, QueueSettings, Reason, Role, SendRequest, SetPermissionRequest, Subscribe,
        access_client::AccessClient, broker_client::BrokerClient, consume_request, publish_request,
        queues_client::QueuesClient, topics_client::TopicsClient,
    },
};
use tokio::{sync::mpsc, time};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Request, Status, Streaming,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

/// An answer comes within this time.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(20);

pub(crate) type Service = InterceptedService<Channel, Caller>;

#[derive(Clone)]
pub(crate) struct Caller {
    pub channel: Channel,
    pub authorization: Option<AsciiMetadataValue>,
    /// Percent-encoded.
    pub namespace: &'static str,
}

impl Interceptor for Caller {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request.metadata_mut().insert(NAMESPACE_METADATA, AsciiMetadataValue::from_static(self.namespace));
        Ok(request)
    }
}

impl Caller {
    pub(crate) fn admin(cluster: &Cluster, namespace: &'static str) -> Result<Self> {
        let password = cluster.security().context("the cluster is open")?.admin_password();
        Ok(Self {
            channel: cluster.channel(1)?,
            authorization: Some(security::basic(ADMIN, password)),
            namespace,
        })
    }

    pub(crate) fn at(&self, cluster: &Cluster, node_id: u64) -> Result<Self> {
        Ok(Self { channel: cluster.channel(node_id)?, ..self.clone() })
    }

    pub(crate) fn within(&self, namespace: &'static str) -> Self {
        Self { namespace, ..self.clone() }
    }

    pub(crate) fn service(&self) -> Service {
        InterceptedService::new(self.channel.clone(), self.clone())
    }

    pub(crate) fn broker(&self) -> BrokerClient<Service> {
        BrokerClient::new(self.service())
    }

    pub(crate) fn queues(&self) -> QueuesClient<Service> {
        QueuesClient::new(self.service())
    }

    pub(crate) fn topics(&self) -> TopicsClient<Service> {
        TopicsClient::new(self.service())
    }

    pub(crate) fn access(&self) -> AccessClient<Service> {
        AccessClient::new(self.service())
    }

    /// Creates a user with a token named `main`, and returns a caller that uses it.
    pub(crate) async fn create_user(
        &self,
        name: &str,
        role: Role,
        permission: Option<Permission>,
    ) -> Result<Self> {
        let (mut access, user) = (self.access(), name.to_owned());
        access
            .create_user(CreateUserRequest { name: user.clone(), role: role.into(), ..Default::default() })
            .await?;
        if permission.is_some() {
            access.set_permission(SetPermissionRequest { user: user.clone(), permission }).await?;
        }
        let token =
            access.create_token(CreateTokenRequest { user, name: "main".to_owned(), ttl_ms: 0 }).await?;
        Ok(Self { authorization: Some(security::bearer(&token.into_inner().secret)), ..self.clone() })
    }

    pub(crate) async fn create_namespace(&self, name: &str) -> Result<()> {
        self.access().create_namespace(CreateNamespaceRequest { name: name.to_owned(), quota: None }).await?;
        Ok(())
    }

    pub(crate) async fn create_queue(&self, name: &str, settings: QueueSettings) -> Result<(), Status> {
        let request =
            CreateQueueRequest { name: name.to_owned(), settings: Some(settings), ..Default::default() };
        self.queues().create_queue(request).await.map(drop)
    }

    pub(crate) async fn send(&self, queue: &str, body: &str) -> Result<(), Status> {
        let request = SendRequest { queue: queue.to_owned(), batch: Some(batch(body)), ..Default::default() };
        self.broker().send(request).await.map(drop)
    }

    /// Opens a publish stream, and returns a sender for it, and its confirms.
    pub(crate) async fn publish(
        &self,
        queue: &str,
    ) -> Result<(impl Fn(&str) + use<>, Streaming<PublishResponse>)> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let open = PublishOpen { queue: queue.to_owned(), ..PublishOpen::default() };
        requests.send(PublishRequest { request: Some(publish_request::Request::Open(open)) })?;
        let mut responses = self.broker().publish(UnboundedReceiverStream::new(outgoing)).await?.into_inner();
        answer(&mut responses).await?;
        let send = move |body: &str| {
            let batch = PublishBatch { batch: Some(batch(body)), ..PublishBatch::default() };
            // If the stream has been ended, its responses report that.
            let _ = requests.send(PublishRequest { request: Some(publish_request::Request::Batch(batch)) });
        };
        Ok((send, responses))
    }

    /// Opens a consume stream that settles nothing.
    pub(crate) async fn consume(&self, queue: &str) -> Result<Streaming<ConsumeResponse>> {
        use tokio_stream::StreamExt as _;
        let subscribe = Subscribe { queue: queue.to_owned(), group: "g".to_owned(), ..Subscribe::default() };
        let first = ConsumeRequest { request: Some(consume_request::Request::Subscribe(subscribe)) };
        Ok(self
            .broker()
            .consume(tokio_stream::once(first).chain(tokio_stream::pending()))
            .await?
            .into_inner())
    }
}

/// Runs a test on a secure cluster in which no leader moves.
pub(crate) async fn run(node_count: u64, test: impl AsyncFnOnce(&mut Scenario) -> Result<()>) {
    let setup = Setup { node_count, shards: 4, ..Setup::patient() }.secured();
    scenario::run_with(&setup, Duration::from_secs(120), test).await;
}

pub(crate) fn batch(body: &str) -> MessageBatch {
    MessageBatch { messages: vec![Message { body: body.to_owned().into(), ..Message::default() }] }
}

pub(crate) fn permission(namespace: &str, [configure, publish, consume]: [&[&str]; 3]) -> Option<Permission> {
    let own = |patterns: &[&str]| patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
    let namespace = namespace.to_owned();
    Some(Permission {
        namespace,
        configure: own(configure),
        publish: own(publish),
        consume: own(consume),
        regex: false,
    })
}

pub(crate) async fn answer<T>(answers: &mut Streaming<T>) -> Result<T> {
    time::timeout(ANSWER_LIMIT, answers.message()).await.context("no answer")??.context("the stream ended")
}

/// Reads a stream until it fails, and returns the status.
pub(crate) async fn failure<T>(mut answers: Streaming<T>) -> Result<Status> {
    loop {
        if let Err(error) = answer(&mut answers).await {
            return error.downcast();
        }
    }
}

pub(crate) fn reason(status: &Status) -> Option<Reason> {
    Reason::from_str_name(status.metadata().get(REASON_TRAILER)?.to_str().ok()?)
}

/// Checks that a call is refused for this reason, and returns the error message.
pub(crate) fn refused<T>(result: Result<T, Status>, expected: Reason) -> Result<String> {
    let status = result.err().with_context(|| format!("the call was not refused with {expected:?}"))?;
    ensure!(reason(&status) == Some(expected), "expected {expected:?}: {status}");
    Ok(status.message().to_owned())
}
