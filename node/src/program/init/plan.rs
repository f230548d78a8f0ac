//! Turns the options of `init` into each node's addresses and configuration, and checks them. Writes nothing.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    num::NonZero,
    path::Path,
};

use anyhow::{Context as _, bail, ensure};
use skein_node_config::NodeConfig;
use skein_node_tls::pki::Host;
use skein_proto::{
    ids::NodeId,
    limits::{CLUSTER_MEMBERS_MAX, CLUSTER_NODES_MAX},
};

use super::{AMQP_PORT, GRPC_PORT, InitOptions, KAFKA_PORT};
use crate::program::credentials::sections;

/// Stands for each node's id.
const NODE_ID: &str = "{node_id}";

/// Where nodes on machines of their own keep their data.
const DATA_DIR: &str = "/var/lib/skein";

/// What `init` will write.
#[derive(Debug)]
pub(super) struct Plan {
    pub nodes: Vec<PlannedNode>,
    /// The hosts that every node answers for.
    pub common_hosts: Vec<Host>,
    /// Whether all nodes are on this machine's loopback.
    pub is_local: bool,
}

#[derive(Debug)]
pub(super) struct PlannedNode {
    pub id: u64,
    pub host: Host,
    /// The hosts of its certificate.
    pub hosts: Vec<Host>,
    pub clients: String,
    pub http: String,
    /// Where AMQP clients reach it, and the port of that.
    pub amqp: Option<String>,
    pub amqp_port: Option<u16>,
    /// The same for Kafka clients.
    pub kafka: Option<String>,
    pub kafka_port: Option<u16>,
    zone: Option<String>,
    /// The ports for clients, HTTP and peers.
    ports: [u16; 3],
    /// The text of its file.
    pub config: String,
}

impl Plan {
    pub(super) fn new(options: &InitOptions, out: &Path) -> anyhow::Result<Self> {
        let mut nodes: Vec<PlannedNode> = Vec::new();
        let ids = ids(options)?;
        for (index, id) in ids.into_iter().enumerate() {
            nodes.push(PlannedNode::new(options, index, id, &nodes)?);
        }
        let is_local = nodes.iter().all(|node| node.host.is_loopback());
        if !is_local && nodes.iter().any(|node| node.host.is_loopback()) {
            bail!("--hosts mixes loopback with other hosts, whose nodes could not reach it");
        }
        let mut taken = BTreeSet::new();
        let ports = nodes.iter().flat_map(|node| {
            node.ports.into_iter().chain(node.amqp_port).chain(node.kafka_port).map(move |port| (node, port))
        });
        for (node, port) in ports {
            let is_free = taken.insert((machine(&node.host), port));
            ensure!(
                is_free,
                "port {port} of {} is used twice; choose ports that are further apart",
                node.host
            );
        }
        let common = options.san.iter().filter(|name| !name.contains(NODE_ID));
        let common_hosts =
            common.map(|name| name.parse().context("--san is refused")).collect::<Result<_, _>>()?;
        let mut plan = Self { nodes, common_hosts, is_local };
        for index in 0..plan.nodes.len() {
            plan.nodes[index].config = plan.config(options, &plan.nodes[index], out)?;
        }
        Ok(plan)
    }

