//! The handle to a cluster: makes calls with retries.

use std::{
    future::Future,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use skein_proto::{
    broker::{self, GetQueueRequest, Reason, cluster_client::ClusterClient, queues_client::QueuesClient},
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    names::DEFAULT_NAMESPACE,
};
use tokio::{
    task::JoinHandle,
    time::{self, Instant},
};
use tonic::{Code, Response, Status};

use crate::{
    config::{Security, Servers, Timeouts},
    error::{Cause, ConnectError, Error},
    long_poll::LongPolls,
    retry::Backoff,
    routing::{Channel, Route, Router, WATCHED_NODES, monitor},
    topology::Topology,
};

/// A connection to a cluster. Cheap to clone; clones share connections and the topology, which is kept up to date in
/// the background.
///
/// ```no_run
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// use skein_client::{Client, Message, QueueSettings};
///
/// let client = Client::connect(["127.0.0.1:7101", "127.0.0.1:7102"]).await?;
/// client.create_queue("orders", QueueSettings::default()).await?;
/// client.send("orders", vec![Message::new("two geese")]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    router: Arc<Router>,
    timeouts: Timeouts,
    watchers: Vec<JoinHandle<()>>,
    long_polls: LongPolls,
    idle_producers: Mutex<Vec<(u64, u64)>>,
}

/// Whether a call may be repeated if it is unknown whether it took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// It changes nothing.
    Reads,
    /// It is idempotent. But a first attempt that arrives late could undo a later change, so each attempt gets its full
    /// timeout.
    Always,
    /// It has a sequence number, which identifies a duplicate however late it arrives.
    Sequenced,
    /// Only if it certainly did not happen, or its route is broken. A lost answer only delays messages.
    IfNotDoneOrBroken,
    /// Only if it certainly did not happen.
    IfNotDone,
    /// Like `Always` or `IfNotDone`, but a live node gets the whole request timeout. A busy one needs seconds to
    /// hash a password, and a second attempt may no longer be able to log in.
    HashesPassword { is_idempotent: bool },
}

/// Why one attempt of a call has failed.
struct Failure {
    cause: Cause,
    is_route_broken: bool,
}

impl Client {
    /// Asks a node for the current topology.
    ///
    /// # Errors
    /// When no node answers within the request timeout.
    pub async fn topology(&self) -> Result<Topology, Error> {
        let router = &self.inner.router;
        let deadline = Instant::now() + self.inner.timeouts.request;
        let (mut backoff, mut turn) = (Backoff::default(), 0);
        loop {
            let route = router.any(turn);
            let error = match router.ask_on(route.clone(), None).await {
                Ok(topology) => return Ok(topology),
                Err(cause) => Error::from_cause(cause),
            };
            let delay = backoff.next_delay(rand::random());
            turn = router.turn_after(&route, error.cause(), backoff.attempt());
            if Instant::now() + delay >= deadline || !error.is_retryable() {
                return Err(error);
            }
            time::sleep(delay).await;
        }
    }

    /// Moves the leadership of a shard to another replica, waits until that one leads, and returns its term.
    ///
    /// # Errors
    /// When there is no such shard, the node has no replica of it or lacks too much of its log, or the cluster does
    /// not answer.
    pub async fn transfer_leader(&self, shard: ShardId, to: NodeId) -> Result<u64, Error> {
        let request = broker::TransferLeaderRequest { shard_id: shard.get(), node_id: to.get() };
        let answer = self
            .call(Repeat::Always, Some(shard), |channel| async move {
                ClusterClient::new(channel).transfer_leader(request).await
            })
            .await?;
        Ok(answer.term)
    }

