//! Tests logins while passwords are rotated, tokens expire, users are imported, and stale clients keep trying.

use std::{num::NonZeroU32, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::future;
use ring::{digest, pbkdf2};
use serde_json::{Value, json};
use skein_client::{Client, Reason};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    http::Caller,
    jwt::{self, AUDIENCE, Issuer},
    kafka::{
        self, ResponseError,
        messages::{
            AlterUserScramCredentialsRequest, MetadataRequest, SaslHandshakeRequest,
            alter_user_scram_credentials_request::ScramCredentialUpsertion,
            metadata_request::MetadataRequestTopic,
        },
        text,
    },
    process::command_line_binary,
    security::{ADMIN, all_in, basic},
    wait,
};
use skein_proto::names::DEFAULT_NAMESPACE;
use tokio::{process::Command, task::JoinSet};
use tonic::codegen::http::Request;

const LIMIT: Duration = Duration::from_secs(30);
const TOPIC: &str = "orders";

/// A secure cluster with the user `app`, and the topic.
struct Site {
    cluster: Cluster,
    admin: Client,
    tunnels: JoinSet<()>,
}

/// The open connections of `app` to one node.
struct Open {
    amqp: lapin::Connection,
    kafka: kafka::Connection,
}

impl Site {
    async fn start(node_count: u64, settings: String) -> Result<Self> {
        let setup = Setup { node_count, shards: 1, settings, ..Setup::default() }.secured();
        let cluster = Cluster::start_with(&setup).await?;
        cluster.create_user("app", "first", &[all_in(DEFAULT_NAMESPACE)]).await?;
        let site = Self { admin: cluster.admin_client().await?, cluster, tunnels: JoinSet::new() };
        ensure!(site.kafka(1, "app", "first").await?.create_topic(TOPIC, 1, &[]).await?.error_code == 0);
        Ok(site)
    }

    fn admin_password(&self) -> &str {
        self.cluster.security().expect("the cluster is secure").admin_password()
    }

    async fn kafka(&self, node_id: u64, user: &str, password: &str) -> Result<kafka::Connection> {
        let mut connection = kafka::connect(&self.cluster, node_id).await?;
        connection.log_in(user, password).await.map(|()| connection)
    }

    async fn amqp_address(&mut self, node_id: u64) -> Result<String> {
        let connector = self.cluster.security().context("it is secure")?.connector(None)?;
        let tunnel = amqp::tls_tunnel(connector, self.cluster.amqp_address(node_id)?, &mut self.tunnels);
        Ok(tunnel.await?.to_string())
    }

    async fn open_on_all_nodes(&mut self, password: &str) -> Result<Vec<Open>> {
        let mut all = Vec::new();
        for node_id in self.cluster.node_ids() {
            let url = format!("amqp://app:{password}@{}/%2f", self.amqp_address(node_id).await?);
            all.push(Open {
                amqp: amqp::connect_to(&url).await?,
                kafka: self.kafka(node_id, "app", password).await?,
            });
        }
        Ok(all)
    }

    /// Makes a request of the management API, such as `PUT users/app`, and returns its status and its body.
    async fn api_as(&self, user: &str, password: &str, line: &str, body: Value) -> Result<(u16, String)> {
        let caller = Caller { authorization: Some(basic(user, password)), ..self.cluster.http_caller()? };
        let (method, path) = line.split_once(' ').context("a method and a path")?;
        let uri = format!("http://{}/api/{path}", self.cluster.http_address(1)?);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (status, answer) = caller.send(Request::builder().method(method).uri(uri), body.into()).await?;
        Ok((status, answer.split_once("\r\n\r\n").context("no body")?.1.to_owned()))
    }

    async fn api(&self, line: &str, body: Value, expected: u16) -> Result<String> {
        let (status, answer) = self.api_as(ADMIN, self.admin_password(), line, body).await?;
        ensure!(status == expected, "{line}: {status} {answer}");
        Ok(answer)
    }

