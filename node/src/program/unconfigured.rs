//! Writes the configuration of a node that is started with nothing but its join token.
//!
//! The file goes into the data directory, where later starts find it: the cluster keeps the addresses that a node
//! joined with, so they are chosen only once.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs as _, UdpSocket},
    num::NonZero,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use skein_node_config::NodeConfig;
use skein_node_env::Env;
use skein_node_tls::pki::{Host, JoinToken};

use super::{
    credentials::write_text,
    init::{AMQP_PORT, KAFKA_PORT, listen_ip},
};
use crate::datadir::DataDir;

/// The configuration, in the data directory.
const CONFIG_FILE: &str = "node.toml";

/// The usual ports for clients, HTTP and peers.
const PORTS: [u16; 3] = [7101, 7201, 7301];

/// How many ports follow each of those before the next one begins.
const PORT_OFFSETS: u16 = 100;

/// What `skein-node run` takes in place of a configuration.
#[derive(clap::Args)]
#[command(next_help_heading = "Without --config")]
pub(super) struct UnconfiguredOptions {
    /// Where the node keeps its data, its certificates and the node.toml that it writes.
    #[arg(long, value_name = "DIR", default_value = "skein-data", conflicts_with = "config")]
    data_dir: PathBuf,
    /// The name or IP address at which others reach this node. Default: the address from which it reaches a member.
    #[arg(long, value_name = "HOST", conflicts_with = "config")]
    advertise: Option<Host>,
    /// The port for clients. Default: 7101, or a later one if that is taken.
    #[arg(long, conflicts_with = "config")]
    port: Option<NonZero<u16>>,
    /// The port for health checks and metrics. Default: 7201, or a later one.
    #[arg(long, value_name = "PORT", conflicts_with = "config")]
    http_port: Option<NonZero<u16>>,
    /// The port for other nodes. Default: 7301, or a later one.
    #[arg(long, value_name = "PORT", conflicts_with = "config")]
    peer_port: Option<NonZero<u16>>,
    /// The port for AMQP clients; 0 for none. Default: 5672, or a later one; none if --port is given.
    #[arg(long, value_name = "PORT", conflicts_with = "config")]
    amqp_port: Option<u16>,
    /// The port for Kafka clients; 0 for none. Default: 9092, or a later one; none if --port is given.
    #[arg(long, value_name = "PORT", conflicts_with = "config")]
    kafka_port: Option<u16>,
}

impl UnconfiguredOptions {
    /// Returns the path of the configuration, which is written first unless the node has one.
    pub(super) fn config_file(&self, token: Option<&str>) -> anyhow::Result<PathBuf> {
        let dir = std::path::absolute(&self.data_dir).context("--data-dir is refused")?;
        let (file, has_joined) = (dir.join(CONFIG_FILE), dir.join("node.json").exists());
        if file.exists() {
            let saved = NodeConfig::load(&file, None)?;
            ensure!(
                same_dir(&saved.base.data_dir, &dir),
                "data_dir in {} is another directory; correct it, or start the node with --config",
                file.display()
            );
            if self.agrees_with(&saved) {
                return Ok(file);
            }
            // Once it has enrolled, it may have joined without hearing so.
            ensure!(
                !has_joined && !dir.join("enrollment.json").exists(),
                "the flags name other addresses than {}, which this node has told its cluster; leave them out, or \
                 start a node with an empty --data-dir",
                file.display()
            );
        }
        ensure!(
            !has_joined,
            "the node in {} has a configuration elsewhere; give it with --config",
            dir.display()
        );
        let Some(token) = token.filter(|token| !token.is_empty()) else {
            bail!(
                "there is no node in {}; give --config, or --join-token with the token from skein cluster add",
                dir.display()
            );
        };
        let token = JoinToken::decode(token)?.context(
            "this is not the token of a cluster with TLS, so it does not say where the cluster is; give --config too",
        )?;
        let text = self.config(&dir, &token)?;
        NodeConfig::parse(&file, &text, None)?;
        let env = Env::real();
        let _locked = DataDir::open(&dir, env.disk().clone())?;
        write_text(&env, &dir, CONFIG_FILE, &text)?;
        Ok(file)
    }

