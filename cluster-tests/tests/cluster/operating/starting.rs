//! Tests a node's check of its configuration before it starts, and its log output when it stops.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use skein_client::QueueSettings;
use skein_cluster_tests::{cluster::Setup, process::node_binary, scenario};
use tokio::process::Command;

const LIMIT: Duration = Duration::from_secs(60);

const CONFIG: &str = r#"node_id = 1
data_dir = "data"
[listen]
grpc = "127.0.0.1:1"
http = "127.0.0.1:2"
[cluster]
members = [{ node_id = 1, grpc = "127.0.0.1:1", http = "127.0.0.1:2" }]
"#;

#[tokio::test]
async fn a_configuration_is_checked_without_a_start() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let check = async |text: &str| {
        fs::write(dir.path().join("node.toml"), text)?;
        let mut command = Command::new(node_binary()?);
        let ran =
            command.args(["run", "--check", "--config", "node.toml"]).current_dir(&dir).output().await?;
        anyhow::Ok((ran.status.success(), String::from_utf8([ran.stdout, ran.stderr].concat())?))
    };
    let valid = (true, "the configuration is valid\n".to_owned());
    assert_eq!(check(CONFIG).await?, valid);
    assert_eq!(check(&format!("\u{feff}{}", CONFIG.replace('\n', "\r\n"))).await?, valid);
    let tilde = CONFIG.replace("\"data\"", "\"~/data\"");
    let missing_key = format!("{CONFIG}[tls]\ncert = \"a.pem\"\nkey = \"b.pem\"\nca = \"c.pem\"\n");
    let huge = format!("a = [{}]", "0,".repeat(1 << 20));
    for (text, why) in [(&tilde, "~ is not expanded"), (&missing_key, ".pem"), (&huge, "more than 1 MiB")] {
        let (is_valid, said) = check(text).await?;
        assert!(!is_valid && said.contains(why), "{said}");
    }
    assert_eq!(fs::read_dir(&dir)?.count(), 1, "something was written");
    // An earlier release has made this directory, and the node's data is in it.
    fs::create_dir_all(dir.path().join("~/data"))?;
    assert_eq!(check(&tilde).await?, valid);
    Ok(())
}

#[tokio::test]
async fn a_check_reads_every_file_that_is_named() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name);
    let run = async |line: &str| {
        let ran = Command::new(node_binary()?).args(line.split(' ')).current_dir(&dir).output().await?;
        anyhow::Ok((ran.status.success(), String::from_utf8([ran.stdout, ran.stderr].concat())?))
    };
    let (has_succeeded, said) = run("init --out made --nodes 1 --amqp-port 0 --kafka-port 0").await?;
    ensure!(has_succeeded, "{said}");
    let tls = "[tls]\ncert = \"node.crt\"\nkey = \"node.key\"\nca = \"ca.crt\"\nca_key = \"ca.key\"\n";
    let auth = "client_ca = \"users.crt\"\n[auth]\ninitial_admin_password_file = \"password\"\n";
    let jwt = "[auth.jwt]\nissuer = \"i\"\naudience = \"a\"\nkeys = \"keys.json\"\n";
    fs::write(path("node.toml"), [CONFIG, tls, auth, jwt].concat())?;
    for name in ["node.crt", "node.key", "ca.crt", "ca.key"] {
        fs::copy(path("made/node-1").join(name), path(name))?;
    }
    fs::copy(path("ca.crt"), path("users.crt"))?;
    fs::write(path("password"), "geese\n")?;
    let key = r#"{"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}"#;
    fs::write(path("keys.json"), format!(r#"{{"keys": [{key}]}}"#))?;
    let check = "run --check --config node.toml";
    assert_eq!(run(check).await?, (true, "the configuration is valid\n".to_owned()));

    for name in ["node.crt", "node.key", "ca.crt", "ca.key", "users.crt", "password", "keys.json"] {
        let good = fs::read(path(name))?;
        fs::write(path(name), "\n")?;
        let empty = run(check).await?;
        fs::remove_file(path(name))?;
        // Nodes may share a configuration while only one has the CA's key, so its absence is a warning.
        for ((is_valid, said), may_pass) in [(empty, false), (run(check).await?, name == "ca.key")] {
            assert!(is_valid == may_pass && said.contains(name), "{name}: {said}");
        }
        fs::write(path(name), good)?;
    }
    let (is_valid, said) = run(&format!("{check} --join-token skein1_cut")).await?;
    assert!(!is_valid && said.contains("--join-token"), "{said}");
    fs::copy(path("node.key"), path("ca.key"))?;
    let (is_valid, said) = run(check).await?;
    assert!(!is_valid && said.contains("tls.ca_key"), "{said}");
    assert!(!path("data").exists(), "something was written");
    Ok(())
}

#[tokio::test]
async fn a_clean_stop_logs_no_error() {
    scenario::run_with(&Setup { node_count: 1, ..Setup::default() }, LIMIT, async |scenario| {
        scenario.client().await?.create_queue("orders", QueueSettings::default()).await?;
        ensure!(scenario.cluster.terminate(1).await?.success());
        let log = scenario.cluster.log_text(1)?;
        ensure!(log.contains("the node has stopped") && !log.contains("ERROR"), "{log}");
        Ok(())
    })
    .await;
}
