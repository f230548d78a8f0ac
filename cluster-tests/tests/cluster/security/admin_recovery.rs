//! Tests how an operator gets into a secure cluster: the first administrator, and `skein-node reset-password`.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    process::node_binary,
    scenario,
    security::{self, ADMIN},
    wait,
};
use skein_proto::broker::{
    CreateUserRequest, DeleteUserRequest, RequireAuthenticationRequest, Role, WhoAmIRequest,
    access_client::AccessClient,
};
use tokio::{io::AsyncWriteExt as _, process::Command};
use tonic::Code;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Nodes act on a change within this time.
const NOTICE_LIMIT: Duration = Duration::from_secs(20);

const NEW_PASSWORD: &str = "a new passphrase, ü";

async fn reset(option: &str, path: &Path, more: &[&str], input: &str) -> Result<Output> {
    let mut command = Command::new(node_binary()?);
    command.args(["reset-password", option]).arg(path).args(more).kill_on_drop(true);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("it has no input")?.write_all(input.as_bytes()).await?;
    Ok(child.wait_with_output().await?)
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Returns the role of a user on each running node; `None` where the password is refused.
async fn roles(cluster: &Cluster, user: &str, password: &str) -> Result<Vec<Option<Role>>> {
    let mut roles = Vec::new();
    for node_id in cluster.running() {
        let request = security::authorized(WhoAmIRequest {}, &security::basic(user, password));
        roles.push(match AccessClient::new(cluster.channel(node_id)?).who_am_i(request).await {
            Ok(answer) => Some(answer.into_inner().user.context("it is anonymous")?.role()),
            Err(refused) if refused.code() == Code::Unauthenticated => None,
            Err(failed) => return Err(failed.into()),
        });
    }
    Ok(roles)
}

async fn catalog_follower(cluster: &Cluster) -> Result<u64> {
    wait::until("a leader of the catalog", NOTICE_LIMIT, async || {
        let shards = cluster.topology(1).await?.shards;
        let leader = shards.iter().find(|shard| shard.shard_id == 0).context("no catalog")?.leader_node_id;
        ensure!(leader != 0, "there is none");
        Ok(leader % 3 + 1)
    })
    .await
}

fn requests_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.retain(|path| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("reset-password"))
    });
    Ok(paths)
}

#[tokio::test]
async fn a_lost_password_is_reset_through_a_follower_without_a_restart() {
    scenario::run_with(&Setup { shards: 1, ..Setup::secure() }, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let lost = cluster.security().context("it is not secure")?.admin_password().to_owned();
        let follower = catalog_follower(cluster).await?;
        let (config, dir) = (cluster.config_file(follower)?.to_owned(), cluster.data_dir(follower)?);
        check_no_lockout(cluster, follower).await?;

        let output =
            reset("--config", &config, &["--password-stdin"], &format!("{NEW_PASSWORD}\r\n")).await?;
        ensure!(output.status.success() && !said(&output).contains(NEW_PASSWORD), "{}", said(&output));
        ensure!(
            roles(cluster, ADMIN, NEW_PASSWORD).await? == [Some(Role::Admin); 3],
            "the new one is refused"
        );
        ensure!(roles(cluster, ADMIN, &lost).await? == [None; 3], "the lost one still works");
        ensure!(cluster.log_text(follower)?.contains("password_reset"), "it is not audited");

        let output = reset("--data-dir", &dir, &["--user", "on call"], "").await?;
        ensure!(output.status.success() && requests_in(&dir)?.is_empty(), "{}", said(&output));
        let generated = said(&output).lines().last().context("it printed nothing")?.to_owned();
        ensure!(roles(cluster, "on call", &generated).await? == [Some(Role::Admin); 3], "{}", said(&output));

        check_withdrawn_without_quorum(cluster, follower).await?;
        cluster.terminate(follower).await?;
        let output = reset("--data-dir", &dir, &[], "").await?;
        ensure!(!output.status.success() && said(&output).contains("no node runs in"), "{}", said(&output));

        // The nodes still have the file with the initial password, and must not go back to it.
        cluster.heal().await?;
        ensure!(roles(cluster, ADMIN, NEW_PASSWORD).await? == [Some(Role::Admin); 3], "the new one is gone");
        let log = cluster.log_text(follower)?;
        ensure!(
            [&lost, &generated, NEW_PASSWORD].iter().all(|secret| !log.contains(*secret)),
            "the log has one"
        );
        Ok(())
    })
    .await;
}

/// Checks the calls that could shut the administrator out or open the cluster, and a repeated creation of a user.
async fn check_no_lockout(cluster: &Cluster, node_id: u64) -> Result<()> {
    let mut access = AccessClient::new(cluster.admin_channel(node_id)?);
    // The nodes have auth.required, which one of them writes to the catalog. This call waits for that.
    access.require_authentication(RequireAuthenticationRequest { required: true }).await?;
    let refused =
        access.delete_user(DeleteUserRequest { name: ADMIN.into() }).await.err().context("it is gone")?;
    ensure!(refused.message().contains("is the only administrator"), "{refused}");
    let opened = access.require_authentication(RequireAuthenticationRequest { required: false }).await;
    let refused = opened.err().context("the cluster is open")?;
    ensure!(refused.message().contains("auth.required = true"), "{refused}");

    let user = |password: &str| CreateUserRequest {
        name: "on call".into(),
        password: password.into(),
        ..Default::default()
    };
    access.create_user(user("first")).await?;
    access.create_user(user("first")).await.context("the call cannot be repeated")?;
    let refused = access.create_user(user("second")).await.err().context("another password passed")?;
    ensure!(refused.code() == Code::AlreadyExists, "{refused}");
    Ok(())
}

/// Stops the other nodes, and checks the request that then times out.
async fn check_withdrawn_without_quorum(cluster: &mut Cluster, node_id: u64) -> Result<()> {
    for other in cluster.node_ids().into_iter().filter(|other| *other != node_id) {
        cluster.kill(other)?;
    }
    let dir = cluster.data_dir(node_id)?;
    let waiting = wait::until("the request", NOTICE_LIMIT, async || {
        let path = requests_in(&dir)?.into_iter().find(|path| path.extension() == Some("request".as_ref()));
        let path = path.context("there is none")?;
        Ok((fs::metadata(&path)?.mode() & 0o777, fs::read_to_string(&path)?))
    });
    let command = reset("--data-dir", &dir, &["--password-stdin", "--timeout", "2s"], "never set");
    let ((mode, text), output) = tokio::try_join!(waiting, command)?;
    ensure!(mode == 0o600 && !text.contains("never set"), "mode {mode:o}: {text}");
    ensure!(!output.status.success() && said(&output).contains("nothing was changed"), "{}", said(&output));
    ensure!(requests_in(&dir)?.is_empty(), "the request is still there");
    Ok(())
}
