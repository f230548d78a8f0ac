//! A cluster of real node processes on loopback, for `dev` and `demo`.

mod protocol_port;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal, kill_process};
use skein_client::{Client, Tls};
use skein_node_env::Env;

use self::protocol_port::ProtocolPort;
use super::{
    credentials::{AdminLogin, ClusterFile, Credentials, NodeEntry, PASSWORD_FILE, sections},
    init::{AMQP_PORT, KAFKA_PORT},
};

/// The directory with the certificates and the admin's password of a secure cluster.
const SECRETS_DIR: &str = "secrets";

/// How long a cluster may take to form and elect its leaders.
const READY_WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a node may take to leave gracefully.
const STOP_WAIT_MAX: Duration = Duration::from_secs(15);

/// How often to check for something that is waited for.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// The ports on which node 1 listens for clients and other nodes, and for HTTP; the other nodes use the ports that
/// follow. The command line uses them by default, and `deploy/node.example.toml` has the same.
const GRPC_PORT: u16 = 7101;
const HTTP_PORT: u16 = 7201;

/// The other protocols of clients: their keys in `[listen]`, and their usual ports.
const PROTOCOLS: [(&str, u16); 2] = [("amqp", AMQP_PORT), ("kafka", KAFKA_PORT)];

/// Which ports the nodes of a new cluster listen on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ports {
    /// The well-known ports, or any if one of those is taken: on only some of them, clients would find two clusters.
    /// For AMQP, the first that are free from 5672 on, and for Kafka's protocol from 9092 on.
    WellKnown,
    /// Any free ports, and only gRPC and HTTP.
    Any,
}

/// The addresses at which one node reaches another instead of directly, by the ids of both.
pub(super) type Routes = BTreeMap<(u64, u64), SocketAddr>;

/// A cluster whose processes end when it is dropped.
pub(super) struct LocalCluster {
    dir: PathBuf,
    /// Whether the directory was made for this cluster, and is removed with it.
    temporary: bool,
    /// Whether the kernel kills the nodes if this process is killed.
    ends_with_parent: bool,
    nodes: Vec<LocalNode>,
    /// `None` unless the cluster is secure.
    login: Option<AdminLogin>,
    /// Held for as long as the cluster runs.
    _lock: File,
    /// Also held for as long as the cluster runs. Its holder may use the well-known ports, which are free for a moment
    /// before the nodes listen.
    _claim: Option<UdpSocket>,
}

/// A node's process.
pub(super) struct LocalNode {
    pub id: u64,
    pub grpc: String,
    pub http: String,
    /// For each of [`PROTOCOLS`], the address in its configuration, which another program may have taken since.
    saved_ports: [Option<String>; 2],
    ports: [Option<ProtocolPort>; 2],
    config: PathBuf,
    log: PathBuf,
    data_dir: PathBuf,
    process: Option<Child>,
}

#[derive(serde::Deserialize)]
struct SavedConfig {
    node_id: u64,
    listen: SavedListen,
}

#[derive(serde::Deserialize)]
struct SavedListen {
    grpc: String,
    http: String,
    amqp: Option<String>,
    kafka: Option<String>,
}

#[expect(clippy::disallowed_methods, reason = "sets up nodes from outside, as a person would")]
impl LocalCluster {
    /// Starts nodes with their data under `dir`, or else under a directory that is removed with the cluster. If a
    /// cluster was started in `dir` before, starts that cluster again.
    pub(super) fn start(
        node_count: u64,
        dir: Option<&Path>,
        ports: Ports,
        is_secure: bool,
    ) -> anyhow::Result<Self> {
        Self::configure(node_count, dir, ports, is_secure, &Routes::new())?.spawn()
    }

    /// Starts a temporary cluster whose nodes do not outlive the calling thread, even if they are frozen.
    pub(super) fn start_for_faults(
        node_count: u64,
        is_secure: bool,
        routes: &Routes,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::configure(node_count, None, Ports::Any, is_secure, routes)?;
        cluster.ends_with_parent = true;
        cluster.spawn()
    }

