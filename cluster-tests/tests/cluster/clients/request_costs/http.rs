//! Tests the cost of the HTTP API's routes, which are read from the OpenAPI document that a node generates.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use serde_json::Value;
use skein_cluster_tests::{cluster::Cluster, security::basic};
use skein_proto::limits::{BATCH_BYTES_MAX, LARGE_BATCH_BYTES_MAX};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    ADMIN, Case, ERROR_BYTES_MAX, KNOWN, PASSWORD, known,
    shape::{self, Format, Shape},
};

/// Nearly the longest path with its query.
const LONG_PARAMETER_BYTES: usize = 65_000;

/// Nearly as many values as a body may have.
pub(super) const COUNTS: &[usize] = &[131_000];

pub(super) async fn cases(cluster: &Cluster) -> Result<Vec<Case>> {
    let (_, answer) = call(cluster, "GET /api/v1/openapi.json", b"", ADMIN).await?;
    let document: Value = serde_json::from_str(answer.split_once("\r\n\r\n").context("no body")?.1)?;
    let mut cases = Vec::new();
    for (path, methods) in document["paths"].as_object().context("no paths")? {
        for (method, operation) in methods.as_object().context("no methods")? {
            let route = format!("{} /api/v1{path}", method.to_uppercase());
            let (target, long_paths) = targets(&route);
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let in_query = parameters.map(|it| resolve(&document, it)).filter(|it| it["in"] == "query");
            let long_queries = in_query
                .filter_map(|it| it["name"].as_str())
                .map(|name| format!("{target}?{name}={}", long()));
            cases
                .extend(long_paths.into_iter().chain(long_queries).chain([target.clone()]).map(without_body));

            let schema =
                &resolve(&document, &operation["requestBody"])["content"]["application/json"]["schema"];
            let is_large = path.ends_with("/messages") || path == "/transactions";
            let bytes_max = if is_large { 2 * LARGE_BATCH_BYTES_MAX } else { BATCH_BYTES_MAX };
            let format = Format { is_json: true, bytes_max, counts: COUNTS };
            cases.extend(shape::cases(&route, &target, &shape_of(&document, schema, &[]), format));
        }
    }
    ensure!(cases.len() > 300, "only {} requests were made of the document", cases.len());
    Ok(cases)
}

/// Fills the parameters of a route with names that exist. Also returns a variant for each parameter, in which that
/// parameter is as long as possible.
pub(super) fn targets(route: &str) -> (String, Vec<String>) {
    let segments: Vec<_> = route.split('/').collect();
    let with_long = |long_at: Option<usize>| {
        let filled = segments.iter().enumerate().map(|(at, segment)| match segment.strip_prefix('{') {
            Some(_) if long_at == Some(at) => long(),
            Some(name) => known(name.trim_end_matches('}')).unwrap_or(KNOWN).to_owned(),
            None => (*segment).to_owned(),
        });
        filled.collect::<Vec<_>>().join("/")
    };
    let parameters = (0..segments.len()).filter(|at| segments[*at].starts_with('{'));
    (with_long(None), parameters.map(Some).map(with_long).collect())
}

pub(super) fn long() -> String {
    "x".repeat(LONG_PARAMETER_BYTES)
}

pub(super) fn without_body(target: String) -> Case {
    Case { name: format!("{target:.100}"), target, body: Box::new(Bytes::new) }
}

fn resolve<'a>(document: &'a Value, item: &'a Value) -> &'a Value {
    item["$ref"].as_str().and_then(|reference| document.pointer(&reference[1..])).unwrap_or(item)
}

/// Returns the shape of a schema. Of alternatives, it takes the last that is not null, except for bytes. A recursive
/// occurrence of a type becomes a scalar.
fn shape_of(document: &Value, schema: &Value, around: &[&str]) -> Shape {
    let inner = |schema| shape_of(document, schema, around);
    if let Some(reference) = schema["$ref"].as_str() {
        let within = [around, &[reference]].concat();
        let is_new = !around.contains(&reference);
        return if is_new { shape_of(document, resolve(document, schema), &within) } else { Shape::Scalar };
    }
    let any = schema["anyOf"].as_array().and_then(|all| all.iter().rfind(|it| it["type"] != "null"));
    if let Some(alternative) = any.or(schema["oneOf"].get(0)) {
        return inner(alternative);
    }
    match (schema["type"].as_str(), schema["properties"].as_object(), &schema["additionalProperties"]) {
        (Some("string"), ..) if schema["enum"].is_null() => Shape::Text,
        (Some("array"), ..) => Shape::List(Box::new(inner(&schema["items"]))),
        (_, Some(fields), _) => {
            Shape::Record(fields.iter().map(|(name, it)| ((name.clone(), 0), inner(it))).collect())
        }
        (.., Value::Bool(true)) => Shape::Map(Box::new(Shape::Text)),
        (.., values @ Value::Object(_)) => Shape::Map(Box::new(inner(values))),
        _ => Shape::Scalar,
    }
}

pub(super) async fn send(cluster: &Cluster, case: &Case, body: Bytes, user: &'static str) -> Result<usize> {
    let (status, answer) = call(cluster, &case.target, &body, user).await?;
    ensure!(status != 500 && (status < 400 || answer.len() <= ERROR_BYTES_MAX), "{answer:.1000}");
    Ok(answer.len())
}

/// Returns the status and the whole answer. The status is 0 if the node has refused the body by a reset.
pub(super) async fn call(cluster: &Cluster, target: &str, body: &[u8], user: &str) -> Result<(u16, String)> {
    let address = cluster.http_address(1)?;
    let head = format!(
        "{target} HTTP/1.1\r\nhost: {address}\r\nauthorization: {}\r\ncontent-type: application/json\r\n\
         content-length: {}\r\nconnection: close\r\n\r\n",
        basic(user, PASSWORD).to_str()?,
        body.len()
    );
    let (mut stream, mut answer) = (TcpStream::connect(address).await?, Vec::new());
    stream.set_nodelay(true)?;
    stream.write_all(head.as_bytes()).await?;
    let _ = stream.write_all(body).await;
    let _ = stream.read_to_end(&mut answer).await;
    ensure!(!answer.is_empty() || !body.is_empty(), "the node has hung up");
    let answer = String::from_utf8_lossy(&answer).into_owned();
    Ok((answer.split(' ').nth(1).map_or(Ok(0), str::parse)?, answer))
}
