//! The methods of the classes `exchange` and `queue`, as calls of the service.

use bytes::Bytes;
use skein_amqp::{
    AMQPClass, Code, Exception, arguments,
    protocol::{exchange, queue},
    types::{FieldTable, ShortString},
};
use skein_node_service::Error;
use skein_proto::{
    limits::is_valid_name,
    names::DIRECT_REPLY_TO,
    routing,
    schema::node::{self, Reason, value::Kind},
};

use super::{
    context::ChannelContext,
    exceptions::{Subject, refusal},
};

/// The declarations of one channel.
pub(super) struct Declarations {
    context: ChannelContext,
    /// The queue that an empty name stands for.
    last_queue: Option<ShortString>,
}

/// The reply to a method; nothing if the client does not wait for it.
pub(super) type Answer = Result<Option<AMQPClass>, Exception>;

impl Declarations {
    pub(super) const fn new(context: ChannelContext) -> Self {
        Self { context, last_queue: None }
    }

    /// Returns the queue that a method names.
    pub(super) fn queue_name(&self, given: &ShortString) -> Result<ShortString, Exception> {
        if !given.is_empty() {
            return Ok(ShortString::truncated(stripped(given)));
        }
        self.last_queue.clone().ok_or_else(|| Exception::new(Code::NotFound, "no previously declared queue"))
    }

    /// Waits briefly for other channels' in-flight publishes to a queue. Applications publish without confirms on one
    /// channel and count or purge on another, which works with RabbitMQ.
    pub(super) async fn wait_for_publishes(&self, queue: &str) {
        Box::pin(self.context.service.amqp().wait_for_publishes(&self.context.request, queue)).await;
    }

    pub(super) async fn exchange(&self, method: exchange::AMQPMethod) -> Answer {
        use exchange::AMQPMethod as Method;

        let (answer, nowait) = match method {
            Method::Declare(declare) => {
                self.declare_exchange(&declare).await?;
                (Method::DeclareOk(exchange::DeclareOk {}), declare.nowait)
            }
            Method::Delete(delete) => {
                self.delete_exchange(&delete).await?;
                (Method::DeleteOk(exchange::DeleteOk {}), delete.nowait)
            }
            Method::Bind(exchange::Bind { destination, source, routing_key, nowait, arguments }) => {
                self.bind(binding(&source, &destination, true, &routing_key, &arguments)?).await?;
                (Method::BindOk(exchange::BindOk {}), nowait)
            }
            Method::Unbind(exchange::Unbind { destination, source, routing_key, nowait, arguments }) => {
                self.unbind(binding(&source, &destination, true, &routing_key, &arguments)?).await?;
                (Method::UnbindOk(exchange::UnbindOk {}), nowait)
            }
            _ => return Err(unimplemented_method()),
        };
        Ok((!nowait).then_some(AMQPClass::Exchange(answer)))
    }

    pub(super) async fn queue(&mut self, method: queue::AMQPMethod) -> Answer {
        use queue::AMQPMethod as Method;

        let (answer, nowait) = match method {
            Method::Declare(declare) => {
                let declared = self.declare_queue(&declare).await?;
                self.last_queue = Some(declared.queue.clone());
                (Method::DeclareOk(declared), declare.nowait)
            }
            Method::Bind(queue::Bind { queue, exchange, routing_key, nowait, arguments }) => {
                self.bind(self.queue_binding(&exchange, &queue, &routing_key, &arguments)?).await?;
                (Method::BindOk(queue::BindOk {}), nowait)
            }
            Method::Unbind(queue::Unbind { queue, exchange, routing_key, arguments }) => {
                self.unbind(self.queue_binding(&exchange, &queue, &routing_key, &arguments)?).await?;
                (Method::UnbindOk(queue::UnbindOk {}), false)
            }
            Method::Purge(purge) => {
                let message_count = self.purge(self.queue_name(&purge.queue)?.as_str()).await?;
                (Method::PurgeOk(queue::PurgeOk { message_count }), purge.nowait)
            }
            Method::Delete(delete) => (
                Method::DeleteOk(queue::DeleteOk { message_count: self.delete_queue(&delete).await? }),
                delete.nowait,
            ),
            _ => return Err(unimplemented_method()),
        };
        Ok((!nowait).then_some(AMQPClass::Queue(answer)))
    }