    fn configure(
        node_count: u64,
        dir: Option<&Path>,
        ports: Ports,
        is_secure: bool,
        routes: &Routes,
    ) -> anyhow::Result<Self> {
        if node_count == 0 || node_count.is_multiple_of(2) || node_count > 7 {
            bail!("a cluster has 1, 3, 5 or 7 nodes, not {node_count}");
        }
        let temporary = dir.is_none();
        let dir = dir.map_or_else(
            || {
                std::env::temp_dir()
                    .join(format!("skein-{:016x}", skein_node_env::random::Random::real().u64()))
            },
            Path::to_owned,
        );
        fs::create_dir_all(&dir).with_context(|| format!("{} cannot be made", dir.display()))?;
        let dir = dir.canonicalize().with_context(|| format!("{} cannot be found", dir.display()))?;
        let lock = lock(&dir)?;
        let claim = match ports {
            Ports::WellKnown => UdpSocket::bind((Ipv4Addr::LOCALHOST, GRPC_PORT)).ok(),
            Ports::Any => None,
        };
        let secrets = dir.join(SECRETS_DIR);
        let mut nodes = if dir.join("node-1.toml").exists() {
            if is_secure && !is_secure_dir(&dir) {
                bail!(
                    "{} holds a cluster without TLS; leave --secure out, or give another --dir",
                    dir.display()
                );
            }
            let mut nodes = load_nodes(&dir, node_count)?;
            nodes.retain(|node| !node.was_removed());
            nodes.iter().try_for_each(LocalNode::check_ports)?;
            nodes
        } else {
            let ports = if claim.is_some() { ports } else { Ports::Any };
            configure_nodes(&dir, node_count, ports, is_secure, routes)?
        };
        if ports == Ports::WellKnown {
            claim_protocol_ports(&mut nodes)?;
        }
        let login = is_secure_dir(&dir).then(|| AdminLogin::read(&secrets)).transpose()?;
        let claim = claim.filter(|_| nodes.iter().all(LocalNode::is_well_known));
        Ok(Self { dir, temporary, ends_with_parent: false, nodes, login, _lock: lock, _claim: claim })
    }

    fn spawn(mut self) -> anyhow::Result<Self> {
        for node in &mut self.nodes {
            node.spawn(self.ends_with_parent)?;
        }
        self.write_cluster_file()?;
        Ok(self)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the nodes that were not removed from the cluster.
    pub(super) fn nodes(&self) -> &[LocalNode] {
        &self.nodes
    }

    pub(super) const fn login(&self) -> Option<&AdminLogin> {
        self.login.as_ref()
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.grpc.clone()).collect()
    }

    /// Returns the URL of the console that this HTTP address serves.
    pub(super) fn console_at(&self, address: &str) -> String {
        format!("{}://{address}/", if self.login.is_some() { "https" } else { "http" })
    }

    /// Whether the command line finds the cluster without being told where it is.
    pub(super) fn is_well_known(&self) -> bool {
        self.nodes.iter().all(LocalNode::is_well_known)
    }

    /// Waits until every shard has a leader and, in a secure cluster, the admin can log in. Returns a client.
    pub(super) async fn wait_ready(&mut self) -> anyhow::Result<Client> {
        let mut last = None;
        let ready = async {
            loop {
                self.check_alive()?;
                match self.connect_if_ready().await {
                    Ok(client) => return Ok(client),
                    Err(error) => last = Some(error),
                }
                tokio::time::sleep(POLL_EVERY).await;
            }
        };
        let ready = tokio::time::timeout(READY_WAIT_MAX, ready).await;
        ready.map_err(|elapsed| last.unwrap_or_else(|| elapsed.into())).with_context(|| {
            let dir = self.dir.display();
            let hint = match self.login {
                Some(_) => {
                    format!(", and keep the admin's current password in {dir}/{SECRETS_DIR}/{PASSWORD_FILE}")
                }
                None => String::new(),
            };
            format!("the cluster did not get ready within {READY_WAIT_MAX:?}; see {dir}/node-*.log{hint}")
        })?
    }

    async fn connect_if_ready(&self) -> anyhow::Result<Client> {
        // Each node learns of the admin by itself.
        for node in self.nodes.iter().filter(|_| self.login.is_some()) {
            self.connect(vec![node.grpc.clone()]).await?.topology().await?;
        }
        let client = self.connect(self.addresses()).await?;
        let has_leaders = client.topology().await?.shards.iter().all(|shard| shard.leader.is_some());
        anyhow::ensure!(has_leaders, "a shard has no leader");
        Ok(client)
    }

