//! Finds the handler of a method and a path.

use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::{
    Answer, bindings, connections, definitions,
    fields::Fields,
    limits::{self, Holder},
    messages, nodes, permissions,
    reads::Caller,
    refusal::Refusal,
    topology, users, vhosts,
};

/// What Skein has none of. Tools list these to find out, so their listings are empty.
const ABSENT: [&str; 5] =
    ["parameters", "global-parameters", "operator-policies", "topic-permissions", "deprecated-features"];

type Handler<'a> = BoxFuture<'a, Result<Answer, Refusal>>;

/// Whether a read names users or clients. Without a login, it needs the HTTP API to be on.
pub(super) fn is_private(path: &[&str]) -> bool {
    matches!(
        path,
        [
            "users"
                | "user-limits"
                | "permissions"
                | "definitions"
                | "connections"
                | "channels"
                | "consumers",
            ..
        ] | ["vhosts", _, _]
    )
}

/// Whether a read is so small that it need not wait for listings.
pub(super) fn is_small(path: &[&str]) -> bool {
    matches!(
        path,
        ["whoami" | "health" | "aliveness-test", ..]
            | ["vhosts", _]
            | ["queues" | "exchanges" | "policies", _, _]
    )
}

pub(super) fn read<'a>(caller: &'a Caller<'a>, path: &'a [&'a str]) -> Option<Handler<'a>> {
    let second = path.get(1).copied();
    Some(match *path {
        ["overview"] => run(nodes::overview(caller)),
        ["nodes"] | ["nodes", _] => run(nodes::get(caller, second)),
        ["nodes", name, "memory"] => run(nodes::memory(caller, name)),
        ["cluster-name"] => ready(json!({ "name": caller.state.api.cluster_id })),
        ["feature-flags"] => ready(nodes::feature_flags(caller)),
        ["aliveness-test", vhost] => run(nodes::aliveness(caller, vhost)),
        ["health", "checks", ref check @ ..] => run(nodes::check(caller, check)),

        ["whoami"] => run(users::whoami(caller)),
        ["users"] => listed(caller, users::list(caller, false)),
        ["users", "without-permissions"] => listed(caller, users::list(caller, true)),
        ["users", name] => run(users::get(caller, name)),
        ["vhosts"] => listed(caller, vhosts::list(caller)),
        ["vhosts", vhost] => run(vhosts::get(caller, vhost)),
        ["permissions"] | ["vhosts", _, "permissions"] => {
            listed(caller, permissions::list(caller, second, None))
        }
        ["users", _, "permissions"] => listed(caller, permissions::list(caller, None, second)),
        ["permissions", vhost, user] => only(permissions::list(caller, Some(vhost), Some(user))),
        ["vhost-limits"] | ["vhost-limits", _] => listed(caller, limits::list(caller, Holder::Vhost, second)),
        ["user-limits"] | ["user-limits", _] => listed(caller, limits::list(caller, Holder::User, second)),

        ["queues"] | ["queues", _] => run(caller.queues(second)),
        ["queues", vhost, name] => run(caller.queue(vhost, name)),
        ["exchanges"] | ["exchanges", _] => run(caller.exchanges(second)),
        ["exchanges", vhost, name] => run(caller.exchange(vhost, name)),
        ["policies"] | ["policies", _] => run(caller.policies(second)),
        ["policies", vhost, name] => run(caller.policy(vhost, name)),
        ["bindings"] | ["bindings", _] => run(caller.bindings(second)),
        ["queues", vhost, name, "bindings"] => {
            listed(caller, bindings::list(caller, vhost, None, Some(("q", name))))
        }
        ["exchanges", vhost, name, "bindings", "source"] => {
            listed(caller, bindings::list(caller, vhost, Some(name), None))
        }
        ["exchanges", vhost, name, "bindings", "destination"] => {
            listed(caller, bindings::list(caller, vhost, None, Some(("e", name))))
        }
        ["bindings", vhost, "e", from, kind @ ("q" | "e"), to] => {
            listed(caller, bindings::list(caller, vhost, Some(from), Some((kind, to))))
        }
        ["bindings", vhost, "e", from, kind @ ("q" | "e"), to, key] => {
            run(bindings::get(caller, vhost, from, (kind, to), key))
        }
        ["definitions"] | ["definitions", _] => run(definitions::export(caller, second)),

        ["connections" | "channels" | "consumers", ..] | ["vhosts", _, "connections" | "channels"] => {
            run(connections::read(caller, path))
        }
        ["users" | "vhosts", _, "topic-permissions"] | ["parameters", _, _] => ready(json!([])),
        ["global-parameters", _] => return None,
        [kind] | [kind, _] if ABSENT.contains(&kind) => ready(json!([])),
        _ => return None,
    })
}

pub(super) fn write<'a>(
    caller: &'a Caller<'a>,
    method: &str,
    path: &'a [&'a str],
    body: Fields<'a>,
) -> Result<Handler<'a>, Refusal> {
    Ok(match (method, path) {
        ("PUT", ["vhosts", vhost]) => run(vhosts::put(caller, vhost, body)),
        ("DELETE", ["vhosts", vhost]) => run(vhosts::delete(caller, vhost)),
        ("PUT", ["users", name]) => run(users::put(caller, name, body)),
        ("DELETE", ["users", name]) => run(users::delete(caller, name)),
        ("POST", ["users", "bulk-delete"]) => run(users::delete_many(caller, body)),
        ("PUT", ["permissions", vhost, user]) => run(permissions::put(caller, vhost, user, body)),
        ("DELETE", ["permissions", vhost, user]) => run(permissions::delete(caller, vhost, user)),
        ("PUT" | "DELETE", [kind @ ("vhost-limits" | "user-limits"), name, limit]) => {
            let holder = if *kind == "user-limits" { Holder::User } else { Holder::Vhost };
            let value = if method == "PUT" { body.integer("value")? } else { Some(-1) };
            run(limits::set(caller, holder, name, limit, value))
        }

        ("PUT", ["queues", vhost, name]) => run(topology::put_queue(caller, vhost, name, body)),
        ("DELETE", ["queues", vhost, name]) => run(topology::delete_queue(caller, vhost, name)),
        ("DELETE", ["queues", vhost, name, "contents"]) => run(topology::purge(caller, vhost, name)),
        ("PUT", ["exchanges", vhost, name]) => run(topology::put_exchange(caller, vhost, name, body)),
        ("DELETE", ["exchanges", vhost, name]) => run(topology::delete_exchange(caller, vhost, name)),
        ("PUT", ["policies", vhost, name]) => run(topology::put_policy(caller, vhost, name, body)),
        ("DELETE", ["policies", vhost, name]) => run(topology::delete_policy(caller, vhost, name)),
        ("POST", ["bindings", vhost, "e", from, kind @ ("q" | "e"), to]) => {
            run(bindings::create(caller, vhost, from, (kind, to), body))
        }
        ("DELETE", ["bindings", vhost, "e", from, kind @ ("q" | "e"), to, key]) => {
            run(bindings::delete(caller, vhost, from, (kind, to), key))
        }
        ("POST", ["definitions"] | ["definitions", _]) => {
            run(definitions::import(caller, path.get(1).copied(), body))
        }

        ("POST", ["exchanges", vhost, name, "publish"]) => run(messages::publish(caller, vhost, name, body)),
        ("POST", ["queues", vhost, name, "get"]) => run(messages::get(caller, vhost, name, body)),
        ("DELETE", ["connections", _] | ["connections", "username", _]) => {
            run(connections::close(caller, path))
        }
        ("PUT", ["feature-flags", name, "enable"]) => ready(nodes::enable(caller, name)?),

        ("PUT", [kind, ..]) if ABSENT.contains(kind) => return Err(Refusal::unsupported(kind)),
        ("DELETE", [kind, ..]) if ABSENT.contains(kind) => return Err(Refusal::not_found()),
        _ if read(caller, path).is_some() => {
            return Err(Refusal::read_only("the resource lacks this method"));
        }
        _ => return Err(Refusal::not_found()),
    })
}

fn run<'a, T: Into<Answer>>(handler: impl Future<Output = Result<T, Refusal>> + Send + 'a) -> Handler<'a> {
    Box::pin(async { handler.await.map(Into::into) })
}

fn ready<'a>(answer: impl Into<Answer>) -> Handler<'a> {
    Box::pin(std::future::ready(Ok(answer.into())))
}

fn listed<'a>(
    caller: &'a Caller<'a>,
    items: impl Future<Output = Result<Vec<Value>, Refusal>> + Send + 'a,
) -> Handler<'a> {
    run(async { caller.page_of(&mut items.await?.into_iter()).await })
}

fn only<'a>(items: impl Future<Output = Result<Vec<Value>, Refusal>> + Send + 'a) -> Handler<'a> {
    run(async { items.await?.pop().ok_or_else(Refusal::not_found) })
}