    fn config(&self, options: &InitOptions, node: &PlannedNode, out: &Path) -> anyhow::Result<String> {
        let stem = if options.shared { format!("node-{NODE_ID}") } else { "node".to_owned() };
        let security = sections("", &stem, options.existing);
        if options.existing {
            return Ok(format!("\n{security}"));
        }
        ensure!(
            !options.shared || node.ports == self.nodes[0].ports,
            "with --shared, all nodes listen on the same ports, so each needs a host of its own in --hosts"
        );
        let id = if options.shared { String::new() } else { format!("node_id = {}\n", node.id) };
        let data_dir = toml::Value::String(self.data_dir(options, node, out)?);
        let ip = options.listen.unwrap_or_else(|| listen_ip(&node.host, options.shared));
        let [grpc, http, peer] = node.ports.map(|port| SocketAddr::new(ip, port));
        let listens =
            |(key, port): (&str, Option<u16>)| Some(format!("{key} = \"{}\"\n", SocketAddr::new(ip, port?)));
        let others: String =
            [("amqp", node.amqp_port), ("kafka", node.kafka_port)].into_iter().filter_map(listens).collect();
        let members: String = self.nodes.iter().map(PlannedNode::member).collect();
        let advertise = advertise(options).unwrap_or_default();
        let zone = node.zone.clone().map(|zone| format!("[node]\nzone = {}\n\n", toml::Value::String(zone)));
        let zone = zone.unwrap_or_default();
        let text = format!(
            r#"# Written by skein-node init. deploy/node.example.toml describes every setting.

{id}data_dir = {data_dir}

{zone}[listen]
grpc = "{grpc}"
http = "{http}"
peer = "{peer}"
{others}
[cluster]
members = [
{members}]

{advertise}{security}"#
        );
        NodeConfig::parse(Path::new("node.toml"), &text, Some(NodeId::new(node.id)))
            .context("these options give a configuration that a node would refuse")?;
        Ok(text)
    }

    fn data_dir(&self, options: &InitOptions, node: &PlannedNode, out: &Path) -> anyhow::Result<String> {
        let own = format!("node-{}", node.id);
        let given = options.data_dir.as_deref();
        let has_id = given.is_some_and(|dir| dir.contains(NODE_ID));
        ensure!(
            !(has_id && options.shared),
            "with --shared, --data-dir is the same for all nodes: leave {NODE_ID} out"
        );
        let is_here = self.is_local && !options.shared;
        let on_machine = self.nodes.iter().filter(|other| is_here || other.host == node.host).count();
        let dir = match given {
            None if is_here => out.join(own).join("data"),
            _ if !has_id && on_machine > 1 => Path::new(given.unwrap_or(DATA_DIR)).join(own),
            _ => with_id(given.unwrap_or(DATA_DIR), node.id).into(),
        };
        // A relative one would depend on where the node is started.
        ensure!(is_here || dir.is_absolute(), "--data-dir is for other machines; write an absolute path");
        let dir = std::path::absolute(dir).context("--data-dir is refused")?;
        dir.to_str().map(str::to_owned).context("the path of the data directory is not UTF-8")
    }
}

impl PlannedNode {
    fn new(options: &InitOptions, index: usize, id: u64, earlier: &[Self]) -> anyhow::Result<Self> {
        let of_node = |list: &[String]| list.get(index).or(list.first()).map(|text| with_id(text.trim(), id));
        let host = one_host(&of_node(&options.hosts).unwrap_or_else(|| Ipv4Addr::LOCALHOST.to_string()));
        let host = host.context("--hosts is refused; it takes no ports")?;
        let offset = earlier.iter().filter(|other| machine(&other.host) == machine(&host)).count() as u16;
        let port = |first: NonZero<u16>| first.get().checked_add(offset).context("a port would exceed 65535");
        let ports = [port(options.port)?, port(options.http_port)?, port(options.peer_port)?];
        let (client_host, client_port) = match of_node(&options.clients) {
            Some(address) => host_and_port(&address).context("--clients is refused")?,
            None => (host.clone(), None),
        };
        let clients = format!("{client_host}:{}", client_port.unwrap_or(ports[0]));
        // A non-default port may mean that there are several clusters on one machine.
        let optional = |given: Option<u16>, usual| {
            let first = given.unwrap_or(if options.port.get() == GRPC_PORT { usual } else { 0 });
            NonZero::new(first).filter(|_| !options.existing).map(port).transpose()
        };
        let (amqp_port, kafka_port) =
            (optional(options.amqp_port, AMQP_PORT)?, optional(options.kafka_port, KAFKA_PORT)?);
        let kafka = kafka_port.map(|port| format!("{client_host}:{port}"));
        // A port in --clients is translated on the way, and the mapping of the AMQP port is unknown.
        let amqp_host = if client_port.is_some() { &host } else { &client_host };
        let amqp = amqp_port.map(|port| format!("{amqp_host}:{port}"));
        let mut hosts = vec![host.clone(), client_host];
        for name in &options.san {
            hosts.push(with_id(name, id).parse().context("--san is refused")?);
        }
        Ok(Self {
            id,
            http: format!("{host}:{}", ports[1]),
            host,
            hosts,
            clients,
            amqp,
            amqp_port,
            kafka,
            kafka_port,
            zone: options.zones.iter().cycle().nth(index).map(|zone| zone.trim().to_owned()),
            ports,
            config: String::new(),
        })
    }

