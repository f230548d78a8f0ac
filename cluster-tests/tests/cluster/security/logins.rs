//! Tests every way to log in, with generated stubs and at a node that is not the leader, and that no secret leaks.

use std::{path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    jwt::{self, Issuer},
    pki::{Authority, Profile},
    process::node_binary,
    scenario,
    security::{ADMIN, all_in, authorized, basic, bearer},
    wait,
};
use skein_proto::{
    REASON_TRAILER,
    broker::{
        CreateTokenRequest, DeleteUserRequest, Message, MessageBatch, Reason, RevokeTokenRequest,
        SendRequest, SetPasswordRequest, WhoAmIRequest, access_client::AccessClient,
        broker_client::BrokerClient,
    },
    names::DEFAULT_NAMESPACE,
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(120);

/// Within this time a token expires, a key set is read again, or a throttle begins or ends.
const CHANGE_LIMIT: Duration = Duration::from_secs(20);

const QUEUE: &str = "orders";
const PASSWORD: &str = "ann's first: pässword";
const NEW_PASSWORD: &str = "ann's second password";
const WRONG_PASSWORD: &str = "not ann's password";

type Header = MetadataValue<Ascii>;

/// Calls one node, and remembers every secret that it sends and every refusal that it gets.
struct Caller<'a> {
    cluster: &'a Cluster,
    node_id: u64,
    secrets: Vec<String>,
    refusals: String,
}

impl Caller<'_> {
    fn connect(&self) -> Result<Channel> {
        self.cluster.channel_with(self.node_id, None)
    }

    fn admin(&self) -> Result<AccessClient<Channel>> {
        Ok(AccessClient::new(self.cluster.admin_channel(self.node_id)?))
    }

    fn password(&mut self, user: &str, password: &str) -> Header {
        let header = basic(user, password);
        let encoded = String::from_utf8_lossy(header.as_bytes()).replace("Basic ", "");
        self.secrets.extend([password.to_owned(), encoded]);
        header
    }

    fn token(&mut self, token: &str) -> Header {
        // The last part of an API token, and of a JWT, is the secret.
        let separator = if token.starts_with("skein_") { '_' } else { '.' };
        self.secrets.extend(token.rsplit(separator).next().map(str::to_owned));
        bearer(token)
    }

    async fn create_token(&mut self, name: &str, ttl_ms: u64) -> Result<Header> {
        let request = CreateTokenRequest { user: "ann".to_owned(), name: name.to_owned(), ttl_ms };
        let secret = self.admin()?.create_token(request).await?.into_inner().secret;
        Ok(self.token(&secret))
    }

    /// Checks that the caller is this user, and that a publish gets through to the leader.
    async fn accepted(
        &self,
        channel: &Channel,
        header: Option<&Header>,
        user: &str,
        method: &str,
    ) -> Result<()> {
        let found = AccessClient::new(channel.clone()).who_am_i(request(WhoAmIRequest {}, header)).await?;
        let found = found.into_inner();
        ensure!(found.user.as_ref().is_some_and(|it| it.name == user) && found.method == method, "{found:?}");
        send(channel, header).await.with_context(|| format!("publishing with a {method}"))
    }

    async fn refusal(&mut self, channel: &Channel, header: Option<&Header>) -> Result<Status> {
        let Err(refusal) = send(channel, header).await else { bail!("the call was accepted") };
        self.refusals += &format!("{} {:?}\n", refusal.message(), refusal.metadata());
        Ok(refusal)
    }

    async fn refused(&mut self, channel: &Channel, header: Option<&Header>, words: &str) -> Result<()> {
        let refusal = self.refusal(channel, header).await?;
        let is_invalid =
            refusal.code() == tonic::Code::Unauthenticated && has(&refusal, Reason::CredentialsInvalid);
        ensure!(is_invalid && refusal.message().contains(words), "{refusal:?} instead of {words:?}");
        Ok(())
    }
}

fn request<T>(message: T, header: Option<&Header>) -> Request<T> {
    match header {
        Some(header) => authorized(message, header),
        None => Request::new(message),
    }
}

async fn send(channel: &Channel, header: Option<&Header>) -> Result<(), Status> {
    let batch = Some(MessageBatch { messages: vec![Message::default()] });
    let message = SendRequest { queue: QUEUE.to_owned(), batch, ..SendRequest::default() };
    BrokerClient::new(channel.clone()).send(request(message, header)).await.map(drop)
}

fn has(refusal: &Status, reason: Reason) -> bool {
    refusal.metadata().get(REASON_TRAILER).is_some_and(|found| found == reason.as_str_name())
}

