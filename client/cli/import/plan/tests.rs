//! Tests how definitions are turned into import steps.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::json;
use sha2::{Digest as _, Sha256, Sha512};
use skein_client::Routing;

use super::*;
use crate::import::file;

fn steps(definitions: &Value) -> Vec<Step> {
    let plan = Plan::new(file::parse(definitions.to_string().into_bytes()).unwrap(), "home");
    plan.cluster.into_iter().chain(plan.namespaces.into_values().flatten()).collect()
}

fn summary(steps: &[Step]) -> Vec<String> {
    let line = |step: &Step| {
        let verb = match step.action {
            Action::Skip(_) => "skip",
            Action::Fail(_) => "fail",
            _ => "take",
        };
        let namespace = step.namespace.as_ref().map(|name| format!(" in {name}")).unwrap_or_default();
        format!("{verb} {} {}{namespace}", step.kind, step.name)
    };
    steps.iter().map(line).collect()
}

fn hash(digest: &[u8]) -> String {
    BASE64_STANDARD.encode([&b"salt"[..], digest].concat())
}

#[test]
fn users_of_old_and_new_releases_keep_their_passwords_and_roles() {
    let (sha256, sha512) = (Sha256::digest("saltsecret"), Sha512::digest("saltsecret"));
    let steps = steps(&json!({ "users": [
        { "name": "old", "password_hash": hash(&sha256), "tags": "management, monitoring" },
        { "name": "new", "password_hash": hash(&sha512), "tags": ["administrator"], "limits": {},
          "hashing_algorithm": "rabbit_password_hashing_sha512" },
        { "name": "plain", "password": "secret", "tags": "policymaker", "limits": { "max-channels": 1 } },
        { "name": "x509", "password_hash": "", "hashing_algorithm": null },
        { "name": "md5", "password_hash": hash(&[0; 16]) },
        { "name": "cut", "password_hash": hash(&sha256), "hashing_algorithm": "rabbit_password_hashing_sha512" },
        { "name": "a:b" },
    ]}));
    let expected = [
        "take user old",
        "take user new",
        "take user plain",
        "take management tag plain",
        "skip user tag policymaker of plain",
        "skip user limits plain",
        "take user x509",
        "take user md5",
        "skip password md5",
        "fail user cut",
        "fail user a:b",
    ];
    assert_eq!(summary(&steps), expected);
    let hashed = |digest: &[u8]| Some(Password::Hashed { salt: b"salt".to_vec(), digest: digest.to_vec() });
    assert!(steps[0].action == Action::User(Role::Monitor, hashed(&sha256)));
    assert!(steps[1].action == Action::User(Role::Admin, hashed(&sha512)) && steps[1].note.is_some());
    assert!(steps[2].action == Action::User(Role::None, Some(Password::Plain("secret".to_owned()))));
    assert!([6, 7].iter().all(|place| steps[*place].action == Action::User(Role::None, None)));
}

#[test]
fn guest_is_imported_only_with_a_password_of_its_own() {
    let all = json!([{ "user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*" }]);
    for (key, value, verb) in [
        ("password", "guest".to_owned(), "skip"),
        ("password_hash", hash(&Sha256::digest("saltguest")), "skip"),
        ("password_hash", hash(&Sha512::digest("saltguest")), "skip"),
        ("password_hash", hash(&[0; 16]), "skip"),
        ("password_hash", hash(&Sha256::digest("saltother")), "take"),
    ] {
        let steps = steps(&json!({ "users": [{ "name": "guest", key: value }], "permissions": all }));
        let expected = [format!("{verb} user guest"), format!("{verb} permission guest in default")];
        assert_eq!(summary(&steps)[1..], expected);
    }
}