    fn member(&self) -> String {
        let Self { id, host, clients, http, ports: [_, _, peer], .. } = self;
        format!(
            "  {{ node_id = {id}, grpc = \"{host}:{peer}\", http = \"{http}\", clients = \"{clients}\" }},\n"
        )
    }
}

fn ids(options: &InitOptions) -> anyhow::Result<Vec<u64>> {
    let is_pattern = matches!(&options.hosts[..], [host] if host.contains(NODE_ID));
    let listed = Some(options.hosts.len()).filter(|count| *count > 0 && !is_pattern);
    let with_ids = Some(options.node_ids.len()).filter(|count| *count > 0);
    let count = options.nodes.or(with_ids).or(listed).unwrap_or(3);
    let lists = [("--hosts", options.hosts.len()), ("--clients", options.clients.len())];
    if let Some((flag, length)) = lists.into_iter().find(|(_, length)| *length > 1 && *length != count) {
        bail!("{flag} lists {length} nodes, and the cluster has {count}");
    }
    ensure!(count <= CLUSTER_MEMBERS_MAX, "a cluster has at most {CLUSTER_MEMBERS_MAX} nodes, not {count}");
    ensure!(
        options.existing || count <= CLUSTER_NODES_MAX,
        "at most {CLUSTER_NODES_MAX} nodes form a cluster, not {count}: start with 3, 5 or 7, and let each other node \
         join with `skein cluster add`"
    );
    let is_possible = count > 0 && (options.existing || count % 2 == 1);
    ensure!(is_possible, "a cluster has 1, 3, 5 or 7 nodes, not {count}");
    ensure!(options.zones.len() <= count, "--zones lists more zones than the cluster has nodes");
    if with_ids.is_none() {
        return Ok((1..=count as u64).collect());
    }
    let ids: Vec<_> = options.node_ids.iter().map(|id| id.get()).collect();
    let is_complete = ids.len() == count && BTreeSet::from_iter(&ids).len() == count;
    ensure!(is_complete, "--node-ids must list {count} different ids");
    Ok(ids)
}

/// Returns the section for nodes that join later with a shared file, if their hosts follow from their numbers.
fn advertise(options: &InitOptions) -> Option<String> {
    let pattern = |list: &[String]| match list {
        [one] if one.contains(NODE_ID) => Some(one.trim().to_owned()),
        _ => None,
    };
    let host = pattern(&options.hosts).filter(|_| options.shared)?;
    let clients = pattern(&options.clients).unwrap_or_else(|| host.clone());
    let has_port = host_and_port(&with_id(&clients, 1)).is_ok_and(|(_, port)| port.is_some());
    let clients = if has_port { clients } else { format!("{clients}:{}", options.port) };
    Some(format!(
        "# Where a node is reached that joins later, and whose number is not listed above.\n[advertise]\n\
         grpc = \"{host}:{}\"\nhttp = \"{host}:{}\"\nclients = \"{clients}\"\n\n",
        options.peer_port, options.http_port
    ))
}

fn with_id(text: &str, id: u64) -> String {
    text.replace(NODE_ID, &id.to_string())
}