    fn agrees_with(&self, saved: &NodeConfig) -> bool {
        let listeners = [Some(saved.base.listen_grpc), Some(saved.base.listen_http), saved.listen_peer()];
        let mut ports = self.given_ports().into_iter().zip(listeners);
        let host = Host::of_address(&saved.base.advertised.grpc).ok();
        ports.all(|(given, saved)| given.is_none() || given == saved.map(|saved| saved.port()))
            && (self.advertise.is_none() || self.advertise == host)
            && self.amqp_port.is_none_or(|given| given == saved.amqp.listen.map_or(0, |saved| saved.port()))
            && self.kafka_port.is_none_or(|given| given == saved.kafka.listen.map_or(0, |saved| saved.port()))
    }

    fn given_ports(&self) -> [Option<u16>; 3] {
        [self.port, self.http_port, self.peer_port].map(|port| port.map(NonZero::get))
    }

    fn config(&self, dir: &Path, token: &JoinToken) -> anyhow::Result<String> {
        let found = || token.members.iter().find_map(|member| own_address_towards(member)).map(Host::Ip);
        let host = self.advertise.clone().or_else(found).with_context(|| {
            format!(
                "there is no route to any member ({}); check the network, or give --advertise",
                token.members.join(", ")
            )
        })?;
        ensure!(
            !host.is_wildcard(),
            "nobody can connect to {host}; give this machine's address as --advertise"
        );
        let ip = listen_ip(&host, false);
        let [port, http_port, peer_port] = self.ports(ip, &host, token)?;
        let [grpc, http, peer] = [port, http_port, peer_port].map(|port| SocketAddr::new(ip, port));
        let protocols = [("amqp", self.amqp_port, AMQP_PORT), ("kafka", self.kafka_port, KAFKA_PORT)];
        let listens =
            |(key, given, usual)| Some(format!("{key} = \"{}\"\n", self.address(ip, port, given, usual)?));
        let others: String = protocols.into_iter().filter_map(listens).collect();
        let data_dir = toml::Value::String(dir.to_str().context("--data-dir is not UTF-8")?.to_owned());
        Ok(format!(
            r#"# Written by skein-node run when this node joined. deploy/node.example.toml describes every setting.

data_dir = {data_dir}

[listen]
grpc = "{grpc}"
http = "{http}"
peer = "{peer}"
{others}
[advertise]
grpc = "{host}:{peer_port}"
http = "{host}:{http_port}"
clients = "{host}:{port}"
"#
        ))
    }

    /// Returns the given port, or the one that is as far from the usual one as the clients' port is, if it is free.
    fn address(&self, ip: IpAddr, client_port: u16, given: Option<u16>, usual: u16) -> Option<SocketAddr> {
        let port = match (given, self.port) {
            (Some(0), _) | (None, Some(_)) => return None,
            (Some(given), _) => return Some(SocketAddr::new(ip, given)),
            (None, None) => usual + (client_port - PORTS[0]),
        };
        TcpListener::bind((ip, port)).and_then(|listener| listener.local_addr()).ok()
    }

    /// Returns the first ports that are free, and not those of a member on this host, which may be down just now.
    fn ports(&self, ip: IpAddr, host: &Host, token: &JoinToken) -> anyhow::Result<[u16; 3]> {
        let given = self.given_ports();
        let is_free = |port: u16| {
            !token.members.contains(&format!("{host}:{port}")) && TcpListener::bind((ip, port)).is_ok()
        };
        let at = |offset: u16| {
            let ports = [0, 1, 2].map(|index| given[index].unwrap_or(PORTS[index] + offset));
            ports.iter().zip(given).all(|(port, given)| given.is_some() || is_free(*port)).then_some(ports)
        };
        (0..PORT_OFFSETS)
            .find_map(at)
            .context("no usual port is free; give --port, --http-port and --peer-port")
    }
}

fn same_dir(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Returns the address from which this machine reaches another one. Connecting a UDP socket sends nothing.
fn own_address_towards(member: &str) -> Option<IpAddr> {
    member.to_socket_addrs().ok()?.find_map(|member| {
        let any: IpAddr =
            if member.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(member).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}
