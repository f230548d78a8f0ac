//! Gives each node a host of its own: a network namespace with an address, on one switch, where the kernel can drop
//! packets. Dropped packets are really lost, and TCP has to detect that.
//!
//! This needs root, `ip` and `nft`. The switch has a namespace as well, so that this machine's firewall rules do not
//! apply.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    net::Ipv4Addr,
    process::{Command, Stdio},
    sync::atomic::{AtomicU8, Ordering},
};

use anyhow::{Context as _, Result, ensure};

/// The addresses that RFC 2544 reserves for benchmarks.
const NETWORK: [u8; 2] = [198, 18];

/// The host number of this process in each subnet. The nodes have higher ones.
const OWN_HOST: u8 = 1;
const FIRST_NODE: u8 = 10;

/// Which packets between a node and the others arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passing {
    /// All arrive.
    All,
    /// Some are lost, at random.
    Lossy {
        /// The percentage that is lost.
        percent: u8,
    },
    /// None arrives.
    Nothing,
}

/// A sender or receiver of packets.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Party {
    Node(u64),
    /// This process.
    Clients,
}

/// A switch with hosts on it. Dropping it removes everything; the processes there must have ended.
#[derive(Debug)]
pub struct Network {
    switch: String,
    own_address: Ipv4Addr,
    hosts: BTreeMap<u64, Host>,
}

/// The host that a node runs on.
#[derive(Debug, Clone)]
pub struct Host {
    namespace: String,
    address: Ipv4Addr,
}

impl Network {
    /// Returns why this machine cannot have such a network; `None` if it can.
    pub fn unavailable() -> Option<String> {
        let lossy = Passing::Lossy { percent: 1 };
        let trial = Self::new(&[1, 2]).and_then(|network| {
            network.set(1, lossy, Passing::Nothing)?;
            network.lose_in_switch(&[(Party::Node(1), Party::Clients)], 1)
        });
        trial.err().map(|error| format!("{error:#}"))
    }

    /// Creates a switch, and hosts for these nodes.
    ///
    /// # Errors
    /// When a program or a privilege is missing.
    pub fn new(node_ids: &[u64]) -> Result<Self> {
        static STARTED: AtomicU8 = AtomicU8::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let process = std::process::id();
        let [.., low] = process.to_be_bytes();
        // Two concurrent test processes use the same subnet one time in 256. Then this fails with an error.
        let subnet = low.wrapping_add(number);
        let address = |host| Ipv4Addr::new(NETWORK[0], NETWORK[1], subnet, host);
        let name = |what: &str| format!("skein-{process}-{number}-{what}");
        // If a step fails, dropping this removes everything that was created before.
        let mut network =
            Self { switch: name("switch"), own_address: address(OWN_HOST), hosts: BTreeMap::new() };
        let switch = network.switch.clone();
        ip(&["netns", "add", &switch])?;
        ip(&["-n", &switch, "link", "add", "bridge", "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", "bridge", "up"])?;
        let own = format!("sk{process:x}n{number}");
        ip(&["link", "add", &own, "type", "veth", "peer", "name", "own", "netns", &switch])?;
        ip(&["-n", &switch, "link", "set", "own", "master", "bridge", "up"])?;
        ip(&["addr", "add", &format!("{}/24", address(OWN_HOST)), "dev", &own])?;
        ip(&["link", "set", &own, "up"])?;
        for &node_id in node_ids {
            let namespace = name(&node_id.to_string());
            let host = FIRST_NODE + u8::try_from(node_id).context("there are not so many hosts")?;
            let host = Host { namespace: namespace.clone(), address: address(host) };
            ip(&["netns", "add", &namespace])?;
            network.hosts.insert(node_id, host);
            let port = format!("node-{node_id}");
            let veth = ["link", "add", "eth", "type", "veth", "peer", "name", &port, "netns", &switch];
            ip(&[["-n", &namespace].as_slice(), &veth].concat())?;
            ip(&["-n", &switch, "link", "set", &port, "master", "bridge", "up"])?;
            let with_length = format!("{}/24", network.hosts[&node_id].address);
            ip(&["-n", &namespace, "addr", "add", &with_length, "dev", "eth"])?;
            for device in ["lo", "eth"] {
                ip(&["-n", &namespace, "link", "set", device, "up"])?;
            }
        }
        Ok(network)
    }