    async fn logs_in(&self, user: &str, password: &str) -> Result<bool> {
        let (status, answer) = self.api_as(user, password, "GET whoami", Value::Null).await?;
        ensure!([200, 401].contains(&status), "{status} {answer}");
        Ok(status == 200)
    }

    /// Sets the credential of `app` for SCRAM-SHA-256, as `kafka-configs` does. Returns the error code.
    async fn set_scram_credential(&self, password: &str) -> Result<i16> {
        let (mut salted, iterations) = (vec![0; 32], NonZeroU32::try_from(4_096)?);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, b"salt", password.as_bytes(), &mut salted);
        let new = ScramCredentialUpsertion::default().with_name(text("app")).with_mechanism(1);
        let new = new.with_iterations(4_096).with_salt("salt".into()).with_salted_password(salted.into());
        let request = AlterUserScramCredentialsRequest::default().with_upsertions(vec![new]);
        Ok(self.kafka(1, ADMIN, self.admin_password()).await?.call(0, &request).await?.results[0].error_code)
    }

    /// Runs `skein user set-password app`, and returns the new password.
    async fn set_password(&self, options: &[&str]) -> Result<String> {
        let mut command = Command::new(command_line_binary()?);
        command.args(["user", "set-password", "app", "--generate"]).args(options);
        command.env("SKEIN_SERVERS", self.cluster.addresses().join(","));
        let output =
            command.envs(self.cluster.security().context("it is secure")?.admin_variables()).output().await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }
}

impl Open {
    /// Returns how many of the two protocols are served.
    async fn served_count(&mut self) -> usize {
        let declare = async {
            let channel = self.amqp.create_channel().await?;
            let options = lapin::options::QueueDeclareOptions::durable();
            channel.queue_declare("work".into(), options, Default::default()).await
        };
        usize::from(declare.await.is_ok())
            + usize::from(describe(&mut self.kafka).await.is_ok_and(|code| code == 0))
    }
}

/// Returns the error code of the topic in Metadata.
async fn describe(connection: &mut kafka::Connection) -> Result<i16> {
    let topics = vec![MetadataRequestTopic::default().with_name(Some(kafka::topic(TOPIC)))];
    Ok(connection.call(12, &MetadataRequest::default().with_topics(Some(topics))).await?.topics[0].error_code)
}

fn hash(salt: &str, password: &str) -> String {
    let digest = digest::digest(&digest::SHA256, format!("{salt}{password}").as_bytes());
    STANDARD.encode([salt.as_bytes(), digest.as_ref()].concat())
}

#[tokio::test]
async fn a_rotated_password_affects_only_new_logins_until_skein_sets_one() -> Result<()> {
    let mut site = Site::start(3, String::new()).await?;
    let (mut open, mut old) = (site.open_on_all_nodes("first").await?, "first".to_owned());
    for way in ["hash", "same hash", "same password", "password", "kafka", "flag"] {
        let mut new = if way.starts_with("same") { old.clone() } else { format!("by-{way}") };
        match way {
            "hash" | "same hash" => {
                site.api("PUT users/app", json!({"password_hash": hash(&way[..4], &new), "tags": ""}), 204)
                    .await?;
            }
            "kafka" => ensure!(site.set_scram_credential(&new).await? == 0),
            "flag" => new = site.set_password(&["--keep-connections"]).await?,
            _ => drop(site.api("PUT users/app", json!({"password": new, "tags": ""}), 204).await?),
        }
        ensure!(site.logs_in("app", &old).await? == (old == new), "{way}: the old password");
        open.extend(site.open_on_all_nodes(&new).await.context(way)?);
        for each in &mut open {
            ensure!(each.served_count().await == 2, "{way}: a connection has ended");
        }
        old = new;
    }
    kafka::connect(&site.cluster, 2).await?.log_in_by_scram("app", &old).await?;

    let new = site.set_password(&[]).await?;
    for each in &mut open {
        wait::until("the connections to end", LIMIT, async || {
            ensure!(each.served_count().await == 0, "one is served");
            Ok(())
        })
        .await?;
    }
    // As in RabbitMQ, a user that is written without a password has none.
    let mut open = site.open_on_all_nodes(&new).await?;
    site.api("PUT users/app", json!({"tags": ""}), 204).await?;
    ensure!(!site.logs_in("app", &new).await? && open[1].served_count().await == 2);
    ensure!(kafka::connect(&site.cluster, 2).await?.log_in_by_scram("app", &new).await.is_err());
    // Logins with an earlier password do not gain a role.
    site.api("PUT users/app", json!({"password_hash": hash("salt", "last"), "tags": "monitoring"}), 204)
        .await?;
    ensure!(open[1].served_count().await == 0 && site.logs_in("app", "last").await?);
    Ok(())
}

