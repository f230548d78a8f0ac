//! Serves RabbitMQ's management operations, which are HTTP requests in the form of messages.

mod arguments;
mod bindings;
mod exchanges;
mod queues;
mod request;
mod response;

use bytes::BytesMut;
use skein_amqp1::{Condition, Error, value::Value};
use skein_node_service::ErrorKind;

use self::{
    request::{Request, unescape},
    response::{Failure, Outcome, Response},
};
use crate::context::ChannelContext;

/// Answers a request. Both are the payload of a transfer. An error ends the session, or the connection if its
/// condition is [`Condition::CONNECTION_FORCED`].
pub(super) async fn serve(context: &ChannelContext, request: &[u8]) -> Result<BytesMut, Error> {
    let request = Request::parse(request)?;
    match Box::pin(route(context, &request)).await {
        Ok(response) | Err(Failure::Refused(response)) => Ok(response.encode(request.id)),
        Err(Failure::Fatal(error)) => Err(error),
    }
}

async fn route(context: &ChannelContext, request: &Request<'_>) -> Outcome {
    let &Request { method, target, body, .. } = request;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let segments: Vec<_> = path.splitn(5, '/').collect();
    match (method, segments.as_slice()) {
        ("GET", ["", "queues", name]) => queues::get(context, &unescape(name)?).await,
        ("PUT", ["", "queues", name]) => queues::declare(context, &unescape(name)?, body).await,
        ("DELETE", ["", "queues", name]) => queues::delete(context, &unescape(name)?).await,
        ("DELETE", ["", "queues", name, "messages"]) => queues::purge(context, &unescape(name)?).await,
        ("PUT", ["", "exchanges", name]) => exchanges::declare(context, &unescape(name)?, body).await,
        ("DELETE", ["", "exchanges", name]) => exchanges::delete(context, &unescape(name)?).await,
        ("GET", ["", "bindings"]) => bindings::list(context, query).await,
        ("POST", ["", "bindings"]) => bindings::declare(context, body).await,
        ("DELETE", ["", "bindings", segment]) => bindings::delete(context, segment).await,
        ("PUT", ["", "auth", "tokens"]) => renew_login(context, body).await,
        _ => Err(Failure::bad_request(format_args!("unknown management operation {method} {path}"))),
    }
}

async fn renew_login(context: &ChannelContext, body: Value<'_>) -> Outcome {
    let token = body.binary().ok_or_else(|| Failure::bad_request("the token must be a binary"))?;
    let renewed =
        context.service.renew_login(&context.request, String::from_utf8_lossy(token).into_owned()).await;
    renewed.map(|()| Response::no_content()).map_err(|error| {
        // Any other error, such as a throttle, may pass, and clients reconnect after a forced close.
        let is_wrong = error.kind() == ErrorKind::Unauthenticated;
        let condition = if is_wrong { Condition::UNAUTHORIZED_ACCESS } else { Condition::CONNECTION_FORCED };
        Failure::Fatal(Error::new(condition, format_args!("credential update failed: {error}")))
    })
}
