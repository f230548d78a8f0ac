//! Makes a call on another node.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message;
use skein_node_peer::forward::{CallEvent, CallHeader, Failure, ForwardError, Forwarder, Replies};
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::{Reason, SendRequest, SendResponse},
};
use tokio::time::Instant;

use super::Call;
use crate::{Charged, DeliveryBudget, Error, ErrorKind, RequestContext, Requests, Responses, errors};

/// One shard on another node.
pub struct Remote {
    pub forwarder: Arc<Forwarder>,
    pub target: (NodeId, ShardId),
}

impl Remote {
    pub async fn call<R: Call>(&self, context: &RequestContext, request: R) -> Result<R::Response, Error> {
        self.call_with(header(context, R::METHOD), request).await
    }

    pub async fn send_dead_letters(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        let mut header = header(context, SendRequest::METHOD);
        header.dead_letter = true;
        self.call_with(header, request).await
    }

    /// Makes a unary call whose answer has messages, which count against this node's budget as well.
    pub async fn call_for_deliveries<R: Call>(
        &self,
        context: &RequestContext,
        request: R,
        budget: &DeliveryBudget,
    ) -> Result<Charged<R::Response>, Error> {
        let mut replies = self.open(header(context, R::METHOD), request, None).await?;
        let answer = next_delivery(&mut replies, budget, context).await?;
        replies.finish().await;
        answer.ok_or_else(no_answer)
    }

    /// Whether the node is so old that it cannot even say which calls it does not know.
    pub async fn is_legacy(&self) -> Result<bool, Error> {
        Ok(self.forwarder.is_legacy(self.target).await?)
    }

    /// Opens a stream whose responses are small.
    pub async fn stream<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        context: &RequestContext,
        method: &str,
        (first, rest): (Q, Requests<Q>),
    ) -> Result<Responses<A>, Error> {
        let replies = self.open_stream(context, method, first, Some(rest)).await?;
        let responses = stream::try_unfold(replies, |mut replies| async move {
            Ok(next(&mut replies).await?.map(|response| (response, replies)))
        });
        Ok(responses.into_stream().boxed())
    }

    /// Opens a stream whose responses have messages. These stay on the leader until the client asks for them and this
    /// node's budget has capacity.
    pub async fn stream_deliveries<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        context: &RequestContext,
        method: &str,
        (first, rest): (Q, Option<Requests<Q>>),
        budget: &DeliveryBudget,
    ) -> Result<Responses<Charged<A>>, Error> {
        let state = (self.open_stream(context, method, first, rest).await?, budget.clone(), context.clone());
        let responses = stream::try_unfold(state, |(mut replies, budget, context)| async move {
            let response = next_delivery(&mut replies, &budget, &context).await?;
            Ok(response.map(|response| (response, (replies, budget, context))))
        });
        Ok(responses.boxed())
    }

    async fn call_with<R: Call>(&self, header: CallHeader, request: R) -> Result<R::Response, Error> {
        let mut replies = self.open(header, request, None).await?;
        let answer = next(&mut replies).await?;
        replies.finish().await;
        answer.ok_or_else(no_answer)
    }

    async fn open_stream<Q: Message + 'static>(
        &self,
        context: &RequestContext,
        method: &str,
        first: Q,
        rest: Option<Requests<Q>>,
    ) -> Result<Replies, Error> {
        let mut header = header(context, method);
        header.timeout = None;
        let rest = rest.map(|rest| rest.map(encode).boxed());
        let mut replies = self.open(header, first, rest).await?;
        replies.accepted().await?;
        Ok(replies)
    }

    async fn open(
        &self,
        header: CallHeader,
        first: impl Message,
        rest: Option<Requests<Bytes>>,
    ) -> Result<Replies, Error> {
        Ok(self.forwarder.call(self.target, header, encode(first), rest).await?)
    }
}

fn header(context: &RequestContext, method: &str) -> CallHeader {
    CallHeader {
        method: method.to_owned(),
        principal: context.forwarded_principal(),
        remote_addr: context.remote_addr,
        timeout: context.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())),
        dead_letter: false,
    }
}

async fn next<A: Message + Default>(replies: &mut Replies) -> Result<Option<A>, Error> {
    loop {
        match replies.next().await? {
            CallEvent::Message(message) => return decode_answer(message).map(Some),
            CallEvent::Announced(_) => replies.grant(),
            CallEvent::End => return Ok(None),
        }
    }
}

async fn next_delivery<A: Message + Default>(
    replies: &mut Replies,
    budget: &DeliveryBudget,
    context: &RequestContext,
) -> Result<Option<Charged<A>>, Error> {
    let mut reserved = None;
    loop {
        match replies.next().await? {
            CallEvent::Message(message) => {
                let reservation = match reserved {
                    Some(reservation) => reservation,
                    None => budget.reserve(message.len()).await?,
                };
                let charge = reservation.hand_over(message.len(), context);
                return Ok(Some(Charged { response: decode_answer(message)?, charge }));
            }
            CallEvent::Announced(bytes) => {
                reserved = Some(budget.reserve(bytes).await?);
                replies.grant();
            }
            CallEvent::End => return Ok(None),
        }
    }
}

#[allow(clippy::needless_pass_by_value, reason = "frees a batch as soon as it is copied")]
fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn decode_answer<A: Message + Default>(message: Bytes) -> Result<A, Error> {
    A::decode(message).map_err(|error| errors::connection_broke(&error.to_string()))
}

fn no_answer() -> Error {
    errors::connection_broke("the call ended without an answer")
}

impl From<ForwardError> for Error {
    fn from(error: ForwardError) -> Self {
        match error {
            ForwardError::Unreachable => errors::leader_gone(),
            ForwardError::Broken(why) => errors::connection_broke(&why),
            ForwardError::Refused(Failure { code, reason, message }) => {
                match (ErrorKind::from_code(code), Reason::from_str_name(&reason)) {
                    (Some(kind), Some(reason)) => Self::new(kind, reason, message),
                    (None | Some(ErrorKind::Unavailable), _) => errors::connection_broke(&message),
                    // A newer leader may know more reasons.
                    (Some(kind), None) => Self::without_reason(kind, message),
                }
            }
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let reason = error.reason_code().map_or("", |reason| reason.as_str_name()).to_owned();
        Self { code: error.kind() as i32, reason, message: error.message().to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Effect;

    #[test]
    fn a_refusal_crosses_a_link_unchanged_and_a_broken_link_says_what_may_have_happened() {
        for refusal in [errors::queue_not_found("q"), errors::group_moved(), errors::stalled()] {
            assert_eq!(Error::from(ForwardError::Refused(refusal.clone().into())), refusal);
        }
        assert_eq!(Error::from(ForwardError::Unreachable).effect(), Effect::NotApplied);
        assert_eq!(Error::from(ForwardError::Broken(String::new())).effect(), Effect::Unknown);
    }
}