fn one_host(text: &str) -> anyhow::Result<Host> {
    let host: Host = text.parse()?;
    ensure!(!host.is_wildcard(), "nobody can connect to {host}");
    Ok(host)
}

fn host_and_port(text: &str) -> anyhow::Result<(Host, Option<u16>)> {
    match text.rsplit_once(':').filter(|_| text.parse::<Host>().is_err()) {
        Some((host, port)) => {
            let port: NonZero<u16> = port.parse().with_context(|| format!("{text:?} has no valid port"))?;
            Ok((one_host(host)?, Some(port.get())))
        }
        None => Ok((one_host(text)?, None)),
    }
}

/// Returns a key that is equal for two hosts if their nodes cannot use the same port.
fn machine(host: &Host) -> Host {
    if host.is_loopback() { Host::Ip(listen_ip(host, false)) } else { host.clone() }
}

/// Returns the address that a node listens on so that it is reached at `host`.
pub(in crate::program) fn listen_ip(host: &Host, is_shared: bool) -> IpAddr {
    match host {
        Host::Ip(ip) if ip.is_loopback() && !is_shared => *ip,
        Host::Ip(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ if host.is_loopback() && !is_shared => Ipv4Addr::LOCALHOST.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use skein_node_config::TlsMode;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        options: InitOptions,
    }

    fn plan(flags: &str) -> Result<Plan, String> {
        let arguments = Arguments::try_parse_from(["init"].into_iter().chain(flags.split_whitespace()));
        let options = arguments.map_err(|error| error.to_string())?.options;
        Plan::new(&options, Path::new("/out")).map_err(|error| format!("{error:#}"))
    }

    fn config(plan: &Plan, index: usize, id: u64) -> NodeConfig {
        NodeConfig::parse(Path::new("/etc/skein/node.toml"), &plan.nodes[index].config, Some(NodeId::new(id)))
            .unwrap()
    }

    #[test]
    fn by_default_three_nodes_are_on_loopback_and_closed() {
        let third = config(&plan("").unwrap(), 2, 3);
        assert_eq!(third.base.listen_grpc.to_string(), "127.0.0.1:7103");
        assert_eq!(third.listen_peer().unwrap().to_string(), "127.0.0.1:7303");
        assert_eq!(third.base.data_dir, Path::new("/out/node-3/data"));
        assert!(third.auth.required && third.tls.unwrap().mode == TlsMode::Require);
    }

    #[test]
    fn amqp_has_its_usual_port_unless_the_cluster_has_left_the_usual_ones() {
        let listen = |flags| config(&plan(flags).unwrap(), 2, 3).amqp.listen.map(|it| it.to_string());
        assert_eq!(listen("").unwrap(), "127.0.0.1:5674");
        assert_eq!(listen("--hosts a,b,c --port 9000 --amqp-port 5671").unwrap(), "0.0.0.0:5671");
        assert_eq!((listen("--port 9000"), listen("--amqp-port 0")), (None, None));
        assert_eq!(plan("--hosts a,b,c --clients x,y,z").unwrap().nodes[1].amqp.as_deref(), Some("y:5672"));
        let kafka = |flags| config(&plan(flags).unwrap(), 2, 3).kafka.listen.map(|it| it.port());
        assert_eq!(
            [kafka("--hosts a,b,c"), kafka("--port 9000"), kafka("--kafka-port 0")],
            [Some(9092), None, None]
        );
        assert!(plan("--amqp-port 7103").unwrap_err().contains("port 7103 of 127.0.0.1 is used twice"));
    }

    #[test]
    fn only_nodes_on_one_host_get_other_ports_and_directories() {
        let plan = plan("--hosts a,2001:db8::1,A --clients x,y:17101,z --san lb,pub-{node_id}").unwrap();
        let clients: Vec<_> = plan.nodes.iter().map(|node| node.clients.as_str()).collect();
        assert_eq!(clients, ["x:7101", "y:17101", "z:7102"]);
        let hosts: Vec<_> =
            plan.nodes[2].hosts.iter().chain(&plan.common_hosts).map(Host::to_string).collect();
        assert_eq!(hosts, ["a", "z", "lb", "pub-3", "lb"]);
        let (second, third) = (config(&plan, 1, 2).base, config(&plan, 2, 3).base);
        assert_eq!((&*second.advertised.grpc, &*third.advertised.grpc), ("[2001:db8::1]:7301", "a:7302"));
        assert_eq!(
            [second.listen_http, third.listen_http].map(|it| it.to_string()),
            ["[::]:7201", "0.0.0.0:7202"]
        );
        assert_eq!(
            [&second.data_dir, &third.data_dir],
            ["/var/lib/skein", "/var/lib/skein/node-3"].map(Path::new)
        );
    }

    #[test]
    fn nodes_take_the_zones_in_turn() {
        let plan = plan("--nodes 5 --zones a,b,c").unwrap();
        for (node, zone) in plan.nodes.iter().zip(["a", "b", "c", "a", "b"]) {
            assert!(node.config.contains(&format!("[node]\nzone = \"{zone}\"\n")), "{}", node.config);
        }
    }

    #[test]
    fn a_shared_file_serves_every_node_and_those_that_join() {
        let plan = plan("--shared --hosts skein-{node_id} --clients 127.0.0.1:710{node_id}").unwrap();
        assert!(plan.nodes.iter().all(|node| node.config == plan.nodes[0].config));
        assert_eq!(config(&plan, 0, 2).tls.unwrap().cert, Path::new("/etc/skein/node-2.crt"));
        let joins = config(&plan, 0, 4).base;
        assert_eq!((joins.node, &*joins.advertised.grpc), (None, "skein-4:7301"));
        assert_eq!(joins.advertised.clients, "127.0.0.1:7104");
    }

    #[test]
    fn a_running_cluster_gets_sections_that_lock_nobody_out() {
        let running = plan("--existing --hosts a,b --node-ids 2,5").unwrap();
        assert_eq!(running.nodes.iter().map(|node| node.id).collect::<Vec<_>>(), [2, 5]);
        let text = format!("{}{}", include_str!("../../../../deploy/compose.toml"), running.nodes[0].config);
        let config = NodeConfig::parse(Path::new("node.toml"), &text, Some(NodeId::new(2))).unwrap();
        assert!(!config.auth.required && config.tls.unwrap().mode == TlsMode::Allow);
    }

    #[test]
    fn each_mistake_is_refused_with_its_flag() {
        let cases = [
            ("--hosts a,b", "1, 3, 5 or 7 nodes, not 2"),
            ("--nodes 9", "not 9: start with 3, 5 or 7"),
            ("--existing --nodes 65", "at most 64 nodes"),
            ("--zones a,b,c,d", "more zones than"),
            ("--zones a,,c", "node.zone"),
            ("--zones a --shared", "cannot be used with"),
            ("--hosts a,b,c --nodes 5", "--hosts lists 3 nodes"),
            ("--hosts a:7101", "it takes no ports"),
            ("--hosts a,,c", "--hosts is refused"),
            ("--hosts 0.0.0.0", "nobody can connect"),
            ("--hosts a,b,localhost", "mixes loopback"),
            ("--clients x,y", "--clients lists 2 nodes"),
            ("--clients x:0", "no valid port"),
            ("--clients x:1", "x:1 is listed for node 1 and for node 2"),
            ("--san a/b", "--san is refused"),
            ("--http-port 7102", "port 7102 of 127.0.0.1 is used twice"),
            ("--port 65535", "exceed 65535"),
            ("--hosts a --data-dir data", "absolute path"),
            ("--shared", "a host of its own"),
            ("--node-ids 1,1,2", "3 different ids"),
            ("--name a/b", "lower-case letters"),
        ];
        for (flags, expected) in cases {
            let refused = plan(flags).unwrap_err();
            assert!(refused.contains(expected), "{flags}: {refused}");
        }
    }
}
