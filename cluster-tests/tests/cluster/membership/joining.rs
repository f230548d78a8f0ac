//! Tests what a join token allows, which nodes get the CA's key, and the names in a new node's certificate.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use skein_client::{Client, JoinTokenOptions, NodeId};
use skein_cluster_tests::{
    cluster::{Cluster, HOLD_LEVEL, Setup, membership::Invitation},
    pki::{Identity, Profile},
    process::command_line_binary,
    scenario,
    security::{ADMIN, Security},
    wait,
};
use skein_proto::{
    broker::{
        EnrollNodeRequest, EnrollNodeResponse, JoinNodeRequest, Reason, WhoAmIRequest,
        access_client::AccessClient, cluster_client::ClusterClient, enrollment_client::EnrollmentClient,
    },
    features::FeatureLevel,
    peer::{HelloRequest, peer_client::PeerClient},
};
use tokio::process::Command;
use tonic::{Code, Status};

use crate::callers::{reason, refused};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(150);

/// Timeout for one step of a test.
const STEP_LIMIT: Duration = Duration::from_secs(40);

const MINUTE_MS: i64 = 60_000;

/// The name that the certificates of `deploy/kubernetes-cert-manager` share, and names that an operator may add to all.
const SERVICE: &str = "skein.skein.svc";
const WILDCARD: &str = "*.queue.example";
const BALANCER_IP: &str = "192.0.2.7";

fn secure(node_count: u64) -> Setup {
    Setup { node_count, shards: 1, ..Setup::secure() }
}

fn security(cluster: &Cluster) -> Result<&Security> {
    cluster.security().context("the cluster is open")
}

/// A key, and the request that a node with that key would send.
struct Applicant {
    key: KeyPair,
    request: EnrollNodeRequest,
}

impl Applicant {
    fn new(token: &str, params: &CertificateParams) -> Result<Self> {
        let key = KeyPair::generate()?;
        let signing_request = params.serialize_request(&key)?.der().to_vec().into();
        Ok(Self {
            key,
            request: EnrollNodeRequest { join_token: token.to_owned(), signing_request, hosts: Vec::new() },
        })
    }

    fn plain(token: &str) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "directory mine");
        Self::new(token, &params)
    }

    /// Calls a member until it answers or refuses for good.
    async fn enroll(&self, cluster: &Cluster, member: u64) -> Result<Result<EnrollNodeResponse, Status>> {
        wait::until("an answer to an enrollment", STEP_LIMIT, async || {
            match EnrollmentClient::new(cluster.channel(member)?).enroll_node(self.request.clone()).await {
                Err(status) if matches!(status.code(), Code::Unavailable | Code::Cancelled) => {
                    Err(status.into())
                }
                answer => Ok(answer.map(tonic::Response::into_inner)),
            }
        })
        .await
    }
}

/// Runs the command line as the administrator. Returns its stdout and its stderr.
async fn skein(cluster: &Cluster, arguments: &str) -> Result<(String, String)> {
    let servers = cluster.running().into_iter().map(|node_id| Ok(cluster.grpc_address(node_id)?.to_string()));
    let mut command = Command::new(command_line_binary()?);
    command.env("SKEIN_SERVERS", servers.collect::<Result<Vec<_>>>()?.join(","));
    let output =
        command.envs(security(cluster)?.admin_variables()).args(arguments.split(' ')).output().await?;
    let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success(), "skein {arguments}: {stderr}");
    Ok((stdout, stderr))
}

/// Runs a command that makes a token. Returns the invitation, and the command's notes.
async fn invite(cluster: &Cluster, command: &str) -> Result<(Invitation, String)> {
    let (printed, notes) = skein(cluster, &format!("cluster {command} --json")).await?;
    let printed: Value = serde_json::from_str(&printed)?;
    let (node_id, token) =
        printed["node_id"].as_u64().zip(printed["join_token"].as_str()).context("no token")?;
    Ok((Invitation { node_id, token: token.to_owned() }, notes))
}

async fn status(cluster: &Cluster) -> Result<Value> {
    Ok(serde_json::from_str(&skein(cluster, "cluster status --json").await?.0)?)
}

/// Waits until the text of the status has all these parts.
async fn wait_status(cluster: &Cluster, parts: &[&str]) -> Result<()> {
    wait::until("the status", STEP_LIMIT, async || {
        let (text, _) = skein(cluster, "cluster status").await?;
        ensure!(parts.iter().all(|part| text.contains(part)), "{text}");
        Ok(())
    })
    .await
}

