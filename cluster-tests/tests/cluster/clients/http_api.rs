//! Tests the HTTP API of real nodes, as curl and browsers call it.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skein_client::RedriveOptions;
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    http::Caller,
    scenario,
    security::{ADMIN, basic, bearer},
    wait,
};
use tonic::codegen::http::Request;

const LIMIT: Duration = Duration::from_mins(1);
const WAIT: Duration = Duration::from_secs(20);

/// A caller of one node.
#[derive(Clone)]
struct Api {
    caller: Caller,
    address: SocketAddr,
    headers: Vec<(&'static str, &'static str)>,
}

impl Api {
    fn anonymous(cluster: &Cluster, node_id: u64) -> Result<Self> {
        Ok(Self {
            caller: cluster.http_caller()?,
            address: cluster.http_address(node_id)?,
            headers: Vec::new(),
        })
    }

    fn admin(cluster: &Cluster, node_id: u64) -> Result<Self> {
        let mut api = Self::anonymous(cluster, node_id)?;
        api.caller.authorization = cluster.security().map(|security| basic(ADMIN, security.admin_password()));
        Ok(api)
    }

    fn with(&self, name: &'static str, value: &'static str) -> Self {
        let mut api = self.clone();
        api.headers.push((name, value));
        api
    }

    /// Sends `METHOD /path`, and returns the status and the JSON of the answer.
    async fn send(&self, line: &str, body: &str) -> Result<(u16, Value)> {
        let (method, path) = line.split_once(' ').context("no path")?;
        let request = Request::builder().method(method).uri(format!("http://{}/api/v1{path}", self.address));
        let request =
            self.headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (status, text) = self.caller.send(request, body.to_owned().into()).await?;
        let (_, body) = text.split_once("\r\n\r\n").context("no body")?;
        Ok((status, serde_json::from_str(body).with_context(|| format!("{line}: {text}"))?))
    }

    async fn call(&self, line: &str, body: &str) -> Result<Value> {
        let (status, answer) = self.send(line, body).await?;
        ensure!(status == 200, "{line}: {status} {answer}");
        Ok(answer)
    }

    async fn refused(&self, line: &str, status: u16, reason: &str) -> Result<()> {
        let (got, answer) = self.send(line, "").await?;
        ensure!(got == status && answer["error"]["reason"] == reason, "{line}: {got} {answer}");
        Ok(())
    }

    async fn bodies(&self, queue: &str) -> Result<Vec<String>> {
        Ok(column(&self.call(&format!("GET /queues/{queue}/messages"), "").await?, "body"))
    }
}

fn column(answer: &Value, key: &str) -> Vec<String> {
    let messages = answer["messages"].as_array().into_iter().flatten();
    messages.map(|message| message[key].as_str().unwrap_or_default().to_owned()).collect()
}