#[tokio::test]
async fn passwords_tokens_jwts_and_certificates_log_in_and_no_secret_leaks() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let keys = dir.path().join("keys.json");
    let issuer = Issuer::publish(&keys)?;
    let variables = vec![("SKEIN_LOG", "info,skein_node=trace,openraft=trace")];
    let mut setup = Setup { shards: 1, variables, ..Setup::patient() }.secured();
    setup.settings += &jwt::section(&keys);
    scenario::run_with(&setup, LIMIT, async |scenario| {
        scenario.client().await?.create_queue(QUEUE, skein_client::QueueSettings::default()).await?;
        let cluster = &scenario.cluster;
        cluster.create_user("ann", PASSWORD, &[all_in(DEFAULT_NAMESPACE)]).await?;
        let node_id = cluster.follower_of(QUEUE).await?;
        let mut caller = Caller { cluster, node_id, secrets: Vec::new(), refusals: String::new() };
        caller.password(ADMIN, cluster.security().context("it is secure")?.admin_password());

        passwords(&mut caller).await.context("passwords")?;
        tokens(&mut caller).await.context("tokens")?;
        jwts(&mut caller, &issuer, &keys).await.context("JWTs")?;
        certificates(&mut caller).await.context("certificates")?;
        throttling(&mut caller).await.context("throttling")?;

        let Caller { secrets, refusals, .. } = caller;
        let join_token = cluster.invite(None).await?.token;
        nothing_leaks(&mut scenario.cluster, &secrets, &join_token, &refusals).await
    })
    .await;
    Ok(())
}

async fn passwords(caller: &mut Caller<'_>) -> Result<()> {
    let (channel, first) = (caller.connect()?, caller.password("ann", PASSWORD));
    ensure!(has(&caller.refusal(&channel, None).await?, Reason::CredentialsMissing));
    caller.accepted(&channel, Some(&first), "ann", "password").await?;
    for user in ["ann", "nobody"] {
        let wrong = caller.password(user, WRONG_PASSWORD);
        caller.refused(&channel, Some(&wrong), "the user name or the password is wrong").await?;
    }
    caller.refused(&channel, Some(&WRONG_PASSWORD.parse()?), "authorization header").await?;

    let change =
        SetPasswordRequest { user: "ann".to_owned(), password: NEW_PASSWORD.to_owned(), imported_hash: None };
    caller.admin()?.set_password(change).await?;
    caller.refused(&channel, Some(&first), "password is wrong").await?;
    let second = caller.password("ann", NEW_PASSWORD);
    caller.accepted(&channel, Some(&second), "ann", "password").await
}

async fn tokens(caller: &mut Caller<'_>) -> Result<()> {
    let (channel, token) = (caller.connect()?, caller.create_token("lasting", 0).await?);
    caller.accepted(&channel, Some(&token), "ann", "token").await?;
    caller.refused(&channel, Some(&format!("{}0", token.to_str()?).parse()?), "API token is wrong").await?;
    let revoke = RevokeTokenRequest { user: "ann".to_owned(), name: "lasting".to_owned() };
    caller.admin()?.revoke_token(revoke).await?;
    caller.refused(&channel, Some(&token), "revoked").await?;

    let brief = caller.create_token("brief", 200).await?;
    wait::until("the token to expire", CHANGE_LIMIT, async || {
        caller.refused(&channel, Some(&brief), "expired").await
    })
    .await
}

async fn jwts(caller: &mut Caller<'_>, issuer: &Issuer, keys: &Path) -> Result<()> {
    let (channel, jwt) = (caller.connect()?, caller.token(&issuer.sign("ann", "skein", 600)));
    caller.accepted(&channel, Some(&jwt), "ann", "jwt").await?;
    for (audience, valid_for_s, words) in [("other", 600, "audience"), ("skein", -600, "expired")] {
        let wrong = caller.token(&issuer.sign("ann", audience, valid_for_s));
        caller.refused(&channel, Some(&wrong), words).await?;
    }

    let next = caller.token(&Issuer::publish(keys)?.sign("ann", "skein", 600));
    wait::until("the new key", CHANGE_LIMIT, async || {
        caller.accepted(&channel, Some(&next), "ann", "jwt").await
    })
    .await?;
    caller.refused(&channel, Some(&jwt), "signature").await
}

