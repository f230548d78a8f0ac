//! Tests the command line and the client library against a cluster with TLS and users.

use std::{
    fs, num::NonZeroU64, os::unix::fs::PermissionsExt as _, path::PathBuf, process::Stdio, time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_client::{
    Client, Message, NewUser, Permission, QueueSettings, Quota, Reason, RenewableToken, SendError,
};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    pki::{Authority, Identity, Profile},
    process::command_line_binary,
    scenario,
    security::{ADMIN, Security},
};
use tokio::{io::AsyncWriteExt as _, process::Command};

const LIMIT: Duration = Duration::from_secs(60);

/// Names that need quoting in a shell, escaping in a terminal, or percent-encoding in a header.
const ODD_NAMESPACE: &str = "büro/100% 注文";
const ODD_QUEUE: &str = "it's \u{202e}odd";

/// The command line, with only these environment variables.
#[derive(Clone)]
struct Skein {
    program: PathBuf,
    dir: PathBuf,
    variables: Vec<(&'static str, String)>,
}

impl Skein {
    /// Returns a command line without servers or credentials, which keeps its contexts in the cluster's directory.
    fn new(program: PathBuf, cluster: &Cluster) -> Self {
        let config = cluster.dir().join("config").display().to_string();
        Self { program, dir: cluster.dir().to_owned(), variables: vec![("XDG_CONFIG_HOME", config)] }
    }

    fn with(&self, name: &'static str, value: &str) -> Self {
        let mut skein = self.clone();
        skein.variables.push((name, value.to_owned()));
        skein
    }

    fn at(&self, cluster: &Cluster) -> Self {
        self.with("SKEIN_SERVERS", &cluster.addresses().join(","))
    }

    fn as_user(&self, user: &str, password: &str) -> Self {
        self.with("SKEIN_USER", user).with("SKEIN_PASSWORD", password)
    }

    fn with_certificate(&self, name: &str, identity: &Identity) -> Result<Self> {
        fs::write(self.dir.join(name), format!("{}{}", identity.cert, identity.key))?;
        Ok(self.with("SKEIN_CERT", name))
    }

    /// Returns whether it succeeded, its stdout and its stderr.
    async fn run(&self, arguments: &[&str], input: &str) -> Result<(bool, String, String)> {
        let mut command = Command::new(&self.program);
        command.args(arguments).current_dir(&self.dir).env_clear().envs(self.variables.iter().cloned());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn()?;
        child.stdin.take().context("its input is piped")?.write_all(input.as_bytes()).await?;
        let output = child.wait_with_output().await?;
        Ok((output.status.success(), String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?))
    }

    async fn text(&self, arguments: &[&str]) -> Result<String> {
        let (succeeded, stdout, stderr) = self.run(arguments, "").await?;
        ensure!(succeeded, "{arguments:?} failed: {stderr}");
        Ok(stdout.trim_end().to_owned())
    }

    /// Runs a command whose arguments have no spaces.
    async fn line(&self, line: &str) -> Result<String> {
        self.text(&line.split(' ').collect::<Vec<_>>()).await
    }

    /// Returns the first value that a command prints.
    async fn json(&self, line: &str) -> Result<Value> {
        let printed = self.line(&format!("--json {line}")).await?;
        Ok(serde_json::from_str(printed.lines().next().context("it printed nothing")?)?)
    }

