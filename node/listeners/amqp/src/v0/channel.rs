//! An open channel. It serves its requests in order, while confirms and deliveries go on.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
};

use skein_amqp::{
    AMQPClass, Ack, Code, Exception, encode,
    protocol::{access, basic, channel, confirm, tx},
};
use skein_node_service::subscription::Settle;
use skein_proto::schema::node::Reason;
use tokio::task::consume_budget;

use super::{consumers::Consumers, publishes::Publishes, request::Request};
use crate::{
    context::ChannelContext,
    declarations::{Answer, Declarations, unimplemented_method},
    exceptions::failed_commit,
    inbox::{Burst, Inbox},
};

/// A commit whose acks are refused is repeated after a check of its leases. The end of a stream can lag one check.
const LEASE_CHECKS_MAX: u32 = 2;

/// How often a commit is routed again because one of its queues is deleted just then.
const REROUTES_MAX: u32 = 3;

pub(super) struct Channel {
    context: ChannelContext,
    publishes: Publishes,
    consumers: Consumers,
    declarations: Declarations,
}

impl Channel {
    pub(super) fn boxed(context: ChannelContext) -> Box<Self> {
        Box::new(Self {
            publishes: Publishes::new(context.clone()),
            consumers: Consumers::new(context.clone()),
            declarations: Declarations::new(context.clone()),
            context,
        })
    }

    /// Serves the inbox until it is finished, or a request fails. When this returns, the channel's publishes are
    /// stored, and its unacked messages are back in their queues.
    pub(super) async fn run(mut self: Box<Self>, inbox: Inbox<Request>) -> Result<(), Exception> {
        let served = self.serve(&inbox).await;
        inbox.finish();
        drop(inbox.take());
        Box::pin(self.close(served)).await
    }

    async fn serve(&mut self, inbox: &Inbox<Request>) -> Result<(), Exception> {
        loop {
            let Burst { requests, is_last, charge } = inbox.take();
            if !requests.is_empty() {
                for request in requests {
                    self.request(request).await?;
                }
                self.publishes.flush();
                self.consumers.flush();
            }
            drop(charge);
            self.publishes.record_stats();
            if is_last {
                return Ok(());
            }
            tokio::select! {
                biased;
                progressed = self.publishes.progress() => progressed?,
                progressed = self.consumers.progress() => progressed?,
                () = poll_fn(|cx| inbox.poll_ready(cx)) => {}
            }
            consume_budget().await;
        }
    }

    async fn close(&mut self, served: Result<(), Exception>) -> Result<(), Exception> {
        let Self { publishes, consumers, .. } = self;
        let stored = async {
            let outcome = if served.is_ok() { publishes.drain().await } else { served };
            publishes.close().await;
            outcome
        };
        tokio::join!(stored, consumers.close()).0
    }

    async fn request(&mut self, request: Request) -> Result<(), Exception> {
        match request {
            Request::Publish(message, _memory) => {
                alongside(pin!(self.publishes.publish(message)), keep_delivering(&mut self.consumers)).await
            }
            Request::Ack(Ack { delivery_tag, multiple }) => {
                let settled = self.consumers.settle(delivery_tag, multiple, Settle::Ack);
                settled.map_err(|exception| exception.during(basic::CLASS_ID, basic::Ack::METHOD_ID))
            }
            // Boxed, so that an idle channel does not pay for the size of these calls.
            Request::Method(method) => Box::pin(self.method(method)).await,
            // The confirms of earlier messages tell the client which one it was.
            Request::Refused(exception) => Box::pin(self.publishes.drain()).await.and(Err(exception)),
        }
    }

    async fn method(&mut self, method: AMQPClass) -> Result<(), Exception> {
        let ids = (method.get_amqp_class_id(), method.get_amqp_method_id());
        let answer = self.dispatch(method).await.map_err(|exception| exception.during(ids.0, ids.1))?;
        if let Some(answer) = answer {
            self.context.output.append(|out| encode::method(out, self.context.number, &answer));
        }
        Ok(())
    }