    /// Returns the host that a node runs on.
    pub fn host(&self, node_id: u64) -> Option<&Host> {
        self.hosts.get(&node_id)
    }

    /// Gives a node's host to the node that replaces it.
    pub fn hand_on(&mut self, gone: u64, node_id: u64) {
        if let Some(host) = self.hosts.remove(&gone) {
            self.hosts.insert(node_id, host);
        }
    }

    /// Sets which packets between a node and the others arrive: those that go to the node, and those that come from it.
    /// This process reaches the node all the same.
    ///
    /// # Errors
    /// When there is no such node, or the kernel refuses.
    pub fn set(&self, node_id: u64, to_node: Passing, from_node: Passing) -> Result<()> {
        let host = self.hosts.get(&node_id).context("there is no such node")?;
        let others = self.hosts.iter().filter(|(other, _)| **other != node_id);
        let others: Vec<_> = others.map(|(_, host)| host.address.to_string()).collect();
        let rule = |field: &str, passing| match passing {
            _ if others.is_empty() => String::new(),
            Passing::All => String::new(),
            Passing::Lossy { percent } => {
                format!("ip {field} {{ {} }} numgen random mod 100 < {percent} drop", others.join(", "))
            }
            Passing::Nothing => format!("ip {field} {{ {} }} drop", others.join(", ")),
        };
        let rules = format!(
            "add table ip skein\nflush table ip skein\ntable ip skein {{\n\
             chain to {{\ntype filter hook input priority 0;\n{}\n}}\n\
             chain from {{\ntype filter hook output priority 0;\n{}\n}}\n}}\n",
            rule("saddr", to_node),
            rule("daddr", from_node)
        );
        let mut nft = host.command("nft");
        run(nft.args(["-f", "-"]), &rules)
    }

    /// Makes the switch drop this percentage of packets on these paths, from sender to receiver, and none on others.
    /// The sender's kernel is not notified, as it would be if its own filter dropped a packet.
    pub(crate) fn lose_in_switch(&self, paths: &[(Party, Party)], percent: u8) -> Result<()> {
        let address = |party| match party {
            Party::Node(node_id) => self.host(node_id).map(Host::address).context("there is no such node"),
            Party::Clients => Ok(self.own_address),
        };
        let some = if percent < 100 { format!("numgen random mod 100 < {percent}") } else { String::new() };
        let rule =
            |&(from, to)| Ok(format!("ip saddr {} ip daddr {} {some} drop\n", address(from)?, address(to)?));
        let rules = format!(
            "add table bridge skein\nflush table bridge skein\ntable bridge skein {{\n\
             chain through {{\ntype filter hook forward priority 0;\n{}}}\n}}\n",
            paths.iter().map(rule).collect::<Result<String>>()?
        );
        run(Command::new("ip").args(["netns", "exec", &self.switch, "nft", "-f", "-"]), &rules)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let namespaces = self.hosts.values().map(|host| &host.namespace).chain([&self.switch]);
        for namespace in namespaces {
            // If this fails, the namespace can be found by its name: `ip netns list`.
            let _ = ip(&["netns", "delete", namespace]);
        }
    }
}

impl Host {
    /// Returns the host's address.
    pub const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Returns a command that runs a program on this host. There is no wrapper process, so signals reach the program.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]).arg(program);
        command
    }
}

fn ip(arguments: &[&str]) -> Result<()> {
    run(Command::new("ip").args(arguments), "")
}

/// Runs a program that reads `input`.
fn run(command: &mut Command, input: &str) -> Result<()> {
    use std::io::Write as _;

    let name = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {name}"))?;
    let mut stdin = child.stdin.take().context("it was to read")?;
    // If the write fails, the program has failed, and its standard error has the reason.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().with_context(|| format!("cannot wait for {name}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} failed: {}", said.trim());
    Ok(())
}