#[tokio::test]
async fn a_user_is_written_whole_or_refused_and_has_no_empty_password() -> Result<()> {
    let site = Site::start(1, String::new()).await?;
    let blank = json!({"name": "blank", "password_hash": hash("salt", ""), "tags": "administrator"});
    site.api("POST definitions", json!({"users": [blank]}), 204).await?;
    ensure!(!site.logs_in("blank", "").await? && !site.admin.get_user("blank").await?.has_password);
    ensure!(site.set_scram_credential("").await? == ResponseError::InvalidRequest.code());

    let limited = |limits| json!({"password": "secret", "tags": "", "limits": limits});
    for unenforced in [json!({"max-channels": 1}), json!({"max-connections": 0}), json!(1)] {
        site.api("PUT users/one", limited(unenforced), 400).await?;
        site.api("GET users/one", Value::Null, 404).await?;
    }
    site.api("PUT users/one", limited(json!({"max-connections": 1})), 201).await?;
    let _first = site.kafka(1, "one", "secret").await?;
    ensure!(site.kafka(1, "one", "secret").await.is_err(), "the limit has no effect");

    let exported: Value = serde_json::from_str(&site.api("GET definitions", Value::Null, 200).await?)?;
    let redacted = exported["users"][1]["password_hash"].as_str().context("app has a hash")?;
    ensure!(STANDARD.decode(redacted).is_err(), "RabbitMQ would take {redacted:?} for a hash");
    site.api("POST definitions", exported.clone(), 204).await?;
    ensure!(site.logs_in("app", "first").await?);
    site.admin.delete_user("app").await?;
    site.admin.set_password("one", None).await?;
    let refusal = site.api("POST definitions", exported, 400).await?;
    ensure!(serde_json::from_str::<Value>(&refusal)?["users"] == json!(["app", "one"]), "{refusal}");
    site.api("PUT users/app", json!({"password_hash": "redacted", "tags": ""}), 400).await?;
    site.api("GET users/app", Value::Null, 404).await.map(drop)
}

#[tokio::test]
async fn the_only_administrator_keeps_all_of_a_password_that_cannot_be_removed() -> Result<()> {
    let site = Site::start(1, String::new()).await?;
    site.api("PUT users/admin", json!({"tags": "administrator"}), 400).await?;
    kafka::connect(&site.cluster, 1).await?.log_in_by_scram(ADMIN, site.admin_password()).await
}

