//! Tests what a node says about its configuration before it starts, and what it logs when it stops.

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
