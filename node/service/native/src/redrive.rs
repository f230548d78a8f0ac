//! Moves dead letters back, in rounds that the leader of the dead-letter queue runs.
//!
//! This part runs on the caller's node, where the guard is. It authorises each target that a round meets, keeps to the
//! caller's quota, and carries the redrive across changes of leader. All of its state is in the cursor.

mod cursor;
mod letter;
mod round;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{RedriveRoundRequest, RedriveRoundResponse};
use skein_node_service_amqp::QueueDeclarations;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors,
    failover::Failover,
    guard::{Action, Guard, Rights, localize_error},
    quota::Quotas,
    resolver::Resolver,
    router::Router,
};
use skein_node_service_writer::PublishService;
use skein_proto::{
    dead_letter::REASONS,
    names,
    schema::node::{Reason, RedriveCall, RedriveProgress, RedriveRefusal, RedriveResult, SendRequest},
};
use tokio::time::{self, Instant};

use self::cursor::{Cursor, Span};
pub(crate) use self::round::Rounds;

/// The most messages that one call moves.
const MESSAGES_MAX: u32 = 1_000;

/// A call without a deadline begins no round after this time, so that its caller sees progress. One with a deadline
/// uses a third of its time, up to the second value.
const CALL_TIME_DEFAULT: Duration = Duration::from_secs(1);
const CALL_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a leader has for a round. One that freezes never answers, and another has long been elected by then.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(10);

/// Serves redrives.
pub struct Redriver {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    quotas: Arc<Quotas>,
    declarations: Arc<QueueDeclarations>,
    pub(crate) rounds: Rounds,
}

/// One call.
struct Redrive<'a> {
    redriver: &'a Redriver,
    context: &'a RequestContext,
    request: RedriveCall,
    /// The qualified names of the queue's partitions, or its own.
    sources: Vec<String>,
    /// As in [`RedriveRoundRequest::targets`].
    targets: BTreeMap<String, bool>,
    failover: Failover,
    progress: RedriveProgress,
}

impl Redriver {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        guard: &Arc<Guard>,
        quotas: &Arc<Quotas>,
        declarations: &Arc<QueueDeclarations>,
        publishing: &PublishService,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            guard: Arc::clone(guard),
            quotas: Arc::clone(quotas),
            declarations: Arc::clone(declarations),
            rounds: Rounds::new(handles, router, publishing),
        }
    }

    #[boxed]
    pub(crate) async fn run(
        &self,
        context: &RequestContext,
        request: RedriveCall,
    ) -> Result<RedriveResult, Error> {
        let began = Instant::now();
        let call_time = context.deadline.map(|deadline| deadline.saturating_duration_since(began) / 3);
        let until = began + call_time.unwrap_or(CALL_TIME_DEFAULT).min(CALL_TIME_MAX);
        let sources = self.check(context, &request).await?;
        let failover = Failover::new(self.handles.stopping.clone());
        let (targets, progress) = Default::default();
        let mut redrive = Redrive { redriver: self, context, request, sources, targets, failover, progress };
        let mut cursor = redrive.cursor().await?;
        let refusal =
            if redrive.request.prepare { None } else { redrive.move_some(&mut cursor, until).await? };
        cursor.drop_finished();
        let progress = RedriveProgress {
            more: !cursor.spans.is_empty(),
            remaining: cursor.spans.iter().fold(0, |sum, span| span.remaining.saturating_add(sum)),
            cursor: cursor.to_string(),
            ..redrive.progress
        };
        Ok(RedriveResult { progress: Some(progress), refusal })
    }

    /// Checks a request, and returns the names of the queues to take messages from.
    async fn check(&self, context: &RequestContext, request: &RedriveCall) -> Result<Vec<String>, Error> {
        let RedriveCall { queue, to, reason, .. } = request;
        if to == queue {
            return Err(errors::invalid_setting("\"to\" must be another queue than the dead-letter queue"));
        }
        if !reason.is_empty() && !REASONS.contains(&reason.as_str()) {
            return Err(errors::invalid_setting(format!("\"reason\" must be one of {}", REASONS.join(", "))));
        }
        self.declarations.refuse_locked(context, queue).await?;
        let resolver = Resolver::new(&self.handles);
        let sources = resolver.partition_names(queue).await.unwrap_or_else(|| vec![queue.clone()]);
        if request.offset.is_some() && sources.len() > 1 {
            let message = format!("the partitions of {queue:?} have offsets of their own; name one of them");
            return Err(Error::new(ErrorKind::InvalidArgument, Reason::InvalidPosition, message));
        }
        if !to.is_empty() && resolver.partition_names(to).await.is_none() {
            resolver.find_queue(to).await?;
        }
        Ok(sources)
    }
}

