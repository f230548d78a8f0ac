//! Tests that the audit log records each change in full, and stays small when nothing changes.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_cluster_tests::{
    cluster::Cluster,
    kafka::{
        self,
        messages::{WriteTxnMarkersRequest, write_txn_markers_request::WritableTxnMarker},
    },
    security::{self, ADMIN},
    wait,
};
use skein_proto::broker::{QueueSettings, SetPermissionRequest};
use tonic::codegen::http::Request;

use crate::{
    callers::{ANSWER_LIMIT, Caller, permission, run},
    security::{acls::create, share_acls::log_in_as_admin},
};

const PASSWORD: &str = "a long password";

#[tokio::test]
async fn the_audit_log_has_all_of_each_change() {
    run(1, async |scenario| {
        let cluster = &scenario.cluster;
        cluster.create_user("ann", PASSWORD, &[]).await?;
        Box::pin(through_the_management_api(cluster)).await?;
        Box::pin(through_kafka(cluster)).await?;
        Box::pin(through_grpc(cluster)).await?;
        let log = cluster.log_text(1)?;
        ensure!(!log.contains(PASSWORD) && log.lines().all(|line| line.len() < 9_000));
        Ok(())
    })
    .await;
}

async fn through_the_management_api(cluster: &Cluster) -> Result<()> {
    let policy =
        json!({ "pattern": "^pay$", "priority": 7, "definition": { "dead-letter-exchange": "mine" } });
    let queue = json!({ "durable": true, "arguments": { "x-max-length": 10 } });
    let exchange = json!({ "type": "headers", "arguments": { "alternate-exchange": "spare" } });
    let get = json!({ "ackmode": "ack_requeue_false", "encoding": "auto" });
    let cases: [(&str, Value, &[&str]); 6] = [
        ("PUT policies/%2F/p", policy, &["SetPolicy", "priority: 7", r#""dead-letter-exchange": "mine""#]),
        ("PUT queues/%2F/q", queue, &["DeclareQueue", "durable: true", r#""x-max-length": 10"#]),
        ("PUT exchanges/%2F/e", exchange, &["DeclareTopic", "Headers", r#""alternate-exchange": "spare""#]),
        (
            "POST bindings/%2F/e/e/q/q",
            json!({ "arguments": { "to": ["eu"] } }),
            &["DeclareBinding", r#""to": ["eu"]"#],
        ),
        ("POST queues/%2F/q/get", get, &["GetMessages", r#"queue: "q", ackmode: "ack_requeue_false""#]),
        ("GET definitions", json!({}), &[r#"event="export" user="admin""#]),
    ];
    for (call, body, words) in cases {
        ensure!(manage(cluster, call, &body).await? < 300, "{call}");
        expect(cluster, words, 1).await?;
    }
    expect(cluster, &[r#"event="login" user="admin""#, r#"api="management""#], 1).await?;
    let call = format!("PUT queues/{}/q", "n".repeat(30_000));
    ensure!(manage(cluster, &call, &json!({})).await? >= 400);
    expect(cluster, &[r#"event="refused""#, "n[29745 more bytes]"], 1).await
}

async fn through_kafka(cluster: &Cluster) -> Result<()> {
    let mut admin = log_in_as_admin(cluster, 1).await?;
    let list: Vec<_> = (0..40).map(|number| format!("allow ann read queue topic-{number}")).collect();
    ensure!(create(&mut admin, &list.join(", ")).await?.is_empty());
    expect(cluster, &["ChangeAcls", "/40", r#"add: Acl { user: "ann""#, "deny: false"], 40).await?;

    for offset in [5, 5, 3] {
        ensure!(admin.commit("mail", ("", -1), "q", &[(0, offset)].into()).await? == 0);
    }
    for moved in [r#"{"q": [(0, 5)]}"#, r#"{"q": [(0, 3)]}"#] {
        expect(cluster, &["OffsetCommit", r#"group: "mail""#, moved], 1).await?;
    }

    for offset in 0..20 {
        ensure!(admin.commit("assigned", ("", -1), "q", &[(0, offset)].into()).await? == 0);
    }
    expect(cluster, &["OffsetCommit", r#"group: "assigned""#], 5).await?;

    let mut ann = kafka::connect(cluster, 1).await?;
    ann.log_in("ann", PASSWORD).await?;
    let markers = [false, true].map(|commits| WritableTxnMarker::default().with_transaction_result(commits));
    ann.call(1, &WriteTxnMarkersRequest::default().with_markers(markers.into())).await?;
    expect(cluster, &[r#"event="refused" user="ann""#, "WriteTxnMarkers"], 2).await
}

async fn through_grpc(cluster: &Cluster) -> Result<()> {
    let admin = Caller::admin(cluster, "default")?;
    let patterns: Vec<_> = (0..100).map(|number| format!("{number:x<200}")).collect();
    let patterns: Vec<_> = patterns.iter().map(String::as_str).collect();
    let permission = permission("default", [&[], &[], &patterns]);
    admin.access().set_permission(SetPermissionRequest { user: "ann".to_owned(), permission }).await?;
    for pattern in patterns {
        expect(cluster, &["SetPermission", &format!("{pattern:?}")], 1).await?;
    }
    admin.create_queue("work", QueueSettings::default()).await?;
    let _consumers = (admin.consume("work").await?, admin.consume("work").await?);
    expect(cluster, &["Consume", r#"queue: "work", created_group: "g""#], 1).await
}

/// Makes a request such as `PUT queues/%2F/q`, and returns its status.
async fn manage(cluster: &Cluster, call: &str, body: &Value) -> Result<u16> {
    let ((method, path), mut caller) = (call.split_once(' ').context("no method")?, cluster.http_caller()?);
    caller.authorization = Some(security::basic(
        ADMIN,
        cluster.security().context("the cluster is not secure")?.admin_password(),
    ));
    let request =
        Request::builder().method(method).uri(format!("http://{}/api/{path}", cluster.http_address(1)?));
    Ok(caller.send(request.header("content-type", "application/json"), body.to_string().into()).await?.0)
}

/// Waits until exactly `count` lines of the audit log have all these words.
async fn expect(cluster: &Cluster, words: &[&str], count: usize) -> Result<()> {
    wait::until("the audit log", ANSWER_LIMIT, async || {
        let log = cluster.log_text(1)?;
        let is_it = |line: &&str| line.contains(" audit: ") && words.iter().all(|word| line.contains(word));
        let found = log.lines().filter(is_it).count();
        ensure!(found == count, "{found} lines have {words:?}");
        Ok(())
    })
    .await
}
