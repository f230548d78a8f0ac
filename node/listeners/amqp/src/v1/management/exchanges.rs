//! Declares and deletes exchanges.

use skein_amqp1::{Error, value::Value};
use skein_proto::schema::node::{DeclareTopicRequest, RemoveTopicRequest, TopicDeclaration};

use super::{
    arguments,
    request::Field,
    response::{Failure, Outcome, Response, Status},
};
use crate::{context::ChannelContext, declarations::exchange_of_type, exceptions::Subject};

pub(super) async fn declare(context: &ChannelContext, name: &str, body: Value<'_>) -> Outcome {
    let [kind, durable, auto_delete, internal, given] =
        Field::all(body, ["type", "durable", "auto_delete", "internal", "arguments"])?;
    let typed = exchange_of_type(kind.text_or("direct")?, arguments::read(given.value)?);
    let declaration = TopicDeclaration {
        durable: durable.flag_or(true)?,
        auto_delete: auto_delete.flag_or(false)?,
        internal: internal.flag_or(false)?,
        ..typed.map_err(|exception| Failure::bad_request(Error::from(exception).description))?
    };
    let request = DeclareTopicRequest { name: name.to_owned(), declaration: Some(declaration) };
    let declared = context.service.amqp().declare_topic(&context.request, request).await;
    declared
        .map_err(|error| Failure::of(&error, context, Subject::Exchange(name), Some(Status::Conflict)))?;
    Ok(Response::no_content())
}

pub(super) async fn delete(context: &ChannelContext, name: &str) -> Outcome {
    let request = RemoveTopicRequest { name: name.to_owned(), if_unused: false };
    let removed = context.service.amqp().remove_topic(&context.request, request).await;
    removed.map_err(|error| Failure::of(&error, context, Subject::Exchange(name), None))?;
    Ok(Response::no_content())
}
