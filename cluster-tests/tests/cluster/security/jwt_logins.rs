//! Tests which JWTs log in as whom: on every protocol, through an upgrade, and in definitions and backups.

use std::{env, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use skein_client::{NewUser, Reason, Role};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    fixture,
    http::Caller,
    kafka::{self, messages::SaslHandshakeRequest},
    process::command_line_binary,
    security::{ADMIN, Security, basic, bearer, write_file},
    wait,
};
use tokio::{process::Command, task::JoinSet, time::timeout};
use tonic::codegen::http::Request;

const LIMIT: Duration = Duration::from_secs(20);
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
const ACCOUNT: &str = "system:serviceaccount:shop:mailer";

/// Signs JWTs as Kubernetes does for its service accounts.
struct Issuer(Ed25519KeyPair);

impl Issuer {
    fn new(seed: u8) -> Result<Self> {
        Ok(Self(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).ok().context("a key")?))
    }

    fn jwk(&self) -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(self.0.public_key())})
    }

    /// Writes the key set, and returns the lines of `[auth.jwt]`.
    fn publish(&self, keys: &Path) -> Result<String> {
        write_file(keys, &json!({"keys": [self.jwk()]}).to_string())?;
        Ok(format!("issuer = {ISSUER:?}\naudience = \"skein\"\nkeys = {keys:?}\n"))
    }

    fn sign(&self, subject: &str) -> String {
        let claims = json!({
            "iss": ISSUER, "aud": [ISSUER, "skein"], "sub": subject, "exp": u32::MAX, "nbf": 0,
            "kubernetes.io": {"namespace": "shop"},
        });
        let encode = |part: Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let message = format!("{}.{}", encode(json!({"alg": "EdDSA"})), encode(claims));
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(self.0.sign(message.as_bytes())))
    }
}

/// Returns whom a JWT logs in as, by gRPC.
async fn user_of(cluster: &Cluster, jwt: &str) -> Result<String> {
    let client = cluster.client_builder().token(jwt).connect().await?;
    Ok(client.who_am_i().await?.user.context("it is anonymous")?.name)
}

