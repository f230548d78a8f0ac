//! Reaches the nodes of a cluster as an anonymous client, an administrator or a peer, and changes their security.

use std::{fs, net::SocketAddr, path::Path};

use anyhow::{Context as _, Result};
use skein_client::{Client, ClientBuilder};
use skein_proto::broker::{CreateUserRequest, Permission, SetPermissionRequest, access_client::AccessClient};
use tonic::transport::Channel;

use super::{Cluster, channel, channels::Channels};
use crate::{
    http::Caller,
    pki::{Identity, Profile},
    security::{ADMIN, CLUSTER_NAME, Security, TlsFiles, basic},
};

impl Cluster {
    /// Returns the CA and the administrator's password; `None` if the cluster is open.
    pub const fn security(&self) -> Option<&Security> {
        self.security.as_ref()
    }

    /// Sets how the harness reaches the nodes from here on: in plain text, or with TLS as the administrator. Changes
    /// nothing on the nodes.
    ///
    /// # Errors
    /// When no certificates can be issued.
    pub fn set_security(&mut self, security: Option<Security>) -> Result<()> {
        for (node_id, node) in &mut self.nodes {
            node.channels = Channels::new(*node_id, node.grpc, security.as_ref())?;
        }
        self.security = security;
        Ok(())
    }

    /// Returns a builder that knows all nodes and the cluster's CA, and has no credentials.
    ///
    /// # Panics
    /// When the client library refuses the CA.
    pub fn client_builder(&self) -> ClientBuilder {
        let builder = Client::builder().servers(self.addresses());
        match &self.security {
            Some(security) => builder.tls(security.tls().expect("the harness has made the CA")),
            None => builder,
        }
    }

