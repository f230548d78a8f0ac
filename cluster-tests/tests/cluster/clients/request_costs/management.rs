//! Tests the cost of the routes of RabbitMQ's management API.
//!
//! The routing table is a `match`, so the routes are read from its source, as are the body fields that handlers use.

use std::{collections::BTreeMap, fs};

use anyhow::{Result, ensure};
use skein_cluster_tests::cluster::Cluster;

use super::{
    ADMIN, Case, KNOWN, NOBODY, http,
    shape::{self, Format, Shape},
};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/listeners/http/src/rabbitmq");

/// The limits of bodies with definitions or a message, and of others.
const LARGE_BODY_BYTES_MAX: usize = 20_000_000;
const BODY_BYTES_MAX: usize = 128 << 10;

pub(super) fn cases() -> Result<Vec<Case>> {
    let (routes, body, mut cases) = (routes()?, body()?, Vec::new());
    ensure!(routes.len() > 70, "only {} routes were found", routes.len());
    for (number, route) in routes.iter().enumerate() {
        let (target, mut others) = http::targets(route);
        if route.starts_with("GET") {
            let filters = [look_aheads(number), "(.*)*(.*)*%5C1x".to_owned(), http::long()];
            others.extend(filters.map(|filter| format!("{target}?page=1&use_regex=true&name={filter}")));
            others.push(format!("{target}?page={}", http::long()));
        } else if !route.starts_with("DELETE") {
            let is_large = route.contains("/definitions") || route.ends_with("/publish");
            let bytes_max = if is_large { LARGE_BODY_BYTES_MAX } else { BODY_BYTES_MAX };
            let format = Format { is_json: true, bytes_max, counts: http::COUNTS };
            cases.extend(shape::cases(route, &target, &body, format));
        }
        cases.extend(others.into_iter().chain([target]).map(http::without_body));
    }
    Ok(cases)
}

/// Checks that filters still select names, and that a runaway regex is refused instead of hiding names.
pub(super) async fn check_filters(cluster: &Cluster) -> Result<()> {
    let list = async |filter: &str, user| {
        let target = format!("GET /api/queues/%2F?page=1&use_regex=true&name={filter}");
        http::call(cluster, &target, b"", user).await
    };
    for (filter, user, status, expected) in [
        ("%5E(?!amq%5C.)KNO%5Cw%7B1,200%7D$", ADMIN, 200, format!(r#""name":"{KNOWN}""#)),
        ("%5E(?!kno)", ADMIN, 200, r#""item_count":0"#.to_owned()),
        (look_aheads(0).as_str(), NOBODY, 200, r#""item_count":0"#.to_owned()),
        ("(%7C)%7B40%7D%5C1x", ADMIN, 400, "too many steps".to_owned()),
    ] {
        let (found, answer) = list(filter, user).await?;
        ensure!(found == status && answer.contains(&expected), "{filter:.50}: {answer}");
    }
    Ok(())
}

/// Returns the longest filter of different look-aheads, percent-encoded.
fn look_aheads(first: usize) -> String {
    (first..first + 270).map(|number| format!("(?=%5Cw%7B20%7D{number})")).collect()
}

/// Returns each route as `GET /api/queues/{vhost}`.
fn routes() -> Result<Vec<String>> {
    let (source, mut routes) = (fs::read_to_string(format!("{SOURCES}/routes.rs"))?, Vec::new());
    for (arm, _) in source.lines().filter_map(|line| line.split_once(" =>")) {
        let methods = ["PUT", "POST", "DELETE"].into_iter().filter(|method| arm.contains(method));
        for method in methods.chain(arm.trim_start().starts_with('[').then_some("GET")) {
            for (pattern, _) in arm.split('[').filter_map(|rest| rest.split_once(']')) {
                let mut paths = vec![format!("{method} /api")];
                for segment in pattern.split(", ") {
                    let extend = |path: &String| {
                        segments(segment).into_iter().map(|it| format!("{path}{it}")).collect::<Vec<_>>()
                    };
                    paths = paths.iter().flat_map(extend).collect();
                }
                routes.extend(paths);
            }
        }
    }
    Ok(routes)
}

/// Returns the path segments that one element of a slice pattern matches.
fn segments(pattern: &str) -> Vec<String> {
    match pattern {
        _ if pattern.contains('"') => {
            pattern.split('"').skip(1).step_by(2).map(|it| format!("/{it}")).collect()
        }
        _ if pattern.ends_with("..") => vec![String::new(), "/{name}".to_owned()],
        _ => vec![format!("/{{{pattern}}}")],
    }
}

/// Returns one body with the fields of all handlers.
fn body() -> Result<Shape> {
    let (text, mut fields) = (|| Box::new(Shape::Text), BTreeMap::new());
    let named = Shape::Record(vec![(("name".to_owned(), 0), Shape::Text)]);
    let readers = [
        (".text(\"", Shape::Text),
        (".required(\"", Shape::Text),
        (".table(\"", Shape::Map(text())),
        (".object(\"", Shape::Map(text())),
        (".list(\"", Shape::List(Box::new(named))),
    ];
    for file in fs::read_dir(SOURCES)? {
        let source = fs::read_to_string(file?.path()).unwrap_or_default();
        for (reader, shape) in &readers {
            let names = source.split(reader).skip(1).filter_map(|rest| rest.split_once('"'));
            fields.extend(names.map(|(name, _)| ((name.to_owned(), 0), shape.clone())));
        }
    }
    ensure!(fields.len() > 10, "only {} fields were found", fields.len());
    Ok(Shape::Record(fields.into_iter().collect()))
}