/// Runs a line of the shell as an administrator, in `dir`.
async fn shell(cluster: &Cluster, dir: &Path, line: &str) -> Result<String> {
    let program = command_line_binary()?;
    let path = format!("{}:{}", program.parent().context("it has a directory")?.display(), env::var("PATH")?);
    let mut command = Command::new("sh");
    command.args(["-ec", line]).current_dir(dir).env("PATH", path);
    command.env("SKEIN_SERVERS", cluster.addresses().join(","));
    let output =
        command.envs(cluster.security().into_iter().flat_map(Security::admin_variables)).output().await?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Checks that a JWT is refused, and runs the command that the error message suggests.
async fn follow_advice(cluster: &Cluster, jwt: &str) -> Result<()> {
    let refusal = format!("{:#}", user_of(cluster, jwt).await.err().context("the JWT was accepted")?);
    let advice = refusal.split('`').nth(1).with_context(|| format!("no advice in: {refusal}"))?;
    shell(cluster, cluster.dir(), advice).await.map(drop)
}

#[tokio::test]
async fn service_accounts_log_in_on_every_protocol_and_admin_is_no_subject() -> Result<()> {
    let (dir, issuer) = (tempfile::tempdir()?, Issuer::new(1)?);
    let keys = dir.path().join("keys.json");
    let mut setup = Setup { shards: 1, ..Setup::patient() }.secured();
    setup.settings += &format!("[auth.jwt]\n{}", issuer.publish(&keys)?);
    let cluster = Cluster::start_with(&setup).await?;
    let admin = cluster.admin_client().await?;
    admin.create_user(NewUser::new("ops").password("local").role(Role::Admin)).await?;
    for (subject, user) in
        [(ADMIN, ADMIN), ("ops", "ops"), (ACCOUNT, "shop.mailer"), ("-a|it's:$x", "-a|it's.$x")]
    {
        follow_advice(&cluster, &issuer.sign(subject)).await.context(subject)?;
        ensure!(user_of(&cluster, &issuer.sign(subject)).await? == user);
    }

    let (jwt, security) = (issuer.sign(ACCOUNT), cluster.security().context("it is secure")?);
    shell(&cluster, dir.path(), "skein permission set shop.mailer --consume '*'").await?;
    let mut tunnels = JoinSet::new();
    let tunnel = amqp::tls_tunnel(security.connector(None)?, cluster.amqp_address(1)?, &mut tunnels).await?;
    amqp::connect_to(&format!("amqp://any:{jwt}@{tunnel}/%2f")).await?;
    kafka::connect(&cluster, 2).await?.log_in("$token", &jwt).await?;
    let mut open = kafka::connect(&cluster, 3).await?;
    open.call(1, &SaslHandshakeRequest::default().with_mechanism(kafka::text("OAUTHBEARER"))).await?;
    open.authenticate(format!("n,a={ACCOUNT},\x01auth=Bearer {jwt}\x01\x01")).await?;
    let account = Caller { authorization: Some(bearer(&jwt)), ..cluster.http_caller()? };
    let (_, answer) = account.get(cluster.http_address(1)?, "/api/v1/users/shop.mailer/jwt-subjects").await?;
    ensure!(answer.contains(ACCOUNT), "{answer}");

    let taken = admin.set_jwt_subjects("ops", &[ACCOUNT]).await.err().context("two users have it")?;
    ensure!(taken.to_string().contains("\"shop.mailer\" has the JWT subject"), "{taken}");
    let by_http = Caller { authorization: Some(basic(ADMIN, security.admin_password())), ..account };
    let url = format!("http://{}/api/v1/users/shop.mailer/jwt-subjects", cluster.http_address(2)?);
    let request = Request::put(url).header("content-type", "application/json");
    let (status, answer) = by_http.send(request, r#"{"subjects": []}"#.into()).await?;
    ensure!(status == 200, "{answer}");
    ensure!(timeout(LIMIT, open.receive_frame()).await?.is_err(), "the connection is still open");

    let (next, short) = (Issuer::new(2)?, URL_SAFE_NO_PAD.encode([1; 31]));
    let odd = json!({"kty": "EC", "crv": "P-256", "x": short, "y": short});
    write_file(&keys, &json!({"keys": [odd, next.jwk()]}).to_string())?;
    wait::until("all nodes to report the odd key", LIMIT, async || {
        let warnings = admin.security().await?.warnings;
        ensure!(
            warnings.iter().filter(|it| it.text.contains("key 1 is malformed")).count() == 3,
            "{warnings:?}"
        );
        Ok(())
    })
    .await?;
    ensure!(cluster.metric(1, "skein_jwt_key_set_faulty").await? == 1);
    ensure!(user_of(&cluster, &next.sign("ops")).await? == "ops");
    ensure!(user_of(&cluster, &issuer.sign("ops")).await.is_err(), "the withdrawn key is valid");
    Ok(())
}

#[tokio::test]
async fn jwt_logins_last_through_an_upgrade_a_restore_and_definitions() -> Result<()> {
    let (dir, issuer) = (tempfile::tempdir()?, Issuer::new(1)?);
    let section = issuer.publish(&dir.path().join("keys.json"))?;
    let mut cluster = fixture::open_held(&fixture::directory().join("level-6")).await?;
    cluster.set_section(1, "auth.jwt", Some(&section))?;
    cluster.kill(1)?;
    cluster.heal().await?;
    let client = cluster.admin_client().await?;
    client.create_user(NewUser::new(ADMIN).password("local").role(Role::Admin)).await?;
    follow_advice(&cluster, &issuer.sign("service")).await?;
    let held = client.set_jwt_subjects("service", &[ACCOUNT]).await.err().context("it was set")?;
    ensure!(held.reason() == Reason::FeatureLevelTooLow, "{held}");
    // Two of these are in the fixture: one with a password, and one with a role too.
    let check = async |cluster: &Cluster| {
        for user in ["service", "billing", "on call"] {
            ensure!(user_of(cluster, &issuer.sign(user)).await? == user);
        }
        ensure!(user_of(cluster, &issuer.sign(ADMIN)).await.is_err(), "a JWT is the administrator");
        anyhow::Ok(())
    };
    check(&cluster).await.context("while the level is held")?;
    client.raise_feature_level().await?;
    check(&cluster).await.context("after the raise")?;
    let status = shell(&cluster, dir.path(), "skein cluster status 2>&1").await?;
    ensure!(status.contains("1 of the users with a role"), "{status}");

    let mark = format!("skein user jwt add 'on call' 'on call'; skein user jwt add billing {ACCOUNT}");
    shell(&cluster, dir.path(), &mark).await?;
    ensure!(client.security().await?.warnings.is_empty());
    shell(&cluster, dir.path(), "skein backup all.skein; skein definitions export > all.json").await?;
    let settings = format!("[auth.jwt]\n{section}");
    for load in ["skein restore all.skein", "skein definitions apply all.json"] {
        let setup = Setup { node_count: 1, shards: 1, settings: settings.clone(), ..Setup::default() };
        let copy = Cluster::start_with(&setup).await?;
        shell(&copy, dir.path(), load).await?;
        check(&copy).await.context(load)?;
        ensure!(user_of(&copy, &issuer.sign(ACCOUNT)).await? == "billing");
    }
    Ok(())
}