impl Redrive<'_> {
    /// Reads the request's cursor, or else notes where each source ends now: later messages may be ones that this
    /// redrive has moved, and that have failed again.
    async fn cursor(&mut self) -> Result<Cursor, Error> {
        if !self.request.cursor.is_empty() {
            let mut cursor = Cursor::parse(&self.request.cursor, self.sources.len()).ok_or_else(|| {
                errors::invalid_setting("\"cursor\" must be one that a redrive of this queue has returned")
            })?;
            if self.request.is_retry {
                for span in &mut cursor.spans {
                    self.recount(span).await?;
                }
            }
            return Ok(cursor);
        }
        let (from, end) =
            self.request.offset.map_or((0, u64::MAX), |offset| (offset, offset.saturating_add(1)));
        let mut spans = Vec::with_capacity(self.sources.len());
        for source in 0..self.sources.len() {
            let queue = Resolver::new(&self.redriver.handles).find_queue(&self.sources[source]).await?;
            let span = Span { source, queue_id: queue.id.get(), from, end, remaining: 0 };
            let counted = self.count(&span).await?;
            spans.push(Span { end: counted.next_offset, remaining: counted.left, ..span });
        }
        Ok(Cursor { spans })
    }

    /// Runs rounds until a limit is reached, or a message is refused.
    async fn move_some(
        &mut self,
        cursor: &mut Cursor,
        until: Instant,
    ) -> Result<Option<RedriveRefusal>, Error> {
        let (redriver, context) = (self.redriver, self.context);
        let messages_max = Some(self.request.messages_max).filter(|max| (1..MESSAGES_MAX).contains(max));
        let messages_max = messages_max.unwrap_or(MESSAGES_MAX);
        // A round is charged afterwards, so it must not far exceed the quota's allowance for one call.
        let mut round_max =
            if Quotas::limits_rate(context, &redriver.guard.access()) { 1 } else { MESSAGES_MAX };
        while let Some(span) = cursor.spans.iter_mut().find(|span| !span.is_finished()) {
            let messages_left =
                messages_max.saturating_sub(self.progress.moved.saturating_add(self.progress.duplicates));
            if messages_left == 0 {
                break;
            }
            let round = match self.round(span, messages_left.min(round_max)).await {
                Ok(round) => round,
                Err(error) => {
                    self.failover.pause_after(error).await?;
                    self.recount(span).await?;
                    continue;
                }
            };
            let has_advanced = round.next_offset > span.from;
            self.advance(span, &round);
            if round.moved > 0 {
                let bytes = usize::try_from(round.sent_bytes).unwrap_or(usize::MAX);
                redriver.quotas.pace_messages(context, round.moved as usize, bytes).await;
                round_max = round_max.saturating_mul(2);
            }
            if let Some(refusal) = self.unblock(round).await? {
                return Ok(Some(refusal));
            }
            if has_advanced {
                self.failover.recovered();
                if Instant::now() >= until {
                    break;
                }
            }
        }
        Ok(None)
    }

    fn advance(&mut self, span: &mut Span, round: &RedriveRoundResponse) {
        let progress = &mut self.progress;
        progress.moved += round.moved;
        progress.duplicates = progress.duplicates.saturating_add(round.duplicates);
        progress.left = progress.left.saturating_add(saturated(round.left));
        progress.gone = progress.gone.saturating_add(round.gone);
        span.from = round.next_offset;
        span.remaining =
            span.remaining.saturating_sub(u64::from(round.moved + round.duplicates) + round.left);
    }

    /// Authorises the target at which a round has ended, if any. Returns the refusal, its own or the guard's.
    async fn unblock(&mut self, round: RedriveRoundResponse) -> Result<Option<RedriveRefusal>, Error> {
        let (guard, context, to) = (&self.redriver.guard, self.context, round.blocked_by);
        if to.is_empty() {
            return Ok(None);
        }
        let error = match ErrorKind::from_code(round.code) {
            Some(kind) => Error::new(kind, Reason::try_from(round.reason).unwrap_or_default(), round.message),
            None => {
                let send = SendRequest { queue: to.clone(), ..SendRequest::default() };
                match guard.unary(context, "Redrive", send, |_| std::future::ready(Ok(()))).await {
                    Ok(()) => {
                        let access = guard.access();
                        let may_consume =
                            Rights::of(context, &access).may(Action::Consume, &context.namespace, &to);
                        self.targets.insert(to, may_consume);
                        return Ok(None);
                    }
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => error,
                    Err(error) => return Err(error),
                }
            }
        };
        let error = localize_error(error, &context.namespace);
        let (code, reason) = (error.kind() as i32, error.reason_code().unwrap_or_default().into());
        Ok(Some(RedriveRefusal {
            offset: round.next_offset,
            to,
            code,
            reason,
            message: error.message().to_owned(),
        }))
    }

    /// Accounts for an attempt whose answer was lost, so that no more messages are moved than were asked for.
    async fn recount(&mut self, span: &mut Span) -> Result<(), Error> {
        let remaining = self.count(span).await?.left;
        let missing = saturated(span.remaining.saturating_sub(remaining));
        self.progress.duplicates = self.progress.duplicates.saturating_add(missing);
        span.remaining = remaining;
        Ok(())
    }

    async fn count(&mut self, span: &Span) -> Result<RedriveRoundResponse, Error> {
        loop {
            match self.round(span, 0).await {
                Err(error) => self.failover.pause_after(error).await?,
                counted => return counted,
            }
        }
    }

    async fn round(&self, span: &Span, messages_max: u32) -> Result<RedriveRoundResponse, Error> {
        let request = RedriveRoundRequest {
            queue: self.sources[span.source].clone(),
            queue_id: span.queue_id,
            from_offset: span.from,
            end_offset: span.end,
            messages_max,
            to: names::local(&self.request.to).to_owned(),
            reason: self.request.reason.clone(),
            headers: self.request.headers.clone(),
            targets: self.targets.clone(),
        };
        let round = time::timeout(ROUND_WAIT_MAX, Box::pin(self.redriver.rounds.run(self.context, request)));
        match round.await {
            Ok(Err(error)) if error.kind() == ErrorKind::Unimplemented => {
                let message = format!(
                    "the node that leads {:?} is too old to redrive, and moved nothing; upgrade every node",
                    self.sources[span.source]
                );
                Err(Error::new(ErrorKind::Unimplemented, Reason::NodeTooOld, message))
            }
            Ok(answer) => answer,
            Err(_) => Err(interrupted("the leader of the dead-letter queue does not answer")),
        }
    }
}

/// Returns the error of a round that is worth another attempt.
fn interrupted(cause: &str) -> Error {
    let message = format!("the redrive was interrupted ({cause}); starting it again is safe");
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

fn saturated(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
