//! Tests the routes against the schema, and requests and responses from text to text.

use std::collections::BTreeSet;

use axum::http::HeaderMap;
use prost::Message as _;
use prost_reflect::DynamicMessage;
use serde_json::Value as Json;
use skein_proto::schema::broker::{KafkaRecord, Message, ReceivedMessage, SendRequest};

use super::{
    failure::Failure,
    messages, openapi,
    request::{self, RequestInput},
    routes::{self, ROUTES},
    schema, to_json,
};

/// The RPCs that have no route of their own, by the beginning of their names, and why.
const WITHOUT_ROUTE: [(&str, &str); 14] = [
    ("Broker.Publish", "a stream; Send does the same"),
    ("Broker.Consume", "a stream; Receive and Settle do the same"),
    ("Broker.Browse", "a stream, which is read in pages"),
    ("Cluster.WatchCluster", "a stream of what GetCluster returns"),
    ("Cluster.JoinNode", "only for nodes"),
    ("DeadLetters.Redrive", "its route answers with the progress alone, and with an error for a refusal"),
    ("Definitions.CheckChanges", "a stream of changes, from a file that only the command line reads"),
    ("Enrollment.", "only for nodes"),
    ("Backups.PrepareBackup", FOR_BACKUP_FILES),
    ("Backups.ReadShard", FOR_BACKUP_FILES),
    ("Backups.Begin", FOR_BACKUP_FILES),
    ("Backups.Restore", FOR_BACKUP_FILES),
    ("Backups.FinishRestore", FOR_BACKUP_FILES),
    ("Backups.AbortRestore", FOR_BACKUP_FILES),
];

const FOR_BACKUP_FILES: &str = "moves the pieces of a file that only the command line writes";

