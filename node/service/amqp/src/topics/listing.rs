//! Cuts the declared bindings of a namespace into pages.

use bytes::Bytes;
use skein_node_core::broker::{Catalog, DeclaredBinding, Destination, NamedBinding, Topic};
use skein_node_service_base::{Error, arguments, errors, response_size};
use skein_proto::{
    names,
    schema::node::{self as wire, ListBindingsResponse},
};

const PAGE_MAX: usize = 1_000;

/// The most bytes of bindings that differ only in their arguments: several thousand of the usual size.
const VARIANTS_BYTES_MAX: usize = 512 << 10;

/// Returns the bindings that follow `after` and whose two ends the caller may see. `source` is qualified; without a
/// local name it stands for all topics of its namespace.
pub(super) fn page(
    catalog: &Catalog,
    source: &str,
    after: Option<&NamedBinding>,
    may_see: &dyn Fn(&str) -> bool,
) -> ListBindingsResponse {
    let (namespace, local) = names::split(source);
    let before_all = names::before_namespace(namespace);
    let first =
        if local.is_empty() { after.map_or(before_all.as_str(), |after| &after.source) } else { source };
    let later = catalog.topics_after(first).take_while(|_| local.is_empty());
    let topics = catalog.topic(first).into_iter().chain(later);
    let topics = topics.take_while(|topic| names::split(&topic.name).0 == namespace);
    let (mut page, mut bytes) = (ListBindingsResponse::default(), 0);
    for topic in topics.filter(|topic| may_see(&topic.name)) {
        let after = after.filter(|after| after.source == topic.name);
        let described =
            following(catalog, topic, after).filter_map(|binding| describe(catalog, topic, binding));
        for binding in described.filter(|binding| may_see(&binding.destination)) {
            bytes += response_size::item_bytes(&binding);
            if page.bindings.len() >= PAGE_MAX || bytes > response_size::ITEMS_BYTES_MAX {
                page.more = true;
                return page;
            }
            page.bindings.push(binding);
        }
    }
    page
}

/// Returns the arguments of each binding with the ends and the key of `like`. Too many are refused: a client that got
/// only some would conclude that the others are removed.
pub(super) fn variants(catalog: &Catalog, like: &NamedBinding) -> Result<Vec<wire::Arguments>, Error> {
    let bindings = catalog.topic(&like.source).and_then(|topic| catalog.declared_bindings(topic.id));
    let Some((bindings, destination)) = bindings.zip(catalog.destination_of(like)) else {
        return Ok(Vec::new());
    };
    let (mut found, mut bytes) = (Vec::new(), 0);
    let following = bindings.starting_at(&like.key, destination, &[]);
    for binding in following.take_while(|each| *each.key == *like.key && each.destination == destination) {
        bytes += like.source.len() + like.destination.len() + like.key.len() + binding.arguments.len();
        if bytes > VARIANTS_BYTES_MAX {
            return Err(errors::invalid_setting(
                "too many bindings have these ends and this key; use the HTTP API",
            ));
        }
        found.push(arguments::decode(&Bytes::copy_from_slice(&binding.arguments)));
    }
    Ok(found)
}

/// Bindings with one key are sorted by the ids of their destinations. If that of `after` is gone, so is its position
/// among them, and they are all listed again rather than some left out.
fn following<'a>(
    catalog: &'a Catalog,
    topic: &Topic,
    after: Option<&'a NamedBinding>,
) -> impl Iterator<Item = &'a DeclaredBinding> + use<'a> {
    let (key, arguments) = after.map_or((&[][..], &[][..]), |after| (&after.key[..], &after.arguments[..]));
    let destination = after.and_then(|after| catalog.destination_of(after)).unwrap_or(Destination::MIN);
    let bindings = catalog.declared_bindings(topic.id).into_iter();
    bindings.flat_map(move |bindings| bindings.starting_at(key, destination, arguments)).skip_while(
        move |binding| {
            (&*binding.key, binding.destination, &*binding.arguments) == (key, destination, arguments)
        },
    )
}

fn describe(catalog: &Catalog, source: &Topic, binding: &DeclaredBinding) -> Option<wire::DeclaredBinding> {
    let (destination, to_topic) = match binding.destination {
        Destination::Queue(queue) => (catalog.target_name(queue)?, false),
        Destination::Topic(topic) => (catalog.topic_by_id(topic)?.name.as_str(), true),
    };
    let stored = Some(Bytes::copy_from_slice(&binding.arguments)).filter(|stored| !stored.is_empty());
    Some(wire::DeclaredBinding {
        source: source.name.clone(),
        destination: destination.to_owned(),
        to_topic,
        key: Bytes::copy_from_slice(&binding.key),
        arguments: stored.as_ref().map(arguments::decode),
    })
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{AccessCommand, CatalogCommand, Quota};

    use super::{super::rules, *};

    #[test]
    fn variants_are_the_bindings_that_differ_only_in_their_arguments() {
        let mut catalog = Catalog::with_queues(&["a", "b", "c"]);
        let tables = [
            wire::Arguments::default(),
            wire::Arguments { values: [("x".to_owned(), wire::Value::default())].into() },
        ];
        let plain = |queue: &str, key: &str| NamedBinding::of_queue("amq.direct", queue, key);
        for (queue, key) in [("a", "k"), ("b", "k"), ("b", "l")] {
            for table in &tables {
                catalog.connect(NamedBinding {
                    arguments: arguments::encode(Some(table)).unwrap(),
                    ..plain(queue, key)
                });
            }
        }
        for (queue, count) in [("a", 2), ("b", 2), ("c", 0), ("missing", 0)] {
            assert_eq!(variants(&catalog, &plain(queue, "k")).unwrap(), tables[..count]);
        }
    }

    #[test]
    fn pages_have_each_visible_binding_of_the_namespace_once() {
        let mut catalog = Catalog::with_queues(&["b", "a", "hidden"]);
        let create = AccessCommand::CreateNamespace { name: "shop".to_owned(), quota: Quota::default() };
        catalog.run(CatalogCommand::Access(create));
        let foreign = names::qualify("shop", "amq.direct");
        catalog.connect(NamedBinding::of_topic(&foreign, &foreign, ""));
        let mut expected = Vec::new();
        for source in ["amq.direct", "amq.topic"] {
            for number in 0..1_203 {
                let key = format!("{:03}", (number + 1) / 3);
                let binding = NamedBinding::of_queue(source, ["a", "hidden", "b"][number % 3], &key);
                catalog.connect(binding.clone());
                expected.extend(Some(binding).filter(|binding| binding.destination != "hidden"));
            }
        }
        let list = |source: &str| {
            let mut all: Vec<NamedBinding> = Vec::new();
            loop {
                let page = page(&catalog, source, all.last(), &|name| name != "hidden");
                assert!(page.bindings.len() <= PAGE_MAX);
                all.extend(page.bindings.iter().map(|binding| rules::binding(Some(binding)).unwrap()));
                if !page.more {
                    return all;
                }
            }
        };
        assert_eq!(list(""), expected);
        assert_eq!(list("amq.direct"), expected[..802]);
        assert_eq!(list(&names::qualify("shop", "")), [NamedBinding::of_topic(&foreign, &foreign, "")]);
    }
}