    async fn connect(&self, addresses: Vec<String>) -> anyhow::Result<Client> {
        let mut builder = Client::builder().servers(addresses);
        if let Some(AdminLogin { ca, user, password }) = &self.login {
            builder = builder.tls(Tls::with_ca_pem(&fs::read(ca)?)?).password(*user, password);
        }
        Ok(builder.connect().await?)
    }

    /// Ends a node as a power cut would.
    pub(super) fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        let node = self.node_mut(id)?;
        if let Some(mut process) = node.process.take() {
            process.kill().with_context(|| format!("node {id} cannot be killed"))?;
            process.wait().with_context(|| format!("node {id} cannot be waited for"))?;
        }
        Ok(())
    }

    pub(super) fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()> {
        let process =
            self.node_mut(id)?.process.as_ref().with_context(|| format!("node {id} does not run"))?;
        kill_process(pid(process), signal).with_context(|| format!("node {id} cannot be signalled"))
    }

    /// Starts a node again on its data.
    pub(super) fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        let ends_with_parent = self.ends_with_parent;
        self.node_mut(id)?.spawn(ends_with_parent)?;
        self.write_cluster_file()
    }

    /// Returns the nodes that were killed or told to stop since the last call, but not those that failed by themselves.
    pub(super) fn take_ended(&mut self) -> anyhow::Result<Vec<u64>> {
        let mut ended = Vec::new();
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process
                && let Some(status) = process.try_wait()?
                && (status.signal().is_some() || status.success())
            {
                node.process = None;
                ended.push(node.id);
            }
        }
        Ok(ended)
    }

    /// Returns the nodes that have ended since the last call because they were removed from the cluster.
    pub(super) fn take_removed(&mut self) -> anyhow::Result<Vec<u64>> {
        let mut removed = Vec::new();
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process
                && process.try_wait()?.is_some()
                && node.was_removed()
            {
                removed.push(node.id);
            }
        }
        if !removed.is_empty() {
            self.nodes.retain(|node| !removed.contains(&node.id));
            self.write_cluster_file()?;
        }
        Ok(removed)
    }

    /// Fails when a process that should run has ended.
    pub(super) fn check_alive(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process
                && let Some(status) = process.try_wait()?
            {
                let log = fs::read_to_string(&node.log).unwrap_or_default();
                let last = log.lines().rev().find(|line| !line.is_empty()).unwrap_or("it said nothing");
                bail!("node {} ended ({status}): {last} (see {})", node.id, node.log.display());
            }
        }
        Ok(())
    }

    /// Tells every node to stop, and waits until all have.
    pub(super) fn stop(mut self) -> anyhow::Result<()> {
        for node in &self.nodes {
            if let Some(process) = &node.process {
                // Fails if the process has ended by itself.
                let _ = kill_process(pid(process), Signal::TERM);
            }
        }
        let mut waited = Duration::ZERO;
        for node in &mut self.nodes {
            let Some(mut process) = node.process.take() else { continue };
            while process.try_wait()?.is_none() {
                if waited > STOP_WAIT_MAX {
                    process.kill()?;
                    process.wait()?;
                    bail!("node {} did not leave within {STOP_WAIT_MAX:?} and was killed", node.id);
                }
                std::thread::sleep(POLL_EVERY);
                waited += POLL_EVERY;
            }
        }
        Ok(())
    }

    fn node_mut(&mut self, id: u64) -> anyhow::Result<&mut LocalNode> {
        self.nodes.iter_mut().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }

    fn write_cluster_file(&self) -> anyhow::Result<()> {
        let nodes = self.nodes.iter().map(|node| NodeEntry {
            id: node.id,
            pid: node.pid(),
            grpc: &node.grpc,
            http: &node.http,
            amqp: node.amqp(),
            kafka: node.kafka(),
        });
        ClusterFile { nodes: nodes.collect(), login: self.login() }.write(&Env::real(), &self.dir)
    }
}

#[expect(clippy::disallowed_methods, reason = "sets up nodes from outside, as a person would")]
impl LocalNode {
    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    pub(super) fn amqp(&self) -> Option<&str> {
        self.ports[0].as_ref().map(|port| port.address.as_str())
    }