    /// Checks that a command fails for this reason with these words, and not by running out of attempts.
    async fn fails(&self, line: &str, reason: Option<Reason>, words: &str) -> Result<()> {
        let arguments: Vec<_> = line.split(' ').chain(["--json"]).collect();
        let (succeeded, _, stderr) = self.run(&arguments, "").await?;
        let failure: Value = serde_json::from_str(stderr.lines().last().unwrap_or("null"))?;
        let sentence = failure["error"].as_str().unwrap_or_default();
        ensure!(
            !succeeded && failure["reason"] == json!(reason.map(|reason| reason.as_str_name())),
            "{line}: {stderr}"
        );
        ensure!(sentence.contains(words) && !sentence.contains("answered"), "{line}: {stderr}");
        Ok(())
    }
}

fn security(cluster: &Cluster) -> Result<&Security> {
    cluster.security().context("the cluster is open")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_manages_and_uses_a_secure_cluster() {
    let program = command_line_binary().unwrap();
    scenario::run_with(&Setup::patient().secured(), LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let bare = Skein::new(program, cluster);
        let anonymous = bare.at(cluster).with("SKEIN_CA", "ca.crt");
        let admin = anonymous.as_user(ADMIN, security(cluster)?.admin_password());
        users_get_what_they_are_given(&admin, &anonymous).await?;
        quotas_change_one_limit_at_a_time(&admin).await?;
        odd_names_stay_text(&admin).await?;
        contexts_keep_connections_and_their_secrets(&bare, cluster).await?;
        let status = admin.json("cluster status").await?;
        ensure!(
            status["authentication_required"] == true && status["security_warnings"].is_array(),
            "{status}"
        );
        admin.line("cluster require-auth").await?;
        admin.fails("cluster require-auth --undo", Some(Reason::InvalidSetting), "auth.required").await?;
        admin.line("bench --warmup 0 --seconds 1 --rate 10 --producers 1 --consumers 1").await?;
        admin.line("top --count 1 --interval 100ms").await?;
        ensure!(!admin.line("--help").await?.contains(security(cluster)?.admin_password()));
        each_cause_is_named(&bare, &anonymous, cluster).await
    })
    .await;
}

async fn users_get_what_they_are_given(admin: &Skein, anonymous: &Skein) -> Result<()> {
    admin.fails("user create ann", None, "--password-stdin").await?;
    ensure!(admin.run(&["user", "create", "ann", "--password-stdin"], " open sesame\n").await?.0);
    admin.fails("user create ann --no-password", Some(Reason::UserExists), "skein user update").await?;
    admin.line("queue create orders").await?;
    admin.line("permission set ann --publish ord* --publish other").await?;
    ensure!(admin.json("permission list ann").await?["publish"] == json!(["ord*", "other"]));
    let ann = anonymous.as_user("ann", " open sesame");
    ann.line("publish orders geese").await?;
    ann.fails("consume orders", Some(Reason::AccessDenied), "skein user whoami").await?;
    ensure!(ann.line("cluster status").await?.contains("NODE"));

    let token = anonymous.with("SKEIN_TOKEN", &admin.line("user token create ann ci --ttl 1h").await?);
    let me = token.json("user whoami").await?;
    ensure!(
        me["user"] == "ann" && me["method"] == "token" && me["tokens"][0]["expires_at_ms"].is_u64(),
        "{me}"
    );
    admin.line("permission set ann --consume orders").await?;
    ensure!(token.line("consume orders").await? == "geese");
    token.fails("publish orders ducks", Some(Reason::AccessDenied), "publish").await?;
    admin.line("user token revoke ann ci").await?;
    ensure!(admin.json("user show ann").await?["tokens"] == json!([]));

    let ann = anonymous.as_user("ann", &ann.line("user set-password --generate").await?);
    admin.line("permission clear ann").await?;
    ensure!(ann.json("user whoami").await?["permissions"] == json!([]));
    admin.line("user delete ann").await?;
    ensure!(admin.line("--json user list").await?.lines().count() == 1);
    Ok(())
}

async fn quotas_change_one_limit_at_a_time(admin: &Skein) -> Result<()> {
    admin.line("user create bob --no-password --max-queues 5 --max-connections 9").await?;
    let bob = admin.json("user update bob --role monitor --max-queues none --max-stored-bytes 1kB").await?;
    let limits = ["connections", "queues", "stored_bytes"].map(|limit| bob["quota"][limit].as_u64());
    ensure!(bob["role"] == "monitor" && limits == [Some(9), None, Some(1_000)], "{bob}");
    admin.line("namespace create small --max-queues 1").await?;
    ensure!(admin.json("namespace update small --max-publish-rate 7").await?["quota"]["queues"] == 1);
    admin.line("-n small queue create one").await?;
    admin.fails("-n small queue create two", Some(Reason::QuotaExceeded), "skein namespace list").await?;
    admin.fails("namespace delete small", Some(Reason::NamespaceInUse), "skein queue list").await?;
    admin.line("-n small queue delete one").await?;
    admin.line("namespace delete small").await?;
    admin.fails("-n small publish one x", Some(Reason::NamespaceNotFound), "skein namespace list").await
}

async fn odd_names_stay_text(admin: &Skein) -> Result<()> {
    let admin = admin.with("SKEIN_NAMESPACE", ODD_NAMESPACE);
    admin.text(&["namespace", "create", ODD_NAMESPACE]).await?;
    let created = admin.text(&["queue", "create", ODD_QUEUE, "--max-deliveries", "1"]).await?;
    ensure!(created == r"created it's \u{202e}odd", "{created}");
    ensure!(admin.json("queue list").await?["queue"] == ODD_QUEUE);
    admin.text(&["publish", ODD_QUEUE, "geese"]).await?;
    admin.text(&["consume", ODD_QUEUE, "--count", "1", "--settle", "nack"]).await?;
    let shown = admin.text(&["queue", "show", ODD_QUEUE]).await?;
    ensure!(shown.contains(r"skein browse $'it\x27s\x20\xe2\x80\xaeodd' --parked"), "{shown}");
    ensure!(!shown.contains('\u{202e}'), "{shown}");
    Ok(())
}

async fn contexts_keep_connections_and_their_secrets(bare: &Skein, cluster: &Cluster) -> Result<()> {
    let (addresses, password) = (cluster.addresses(), security(cluster)?.admin_password());
    let nodes = [json!({ "id": 1, "grpc": addresses[0] })];
    let file = json!({ "nodes": nodes, "ca": "/written/in/a/container/ca.crt", "user": ADMIN, "password": password });
    fs::write(cluster.dir().join("cluster.json"), file.to_string())?;
    bare.line("context add prod --from cluster.json").await?;
    bare.fails("context add prod --from cluster.json", None, "--replace").await?;
    let saved = cluster.dir().join("config/skein/contexts.toml");
    ensure!(fs::metadata(&saved)?.permissions().mode() & 0o777 == 0o600);
    let elsewhere = Skein { dir: cluster.dir().join("config"), ..bare.clone() };
    ensure!(elsewhere.json("user whoami").await?["user"] == ADMIN);
    for command in ["context list", "context show", "--json context list", "--json context show prod"] {
        let shown = bare.line(command).await?;
        ensure!(shown.contains(ADMIN) && !shown.contains(password), "{shown}");
    }
    let other_server = bare.with("SKEIN_SERVERS", &addresses[1]);
    other_server.fails("--ca ca.crt queue list", Some(Reason::CredentialsMissing), "").await?;
    other_server.fails("--context prod queue list", Some(Reason::CredentialsMissing), "").await?;
    let in_odd = bare.with("SKEIN_NAMESPACE", ODD_NAMESPACE);
    ensure!(in_odd.json("queue list").await?["queue"] == ODD_QUEUE);
    ensure!(in_odd.json("--namespace default queue list").await?["queue"] == "orders");
    bare.line("context use --none").await?;
    bare.fails("context use other", None, "skein context list").await?;
    bare.line("context remove prod").await?;
    ensure!(!fs::read_to_string(&saved)?.contains(password));
    Ok(())
}

async fn each_cause_is_named(bare: &Skein, anonymous: &Skein, cluster: &Cluster) -> Result<()> {
    let (own, foreign) = (security(cluster)?.authority(), Authority::new("Another CA")?);
    fs::write(cluster.dir().join("foreign.crt"), foreign.cert_pem())?;
    let by_certificate = anonymous.with_certificate("good.pem", &own.issue(&Profile::client(ADMIN))?)?;
    ensure!(by_certificate.json("user whoami").await?["method"] == "certificate");
    let (unknown, expired) =
        (foreign.issue(&Profile::client(ADMIN))?, own.issue(&Profile::client(ADMIN).expired())?);
    let open = Cluster::start(1).await?;
    let cases = [
        (anonymous.with("SKEIN_CA", "foreign.crt"), Reason::TlsFailed, "not signed by a CA"),
        (anonymous.with("SKEIN_TLS_SERVER_NAME", "mq.example.org"), Reason::TlsFailed, "host name"),
        (anonymous.with_certificate("unknown.pem", &unknown)?, Reason::TlsFailed, "does not trust the CA"),
        (anonymous.with_certificate("expired.pem", &expired)?, Reason::TlsFailed, "it has expired"),
        (anonymous.at(&open), Reason::TlsFailed, "does not speak TLS"),
        (bare.at(cluster), Reason::TlsRequired, "SKEIN_CA"),
        (anonymous.clone(), Reason::CredentialsMissing, "SKEIN_USER"),
        (anonymous.with("SKEIN_TOKEN", "wrong"), Reason::CredentialsInvalid, "SKEIN_TOKEN"),
        (anonymous.as_user(ADMIN, "wrong"), Reason::CredentialsInvalid, "password"),
    ];
    for (skein, reason, words) in cases {
        skein.fails("queue list", Some(reason), words).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_library_works_with_few_permissions_renewed_tokens_and_quotas() {
    scenario::run_with(&Setup::patient().secured(), LIMIT, async |scenario| {
        let (cluster, admin) = (&scenario.cluster, scenario.client().await?);
        requests_need_what_the_guide_says(cluster, &admin).await?;
        streams_outlive_a_renewed_token_and_no_other(cluster, &admin).await?;
        a_rate_quota_is_backpressure(cluster, &admin).await
    })
    .await;
}

/// Creates a user with this permission, and returns its client and its token `first`.
async fn client_of(
    cluster: &Cluster,
    admin: &Client,
    user: &str,
    permission: Permission,
) -> Result<(Client, RenewableToken)> {
    admin.create_user(NewUser::new(user)).await?;
    admin.set_permission(user, permission).await?;
    let token = RenewableToken::new(admin.create_token(user, "first", None).await?.1.expose());
    Ok((cluster.client_builder().renewable_token(&token).connect().await?, token))
}

async fn requests_need_what_the_guide_says(cluster: &Cluster, admin: &Client) -> Result<()> {
    admin.create_queue("tax", QueueSettings::default()).await?;
    let asks = Permission::new("default").publish(["tax"]).configure(["reply.*"]).consume(["reply.*"]);
    let answers = Permission::new("default").consume(["tax"]).publish(["reply.*"]);
    let (asker, _) = client_of(cluster, admin, "asker", asks).await?;
    let (server, _) = client_of(cluster, admin, "server", answers).await?;
    let requester = asker.requester().await?;
    let answer = tokio::select! {
        answer = requester.request("tax", Message::new("geese"), LIMIT) => answer?,
        ended = server.serve("tax", |request| async { Ok(request) }) => anyhow::bail!("the server ended: {ended:?}"),
    };
    ensure!(answer.body == "geese");
    requester.close().await;
    ensure!(admin.list_queues_with_prefix("reply.").await?.is_empty());

    admin.set_permission("asker", Permission::new("default").publish(["tax"]).configure(["reply.*"])).await?;
    let deaf = asker.requester().await?.request("tax", Message::new("ducks"), LIMIT).await;
    ensure!(deaf.as_ref().is_err_and(|error| error.reason() == Reason::AccessDenied), "{deaf:?}");
    Ok(())
}

async fn streams_outlive_a_renewed_token_and_no_other(cluster: &Cluster, admin: &Client) -> Result<()> {
    admin.create_queue("parts", QueueSettings { partitions: Some(2), ..QueueSettings::default() }).await?;
    let (writer, token) =
        client_of(cluster, admin, "writer", Permission::new("default").publish(["parts"])).await?;
    let (reader, reader_token) =
        client_of(cluster, admin, "reader", Permission::new("default").consume(["parts"])).await?;
    let producer = writer.producer("parts").build().await?;
    let mut consumer = reader.consumer("parts", "mail").build().await?;
    producer.send("one").await?.await?;
    consumer.next().await.context("it ended")??.ack().await?;

    let interruptions = consumer.interruptions();
    for (user, token) in [("writer", &token), ("reader", &reader_token)] {
        token.renew(admin.create_token(user, "second", None).await?.1.expose());
        admin.revoke_token(user, "first").await?;
    }
    while consumer.interruptions() == interruptions {
        producer.send("two").await?.await?;
        consumer.next().await.context("it ended")??.ack();
    }
    producer.send("three").await?.await?;
    while consumer.next().await.context("it ended")??.message.body != "three" {}

    admin.set_permission("writer", Permission::new("default")).await?;
    admin.revoke_token("reader", "second").await?;
    let denied = loop {
        match producer.send("four").await {
            Ok(confirm) => drop(confirm.await),
            Err(error) => break error,
        }
    };
    ensure!(matches!(&denied, SendError::Denied(cause) if cause.reason == Reason::AccessDenied), "{denied}");
    let ended = loop {
        if let Err(error) = consumer.next().await.context("it ended without an error")? {
            break error;
        }
    };
    ensure!(ended.reason() == Reason::CredentialsInvalid, "{ended}");
    Ok(())
}

async fn a_rate_quota_is_backpressure(cluster: &Cluster, admin: &Client) -> Result<()> {
    admin.create_queue("slow", QueueSettings::default()).await?;
    let (slowed, _) =
        client_of(cluster, admin, "slowed", Permission::new("default").publish(["slow"])).await?;
    let mut quota = Quota::default();
    quota.publish_messages_per_s = NonZeroU64::new(100);
    admin.update_user("slowed", None, Some(quota)).await?;
    // One batch takes twice as long as the timeout.
    let producer = slowed.producer("slow").stall_timeout(Duration::from_secs(2)).build().await?;
    for _ in 0..500 {
        drop(producer.send("geese").await?);
    }
    producer.flush().await?;
    let last = producer.send("ducks").await?.await?;
    ensure!(last.get() == 500, "the last message is at {last}");
    Ok(())
}
