//! Declares and deletes queues, exchanges and policies.

use skein_proto::{
    routing,
    schema::node::{
        DeclareQueueRequest, DeclareTopicRequest, DeletePolicyRequest, DiscardReadyRequest, Policy,
        QueueDeclaration, RemoveQueueRequest, RemoveTopicRequest, SetPolicyRequest, TopicDeclaration, Value,
        value::Kind,
    },
};

use super::{Answer, Outcome, fields::Fields, objects::topic_name, reads::Caller, refusal::Refusal};

pub(super) async fn put_queue(caller: &Caller<'_>, vhost: &str, name: &str, body: Fields<'_>) -> Outcome {
    if name.is_empty() {
        return Err(Refusal::invalid("the queue needs a name"));
    }
    if body.flag("exclusive", false)? {
        return Err(Refusal::invalid("an exclusive queue belongs to a connection; declare it by AMQP"));
    }
    let mut arguments = body.table("arguments")?;
    // An export has the type only here if it came from the default of a virtual host.
    if let Some(kind) =
        body.text("type")?.filter(|kind| !["", "classic", "rabbit_classic_queue"].contains(kind))
    {
        let kind = kind.trim_start_matches("rabbit_").trim_end_matches("_queue");
        let value = Value { kind: Some(Kind::Text(kind.to_owned().into())) };
        arguments.values.entry("x-queue-type".to_owned()).or_insert(value);
    }
    let declaration = Some(QueueDeclaration {
        durable: body.flag("durable", true)?,
        exclusive: false,
        auto_delete: body.flag("auto_delete", false)?,
        arguments: Some(arguments),
    });
    let request = DeclareQueueRequest { name: name.to_owned(), declaration };
    Ok(Answer::put(caller.service.amqp().declare_queue(&caller.context_of(vhost), request).await?.created))
}

pub(super) async fn delete_queue(caller: &Caller<'_>, vhost: &str, name: &str) -> Outcome {
    let (if_unused, if_empty) = (caller.has_flag("if-unused"), caller.has_flag("if-empty"));
    let request = RemoveQueueRequest { name: name.to_owned(), if_unused, if_empty };
    Answer::deleted(caller.service.amqp().remove_queue(&caller.context_of(vhost), request).await?.removed)
}

pub(super) async fn purge(caller: &Caller<'_>, vhost: &str, name: &str) -> Outcome {
    let request = DiscardReadyRequest { queue: name.to_owned() };
    caller.service.amqp().discard_ready(&caller.context_of(vhost), request).await?;
    Ok(Answer::Done)
}

pub(super) async fn put_exchange(caller: &Caller<'_>, vhost: &str, name: &str, body: Fields<'_>) -> Outcome {
    let kind = body.text("type")?.unwrap_or("direct");
    let delayed = kind == "x-delayed-message";
    let kind = if delayed { body.object("arguments").required("x-delayed-type")? } else { kind };
    let unknown = || Refusal::invalid(format!("unknown exchange type '{kind}'"));
    let declaration = Some(TopicDeclaration {
        routing: routing::of_exchange_type(kind).ok_or_else(unknown)?,
        durable: body.flag("durable", true)?,
        auto_delete: body.flag("auto_delete", false)?,
        internal: body.flag("internal", false)?,
        delayed,
        arguments: Some(body.table("arguments")?),
    });
    let request = DeclareTopicRequest { name: topic_name(name).to_owned(), declaration };
    Ok(Answer::put(caller.service.amqp().declare_topic(&caller.context_of(vhost), request).await?.created))
}

pub(super) async fn delete_exchange(caller: &Caller<'_>, vhost: &str, name: &str) -> Outcome {
    let request =
        RemoveTopicRequest { name: topic_name(name).to_owned(), if_unused: caller.has_flag("if-unused") };
    Answer::deleted(caller.service.amqp().remove_topic(&caller.context_of(vhost), request).await?.removed)
}

pub(super) async fn put_policy(caller: &Caller<'_>, vhost: &str, name: &str, body: Fields<'_>) -> Outcome {
    let policy = Some(Policy {
        name: name.to_owned(),
        pattern: body.required("pattern")?.to_owned(),
        apply_to: body.text("apply-to")?.unwrap_or_default().to_owned(),
        priority: body.integer("priority")?.unwrap_or_default(),
        definition: Some(body.table("definition")?),
    });
    let context = caller.context_of(vhost);
    let is_new = caller.policies_in(&context).await?.iter().all(|policy| policy.name != name);
    caller.service.amqp().set_policy(&context, SetPolicyRequest { policy }).await?;
    Ok(Answer::put(is_new))
}

pub(super) async fn delete_policy(caller: &Caller<'_>, vhost: &str, name: &str) -> Outcome {
    let request = DeletePolicyRequest { name: name.to_owned() };
    Answer::deleted(caller.service.amqp().delete_policy(&caller.context_of(vhost), request).await?.removed)
}