    pub(super) fn kafka(&self) -> Option<&str> {
        self.ports[1].as_ref().map(|port| port.address.as_str())
    }

    /// Whether the node was removed from the cluster, and cannot be started again: its data directory remembers that.
    fn was_removed(&self) -> bool {
        let text = fs::read_to_string(self.data_dir.join("node.json")).unwrap_or_default();
        let saved: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        saved["removed"].as_bool().unwrap_or_default()
    }

    fn is_well_known(&self) -> bool {
        self.grpc == format!("{}:{}", Ipv4Addr::LOCALHOST, u64::from(GRPC_PORT) + self.id - 1)
    }

    /// Fails if another process listens on this node's ports, with a better message than the node could give.
    fn check_ports(&self) -> anyhow::Result<()> {
        for address in [&self.grpc, &self.http] {
            TcpListener::bind(address).with_context(|| {
                format!(
                    "node {} of this cluster listens on {address}, which is taken; end what runs there, such as \
                     another cluster",
                    self.id
                )
            })?;
        }
        Ok(())
    }

    fn spawn(&mut self, ends_with_parent: bool) -> anyhow::Result<()> {
        let program = std::env::current_exe().context("this program cannot find itself")?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("{} cannot be written", self.log.display()))?;
        let mut command = Command::new(program);
        if ends_with_parent {
            #[cfg(target_os = "linux")]
            end_with_parent(&mut command);
        }
        let process = command
            .arg("run")
            .arg("--config")
            .arg(&self.config)
            .arg("--ipv6-loopback")
            // Not in the configuration, which earlier releases would then refuse.
            .env("SKEIN_HTTP_API", std::env::var_os("SKEIN_HTTP_API").unwrap_or_else(|| "true".into()))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C in a terminal goes to a whole process group, but this process tells the nodes to stop.
            .process_group(0)
            .spawn()
            .with_context(|| format!("node {} does not start", self.id))?;
        self.process = Some(process);
        Ok(())
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(mut process) = node.process.take() {
                let _ = process.kill();
                let _ = process.wait();
            }
        }
        if self.temporary {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// Has the kernel kill the process when the thread that starts it ends. A frozen process cannot notice that by itself.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe call runs between fork and exec")]
fn end_with_parent(command: &mut Command) {
    use rustix::process::{getpid, getppid, set_parent_process_death_signal};

    let parent = getpid();
    let ask = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have ended before that.
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: `ask` makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(ask) };
}

/// Locks a directory, so that no two clusters run in it: the second would overwrite the first one's `cluster.json`.
#[expect(clippy::disallowed_methods, reason = "sets up nodes from outside, as a person would")]
fn lock(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join("dev.lock");
    let options = File::options().create(true).truncate(false).write(true).open(&path);
    let file = options.with_context(|| format!("{} cannot be opened", path.display()))?;
    if file.try_lock().is_err() {
        bail!("a cluster runs in {} already; end it first, or give another --dir", dir.display());
    }
    Ok(file)
}

fn is_secure_dir(dir: &Path) -> bool {
    dir.join(SECRETS_DIR).join(PASSWORD_FILE).exists()
}

fn pid(process: &Child) -> Pid {
    Pid::from_child(process)
}

