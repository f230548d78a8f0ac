//! Virtual hosts, which are namespaces.

use serde_json::{Value, json};
use skein_node_service::{Labelled, Labels, RequestContext};
use skein_proto::{
    names::{self, DEFAULT_NAMESPACE},
    partitions,
    schema::node::{
        CreateNamespaceRequest, DeleteNamespaceRequest, DeleteQueueRequest, DeleteTopicRequest,
        ListTopicsRequest, QueueType, Reason, SetDefaultQueueTypeRequest, SetLabelsRequest,
    },
};

use super::{Answer, Outcome, fields::Fields, objects, reads::Caller, refusal::Refusal};

/// How often a virtual host is emptied before its deletion fails. A dead-letter queue can go only after its source, and
/// applications may declare their queues again.
const PASSES_MAX: usize = 8;

pub(super) async fn list(caller: &Caller<'_>) -> Result<Vec<Value>, Refusal> {
    Ok(caller.contexts(None).await?.iter().map(|context| describe(caller, context)).collect())
}

pub(super) async fn get(caller: &Caller<'_>, vhost: &str) -> Result<Value, Refusal> {
    // Every user of a namespace may list its topics, and no other.
    let request = ListTopicsRequest { page_size: 1, ..ListTopicsRequest::default() };
    let context = caller.context_of(vhost);
    caller.service.native().list_topics(&context, request).await?;
    Ok(describe(caller, &context))
}

pub(super) async fn put(caller: &Caller<'_>, vhost: &str, body: Fields<'_>) -> Outcome {
    let (name, metadata) = (namespace(vhost)?, body.object("metadata"));
    for feature in ["tracing", "protected_from_deletion"] {
        if body.flag(feature, false)? || metadata.flag(feature, false)? {
            return Err(Refusal::unsupported(feature));
        }
    }
    let text = |field| Ok::<_, Refusal>(metadata.text(field)?.or(body.text(field)?));
    let queue_type = match text("default_queue_type")? {
        None | Some("" | "undefined") => None,
        Some("classic" | "rabbit_classic_queue") => Some(QueueType::Classic),
        Some("quorum" | "rabbit_quorum_queue") => Some(QueueType::Quorum),
        Some(_) => return Err(Refusal::invalid("default_queue_type must be classic or quorum")),
    };
    let (service, context) = (caller.service, &caller.context_of(vhost));
    let old = service.native().labels_of(&Labelled::Namespace(name.clone()));
    let tags = metadata.tags()?.or(body.tags()?).unwrap_or_else(|| old.tags.clone());
    let description = text("description")?.unwrap_or(&old.description).to_owned();

    let request = CreateNamespaceRequest { name: name.clone(), quota: None };
    let is_new = service.native().create_namespace(context, request).await?.created;
    if let Some(new) =
        queue_type.filter(|new| (*new == QueueType::Quorum) != service.amqp().defaults_to_quorum(context))
    {
        let request = SetDefaultQueueTypeRequest { name: name.clone(), default_queue_type: new.into() };
        service.native().set_default_queue_type(context, request).await?;
    }
    if tags != old.tags || description != old.description {
        let request = SetLabelsRequest { kind: "namespaces".to_owned(), name, tags, description };
        service.native().set_labels(context, request).await?;
    }
    Ok(Answer::put(is_new))
}

/// Deletes a virtual host with all that is in it. Nothing goes before the guard has allowed the whole.
pub(super) async fn delete(caller: &Caller<'_>, vhost: &str) -> Outcome {
    let (name, context) = (namespace(vhost)?, &caller.context_of(vhost));
    let mut passes_left = if name == DEFAULT_NAMESPACE { 0 } else { PASSES_MAX };
    loop {
        match caller
            .service
            .native()
            .delete_namespace(context, DeleteNamespaceRequest { name: name.clone() })
            .await
        {
            Ok(_) => return Ok(Answer::Done),
            Err(error) if error.reason_code() == Some(Reason::NamespaceInUse) && passes_left > 0 => {
                passes_left -= 1;
            }
            Err(error) => return Err(error.into()),
        }
        empty(caller, context).await?;
    }
}

/// Returns the namespace of a virtual host that is to be changed.
pub(super) fn namespace(vhost: &str) -> Result<String, Refusal> {
    if vhost == DEFAULT_NAMESPACE {
        return Err(Refusal::invalid(
            "the virtual host default would be the same as /; use / or another name",
        ));
    }
    Ok(names::namespace_of_vhost(vhost).to_owned())
}

/// What cannot be deleted yet is left to the next pass.
async fn empty(caller: &Caller<'_>, context: &RequestContext) -> Result<(), Refusal> {
    for name in caller.exchanges_in(context).await?.into_keys() {
        if !objects::is_implicit(&name) {
            caller.service.native().delete_topic(context, DeleteTopicRequest { name }).await.ok();
        }
    }
    let mut after = Some(String::new());
    while let Some(page) = caller.next_stored_queues(context, &mut after).await? {
        for queue in page {
            let is_partition = queue.settings.is_some_and(|settings| settings.partitions > 0);
            let name = match partitions::parse(&queue.name).filter(|_| is_partition) {
                None => queue.name,
                Some((whole, 0)) => whole.to_owned(),
                Some(_) => continue,
            };
            caller
                .service
                .native()
                .delete_queue(context, DeleteQueueRequest { name, queue_id: 0 })
                .await
                .ok();
        }
    }
    Ok(())
}

fn describe(caller: &Caller<'_>, context: &RequestContext) -> Value {
    let queue_type = if caller.service.amqp().defaults_to_quorum(context) { "quorum" } else { "classic" };
    let Labels { tags, description } =
        caller.service.native().labels_of(&Labelled::Namespace(context.namespace.to_string()));
    json!({
        "name": names::vhost(&context.namespace), "tracing": false, "protected_from_deletion": false,
        "description": description, "tags": tags, "default_queue_type": queue_type,
        "metadata": { "description": description, "tags": tags, "default_queue_type": queue_type },
        "cluster_state": { objects::node_name(caller.state.api.node.get()): "running" },
    })
}
