//! The bindings of one exchange or queue.

use serde_json::Value;
use skein_proto::schema::node::{
    DeclareBindingRequest, DeclaredBinding, ListBindingsRequest, RemoveBindingRequest,
};

use super::{
    Answer, Outcome,
    fields::Fields,
    objects::{self, properties_key, quote, topic_name},
    reads::Caller,
    refusal::Refusal,
};

/// `q` or `e`, and the name of the queue or exchange.
type Destination<'a> = (&'a str, &'a str);

/// Where both ends are named, they need not exist: Terraform then learns that its binding is gone.
pub(super) async fn list(
    caller: &Caller<'_>,
    vhost: &str,
    from: Option<&str>,
    to: Option<Destination<'_>>,
) -> Result<Vec<Value>, Refusal> {
    let mut found = Vec::new();
    if let Some(("q", queue)) = to.filter(|_| from.is_none_or(|from| topic_name(from).is_empty())) {
        caller.counter().describe(&caller.context_of(vhost), queue).await?.ok_or_else(Refusal::not_found)?;
        found.push(objects::default_binding(queue));
    }
    found.extend(between(caller, vhost, from, to).await?);
    Ok(found.iter().map(|binding| objects::binding(vhost, binding)).collect())
}

pub(super) async fn get(
    caller: &Caller<'_>,
    vhost: &str,
    from: &str,
    to: Destination<'_>,
    key: &str,
) -> Outcome {
    let binding = with_key(between(caller, vhost, Some(from), Some(to)).await?, key)?;
    Ok(objects::binding(vhost, &binding).into())
}

pub(super) async fn create(
    caller: &Caller<'_>,
    vhost: &str,
    from: &str,
    (kind, to): Destination<'_>,
    body: Fields<'_>,
) -> Outcome {
    let binding = DeclaredBinding {
        source: topic_name(from).to_owned(),
        destination: to.to_owned(),
        to_topic: kind == "e",
        key: body.text("routing_key")?.unwrap_or_default().to_owned().into(),
        arguments: Some(body.table("arguments")?),
    };
    let location = format!(
        "{}/{}",
        quote(to.as_bytes()),
        properties_key(&binding).replace('%', "%25").replace('+', "%2B")
    );
    let request = DeclareBindingRequest { binding: Some(binding) };
    caller.service.amqp().declare_binding(&caller.context_of(vhost), request).await?;
    Ok(Answer::CreatedAt(location))
}

pub(super) async fn delete(
    caller: &Caller<'_>,
    vhost: &str,
    from: &str,
    to: Destination<'_>,
    key: &str,
) -> Outcome {
    let binding = Some(with_key(between(caller, vhost, Some(from), Some(to)).await?, key)?);
    caller.service.amqp().remove_binding(&caller.context_of(vhost), RemoveBindingRequest { binding }).await?;
    Ok(Answer::Done)
}

async fn between(
    caller: &Caller<'_>,
    vhost: &str,
    from: Option<&str>,
    to: Option<Destination<'_>>,
) -> Result<Vec<DeclaredBinding>, Refusal> {
    let (context, mut found) = (caller.context_of(vhost), Vec::new());
    let mut next = Some(ListBindingsRequest { source: from.unwrap_or_default().to_owned(), after: None });
    while let Some(page) = caller.next_bindings(&context, &mut next).await? {
        found.extend(page.into_iter().filter(|binding| {
            from.is_none_or(|from| from == binding.source)
                && to.is_none_or(|(kind, name)| {
                    binding.to_topic == (kind == "e") && binding.destination == name
                })
        }));
    }
    Ok(found)
}

/// The topology operator gives the plain routing key for a binding without arguments.
fn with_key(mut bindings: Vec<DeclaredBinding>, key: &str) -> Result<DeclaredBinding, Refusal> {
    let find = |key: &str| bindings.iter().position(|binding| properties_key(binding) == key);
    let place = find(key).or_else(|| find(&quote(key.as_bytes()))).ok_or_else(Refusal::not_found)?;
    Ok(bindings.swap_remove(place))
}