    async fn declare_exchange(&self, declare: &exchange::Declare) -> Result<(), Exception> {
        let declaration = (!declare.passive).then(|| topic_declaration(declare)).transpose()?;
        let name = exchange_name(&declare.exchange)?;
        if declare.passive {
            self.must_be_possible("exchange", &name)?;
        }
        let request = node::DeclareTopicRequest { name: name.clone(), declaration };
        let declared = self.context.service.amqp().declare_topic(&self.context.request, request).await;
        declared.map(drop).map_err(|error| self.refusal(&error, Subject::Exchange(&name)))
    }

    async fn delete_exchange(&self, delete: &exchange::Delete) -> Result<(), Exception> {
        let name = exchange_name(&delete.exchange)?;
        if !is_valid_name(&name) {
            return Ok(());
        }
        let request = node::RemoveTopicRequest { name: name.clone(), if_unused: delete.if_unused };
        let removed = self.context.service.amqp().remove_topic(&self.context.request, request).await;
        removed.map(drop).map_err(|error| self.refusal(&error, Subject::Exchange(&name)))
    }

    async fn declare_queue(&self, declare: &queue::Declare) -> Result<queue::DeclareOk, Exception> {
        let ChannelContext { service, request: caller, .. } = &self.context;
        let name = stripped(&declare.queue);
        if name.starts_with(DIRECT_REPLY_TO) {
            self.must_be_possible("queue", &name)?;
            if name != DIRECT_REPLY_TO && !service.amqp().is_reply_address_alive(caller, &name).await {
                return Err(self.not_found("queue", &name));
            }
            return Ok(queue::DeclareOk {
                queue: ShortString::truncated(name),
                message_count: 0,
                consumer_count: 1,
            });
        }
        if declare.passive {
            self.must_be_possible("queue", &name)?;
        }
        let declaration = (!declare.passive).then(|| node::QueueDeclaration {
            durable: declare.durable,
            exclusive: declare.exclusive,
            auto_delete: declare.auto_delete,
            arguments: Some(arguments::from_table(&declare.arguments)),
        });
        self.wait_for_publishes(&name).await;
        let request = node::DeclareQueueRequest { name: name.clone(), declaration };
        let declared = service.amqp().declare_queue(caller, request).await;
        let declared = declared.map_err(|error| self.refusal(&error, Subject::Queue(&name)))?;
        Ok(queue::DeclareOk {
            queue: ShortString::truncated(declared.name),
            message_count: count(declared.ready_messages),
            consumer_count: declared.consumers,
        })
    }

    async fn purge(&self, name: &str) -> Result<u32, Exception> {
        self.must_be_possible("queue", name)?;
        self.wait_for_publishes(name).await;
        let request = node::DiscardReadyRequest { queue: name.to_owned() };
        match self.context.service.amqp().discard_ready(&self.context.request, request).await {
            Ok(discarded) => Ok(count(discarded.discarded_messages)),
            Err(error) => Err(self.refusal(&error, Subject::Queue(name))),
        }
    }

    async fn delete_queue(&self, delete: &queue::Delete) -> Result<u32, Exception> {
        let name = String::from(self.queue_name(&delete.queue)?);
        if !is_valid_name(&name) || name.starts_with(DIRECT_REPLY_TO) {
            return Ok(0);
        }
        self.wait_for_publishes(&name).await;
        let request = node::RemoveQueueRequest {
            name: name.clone(),
            if_unused: delete.if_unused,
            if_empty: delete.if_empty,
        };
        match self.context.service.amqp().remove_queue(&self.context.request, request).await {
            Ok(removed) => Ok(count(removed.ready_messages)),
            Err(error) => Err(self.refusal(&error, Subject::Queue(&name))),
        }
    }

    fn queue_binding(
        &self,
        exchange: &ShortString,
        queue: &ShortString,
        key: &ShortString,
        arguments: &FieldTable,
    ) -> Result<node::DeclaredBinding, Exception> {
        let name = self.queue_name(queue)?;
        if name.as_str().starts_with(DIRECT_REPLY_TO) {
            let explanation = "cannot bind or unbind to a volatile (direct reply-to) queue";
            return Err(Exception::new(Code::AccessRefused, explanation));
        }
        binding(
            exchange,
            &name,
            false,
            if queue.is_empty() && key.is_empty() { &name } else { key },
            arguments,
        )
    }

    async fn bind(&self, binding: node::DeclaredBinding) -> Result<(), Exception> {
        self.must_be_possible("exchange", &binding.source)?;
        self.must_be_possible(if binding.to_topic { "exchange" } else { "queue" }, &binding.destination)?;
        let request = node::DeclareBindingRequest { binding: Some(binding.clone()) };
        let declared = self.context.service.amqp().declare_binding(&self.context.request, request).await;
        declared.map(drop).map_err(|error| self.refusal(&error, subject_of(&error, &binding)))
    }