#[tokio::test]
async fn stale_clients_lock_nobody_out_and_a_throttled_client_is_told_to_retry() -> Result<()> {
    let mut site = Site::start(1, String::new()).await?;
    site.cluster.create_user("new", "secret", &[all_in(DEFAULT_NAMESPACE)]).await?;
    let address = site.amqp_address(1).await?;
    let connect = async |login: String| amqp::connect_to(&format!("amqp://{login}@{address}/%2f")).await;
    for first in (0..40).step_by(8) {
        let stale =
            future::join_all((first..first + 8).map(|number| connect(format!("gone-{number}:secret"))));
        ensure!(stale.await.iter().all(Result::is_err));
    }
    connect("new:secret".to_owned()).await?;

    let mut guess_count = 0;
    wait::until("the throttle", 2 * LIMIT, async || {
        for _ in 0..10 {
            guess_count += 1;
            site.api_as("app", &guess_count.to_string(), "GET whoami", Value::Null).await?;
        }
        let (status, answer) = site.api_as("app", "first", "GET whoami", Value::Null).await?;
        ensure!(status == 503 && answer.contains("try again in"), "{status} {answer}");
        // Clients would take a refusal before `connection.tune` for a wrong password.
        let refusal = format!("{:#}", connect("app:first".to_owned()).await.err().context("it is admitted")?);
        ensure!(refusal.contains("CONNECTION_FORCED") && refusal.contains("try again in"), "{refusal}");
        Ok(())
    })
    .await?;
    connect("new:secret".to_owned()).await?;
    // The library waits until the throttle ends.
    let client = site.cluster.client_builder().password("app", "first").connect().await?;
    client.who_am_i().await?;
    let wrong = site.cluster.client_builder().password("new", "wrong").connect().await;
    ensure!(format!("{:?}", wrong.err()).contains(&format!("{:?}", Reason::CredentialsInvalid)));
    Ok(())
}

#[tokio::test]
async fn a_kafka_client_renews_its_token_and_a_lapsed_one_is_no_missing_permission() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let keys = dir.path().join("keys.json");
    let issuer = Issuer::publish(&keys)?;
    let site = Site::start(1, jwt::section(&keys)).await?;
    site.cluster.create_user("other", "", &[all_in(DEFAULT_NAMESPACE)]).await?;
    let connect = async || kafka::connect(&site.cluster, 1).await;
    // With the leeway, these last for 3 s.
    let brief = || issuer.sign("app", AUDIENCE, -7);

    let (mut renewing, mut lapsing) = (connect().await?, connect().await?);
    ensure!((1..=1_500).contains(&renewing.log_in_by_token(&brief()).await?));
    // Requests that were sent before the renewal are answered before it.
    renewing.send(12, &MetadataRequest::default()).await?;
    renewing.send(1, &SaslHandshakeRequest::default().with_mechanism(text("OAUTHBEARER"))).await?;
    renewing.receive::<MetadataRequest>(12).await?;
    ensure!(renewing.receive::<SaslHandshakeRequest>(1).await?.error_code == 0);
    renewing.authenticate(format!("n,,\u{1}auth=Bearer {}\u{1}\u{1}", brief())).await?;
    let lifetime_ms = renewing.log_in_by_token(&issuer.sign("app", AUDIENCE, 600)).await?;
    ensure!((570_000..=600_000).contains(&lifetime_ms), "{lifetime_ms}");

    let mut producing = connect().await?;
    lapsing.log_in_by_token(&brief()).await?;
    producing.log_in_by_token(&brief()).await?;
    let describing = async {
        while let Ok(code) = describe(&mut lapsing).await {
            ensure!(code == 0, "Metadata was answered with {code}");
        }
        Ok(())
    };
    let publishing = async {
        let batch = kafka::batch(&[kafka::record(None, Some(b"paid"))], None)?;
        while let Ok(answer) = producing.produce(TOPIC, 0, batch.clone()).await {
            ensure!(answer.error_code == 0, "Produce was answered with {}", answer.error_code);
        }
        Ok(())
    };
    tokio::time::timeout(LIMIT, future::try_join(describing, publishing)).await??;
    ensure!(describe(&mut renewing).await? == 0);

    let refusal = renewing.log_in_by_token(&issuer.sign("other", AUDIENCE, 600)).await.err();
    ensure!(refusal.is_some_and(|refusal| refusal.to_string().contains("another user's")));
    ensure!(describe(&mut renewing).await.is_err());
    let moved = site.kafka(1, "app", "first").await?.log_in("app:shop", "first").await.err();
    ensure!(moved.is_some_and(|refusal| refusal.to_string().contains("namespace")));
    Ok(())
}