async fn check_refused(cluster: &mut Cluster, node_id: u64, why: &str) -> Result<()> {
    let ended = cluster.wait_ended(node_id, STEP_LIMIT).await?;
    let log = cluster.log_text(node_id)?;
    ensure!(!ended.success() && log.contains(why), "it ended with {ended}: {log}");
    Ok(())
}

/// Calls `JoinNode` from a directory, with the addresses of node 1.
async fn join_refusal(cluster: &Cluster, token: &str, directory: &str) -> Result<String> {
    let address = cluster.grpc_address(1)?.to_string();
    let request = JoinNodeRequest {
        join_token: token.to_owned(),
        directory: directory.to_owned(),
        grpc_address: address.clone(),
        http_address: address.clone(),
        client_address: address,
        feature_level: FeatureLevel::NEWEST.get(),
    };
    refused(ClusterClient::new(cluster.channel(1)?).join_node(request).await, Reason::TokenInvalid)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_enrolls_one_key_through_any_node_and_across_a_failover() {
    scenario::run_with(&secure(3), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let four = cluster.invite(None).await?;
        let applicants = (0..6).map(|_| Applicant::plain(&four.token)).collect::<Result<Vec<_>>>()?;
        let racing = applicants.iter().zip([1, 2, 3].into_iter().cycle());
        let answers = future::try_join_all(racing.map(|(one, member)| one.enroll(cluster, member))).await?;
        let (won, lost): (Vec<_>, Vec<_>) =
            applicants.iter().zip(answers).partition(|(_, answer)| answer.is_ok());
        let [(winner, Ok(answer))] = &won[..] else { anyhow::bail!("{} keys got a certificate", won.len()) };
        ensure!(!answer.certificate.is_empty() && answer.ca_key.is_empty(), "the CA's key was sent unasked");
        let is_refused = |status: &Status| reason(status) == Some(Reason::TokenInvalid);
        ensure!(lost.iter().all(|(_, answer)| answer.as_ref().is_err_and(is_refused)));
        wait_status(cluster, &["invitation of node 4: used ", " ago from 127.", "not joined yet"]).await?;
        ensure!(join_refusal(cluster, &four.token, "other").await?.contains("has been used by another"));

        let leader = cluster.topology(1).await?.shards[0].leader_node_id;
        cluster.kill(leader)?;
        for member in cluster.running() {
            let why = refused(lost[0].0.enroll(cluster, member).await?, Reason::TokenInvalid)?;
            ensure!(why.contains("skein cluster reinvite 4"), "{why}");
            winner.enroll(cluster, member).await?.context("the same key repeats its enrollment")?;
        }
        cluster.heal().await?;

        // The intended node finds its token used, and gets a new one that voids the other applicant's certificate.
        cluster.join(&four, "")?;
        check_refused(cluster, 4, "has been used by another node").await?;
        let (five, notes) = invite(cluster, "reinvite 4").await?;
        ensure!(five.node_id == 5 && notes.contains("the node gets the id 5"), "{notes}");
        refused(winner.enroll(cluster, 1).await?, Reason::TokenInvalid)?;
        cluster.join_where_was(4, &five)?;
        cluster.wait_settled(STEP_LIMIT).await?;
        let listed = &status(cluster).await?["invitations"];
        ensure!(
            listed[0]["node_id"] == 5 && listed[0]["state"] == "joined" && listed[1].is_null(),
            "{listed}"
        );
        ensure!(!cluster.data_dir(5)?.join("tls/ca.key").exists());
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_expires_for_a_new_node_and_not_for_one_that_has_joined() {
    scenario::run_with(&Setup { machines: true, ..secure(1) }, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        // The tokens are made in the past, so that the new node, which has the real time, accepts its certificate.
        cluster.machine(1)?.set_clock(-55 * MINUTE_MS)?;
        let (unused, used) = (cluster.invite(None).await?, cluster.invite(None).await?);
        let applicant = Applicant::plain(&used.token)?;
        cluster.machine(1)?.set_clock(0)?;
        let cert = applicant.enroll(cluster, 1).await??.certificate;
        let as_peer =
            cluster.channel_with(1, Some(&Identity { cert, key: applicant.key.serialize_pem() }))?;
        PeerClient::new(as_peer.clone()).hello(HelloRequest::default()).await?;
        wait_status(cluster, &["invitation of node 2: open; expires in ", "invitation of node 3: used"])
            .await?;

        cluster.machine(1)?.set_clock(6 * MINUTE_MS)?;
        wait_status(cluster, &["node 2: expired; get a new token with", "node 3: expired; used"]).await?;
        ensure!(refused(applicant.enroll(cluster, 1).await?, Reason::TokenInvalid)?.contains("has expired"));
        wait::until("the refusal of the certificate", STEP_LIMIT, async || {
            let answer = PeerClient::new(as_peer.clone()).hello(HelloRequest::default()).await;
            ensure!(
                answer.is_err_and(|status| status.code() == Code::PermissionDenied),
                "it is still a peer"
            );
            Ok(())
        })
        .await?;
        for token in [&unused.token, &used.token] {
            ensure!(join_refusal(cluster, token, "mine").await?.contains("has expired"));
        }
        cluster.admin_client().await?.remove_node(NodeId::new(used.node_id)).await?;
        cluster.join(&unused, "")?;
        check_refused(cluster, 2, "has expired; get a new one with skein cluster reinvite 2").await?;

        let (fresh, _) = invite(cluster, "reinvite 2").await?;
        ensure!(
            fresh.node_id == 2 && join_refusal(cluster, &unused.token, "mine").await?.contains("renewed")
        );
        cluster.start_with_token(2, &fresh.token)?;
        cluster.wait_settled(STEP_LIMIT).await?;
        let again =
            cluster.admin_client().await?.renew_invitation(NodeId::new(2), JoinTokenOptions::default()).await;
        ensure!(again.is_err_and(|error| error.to_string().contains("has joined, and needs no token")));

        cluster.kill(2)?;
        for node_id in [1, 2] {
            cluster.machine(node_id)?.set_clock(3 * 24 * 60 * MINUTE_MS)?;
        }
        cluster.start_with_token(2, &fresh.token)?;
        cluster.wait_settled(STEP_LIMIT).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_the_key_of_the_ca_only_on_request_and_any_holder_signs() {
    scenario::run_with(&secure(3), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        for node_id in [1, 2] {
            fs::remove_file(cluster.tls_files(node_id)?.ca_key)?;
        }
        wait_status(cluster, &["the CA's key is on node 3\n"]).await?;
        let (plain, notes) = invite(cluster, "replace 3").await?;
        ensure!(notes.contains("no node but 3") && notes.contains("reinvite 4 --with-ca-key"), "{notes}");
        let answer = Applicant::plain(&plain.token)?.enroll(cluster, 1).await??;
        ensure!(!answer.certificate.is_empty() && answer.ca_key.is_empty());

        // The token does not name the node that is replaced, and only that one can sign.
        let (five, _) = invite(cluster, "reinvite 4 --with-ca-key").await?;
        cluster.join(&five, "")?;
        cluster.wait_removed(3, STEP_LIMIT).await?;
        cluster.wait_settled(STEP_LIMIT).await?;
        wait_status(
            cluster,
            &["node 5: joined; used", "the CA's key was sent", "the CA's key is on node 5\n"],
        )
        .await?;
        let shown = status(cluster).await?;
        ensure!(shown["ca_key"] == json!({ "node_ids": [5], "unknown_node_ids": [] }), "{shown}");
        ensure!(shown["invitations"][0]["ca_key_sent"] == true, "{shown}");

        let (_, notes) = skein(cluster, "cluster remove 5").await?;
        ensure!(notes.contains("no node but 5 is known to have the CA's key"), "{notes}");
        cluster.wait_removed(5, STEP_LIMIT).await?;
        wait_status(cluster, &["node 5: removed; used", "no node has the CA's key: "]).await?;
        let (six, notes) = invite(cluster, "add").await?;
        ensure!(notes.contains("no node has the CA's key"), "{notes}");
        cluster.join(&six, "")?;
        check_refused(cluster, 6, "copy the CA's key to tls.ca_key of one member").await?;

        // Copying the key needs no restart, and the refusal has not used up the token.
        fs::write(cluster.tls_files(2)?.ca_key, security(cluster)?.authority().key_pem())?;
        cluster.start_with_token(6, &six.token)?;
        cluster.wait_settled(STEP_LIMIT).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_level_sends_no_key_and_its_tokens_get_their_terms_when_it_rises() -> Result<()> {
    let mut cluster = Cluster::prepare(&Setup { variables: vec![HOLD_LEVEL], ..secure(1) }.secured()).await?;
    // The first level has no users.
    cluster.set_section(1, "auth", None)?;
    cluster.heal().await?;
    let (admin, two) = (cluster.admin_client().await?, cluster.invite(None).await?);
    let answer = Applicant::plain(&two.token)?.enroll(&cluster, 1).await??;
    ensure!(!answer.certificate.is_empty() && answer.ca_key.is_empty(), "the CA's key was sent unasked");
    wait_status(&cluster, &["invitation of node 2: open; does not expire below feature level 7"]).await?;
    let with_key = JoinTokenOptions::default().with_ca_key(true);
    for ticket in
        [admin.invite_node(None, with_key).await, admin.renew_invitation(NodeId::new(2), with_key).await]
    {
        ensure!(ticket.is_err_and(|error| error.reason() == Reason::FeatureLevelTooLow));
    }

    admin.raise_feature_level().await?;
    wait_status(&cluster, &["invitation of node 2: open; expires in "]).await?;
    ensure!(Applicant::plain(&two.token)?.enroll(&cluster, 1).await??.ca_key.is_empty());
    refused(Applicant::plain(&two.token)?.enroll(&cluster, 1).await?, Reason::TokenInvalid).map(drop)
}

fn pod_name(node_id: u64) -> String {
    format!("skein-{node_id}.skein-nodes.skein.svc")
}

/// Starts a cluster whose CA records no names, with certificates like those that cert-manager issues.
async fn start_with_foreign_ca(node_count: u64) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(&secure(node_count)).await?;
    for node_id in cluster.node_ids() {
        let mut profile =
            Profile { common_name: format!("skein-{node_id}"), ..cluster.node_profile(node_id)? };
        profile.hosts.push(pod_name(node_id));
        profile.hosts.extend([SERVICE, WILDCARD, BALANCER_IP, "localhost", "127.0.0.1"].map(str::to_owned));
        cluster.tls_files(node_id)?.write(security(&cluster)?.authority(), &profile)?;
    }
    cluster.heal().await?;
    Ok(cluster)
}

/// Checks on every client port that a node's certificate is valid for the shared names and `own`, and for no founder's
/// name.
async fn check_names(cluster: &Cluster, node_id: u64, own: &str) -> Result<()> {
    let security = security(cluster)?;
    let (grpc, connector) = (cluster.grpc_address(node_id)?, security.connector(None)?);
    for address in [grpc, cluster.amqp_address(node_id)?, cluster.kafka_address(node_id)?] {
        for name in [SERVICE, "any.queue.example", BALANCER_IP, own] {
            connector.connect_as(name, address).await.with_context(|| format!("{name} at {address}"))?;
        }
        for name in [1, 2].map(pod_name) {
            let refusal =
                connector.connect_as(&name, address).await.err().with_context(|| format!("it is {name}"))?;
            ensure!(refusal.to_string().contains("not valid for name"), "{refusal}");
        }
    }
    let client = Client::builder().servers([grpc.to_string()]).only_given_servers(true);
    let client = client.tls(security.tls()?.server_name(SERVICE)).password(ADMIN, security.admin_password());
    client.connect().await?.who_am_i().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_gets_the_names_that_clients_use_under_a_foreign_ca() -> Result<()> {
    let mut cluster = start_with_foreign_ca(3).await?;
    cluster.kill(3)?;
    cluster.set_section(3, "kafka", Some("advertise = 'kafka-{node_id}.example:9092'"))?;
    let four = cluster.invite(Some(3)).await?;

    // A member's name is refused, and that does not use up the token.
    let mut applicant = Applicant::plain(&four.token)?;
    applicant.request.hosts.push(pod_name(1));
    let why = refused(applicant.enroll(&cluster, 2).await?, Reason::NodeConflict)?;
    ensure!(why.contains("is the host of node 1"), "{why}");

    cluster.join_where_was(3, &four)?;
    cluster.wait_settled(STEP_LIMIT).await?;
    cluster.wait_ready().await?;
    check_names(&cluster, 4, "kafka-4.example").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_second_node_gets_the_shared_names_of_the_first() -> Result<()> {
    let mut cluster = start_with_foreign_ca(1).await?;
    // One balancer for Kafka clients, with a port for each node.
    let kafka = "advertise = 'kafka.example:909{node_id}'";
    cluster.terminate(1).await?;
    cluster.set_section(1, "kafka", Some(kafka))?;
    cluster.heal().await?;
    let two = cluster.invite(None).await?;
    cluster.join(&two, &format!("[kafka]\n{kafka}"))?;
    cluster.wait_settled(STEP_LIMIT).await?;
    cluster.wait_ready().await?;
    check_names(&cluster, 2, "kafka.example").await?;

    // A signing request that names a user gets no certificate that logs in.
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, ADMIN);
    let applicant = Applicant::new(&cluster.invite(None).await?.token, &params)?;
    let cert = applicant.enroll(&cluster, 2).await??.certificate;
    let identity = Identity { cert, key: applicant.key.serialize_pem() };
    let caller =
        AccessClient::new(cluster.channel_with(1, Some(&identity))?).who_am_i(WhoAmIRequest {}).await;
    refused(caller, Reason::CredentialsMissing).map(drop)
}