async fn certificates(caller: &mut Caller<'_>) -> Result<()> {
    let (cluster, node_id) = (caller.cluster, caller.node_id);
    let authority = cluster.security().context("it is secure")?.authority();
    let connect =
        |by: &Authority, profile: Profile| cluster.channel_with(node_id, Some(&by.issue(&profile)?));
    cluster.create_user("bob", "", &[all_in(DEFAULT_NAMESPACE)]).await?;
    let channel = connect(authority, Profile::client("bob"))?;
    caller.accepted(&channel, None, "bob", "certificate").await?;
    let header = caller.password("ann", NEW_PASSWORD);
    caller.accepted(&channel, Some(&header), "ann", "password").await.context("the header comes first")?;

    let expired = connect(authority, Profile::client("bob").expired())?;
    caller.refusal(&expired, None).await.context("an expired certificate")?;
    let foreign = connect(&Authority::new("another CA")?, Profile::client("bob"))?;
    caller.refusal(&foreign, None).await.context("a certificate of another CA")?;

    caller.admin()?.delete_user(DeleteUserRequest { name: "bob".to_owned() }).await?;
    caller.refused(&channel, None, "does not exist").await
}

async fn throttling(caller: &mut Caller<'_>) -> Result<()> {
    let (right, token) = (caller.password("ann", NEW_PASSWORD), caller.create_token("spare", 0).await?);
    let (known, guesser) = (caller.connect()?, caller.connect()?);
    caller.accepted(&known, Some(&right), "ann", "password").await?;
    let stale = caller.password("ann", PASSWORD);
    for _ in 0..30 {
        caller
            .refused(&guesser, Some(&stale), "password is wrong")
            .await
            .context("a stale password counts once")?;
    }

    let mut guess_count = 0;
    wait::until("the throttle", 3 * CHANGE_LIMIT, async || {
        for _ in 0..10 {
            guess_count += 1;
            let guess = basic("ann", &format!("{WRONG_PASSWORD} {guess_count}"));
            caller.refusal(&guesser, Some(&guess)).await?;
        }
        let refusal = caller.refusal(&caller.connect()?, Some(&right)).await?;
        ensure!(
            has(&refusal, Reason::LoginThrottled)
                && refusal.code() == tonic::Code::ResourceExhausted
                && refusal.message().contains("try again in"),
            "{refusal:?}"
        );
        Ok(())
    })
    .await?;
    caller.accepted(&known, Some(&right), "ann", "password").await?;
    caller.accepted(&guesser, Some(&token), "ann", "token").await?;
    wait::until("the throttle to end", CHANGE_LIMIT, async || {
        caller.accepted(&guesser, Some(&right), "ann", "password").await
    })
    .await
}

async fn nothing_leaks(
    cluster: &mut Cluster,
    secrets: &[String],
    join_token: &str,
    refusals: &str,
) -> Result<()> {
    let mut texts = vec![("the refusals".to_owned(), refusals.to_owned())];
    for node_id in cluster.node_ids() {
        texts.push((format!("the metrics of node {node_id}"), cluster.metrics(node_id).await?));
    }
    for node_id in cluster.node_ids() {
        cluster.kill(node_id)?;
        let (dir, log) = (cluster.data_dir(node_id)?, cluster.log_text(node_id)?);
        ensure!(log.contains("TRACE") || log.contains("DEBUG"), "node {node_id} has not logged in detail");
        texts.push((format!("the log of node {node_id}"), log));
        for option in ["--records", "--json"] {
            let output = Command::new(node_binary()?).arg("dump").arg(&dir).arg(option).output()?;
            ensure!(output.status.success() && !output.stdout.is_empty(), "{output:?}");
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            texts.push((format!("dump {option} of node {node_id}"), text));
        }
        ensure!(is_in_files(&dir, &[QUEUE.to_owned()])?, "the search does not even find the queue's name");
        ensure!(!is_in_files(&dir, secrets)?, "a secret is in the data directory of node {node_id}");
    }
    for secret in secrets.iter().map(String::as_str).chain([join_token]) {
        // `Debug` prints bytes as a list of numbers.
        let as_numbers = format!("{:?}", secret.as_bytes());
        for (place, text) in &texts {
            ensure!(!text.contains(secret), "{secret:?} is in {place}");
            ensure!(
                !text.contains(as_numbers.trim_matches(['[', ']'])),
                "the bytes of {secret:?} are in {place}"
            );
        }
    }
    Ok(())
}

/// Uses grep, since segments are large and this harness is not optimised.
fn is_in_files(dir: &Path, texts: &[String]) -> Result<bool> {
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").arg("-rqF").args(texts.iter().flat_map(|text| ["-e", text])).arg(dir);
    match grep.status()?.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        other => bail!("grep ended with {other:?}"),
    }
}