    /// Returns the namespace of all queues and topics that this client names.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.router().security().namespace.as_ref().map_or(DEFAULT_NAMESPACE, |(name, _)| name)
    }

    pub(crate) async fn start(
        servers: Servers,
        timeouts: Timeouts,
        security: Security,
    ) -> Result<Self, ConnectError> {
        let router = Arc::new(Router::connect(servers, timeouts, Arc::new(security)).await?);
        let watchers = (0..WATCHED_NODES).map(|_| tokio::spawn(Arc::clone(&router).watch()));
        let watchers = watchers.chain([tokio::spawn(monitor(Arc::clone(&router)))]).collect();
        let (long_polls, idle_producers) = Default::default();
        Ok(Self { inner: Arc::new(Inner { router, timeouts, watchers, long_polls, idle_producers }) })
    }

    pub(crate) fn router(&self) -> &Router {
        &self.inner.router
    }

    pub(crate) fn long_polls(&self) -> &LongPolls {
        &self.inner.long_polls
    }

    /// The ids and last sequence numbers of the producers that have no transaction in progress: at most as many as ever
    /// ran at once. They are reused because a shard tracks a limited number of producers.
    pub(crate) fn idle_producers(&self) -> MutexGuard<'_, Vec<(u64, u64)>> {
        self.inner.idle_producers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long the cluster has to answer a request, whichever nodes are asked.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.inner.timeouts.request
    }

    /// How long one node has to answer one call.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.inner.timeouts.attempt()
    }

    /// Whether the cluster has reached feature level 4, according to the cached topology.
    pub(crate) fn has_amqp_level(&self) -> bool {
        self.router().subscribe().borrow().feature_level >= FeatureLevel::AMQP.get()
    }

    /// Fails below feature level 4, where nodes would ignore the fields that they do not know.
    pub(crate) async fn require_amqp_level(&self, what: &str) -> Result<(), Error> {
        self.require_level(FeatureLevel::AMQP, what).await
    }

    /// Like [`Self::require_amqp_level`], for any level.
    pub(crate) async fn require_level(&self, needed: FeatureLevel, what: &str) -> Result<(), Error> {
        let known = self.router().subscribe().borrow().feature_level;
        if known >= needed.get() {
            return Ok(());
        }
        let level = self.topology().await?.feature_level;
        if level >= needed.get() {
            return Ok(());
        }
        let sentence = format!(
            "{what} need feature level {needed}, and the cluster is at {level}; upgrade every node (skein cluster \
             status tells what it waits for)"
        );
        Err(Error::NotAccepted(Cause::new(Code::FailedPrecondition, Reason::FeatureLevelTooLow, sentence)))
    }

    /// Returns the shard of a queue. Asks the cluster only if the shard is not cached.
    pub(crate) async fn shard_of(&self, queue: &str) -> Result<ShardId, Error> {
        if let Some(shard) = self.router().shard_of(queue) {
            return Ok(shard);
        }
        let answer = self
            .call(Repeat::Reads, None, |channel| {
                let request = GetQueueRequest { name: queue.to_owned() };
                async move { QueuesClient::new(channel).get_queue(request).await }
            })
            .await?;
        let shard = ShardId::new(answer.queue.unwrap_or_default().shard_id);
        self.router().remember_shard(queue, shard);
        Ok(shard)
    }

    /// Repeats a call until it is answered, the request timeout has passed, or trying again would be wrong or useless.
    /// The call goes to the leader of `shard`, or to any node if no shard is given.
    pub(crate) async fn call<T, F, Fut>(
        &self,
        repeat: Repeat,
        shard: Option<ShardId>,
        call: F,
    ) -> Result<T, Error>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_extra_time(Duration::ZERO, repeat, shard, call).await
    }

    /// Like [`Client::call`], for a call that may wait on the node for `extra` beyond the usual timeouts.
    pub(crate) async fn call_with_extra_time<T, F, Fut>(
        &self,
        extra: Duration,
        repeat: Repeat,
        shard: Option<ShardId>,
        call: F,
    ) -> Result<T, Error>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.call_with_route(extra, repeat, shard, call).await?.0)
    }

    /// Like [`Client::call_with_extra_time`], and also returns the route on which the answer came.
    pub(crate) async fn call_with_route<T, F, Fut>(
        &self,
        extra: Duration,
        repeat: Repeat,
        shard: Option<ShardId>,
        call: F,
    ) -> Result<(T, Route), Error>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let router = self.router();
        let leader = || shard.and_then(|shard| router.leader(shard));
        let deadline = Instant::now() + self.inner.timeouts.request + extra;
        let (mut backoff, mut turn) = (Backoff::default(), 0);
        let mut unknown: Option<Cause> = None;
        let mut told: Option<Cause> = None;
        loop {
            let (renewals, former_leader) = (router.security().renewals(), leader());
            let route = router.route_call(shard, turn).await;
            let answer = Box::pin(call(route.channel.clone()));
            let Failure { cause, is_route_broken } =
                match self.attempt(extra, deadline, repeat, shard, &route, answer).await {
                    Ok(answer) => {
                        router.note_accepted();
                        return Ok((answer.into_inner(), route));
                    }
                    Err(failure) => failure,
                };
            if router.security().is_renewed_since(renewals, &cause) && Instant::now() < deadline {
                continue;
            }
            let not_done = repeat == Repeat::Reads || cause.is_certainly_not_done();
            if !not_done {
                unknown = Some(cause.clone().after(told.as_ref()));
            }
            let delay = backoff.next_delay(rand::random());
            turn = match shard {
                None if cause.is_retryable() => router.turn_after(&route, &cause, backoff.attempt()),
                _ => turn + 1,
            };
            let may_repeat = not_done
                || is_route_broken
                || matches!(
                    repeat,
                    Repeat::Always | Repeat::Sequenced | Repeat::HashesPassword { is_idempotent: true }
                );
            let telling = cause.clone().or_rather(told);
            if !may_repeat || !telling.is_retryable() || Instant::now() + delay >= deadline {
                return Err(match unknown {
                    Some(_) if not_done => Error::OutcomeUnknown(cause.after(unknown.as_ref())),
                    Some(unknown) => Error::OutcomeUnknown(unknown),
                    None => Error::NotAccepted(telling),
                });
            }
            told = Some(telling);
            let new_leader =
                router.wait_until(|| leader().is_some_and(|leader| Some(leader) != former_leader));
            if time::timeout(delay, new_leader).await.is_ok() {
                backoff.reset();
                turn = 0;
            }
        }
    }

    /// Makes a call on one route, and waits as long as `repeat` requires. Nothing is sent before `answer` is polled.
    async fn attempt<T>(
        &self,
        extra: Duration,
        deadline: Instant,
        repeat: Repeat,
        shard: Option<ShardId>,
        route: &Route,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Failure> {
        let router = self.router();
        let failed = |cause| Failure { cause, is_route_broken: false };
        let may_leave = matches!(repeat, Repeat::Reads | Repeat::Sequenced | Repeat::IfNotDoneOrBroken);
        let is_final = matches!(repeat, Repeat::IfNotDone | Repeat::HashesPassword { is_idempotent: false });
        if !may_leave {
            Box::pin(route.verify(router, shard)).await.map_err(failed)?;
        }
        let timed_out = async {
            time::sleep(self.attempt_timeout() + extra).await;
            if let Repeat::HashesPassword { .. } = repeat {
                let _ = Box::pin(time::timeout_at(deadline, route.dead(router))).await;
            }
        };
        tokio::select! {
            biased;
            answer = answer => answer.map_err(|status| failed(Cause::of_node(&route.address, &status))),
            () = timed_out => Err(failed(Cause::no_answer(&route.address))),
            cause = route.broken(router, shard), if may_leave => Err(Failure { cause, is_route_broken: true }),
            cause = route.dead(router), if is_final => Err(failed(cause)),
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.watchers.iter().for_each(JoinHandle::abort);
    }
}
