//! An operator's directory with an archive's settings and keys, and the commands that are run in it.

use std::{fs, net::SocketAddr, path::PathBuf, time::UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    wait,
};

use super::{BUCKET, KEY, LIMIT, LONG_WINDOW, PASSWORD, USER};
use crate::storage::backup::Shell;

pub(crate) struct Site {
    shell: Shell,
}

impl Site {
    /// Configures an archive in the folder `store`, and does not create that.
    pub(crate) fn with_folder() -> Result<Self> {
        let site = Self { shell: Shell(tempfile::tempdir()?) };
        site.configure(&format!("url = 'file://{}'", site.path("store").display()))?;
        Ok(site)
    }

    /// Configures an archive under the prefix `shop` of a server's bucket.
    pub(crate) fn with_bucket(server: SocketAddr) -> Result<Self> {
        let site = Self { shell: Shell(tempfile::tempdir()?) };
        let file = site.path("credentials");
        site.set_password(PASSWORD)?;
        site.configure(&format!(
            "url = 's3://{BUCKET}/shop'\nendpoint = 'http://{server}'\ncredentials_file = {file:?}"
        ))?;
        Ok(site)
    }

    /// Reaches the bucket over TLS, and trusts this CA.
    pub(crate) fn use_tls(&self, ca_pem: &str) -> Result<()> {
        self.replace("store-ca.crt", ca_pem)?;
        let settings = fs::read_to_string(self.path("archive.toml"))?.replace("'http://", "'https://");
        self.replace("archive.toml", &format!("{settings}ca_file = {:?}\n", self.path("store-ca.crt")))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.shell.0.path().join(name)
    }

    pub(crate) fn set_keys(&self, keys: &[&str]) -> Result<()> {
        self.replace("archive.key", &keys.join("\n"))
    }

    pub(crate) fn set_password(&self, password: &str) -> Result<()> {
        self.replace(
            "credentials",
            &format!("aws_access_key_id = {USER}\naws_secret_access_key = {password}\n"),
        )
    }

    /// Starts a cluster that has this archive.
    pub(crate) async fn start(&self, node_count: u64, window: &str) -> Result<Cluster> {
        let settings = fs::read_to_string(self.path("archive.toml"))?.replace(LONG_WINDOW, window);
        let settings = settings + "[http]\napi = true\n";
        Box::pin(Cluster::start_with(&Setup { node_count, shards: 2, settings, ..Setup::default() })).await
    }

    /// Runs a script, in which `archive` stands for `skein-node archive` with these settings.
    pub(crate) async fn run(&self, cluster: &Cluster, script: &str) -> Result<String> {
        let script = format!("archive() {{ skein-node archive --config archive.toml \"$@\"; }}\n{script}");
        Box::pin(self.shell.run(cluster, &script)).await
    }

    pub(crate) async fn json(&self, cluster: &Cluster, script: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(cluster, script).await?)?)
    }

    /// Checks that a command fails, and why.
    pub(crate) async fn refused(&self, cluster: &Cluster, command: &str, why: &str) -> Result<()> {
        let said = self.run(cluster, &format!("! {command} 2>&1")).await?;
        ensure!(said.contains(why), "`{command}` does not say {why:?}, but {said}");
        Ok(())
    }

    /// Checks that a script prints just these numbers.
    pub(crate) async fn counts(&self, cluster: &Cluster, script: &str, first: u32, last: u32) -> Result<()> {
        let printed = self.run(cluster, script).await?;
        let expected = (first..=last).map(|number| number.to_string());
        ensure!(printed.lines().eq(expected), "`{script}` does not print {first} to {last}, but {printed:?}");
        Ok(())
    }

    /// Waits until the archive has all that was confirmed, and no problem. Returns a time that restores that.
    pub(crate) async fn wait_archived(&self, cluster: &Cluster) -> Result<u64> {
        let now_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
        let archived = wait::until("the archive to catch up", LIMIT, async || {
            let status = &self.json(cluster, "skein --json cluster status").await?["archive"];
            let at_ms = status["restorable_at_ms"].as_u64();
            at_ms.filter(|at_ms| *at_ms > now_ms && status["problem"].is_null()).context(status.to_string())
        });
        archived.await.with_context(|| cluster.log_tails())
    }

    /// Waits until the status names a problem, and the metrics have one.
    pub(crate) async fn wait_problem(&self, cluster: &Cluster, words: &str) -> Result<()> {
        wait::until(&format!("the problem {words:?}"), LIMIT, async || {
            let line = self.run(cluster, "skein cluster status | grep '^archive: '").await?;
            ensure!(line.contains(words), "{line}");
            ensure!(cluster.metric(cluster.running()[0], "skein_archive_problem").await? == 1);
            Ok(())
        })
        .await
    }

    fn configure(&self, location: &str) -> Result<()> {
        let key = self.path("archive.key");
        self.set_keys(&[KEY])?;
        self.replace(
            "archive.toml",
            &format!("[archive]\n{location}\nkey_file = {key:?}\ninterval_ms = 100\n{LONG_WINDOW}"),
        )
    }

    /// Running nodes never see half a file.
    fn replace(&self, name: &str, text: &str) -> Result<()> {
        fs::write(self.path("next"), text)?;
        Ok(fs::rename(self.path("next"), self.path(name))?)
    }
}