    /// Returns a client that may do everything.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn admin_client(&self) -> Result<Client> {
        let mut builder = self.client_builder();
        if let Some(security) = &self.security {
            builder = builder.password(ADMIN, security.admin_password());
        }
        Ok(builder.connect().await?)
    }

    /// Like [`Cluster::channel`], for calls that may do everything.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn admin_channel(&self, node_id: u64) -> Result<Channel> {
        Ok(self.node(node_id)?.channels.admin.clone())
    }

    /// Like [`Cluster::channel`], for the calls that nodes make to each other.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn peer_channel(&self, node_id: u64) -> Result<Channel> {
        Ok(self.node(node_id)?.channels.peer.clone())
    }

    /// Returns a new TLS connection to a node, which presents this client certificate.
    ///
    /// # Errors
    /// When there is no such node, or the cluster is open.
    pub fn channel_with(&self, node_id: u64, identity: Option<&Identity>) -> Result<Channel> {
        let connector = self.security().context("the cluster is open")?.connector(identity)?;
        channel(self.grpc_address(node_id)?, Some(&connector))
    }

    /// Returns a new connection to a node in plain text, even if the cluster is secure.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn plain_channel(&self, node_id: u64) -> Result<Channel> {
        channel(self.grpc_address(node_id)?, None)
    }

    /// Returns the address of a node's HTTP listener.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn http_address(&self, node_id: u64) -> Result<SocketAddr> {
        Ok(self.node(node_id)?.http)
    }

    /// Returns the HTTP client of the harness: on a secure cluster it speaks TLS, and has no credentials.
    ///
    /// # Errors
    /// When the CA cannot be parsed.
    pub fn http_caller(&self) -> Result<Caller> {
        let tls = self.security().map(|security| security.connector(None)).transpose()?;
        Ok(Caller { tls, authorization: None })
    }

    pub(super) fn admin_http_caller(&self) -> Result<Caller> {
        let authorization = self.security().map(|security| basic(ADMIN, security.admin_password()));
        Ok(Caller { authorization, ..self.http_caller()? })
    }

    /// Creates a user without a role, who has these permissions.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn create_user(&self, name: &str, password: &str, permissions: &[Permission]) -> Result<()> {
        let any = *self.running().first().context("no node is running")?;
        let mut access = AccessClient::new(self.admin_channel(any)?);
        let user =
            CreateUserRequest { name: name.to_owned(), password: password.to_owned(), ..Default::default() };
        access.create_user(user).await.with_context(|| format!("creating the user {name}"))?;
        for permission in permissions {
            let request =
                SetPermissionRequest { user: name.to_owned(), permission: Some(permission.clone()) };
            access.set_permission(request).await.with_context(|| format!("a permission of {name}"))?;
        }
        Ok(())
    }

    /// Returns the directory of the cluster, in which a test may keep files too.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the configuration file of a node.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn config_file(&self, node_id: u64) -> Result<&Path> {
        Ok(&self.node(node_id)?.config)
    }

    /// Returns where the certificates of a node are. A node that has joined keeps its own in its data directory.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn tls_files(&self, node_id: u64) -> Result<TlsFiles> {
        Ok(TlsFiles::in_dir(self.config_file(node_id)?.parent().context("a file lies in a directory")?))
    }

    /// Returns the profile of the certificate that the harness issues to a node. A test may have replaced the
    /// certificate.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn node_profile(&self, node_id: u64) -> Result<Profile> {
        Ok(Profile::node(CLUSTER_NAME, node_id, &[&self.grpc_address(node_id)?.ip().to_string()]))
    }

    /// Replaces the lines of a section, such as `tls`, in a node's configuration; `None` removes the section. The node
    /// reads it at its next start.
    ///
    /// # Errors
    /// When there is no such node, or the file cannot be written.
    pub fn set_section(&self, node_id: u64, name: &str, lines: Option<&str>) -> Result<()> {
        let config = self.config_file(node_id)?;
        let text = fs::read_to_string(config).context("cannot read a configuration")?;
        fs::write(config, with_section(&text, name, lines)).context("cannot configure")
    }

    /// Adds sections to the end of a node's configuration. The node reads them at its next start.
    ///
    /// # Errors
    /// When there is no such node, or the file cannot be written.
    pub fn add_sections(&self, node_id: u64, text: &str) -> Result<()> {
        let config = self.config_file(node_id)?;
        fs::write(config, fs::read_to_string(config)? + "\n" + text).context("cannot configure")
    }

    /// Runs `skein-node run --check` on a node's configuration. Returns whether that succeeds, and what it prints.
    ///
    /// # Errors
    /// When there is no such node, or the program cannot be run.
    pub async fn check_config(&self, node_id: u64) -> Result<(bool, String)> {
        let mut command = tokio::process::Command::new(crate::process::node_binary()?);
        let ran =
            command.args(["run", "--check", "--config"]).arg(self.config_file(node_id)?).output().await?;
        Ok((ran.status.success(), String::from_utf8([ran.stdout, ran.stderr].concat())?))
    }

    /// Gives every node a certificate, and sections that require TLS and authentication.
    pub(super) fn secure(&mut self) -> Result<()> {
        let security = Security::generate(self.dir())?;
        for node_id in self.node_ids() {
            let files = self.tls_files(node_id)?;
            files.write(security.authority(), &self.node_profile(node_id)?)?;
            self.set_section(node_id, "tls", Some(&files.section("require")))?;
            self.set_section(node_id, "auth", Some(&security.auth_section()))?;
        }
        self.set_security(Some(security))
    }
}

fn with_section(text: &str, name: &str, lines: Option<&str>) -> String {
    let header = format!("[{name}]");
    let mut is_inside = false;
    let others = text.lines().filter(|line| {
        if line.starts_with('[') {
            is_inside = *line == header;
        }
        !is_inside
    });
    let section = lines.map(|lines| [header.as_str(), lines]);
    others.chain(section.into_iter().flatten()).map(|line| format!("{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_is_replaced_and_its_subsections_stay() {
        let text = "a = 1\n[auth]\nb = 2\n[auth.jwt]\nc = 3";
        assert_eq!(with_section(text, "auth", None), "a = 1\n[auth.jwt]\nc = 3\n");
        assert_eq!(with_section(text, "auth", Some("d = 4")), "a = 1\n[auth.jwt]\nc = 3\n[auth]\nd = 4\n");
    }
}
