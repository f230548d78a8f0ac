//! Runs a real S3 server on loopback.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    http,
    process::{Process, log_tail},
    wait,
};
use tokio::net::TcpSocket;

use super::{BUCKET, LIMIT, PASSWORD, USER};

/// A server's address and its data, with one bucket.
pub(super) struct Minio {
    pub address: SocketAddr,
    dir: PathBuf,
    /// Bound without listening, so that nothing else is given the port while the server is down.
    _reservation: TcpSocket,
}

impl Minio {
    pub(super) fn is_installed() -> bool {
        Command::new("minio").arg("--version").output().is_ok_and(|output| output.status.success())
    }

    pub(super) fn prepare(dir: &Path) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind("127.0.0.1:0".parse()?)?;
        fs::create_dir_all(dir.join("data").join(BUCKET))?;
        Ok(Self { address: socket.local_addr()?, dir: dir.to_owned(), _reservation: socket })
    }

    pub(super) async fn start(&self) -> Result<Process> {
        let (mut command, log) = (Command::new("minio"), self.dir.join("log"));
        command.args(["server", "--quiet", "--address", &self.address.to_string(), "data"]);
        command.current_dir(&self.dir).env("HOME", &self.dir);
        command.envs([("MINIO_ROOT_USER", USER), ("MINIO_ROOT_PASSWORD", PASSWORD), ("MINIO_CI_CD", "on")]);
        command.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        let process = Process::start(command, &log)?;
        let ready = wait::until("MinIO to be ready", LIMIT, async || {
            ensure!(http::status(self.address, "/minio/health/cluster").await? == 200);
            Ok(())
        });
        ready.await.with_context(|| log_tail(&log))?;
        Ok(process)
    }

    /// Returns the paths that stand for the objects under a prefix.
    pub(super) fn objects(&self, prefix: &str) -> Result<Vec<PathBuf>> {
        fs::read_dir(self.dir.join("data").join(BUCKET).join(prefix))?
            .map(|entry| Ok(entry?.path()))
            .collect()
    }
}