#[tokio::test]
async fn every_node_serves_the_api_with_the_logins_and_permissions_of_grpc() {
    scenario::run_with(&Setup::patient().secured(), LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let admin = Api::admin(cluster, 1)?;
        admin.call("POST /queues", r#"{"name": "dead"}"#).await?;
        admin.call("POST /queues", r#"{"name": "birds"}"#).await?;
        let updated =
            admin.call("PATCH /queues/birds", r#"{"settings": {"dead_letter_queue": "dead"}}"#).await?;
        ensure!(updated["queue"]["settings"]["dead_letter_queue"] == "dead", "{updated}");
        let follower = Api::admin(cluster, cluster.follower_of("birds").await?)?;
        Box::pin(check_messages_and_redrive(cluster, &follower)).await?;
        Box::pin(check_pages(&follower)).await?;
        Box::pin(check_logins(cluster, &follower)).await
    })
    .await;
}

async fn check_messages_and_redrive(cluster: &Cluster, api: &Api) -> Result<()> {
    let receive = "POST /queues/birds/groups/g/receive";
    let (received, sent) = tokio::try_join!(
        api.call(receive, r#"{"wait_ms": 4000}"#),
        api.call("POST /queues/birds/messages?header.kind=goose", "two geese")
    )?;
    ensure!(column(&received, "body") == ["two geese"] && sent["confirm"]["count"] == 1, "{received} {sent}");
    let json = api.with("content-type", "application/json");
    json.call("POST /queues/birds/messages", r#"[{"body": "a swan"}, {"body": "a duck"}]"#).await?;
    let mut tokens = column(&received, "lease_token");
    while tokens.len() < 3 {
        tokens.extend(column(
            &api.call(receive, r#"{"wait_ms": 1000, "messages_max": 9}"#).await?,
            "lease_token",
        ));
    }
    let nacks: Vec<_> =
        tokens.iter().map(|token| format!(r#"{{"lease_token": "{token}", "reject": true}}"#)).collect();
    let settled = api
        .call("POST /queues/birds/groups/g/settle", &format!(r#"{{"nacks": [{}]}}"#, nacks.join(",")))
        .await?;
    ensure!(settled["failures"].as_array().is_some_and(Vec::is_empty), "{settled}");
    wait::until("the dead letters", WAIT, async || {
        ensure!(api.bodies("dead").await?.len() == 3, "not all are there");
        Ok(())
    })
    .await?;

    // This group retains the dead letters, which must still not be redriven twice.
    api.call("POST /queues/dead/groups", r#"{"group": "keeper"}"#).await?;
    let redrive = "POST /queues/dead/redrive";
    let done = api.call(redrive, r#"{"headers": {"kind": "goose"}}"#).await?;
    ensure!(done["moved"] == 1 && done["left"] == 2 && done["more"] == false, "{done}");
    let done = api.call(redrive, r#"{"messages_max": 1}"#).await?;
    ensure!(done["moved"] == 1 && done["more"] == true, "{done}");
    api.refused(&format!("{redrive}?cursor=x"), 400, "INVALID_SETTING").await?;
    api.call("POST /queues", r#"{"name": "full", "settings": {"max_messages": 1}}"#).await?;
    api.call("POST /queues/full/messages", "a heron").await?;
    api.refused(&format!("{redrive}?to=full"), 429, "QUEUE_FULL").await?;
    api.call("DELETE /queues/full", "").await?;
    let done = api.call(redrive, &format!(r#"{{"cursor": {}}}"#, done["cursor"])).await?;
    ensure!(done["moved"] == 1 && done["more"] == false, "{done}");
    api.refused("GET /queues/dead/groups/skein-redrive", 404, "GROUP_NOT_FOUND").await?;
    let again = cluster.admin_client().await?.redrive("dead", RedriveOptions::new(), drop).await?;
    ensure!((again.moved_count, again.duplicate_count) == (0, 0), "{again:?}");
    let back = api.call("GET /queues/birds/messages?from_offset=3&filter=header.kind+%3D+goose", "").await?;
    ensure!(column(&back, "body") == ["two geese"], "{back}");
    ensure!(back["messages"][0]["headers"].as_object().is_some_and(|headers| headers.len() == 1), "{back}");
    Ok(())
}

async fn check_pages(api: &Api) -> Result<()> {
    api.call("POST /queues", r#"{"name": "wide", "settings": {"partitions": 3}}"#).await?;
    for number in 0..7 {
        api.call(&format!("POST /queues/wide%2F{}/messages", number % 3), &number.to_string()).await?;
    }
    let (mut bodies, mut cursor) = (Vec::new(), String::new());
    for more in [true, true, false] {
        let page = api.call(&format!("GET /queues/wide/messages?messages_max=3&cursor={cursor}"), "").await?;
        ensure!(page["more"] == more && page["messages"][0]["partition"].is_u64(), "{page}");
        bodies.extend(column(&page, "body"));
        cursor = page["cursor"].as_str().context("no cursor")?.to_owned();
    }
    bodies.sort();
    ensure!(bodies.concat() == "0123456", "{bodies:?}");
    api.call("POST /queues/wide/messages?key=k", "new").await?;
    let since = api.call(&format!("GET /queues/wide/messages?cursor={cursor}"), "").await?;
    ensure!(column(&since, "body") == ["new"], "{since}");
    api.refused("GET /queues/wide/messages?from_offset=1", 400, "INVALID_POSITION").await
}

async fn check_logins(cluster: &Cluster, admin: &Api) -> Result<()> {
    let mut ann = Api::anonymous(cluster, 2)?;
    ann.refused("GET /queues", 401, "CREDENTIALS_MISSING").await?;
    ensure!(ann.call("GET /openapi.json", "").await?["openapi"] == "3.1.0");
    admin.call("POST /namespaces", r#"{"name": "a shop"}"#).await?;
    admin.call("POST /users", r#"{"name": "ann"}"#).await?;
    admin.call("PUT /users/ann/permissions/a%20shop", r#"{"permission": {"configure": ["q"]}}"#).await?;
    let token = admin.call("POST /users/ann/tokens", r#"{"name": "t"}"#).await?;
    ann.caller.authorization = Some(bearer(token["secret"].as_str().context("no secret")?));
    ann.call("POST /queues?namespace=a+shop", r#"{"name": "q"}"#).await?;
    admin.refused("GET /queues/q", 404, "QUEUE_NOT_FOUND").await?;
    for denied in ["POST /queues/q/messages", "GET /queues/q/messages", "POST /queues/q/groups/g/receive"] {
        ann.with("skein-namespace", "a%20shop").refused(denied, 403, "ACCESS_DENIED").await?;
    }
    ann.refused("POST /queues/q/redrive?namespace=a+shop", 403, "ACCESS_DENIED").await?;
    ann.refused("GET /users", 403, "ACCESS_DENIED").await?;
    admin.with("skein-cluster-id", "other").refused("GET /whoami", 400, "WRONG_CLUSTER").await?;

    let security = cluster.security().context("the cluster is secure")?;
    ann.caller = Caller {
        tls: Some(security.connector(Some(&security.client_identity("ann")?))?),
        authorization: None,
    };
    let whoami = ann.call("GET /whoami", "").await?;
    ensure!(whoami["user"]["name"] == "ann" && whoami["method"] == "certificate", "{whoami}");
    let purge = "POST /queues/q/purge?namespace=a+shop";
    ann.with("origin", "https://other.test").refused(purge, 403, "CROSS_SITE").await?;
    ann.with("host", "other.test").refused(purge, 403, "HOST_NOT_ALLOWED").await
}

#[tokio::test]
async fn calls_through_a_follower_outlast_their_leader() {
    scenario::run_with(&Setup::patient().secured(), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        Api::admin(cluster, 1)?.call("POST /queues", r#"{"name": "birds"}"#).await?;
        let (leader, api) =
            (cluster.leader_of("birds").await?, Api::admin(cluster, cluster.follower_of("birds").await?)?);
        let publish_after_kill = async {
            // The poll creates the group when it has reached the leader.
            wait::until("the poll", WAIT, async || api.call("GET /queues/birds/groups/g", "").await).await?;
            cluster.kill(leader)?;
            api.call("POST /queues/birds/messages?producer_id=7&sequence=1", "two geese").await
        };
        let poll = api.call("POST /queues/birds/groups/g/receive", r#"{"wait_ms": 20000}"#);
        let (received, _) = tokio::try_join!(poll, publish_after_kill)?;
        ensure!(column(&received, "body") == ["two geese"], "{received}");
        ensure!(api.bodies("birds").await? == ["two geese"]);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn an_open_node_serves_the_api_only_when_it_is_told_to() {
    let setup = Setup { node_count: 1, variables: Vec::new(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let api = Api::anonymous(cluster, 1)?;
        api.refused("GET /queues", 403, "API_OFF").await?;
        let (status, text) = cluster.get(1, "/").await?;
        ensure!(status == 404 && text.contains("`api = true` under [http]"), "{text}");

        cluster.kill(1)?;
        cluster.set_section(1, "http", Some("api = true\nhosts = [\"proxy.test\"]\n"))?;
        cluster.restart(1)?;
        cluster.wait_ready().await?;
        api.with("host", "proxy.test").call("POST /queues", r#"{"name": "q"}"#).await?;
        let large = "x".repeat(100_000);
        api.call("POST /queues/q/messages", &large).await?;
        ensure!(api.bodies("q").await? == [large]);
        let (status, page) = cluster.get(1, "/").await?;
        ensure!(status == 200 && page.contains("frame-ancestors 'none'") && page.contains("<html"), "{page}");
        Ok(())
    })
    .await;
}