/// Returns the call that `METHOD /path?query` makes.
fn call(line: &str, headers: &[(&'static str, &str)], body: &str) -> Result<DynamicMessage, Failure> {
    let (method, target) = line.split_once(' ').unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let (route, path) = routes::find(method, path)?;
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.insert(*name, value.parse().expect("a header"));
    }
    let given = RequestInput {
        route,
        path,
        query: request::parse_query(query)?,
        headers: map,
        body: body.to_owned().into(),
    };
    Ok(DynamicMessage::decode(route.types().0, &given.encode()?[..])?)
}

fn echo(line: &str, body: &str) -> Json {
    call(line, &[], body).and_then(|request| to_json::message(&request)).expect(line)
}

fn published(query: &str, headers: &[(&'static str, &str)], body: &str) -> Vec<Message> {
    let request = call(&format!("POST /queues/q/messages?{query}"), headers, body).expect(body);
    request.transcode_to::<SendRequest>().expect("it is one").batch.unwrap_or_default().messages
}

fn json(text: &str) -> Json {
    serde_json::from_str(text).expect(text)
}

const AS_JSON: (&str, &str) = ("content-type", "application/json; charset=utf-8");

#[test]
fn every_client_rpc_has_a_documented_route_or_a_reason_for_none() {
    let routed: Vec<_> = ROUTES.iter().filter_map(|route| route.rpc()).collect();
    for service in schema::POOL.services().filter(|service| service.package_name() == schema::PACKAGE) {
        for rpc in service.methods() {
            let name = format!("{}.{}", service.name(), rpc.name());
            let has_reason = WITHOUT_ROUTE.iter().any(|(beginning, _why)| name.starts_with(beginning));
            assert_ne!(routed.contains(&rpc), has_reason, "{name} needs a route, or a reason for none");
        }
    }
    assert!(routed.iter().all(|rpc| !rpc.is_client_streaming() && !rpc.is_server_streaming()));
    let manual = include_str!("../../../../docs/build-services/http.md");
    for route in ROUTES {
        let has_row = |row: &str| row.contains(route.method) && row.contains(&format!(" {}`", route.path));
        assert!(manual.lines().any(has_row), "docs/build-services/http.md lacks {route:?}");
        assert_eq!(routes::find(route.method, route.path).unwrap().0.action, route.action);
    }
}

#[test]
fn the_openapi_document_has_every_route_with_its_comments_and_no_loose_reference() {
    let text = String::from_utf8(openapi::document().into()).unwrap();
    let document = json(&text);
    for rest in text.split("\"$ref\":\"#").skip(1) {
        let pointer = rest.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
    let mut ids = BTreeSet::new();
    for route in ROUTES {
        let operation = &document["paths"][openapi::template(route.path)][route.method.to_lowercase()];
        assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{route:?}");
        assert!(operation["description"].as_str().unwrap().ends_with('.'), "{route:?}");
    }
    let paths = document["paths"].as_object().unwrap();
    let shapes = paths.keys().map(|path| path.split(['{', '}']).step_by(2).collect::<String>());
    assert_eq!(shapes.collect::<BTreeSet<_>>().len(), paths.len());
    let lease = &document["components"]["schemas"]["QueueSettings"]["properties"]["lease_ms"];
    assert!(lease["description"].as_str().unwrap().starts_with("How long a consumer may hold"), "{lease}");
    assert_eq!(document["components"]["schemas"]["Message"]["properties"]["priority"]["type"], "integer");
}

#[test]
fn a_request_is_put_together_from_path_query_and_body() {
    assert_eq!(
        echo(
            "POST /queues/a%2F0+%C3%BC/groups?position.offset=18446744073709551615",
            r#"{"filter": "key ~ a.*"}"#
        ),
        json(
            r#"{"queue": "a/0+ü", "group": "", "start": "GROUP_START_FIRST", "filter": "key ~ a.*",
                "position": {"offset": 18446744073709551615}}"#
        )
    );
    assert_eq!(
        echo("DELETE /topics/..%09/bindings/q?filter=", ""),
        json(r#"{"topic": "..", "queue": "q", "filter": null}"#)
    );
    assert_eq!(echo("PATCH /namespaces/n", r#"{"quota": null}"#), json(r#"{"name": "n", "quota": null}"#));
    let policy = r#"{"policy": {"name": "p", "pattern": "", "apply_to": "", "priority": -1,
        "definition": {"a": [1, 1.5, null, true, "x"], "b": {"hex": "ff"}, "c": {"hex": "61"}}}}"#;
    assert_eq!(echo("PUT /policies/p", policy), json(policy));

    let settings =
        r#"{"settings": {"lease_ms": "500", "max_bytes": null, "kafka_config": {"a": "1", "b": null}}}"#;
    let update = echo("PATCH /queues/q", settings);
    assert_eq!(
        update["update_fields"],
        json(r#"["kafka_config.a", "kafka_config.b", "lease_ms", "max_bytes"]"#)
    );
    assert_eq!(
        (&update["settings"]["lease_ms"], &update["settings"]["priority_max"]),
        (&json("500"), &Json::Null)
    );
}

#[test]
fn mistakes_are_refused_by_name_and_quote_no_value() {
    let cases = [
        ("GET /queues/a/0", "", 404, "%2F"),
        ("PUT /queues/q", "", 405, "GET, PATCH, DELETE"),
        ("GET /queues/%ff", "", 400, "UTF-8"),
        ("GET /queues?prefix=%ff", "", 400, "UTF-8"),
        ("GET /queues?size=1", "", 400, "no parameter \"size\""),
        ("GET /queues?prefix=a&prefix=b", "", 400, "\"prefix\" is given twice"),
        ("GET /queues?page_size=-1", "", 400, "\"page_size\" must be an integer from 0"),
        ("GET /queues/q/messages?filter=key", "", 400, "filter: "),
        ("DELETE /queues/q", r#"{"name": "other"}"#, 400, "\"name\" is given twice"),
        ("POST /queues", "name=q", 400, "not JSON"),
        ("POST /queues", "[]", 400, "must be a JSON object"),
        ("POST /queues", r#"{"settings": {"leaseMs": 1}}"#, 400, "no field \"settings.leaseMs\""),
        ("POST /queues", r#"{"settings": {"retention": "limits"}}"#, 400, "RETENTION_LIMITS"),
        (
            "POST /queues/q/groups/g/seek",
            r#"{"position": {"offset": 0, "time_ms": 1}}"#,
            400,
            "exclude each other",
        ),
        ("POST /queues/q/groups/g/settle", r#"{"acks": "a"}"#, 400, "\"acks\" must be an array"),
        ("PUT /users/u/password", "{}", 400, "nothing to change"),
        ("PUT /users/u/password", r#"{"user": "u", "password": null}"#, 400, "nothing to change"),
        ("PATCH /security", r#"{"required": null}"#, 400, "nothing to change"),
        ("PUT /users/u/password", r#"{"password": ["secret"]}"#, 400, "\"password\" must be a string"),
        ("POST /queues/q/messages", r#"{"geese": 2}"#, 400, "?raw=true"),
        ("POST /queues/q/messages", r#"{"body": null}"#, 400, "has no \"body\""),
        ("POST /queues/q/messages", r#"{"body": {"geese": 2}}"#, 400, "?raw=true"),
        ("POST /queues/q/messages?key=k", r#"{"body": "b"}"#, 400, "\"key\" is for a raw body"),
        (
            "POST /queues/q/messages",
            r#"[{"body": "", "prio": 1}]"#,
            400,
            "\"batch[0]\" has no field \"prio\"",
        ),
        ("POST /queues/q/messages", r#"{"body": {"hex": "f"}}"#, 400, "\"batch[0].body\" must be"),
    ];
    for (line, body, status, words) in cases {
        let failure = call(line, &[AS_JSON], body).unwrap_err();
        let is_right = failure.message.contains(words) && !failure.message.contains("secret");
        assert!(failure.status.as_u16() == status && is_right, "{line} {body}: {failure:?}");
    }
}

#[test]
fn a_body_that_is_not_json_is_one_message_and_continues_the_trace() {
    let curl = ("content-type", "application/x-www-form-urlencoded");
    assert_eq!(
        published("", &[curl], "two geese"),
        [Message { body: "two geese".into(), ..Message::default() }]
    );
    let raw = published("raw=true&key=k&priority=3&header.a.b=c", &[AS_JSON, ("traceparent", "00-1")], "{}");
    let expected = Message {
        body: "{}".into(),
        key: "k".into(),
        priority: 3,
        content_type: AS_JSON.1.to_owned(),
        headers: [("a.b".to_owned(), "c".into()), ("traceparent".to_owned(), "00-1".into())].into(),
        ..Message::default()
    };
    assert_eq!(raw, [expected]);
    let batch = r#"{"batch": [{"body": "a", "headers": {"traceparent": "own"}}, {"body": "b"}]}"#;
    let batch = published("", &[AS_JSON, ("traceparent", "00-1")], batch);
    assert_eq!(
        batch.iter().map(|message| &message.headers["traceparent"]).collect::<Vec<_>>(),
        ["own", "00-1"]
    );
}

#[test]
fn a_message_can_be_published_as_it_was_read() {
    let write = |message: &Message| {
        let received =
            ReceivedMessage { message: Some(message.clone()), partition: Some(0), ..Default::default() };
        messages::write(received, 0)
    };
    let plain = Message { body: vec![0xff, 0].into(), key: "k".into(), ttl_ms: 5, ..Message::default() };
    let expected = r#"{"offset": 0, "published_at_ms": 0, "partition": 0,
        "body": {"hex": "ff00"}, "key": "k", "ttl_ms": 5}"#;
    assert_eq!(write(&plain), json(expected));
    let kafka = Some(KafkaRecord { timestamp_ms: 7, ..KafkaRecord::default() });
    let foreign = Message {
        amqp_properties: vec![0, 0].into(),
        amqp1_sections: "sections".into(),
        kafka,
        ..plain.clone()
    };
    for message in [plain, foreign, Message { tombstone: true, ..Message::default() }] {
        let again = published("", &[AS_JSON], &write(&message).to_string());
        assert_eq!(again[0].encode_to_vec(), message.encode_to_vec());
    }
}
