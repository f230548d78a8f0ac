//! Runs a real S3 server on loopback.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    http::Caller,
    pki::{Authority, Profile},
    process::{Process, log_tail},
    tls::Connector,
    wait,
};
use tokio::net::TcpSocket;

use super::{BUCKET, LIMIT, PASSWORD, USER};

/// A server's address and its data, with one bucket.
pub(crate) struct Minio {
    pub address: SocketAddr,
    dir: PathBuf,
    caller: Caller,
    /// Bound without listening, so that nothing else is given the port while the server is down.
    _reservation: TcpSocket,
}

impl Minio {
    pub(crate) fn is_installed() -> bool {
        Command::new("minio").arg("--version").output().is_ok_and(|output| output.status.success())
    }

    pub(crate) fn prepare(dir: &Path) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind("127.0.0.1:0".parse()?)?;
        fs::create_dir_all(dir.join("data").join(BUCKET))?;
        Ok(Self {
            address: socket.local_addr()?,
            dir: dir.to_owned(),
            caller: Caller::default(),
            _reservation: socket,
        })
    }

    /// Gives the server a certificate for its next start, and returns that of the CA.
    pub(crate) fn require_tls(&mut self) -> Result<String> {
        let (authority, dir) = (Authority::new("store")?, self.dir.join("certs"));
        let identity = authority.issue(&Profile::node("store", 1, &["127.0.0.1"]))?;
        fs::create_dir(&dir)?;
        fs::write(dir.join("public.crt"), &identity.cert)?;
        fs::write(dir.join("private.key"), &identity.key)?;
        self.caller.tls = Some(Connector::new(authority.cert_pem(), None)?);
        Ok(authority.cert_pem().to_owned())
    }

    pub(crate) async fn start(&self) -> Result<Process> {
        let (mut command, log) = (Command::new("minio"), self.dir.join("log"));
        command.args([
            "server",
            "--quiet",
            "--certs-dir",
            "certs",
            "--address",
            &self.address.to_string(),
            "data",
        ]);
        command.current_dir(&self.dir).env("HOME", &self.dir);
        command.envs([("MINIO_ROOT_USER", USER), ("MINIO_ROOT_PASSWORD", PASSWORD), ("MINIO_CI_CD", "on")]);
        command.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        let process = Process::start(command, &log)?;
        let ready = wait::until("MinIO to be ready", LIMIT, async || {
            ensure!(self.caller.get(self.address, "/minio/health/cluster").await?.0 == 200);
            Ok(())
        });
        ready.await.with_context(|| log_tail(&log))?;
        Ok(process)
    }

    /// Returns the paths that stand for the objects under a prefix.
    pub(crate) fn objects(&self, prefix: &str) -> Result<Vec<PathBuf>> {
        fs::read_dir(self.dir.join("data").join(BUCKET).join(prefix))?
            .map(|entry| Ok(entry?.path()))
            .collect()
    }
}