#[test]
fn a_permission_is_never_wider_than_it_was() {
    fn permission(user: &str, vhost: &str, write: &str) -> Value {
        json!({ "user": user, "vhost": vhost, "configure": "", "write": write, "read": "" })
    }
    let steps = steps(&json!({
        "permissions": [
            permission("app", "/", "^a"), permission("app", "shop", "^a"), permission("idle", "/", ""),
            permission("other", "default", ".*"),
        ],
        "topic_permissions": [{ "user": "app", "vhost": "shop", "exchange": "amq.topic", "write": "^k", "read": "" }],
    }));
    let expected = [
        "take vhost / in default",
        "fail vhost default in default",
        "take vhost shop in shop",
        "take permission app in default",
        "skip permission app in shop",
        "skip permission idle in default",
        "fail permission other in default",
        "skip topic permission app on amq.topic in shop",
    ];
    assert_eq!(summary(&steps), expected);
    assert!(steps[3].action == Action::Permission(Permission::new("default").regex(true).publish(["^a"])));
}

#[test]
fn a_default_queue_type_is_found_in_every_spelling() {
    let steps = steps(&json!({
        "vhosts": [
            { "name": "a", "metadata": { "default_queue_type": "quorum" } },
            { "name": "b", "default_queue_type": "quorum", "metadata": { "default_queue_type": "undefined" } },
            { "name": "c", "default_queue_type": "undefined", "metadata": { "default_queue_type": "quorum" } },
            { "name": "d", "default_queue_type": "rabbit_quorum_queue", "metadata": null },
            { "name": "e", "default_queue_type": "classic" },
            { "name": "f", "default_queue_type": "stream" },
        ],
        "queues": [{ "name": "q", "vhost": "f", "type": "classic", "arguments": { "x-queue-type": "undefined" } }],
    }));
    let expected = [
        "take default queue type quorum in a",
        "take default queue type quorum in b",
        "take default queue type quorum in c",
        "take default queue type quorum in d",
        "skip default queue type stream in f",
        "take queue q in f",
    ];
    assert_eq!(summary(&steps)[6..], expected);
}

#[test]
fn the_export_of_one_vhost_names_all_that_is_left_out() {
    fn bind(source: &str, queue: &str) -> Value {
        json!({ "source": source, "destination": queue, "destination_type": "queue" })
    }
    let steps = steps(&json!({
        "rabbit_version": "4.2.0",
        "metadata": { "default_queue_type": "quorum", "tags": [] },
        "limits": { "max-queues": 5 },
        "plugins": [],
        "parameters": [
            { "component": "vhost-limits", "name": "limits" }, { "component": "shovel", "name": "s" },
        ],
        "policies": [
            { "name": "p", "pattern": "", "definition": { "max-length": 1, "federation-upstream": "u" } },
            { "name": "f", "pattern": "", "definition": { "federation-upstream-set": "all" } },
        ],
        "exchanges": [
            { "name": "amq.topic", "type": "topic" },
            { "name": "later", "type": "x-delayed-message", "arguments": { "x-delayed-type": "direct" } },
            { "name": "hash", "type": "x-modulus-hash" },
        ],
        "queues": [
            { "name": "q", "type": "quorum" }, { "name": "q", "type": "quorum" }, { "name": "q" },
            { "name": "log", "arguments": { "x-queue-type": "stream" } },
            { "name": "odd", "arguments": { "x-message-deduplication": true } },
        ],
        "bindings": [bind("amq.topic", "q"), bind("hash", "q"), bind("later", "log")],
    }));
    let expected = [
        "take vhost home in home",
        "skip section plugins",
        "take default queue type quorum in home",
        "skip vhost limits limits in home",
        "take policy p in home",
        "skip policy key federation-upstream of p in home",
        "skip policy f in home",
        "take exchange later in home",
        "skip exchange hash in home",
        "take queue q in home",
        "fail queue q in home",
        "take queue log in home",
        "fail queue odd in home",
        r#"take binding "amq.topic" to queue "q" with key "" in home"#,
        r#"skip binding "hash" to queue "q" with key "" in home"#,
        r#"take binding "later" to queue "log" with key "" in home"#,
        "skip shovel s in home",
    ];
    assert_eq!(summary(&steps), expected);
    assert!(steps[4].action == Action::Policy(Policy::new("p", "").set("max-length", 1)));
    let mut delayed = TopicDeclaration::new(Routing::Direct).argument("x-delayed-type", "direct");
    delayed.delayed = true;
    assert!(steps[7].action == Action::Topic(delayed));
    assert!(steps[9].action == Action::Queue(QueueDeclaration::new().argument("x-queue-type", "quorum")));
}