#[expect(clippy::disallowed_methods, reason = "sets up nodes from outside, as a person would")]
fn configure_nodes(
    dir: &Path,
    node_count: u64,
    ports: Ports,
    is_secure: bool,
    routes: &Routes,
) -> anyhow::Result<Vec<LocalNode>> {
    if is_secure {
        let (credentials, secrets) = (Credentials::generate(&Env::real(), None, &[])?, dir.join(SECRETS_DIR));
        credentials.write_common(&secrets)?;
        (1..=node_count)
            .try_for_each(|id| credentials.write_node(&secrets, &format!("node-{id}"), id, &[]))?;
    }
    let listeners = listen(node_count, ports).context("no free ports on loopback")?;
    let addresses = listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.to_string()))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let pairs: Vec<_> = (1..=node_count).zip(addresses.chunks_exact(2)).collect();
    let member = |lister: u64, id: u64, pair: &[String]| {
        let grpc = match routes.get(&(lister, id)) {
            Some(route) => format!("grpc = \"{route}\", clients = \"{}\"", pair[0]),
            None => format!("grpc = \"{}\"", pair[0]),
        };
        format!("  {{ node_id = {id}, {grpc}, http = \"{}\" }},\n", pair[1])
    };
    pairs
        .iter()
        .map(|&(id, pair)| {
            let members: String = pairs.iter().map(|&(other, pair)| member(id, other, pair)).collect();
            let node = local_node(dir, id, pair[0].clone(), pair[1].clone());
            let data_dir = dir.join(format!("node-{id}"));
            // The nodes share a machine, so its size must not add shards.
            let mut text = format!(
                "node_id = {id}\ndata_dir = {data_dir:?}\n\n[listen]\ngrpc = \"{}\"\nhttp = \"{}\"\n\n\
                 [cluster]\nshards_per_node = 1\nmembers = [\n{members}]\n",
                node.grpc, node.http
            );
            if is_secure_dir(dir) {
                text += &format!("\n{}", sections(&format!("{SECRETS_DIR}/"), &format!("node-{id}"), false));
            }
            fs::write(&node.config, text)
                .with_context(|| format!("{} cannot be written", node.config.display()))?;
            Ok(node)
        })
        .collect()
}

/// Lets each node keep the ports of [`PROTOCOLS`] that are still free, and gives it new ones for the others.
fn claim_protocol_ports(nodes: &mut [LocalNode]) -> anyhow::Result<()> {
    for (place, (key, usual)) in PROTOCOLS.into_iter().enumerate() {
        for node in nodes.iter_mut() {
            node.ports[place] = node.saved_ports[place].as_deref().and_then(ProtocolPort::claim);
        }
        for node in nodes.iter_mut().filter(|node| node.ports[place].is_none()) {
            node.ports[place] = Some(ProtocolPort::assign(&node.config, key, usual)?);
        }
    }
    Ok(())
}

/// Binds two ports for each node, for gRPC and HTTP. All are held until all are found, so that no two are the same.
fn listen(node_count: u64, ports: Ports) -> io::Result<Vec<TcpListener>> {
    let on = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    if ports == Ports::WellKnown {
        let well_known = (GRPC_PORT..).zip(HTTP_PORT..).take(node_count as usize);
        let listeners = well_known.flat_map(|(grpc, http)| [grpc, http]).map(on).collect();
        if let Ok(listeners) = listeners {
            return Ok(listeners);
        }
    }
    (0..2 * node_count).map(|_| on(0)).collect()
}

#[expect(clippy::disallowed_methods, reason = "sets up nodes from outside, as a person would")]
fn load_nodes(dir: &Path, node_count: u64) -> anyhow::Result<Vec<LocalNode>> {
    let mut nodes = Vec::new();
    for id in 1.. {
        let path = dir.join(format!("node-{id}.toml"));
        if !path.exists() {
            break;
        }
        let text = fs::read_to_string(&path).with_context(|| format!("{} cannot be read", path.display()))?;
        let saved: SavedConfig =
            toml::from_str(&text).with_context(|| format!("{} is not a node's", path.display()))?;
        let SavedListen { grpc, http, amqp, kafka } = saved.listen;
        nodes.push(LocalNode { saved_ports: [amqp, kafka], ..local_node(dir, saved.node_id, grpc, http) });
    }
    if nodes.len() as u64 != node_count {
        bail!(
            "{} holds a cluster of {} nodes; give --nodes {}, or another directory",
            dir.display(),
            nodes.len(),
            nodes.len()
        );
    }
    Ok(nodes)
}

fn local_node(dir: &Path, id: u64, grpc: String, http: String) -> LocalNode {
    LocalNode {
        id,
        grpc,
        http,
        saved_ports: [None, None],
        ports: [None, None],
        config: dir.join(format!("node-{id}.toml")),
        log: dir.join(format!("node-{id}.log")),
        data_dir: dir.join(format!("node-{id}")),
        process: None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_clusters_share_no_port() {
        let clusters =
            [Ports::WellKnown, Ports::WellKnown, Ports::Any].map(|ports| listen(3, ports).unwrap());
        let taken = clusters.iter().flatten().map(|listener| listener.local_addr().unwrap().port());
        assert_eq!(taken.collect::<BTreeSet<_>>().len(), 18);
    }
}