    async fn unbind(&self, binding: node::DeclaredBinding) -> Result<(), Exception> {
        if !is_valid_name(&binding.source) || !is_valid_name(&binding.destination) {
            return Ok(());
        }
        let request = node::RemoveBindingRequest { binding: Some(binding.clone()) };
        let removed = self.context.service.amqp().remove_binding(&self.context.request, request).await;
        removed.map(drop).map_err(|error| self.refusal(&error, subject_of(&error, &binding)))
    }

    /// Fails if nothing can have this name. RabbitMQ takes any, so its clients expect to hear that there is none.
    fn must_be_possible(&self, kind: &str, name: &str) -> Result<(), Exception> {
        if is_valid_name(name) { Ok(()) } else { Err(self.not_found(kind, name)) }
    }

    fn not_found(&self, kind: &str, name: &str) -> Exception {
        Exception::new(Code::NotFound, format_args!("no {kind} '{name}' in vhost '{}'", self.context.vhost()))
    }

    fn refusal(&self, error: &Error, subject: Subject<'_>) -> Exception {
        refusal(error, &self.context, subject)
    }
}

pub(super) fn unimplemented_method() -> Exception {
    Exception::new(Code::CommandInvalid, "unimplemented method")
}

fn topic_declaration(declare: &exchange::Declare) -> Result<node::TopicDeclaration, Exception> {
    let &exchange::Declare { durable, auto_delete, internal, .. } = declare;
    let typed = exchange_of_type(declare.kind.as_str(), arguments::from_table(&declare.arguments))?;
    Ok(node::TopicDeclaration { durable, auto_delete, internal, ..typed })
}

/// Returns the declaration of an exchange, without its flags.
pub(super) fn exchange_of_type(
    kind: &str,
    arguments: node::Arguments,
) -> Result<node::TopicDeclaration, Exception> {
    let routing_of = |kind: &[u8]| routing::of_exchange_type(str::from_utf8(kind).ok()?);
    let delayed = kind == "x-delayed-message";
    let routing = match arguments.values.get("x-delayed-type").and_then(|value| value.kind.as_ref()) {
        Some(Kind::Text(kind)) if delayed => routing_of(kind),
        _ => routing_of(kind.as_bytes()),
    };
    let Some(routing) = routing else {
        let explanation = match delayed {
            true => "Invalid argument, 'x-delayed-type' must be an existing exchange type".to_owned(),
            false => format!("unknown exchange type '{kind}'"),
        };
        return Err(Exception::new(Code::PreconditionFailed, explanation));
    };
    Ok(node::TopicDeclaration { routing, delayed, arguments: Some(arguments), ..Default::default() })
}

fn binding(
    source: &ShortString,
    destination: &ShortString,
    to_topic: bool,
    key: &ShortString,
    arguments: &FieldTable,
) -> Result<node::DeclaredBinding, Exception> {
    Ok(node::DeclaredBinding {
        source: exchange_name(source)?,
        destination: if to_topic { exchange_name(destination)? } else { destination.to_string() },
        to_topic,
        key: Bytes::copy_from_slice(key.as_str().as_bytes()),
        arguments: Some(arguments::from_table(arguments)),
    })
}

/// Returns the end of a binding that an error is about. Errors quote the name.
pub(super) fn subject_of<'a>(error: &Error, binding: &'a node::DeclaredBinding) -> Subject<'a> {
    let node::DeclaredBinding { source, destination, to_topic, .. } = binding;
    let names = |name: &str| {
        error.message().contains(&format!("{name:?}")) || error.message().contains(&format!("'{name}'"))
    };
    let is_destination = match error.reason_code() {
        Some(Reason::QueueNotFound | Reason::QueueLocked) => true,
        Some(Reason::TopicNotFound) if !to_topic => false,
        _ => names(destination) && !names(source),
    };
    match (is_destination, to_topic) {
        (true, true) => Subject::Exchange(destination),
        (true, false) => Subject::Queue(destination),
        (false, _) => Subject::Exchange(source),
    }
}

fn exchange_name(given: &ShortString) -> Result<String, Exception> {
    let refused = || Exception::new(Code::AccessRefused, "operation not permitted on the default exchange");
    Some(stripped(given)).filter(|name| !name.is_empty()).ok_or_else(refused)
}

/// Removes line breaks from a name, as RabbitMQ does.
fn stripped(name: &ShortString) -> String {
    name.as_str().replace(['\r', '\n'], "")
}

fn count(messages: u64) -> u32 {
    u32::try_from(messages).unwrap_or(u32::MAX)
}