    async fn dispatch(&mut self, method: AMQPClass) -> Answer {
        match method {
            AMQPClass::Basic(method) => self.basic(method).await.map(|()| None),
            AMQPClass::Exchange(method) => {
                self.drain().await?;
                let call = Box::pin(self.declarations.exchange(method));
                alongside(pin!(call), keep_delivering(&mut self.consumers)).await
            }
            AMQPClass::Queue(method) => {
                self.drain().await?;
                let call = Box::pin(self.declarations.queue(method));
                alongside(pin!(call), keep_delivering(&mut self.consumers)).await
            }
            AMQPClass::Tx(method) => Box::pin(self.tx(method)).await.map(|answer| answer.map(AMQPClass::Tx)),
            AMQPClass::Confirm(confirm::AMQPMethod::Select(select)) => {
                self.publishes.select_confirms()?;
                let answer = AMQPClass::Confirm(confirm::AMQPMethod::SelectOk(confirm::SelectOk {}));
                Ok((!select.nowait).then_some(answer))
            }
            AMQPClass::Channel(channel::AMQPMethod::Flow(channel::Flow { active: true })) => {
                Ok(Some(AMQPClass::Channel(channel::AMQPMethod::FlowOk(channel::FlowOk { active: true }))))
            }
            AMQPClass::Channel(channel::AMQPMethod::Flow(_)) => {
                Err(Exception::new(Code::NotImplemented, "active=false"))
            }
            AMQPClass::Access(access::AMQPMethod::Request(_)) => {
                Ok(Some(AMQPClass::Access(access::AMQPMethod::RequestOk(access::RequestOk {}))))
            }
            _ => Err(unimplemented_method()),
        }
    }

    /// The consumers write their own answers, since deliveries must follow or precede those.
    async fn basic(&mut self, method: basic::AMQPMethod) -> Result<(), Exception> {
        use basic::AMQPMethod as Method;

        // With RabbitMQ, these reach a queue after the channel's earlier messages, and applications rely on that.
        if let Method::Get(_)
        | Method::Consume(_)
        | Method::Cancel(_)
        | Method::Recover(_)
        | Method::RecoverAsync(_) = method
        {
            self.drain_publishes().await?;
            self.publishes.report_queues(self.consumers.dead_letter_sources());
        }
        let Self { publishes, consumers, declarations, .. } = self;
        let refused = |requeue| if requeue { Settle::Requeue } else { Settle::Reject };
        let call = async {
            match method {
                Method::Nack(nack) => {
                    consumers.settle(nack.delivery_tag, nack.multiple, refused(nack.requeue))
                }
                Method::Reject(reject) => {
                    consumers.settle(reject.delivery_tag, false, refused(reject.requeue))
                }
                Method::Qos(qos) => {
                    consumers.qos(&qos);
                    Ok(())
                }
                Method::Consume(consume) => {
                    let queue = declarations.queue_name(&consume.queue)?;
                    declarations.wait_for_publishes(queue.as_str()).await;
                    Box::pin(consumers.consume(basic::Consume { queue, ..consume })).await
                }
                Method::Get(get) => {
                    let queue = declarations.queue_name(&get.queue)?;
                    Box::pin(consumers.get(basic::Get { queue, ..get })).await
                }
                Method::Cancel(cancel) => Box::pin(consumers.cancel(cancel)).await,
                // Some clients answer the notice that a consumer was cancelled.
                Method::CancelOk(_) => Ok(()),
                Method::Recover(recover) => Box::pin(consumers.recover(recover.requeue, true)).await,
                Method::RecoverAsync(recover) => Box::pin(consumers.recover(recover.requeue, false)).await,
                _ => Err(unimplemented_method()),
            }
        };
        alongside(pin!(call), keep_confirming(publishes)).await
    }

    async fn tx(&mut self, method: tx::AMQPMethod) -> Result<Option<tx::AMQPMethod>, Exception> {
        match method {
            tx::AMQPMethod::Select(_) => {
                self.publishes.select_tx()?;
                self.consumers.select_tx();
                Ok(Some(tx::AMQPMethod::SelectOk(tx::SelectOk {})))
            }
            tx::AMQPMethod::Commit(_) => {
                self.reroute().await?;
                if self.publishes.can_commit_atomically() && self.commit_atomically().await? {
                    return Ok(None);
                }
                // In this order, a failure in between repeats a message and loses none.
                alongside(pin!(self.publishes.commit()), keep_delivering(&mut self.consumers)).await?;
                self.consumers.commit().await?;
                Ok(Some(tx::AMQPMethod::CommitOk(tx::CommitOk {})))
            }
            tx::AMQPMethod::Rollback(_) => {
                self.publishes.rollback()?;
                self.consumers.rollback();
                Ok(Some(tx::AMQPMethod::RollbackOk(tx::RollbackOk {})))
            }
            _ => Err(unimplemented_method()),
        }
    }

    /// Commits the messages and acks together, and answers. Returns false, with no effect, for a single ack, which
    /// needs no transaction, and while the feature level allows none.
    async fn commit_atomically(&mut self) -> Result<bool, Exception> {
        // The transaction bypasses the shared producers, and must not overtake the channel's messages in them.
        self.drain_publishes().await?;
        let (mut check_count, mut reroute_count) = (0, 0);
        let interruption = loop {
            let (acks, publisher) =
                (self.consumers.uncommitted_acks(check_count > 0)?, self.publishes.publisher());
            if matches!(&acks[..], [(_, messages, _)] if messages.len() == 1) && !publisher.has_uncommitted()
            {
                return Ok(false);
            }
            let (committed, interruption) =
                complete(pin!(publisher.commit_with(acks)), keep_delivering(&mut self.consumers)).await;
            let Err(error) = committed else { break interruption };
            match error.reason_code().filter(|_| interruption.is_none()) {
                Some(Reason::LeaseLost | Reason::GroupMoved) if check_count < LEASE_CHECKS_MAX => {
                    check_count += 1;
                    self.consumers.check_leases().await?;
                }
                Some(Reason::QueueNotFound)
                    if reroute_count < REROUTES_MAX && publisher.has_uncommitted() =>
                {
                    reroute_count += 1;
                    self.reroute().await?;
                }
                Some(Reason::FeatureLevelTooLow) if publisher.has_uncommitted() => return Ok(false),
                _ => return Err(failed_commit(&error)),
            }
        };
        self.publishes.send_returns()?;
        let settled = self.consumers.on_committed().await;
        // The answer precedes any exception, which the client would take for a rollback.
        let answer = AMQPClass::Tx(tx::AMQPMethod::CommitOk(tx::CommitOk {}));
        self.context.output.append(|out| encode::method(out, self.context.number, &answer));
        interruption.map_or(settled, Err).map(|()| true)
    }

    async fn reroute(&mut self) -> Result<(), Exception> {
        alongside(pin!(self.publishes.reroute()), keep_delivering(&mut self.consumers)).await
    }

    /// Waits until the channel's publishes and settlements have taken effect, so that its next call sees them.
    async fn drain(&mut self) -> Result<(), Exception> {
        self.drain_publishes().await?;
        self.consumers.drain().await
    }

    async fn drain_publishes(&mut self) -> Result<(), Exception> {
        alongside(pin!(self.publishes.drain()), keep_delivering(&mut self.consumers)).await
    }
}

/// Waits for a call, and runs the rest of the channel if that takes time. The call is never left half done.
async fn alongside<T>(
    mut call: Pin<&mut impl Future<Output = Result<T, Exception>>>,
    rest: impl Future<Output = Exception>,
) -> Result<T, Exception> {
    let exception = tokio::select! {
        biased;
        outcome = &mut call => return outcome,
        exception = rest => exception,
    };
    drop(call.await);
    Err(exception)
}

/// Like [`alongside`], but also returns the call's outcome if the rest of the channel has failed.
async fn complete<T>(
    mut call: Pin<&mut impl Future<Output = T>>,
    rest: impl Future<Output = Exception>,
) -> (T, Option<Exception>) {
    tokio::select! {
        biased;
        outcome = &mut call => (outcome, None),
        exception = rest => (call.await, Some(exception)),
    }
}

async fn keep_confirming(publishes: &mut Publishes) -> Exception {
    publishes.flush();
    loop {
        if let Err(exception) = publishes.progress().await {
            return exception;
        }
    }
}

async fn keep_delivering(consumers: &mut Consumers) -> Exception {
    consumers.flush();
    loop {
        // Boxed, since this is a part of every publish.
        if let Err(exception) = Box::pin(consumers.progress()).await {
            return exception;
        }
        consume_budget().await;
    }
}
