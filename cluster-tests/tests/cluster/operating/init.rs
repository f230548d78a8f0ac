//! Tests `skein-node init`, `certificate`, `dev --secure` and joining by a token, with the programs as users run them.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use skein_client::{Client, ClientBuilder, JoinTokenOptions, NodeId, QueueSettings, Tls};
use skein_cluster_tests::{
    cluster::channel,
    process::{Process, command_line_binary, log_tail, node_binary},
    tls::Connector,
    wait,
};
use skein_proto::{
    broker::{JoinNodeRequest, cluster_client::ClusterClient},
    features::FeatureLevel,
};
use tempfile::TempDir;
use tonic::Code;

/// Timeout for one step of a test.
const LIMIT: Duration = Duration::from_secs(40);

const QUEUE: &str = "orders";

/// The content of `cluster.json`.
#[derive(Deserialize)]
struct ClusterFile {
    nodes: Vec<NodeEntry>,
    ca: PathBuf,
    user: String,
    password: String,
}

#[derive(Deserialize)]
struct NodeEntry {
    grpc: String,
}

impl ClusterFile {
    fn tls(&self) -> Result<Tls> {
        Ok(Tls::with_ca_pem(&fs::read(&self.ca)?)?)
    }

    fn anonymous(&self, server: &str) -> Result<ClientBuilder> {
        Ok(only(server).tls(self.tls()?))
    }

    fn admin(&self, server: &str) -> Result<ClientBuilder> {
        Ok(self.anonymous(server)?.password(&self.user, &self.password))
    }

    /// Waits until the admin can use the cluster through this server.
    async fn wait_admin(&self, server: &str) -> Result<Client> {
        wait::until("the admin's login", LIMIT, async || {
            let client = self.admin(server)?.connect().await?;
            ensure!(client.topology().await?.is_settled(), "the cluster is not settled");
            Ok(client)
        })
        .await
    }

    /// Calls a server that may be starting until it refuses an anonymous client. It must not answer before that.
    async fn check_closed(&self, server: &str) -> Result<()> {
        let refused =
            wait::until("the refusal of an anonymous client", LIMIT, async || {
                match look_at_queue(self.anonymous(server)?).await {
                    Ok(()) => Ok(false),
                    Err(error) if format!("{error:#?}").contains("Unauthenticated") => Ok(true),
                    Err(error) => Err(error),
                }
            });
        ensure!(refused.await?, "{server} served an anonymous client");
        Ok(())
    }
}

fn only(server: &str) -> ClientBuilder {
    Client::builder().servers([server]).only_given_servers(true).connect_timeout(Duration::from_secs(3))
}

async fn look_at_queue(builder: ClientBuilder) -> Result<()> {
    builder.connect().await?.get_queue(QUEUE).await?;
    Ok(())
}

/// The directory in which a test runs the programs.
struct WorkDir(TempDir);

impl WorkDir {
    fn new() -> Result<Self> {
        Ok(Self(tempfile::tempdir()?))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, program: &Path, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.0.path()).args(arguments.split_whitespace());
        // Saved contexts stay here.
        command.env("HOME", self.0.path()).env("XDG_CONFIG_HOME", self.0.path());
        command
    }

    /// Runs a program to its end. Returns what it printed, or fails with its error.
    fn output(&self, program: &Path, arguments: &str) -> Result<String> {
        let output = self.command(program, arguments).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    fn node(&self, arguments: &str) -> Result<String> {
        self.output(node_binary()?, arguments)
    }

    fn start(&self, log: &str, arguments: &str) -> Result<Process> {
        Process::start(self.command(node_binary()?, arguments), &self.path(&format!("{log}.log")))
    }

    /// Checks that a node which is started with this token ends, and names the cause but not the token.
    async fn check_refused(&self, name: &str, host: Ipv4Addr, token: &str, cause: &str) -> Result<()> {
        let mut node =
            self.start(name, &format!("run --data-dir {name} --advertise {host} --join-token {token}"))?;
        let status = wait::until(name, LIMIT, async || node.ended()?.context("it still runs")).await?;
        let log = fs::read_to_string(self.path(&format!("{name}.log")))?;
        ensure!(!status.success() && log.contains(cause), "{name} ended with {status}: {log}");
        ensure!(!log.contains(&token[token.len() / 2..]), "{name} printed its token");
        Ok(())
    }

    fn cluster_file(&self, dir: &str) -> Result<ClusterFile> {
        Ok(serde_json::from_slice(&fs::read(self.path(dir).join("cluster.json"))?)?)
    }

    fn check_modes(&self, mode: u32, names: &[&str]) -> Result<()> {
        for name in names {
            let found =
                fs::metadata(self.path(name)).context((*name).to_owned())?.permissions().mode() & 0o777;
            ensure!(found == mode, "{name} has mode {found:o}");
        }
        Ok(())
    }

    /// Writes a copy of a file with some text replaced.
    fn edit(&self, from: &str, to: &str, changes: &[(&str, &str)]) -> Result<()> {
        let mut text = fs::read_to_string(self.path(from))?;
        for (old, new) in changes {
            ensure!(text.contains(old), "{from} lacks {old:?}");
            text = text.replace(old, new);
        }
        Ok(fs::write(self.path(to), text)?)
    }

    /// Adds the ends of the logs to a failure.
    fn explain(&self, result: Result<()>) -> Result<()> {
        let logs = fs::read_dir(self.0.path())?.filter_map(|entry| Some(entry.ok()?.path()));
        let logs = logs.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
        result.with_context(|| {
            logs.map(|log| format!("\n{}:\n{}\n", log.display(), log_tail(&log))).collect::<String>()
        })
    }
}

/// Returns a loopback address of this process alone, on which the usual ports are free.
fn own_host(number: u8) -> Ipv4Addr {
    let [_, _, middle, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, 251 + middle % 4, low, number)
}

/// Returns the first of three free ports on 127.0.0.1, below those that connections take as their local end.
fn free_ports() -> Result<u16> {
    let are_free =
        |first: &u16| (0..3).all(|next| TcpListener::bind((Ipv4Addr::LOCALHOST, first + next)).is_ok());
    (20_000 + (std::process::id() % 3_000) as u16 * 3..30_000).find(are_free).context("no port is free")
}

/// Waits until a node has joined and has its replicas. Returns its address for clients.
async fn wait_joined(admin: &Client, node: NodeId) -> Result<String> {
    wait::until("a new node's replicas", LIMIT, async || {
        let topology = admin.topology().await?;
        let has_replicas = topology.shards.iter().skip(1).any(|shard| shard.replicas.contains(&node));
        ensure!(has_replicas && topology.is_settled(), "node {node} is not settled: {topology:?}");
        Ok(topology.node(node).context("it is not listed")?.grpc_address.clone())
    })
    .await
}

#[tokio::test]
async fn one_command_makes_a_secure_cluster_that_nodes_join_by_their_token_alone() -> Result<()> {
    let work_dir = WorkDir::new()?;
    let test = async {
        let host = own_host(200);
        let (file, _nodes) = init_and_start(&work_dir, host)?;
        let admin = file.wait_admin(&file.nodes[0].grpc).await?;
        let skein = command_line_binary()?;
        for command in
            ["context add shop --from out/cluster.json", "queue create orders", "publish orders geese"]
        {
            work_dir.output(&skein, command)?;
        }
        assert_eq!(work_dir.output(&skein, "consume orders")?, "geese\n");
        for node in &file.nodes {
            file.check_closed(&node.grpc).await?;
        }
        renew_and_issue(&work_dir, &file, host).await?;
        check_no_call_back(&file, host).await?;
        Box::pin(join_two(&work_dir, &file, &admin, host)).await
    };
    work_dir.explain(Box::pin(test).await)
}

fn init_and_start(work_dir: &WorkDir, host: Ipv4Addr) -> Result<(ClusterFile, Vec<Process>)> {
    assert!(work_dir.node("init --out out --hosts a,b").is_err() && !work_dir.path("out").exists());
    let init = format!("init --out out --name shop --hosts {host},{host},{host} --san balancer.example");
    let printed = work_dir.node(&init)?;
    let file = work_dir.cluster_file("out")?;
    assert!(printed.contains("skein context add shop --from out/cluster.json"), "{printed}");
    assert!(!printed.contains(&file.password));
    work_dir.check_modes(0o700, &["out", "out/node-1"])?;
    work_dir.check_modes(
        0o600,
        &["out/cluster.json", "out/ca.key", "out/admin-password", "out/node-3/node.key"],
    )?;
    work_dir.check_modes(0o600, &["out/node-1/ca.key", "out/node-1/admin-password"])?;
    assert!(work_dir.node(&init).is_err_and(|error| error.to_string().contains("overwrites nothing")));
    work_dir.node(&format!("{init} --if-absent"))?;
    assert_eq!(work_dir.cluster_file("out")?.password, file.password);
    let commands = printed.lines().filter_map(|line| line.strip_prefix("  skein-node ")?.strip_suffix(" &"));
    let nodes = commands.zip(["one", "two", "three"]).map(|(command, name)| work_dir.start(name, command));
    Ok((file, nodes.collect::<Result<_>>()?))
}

async fn renew_and_issue(work_dir: &WorkDir, file: &ClusterFile, host: Ipv4Addr) -> Result<()> {
    let server = &file.nodes[0].grpc;
    let renewed = || anyhow::Ok(file.admin(server)?.tls(file.tls()?.server_name("renewed.example")));
    assert!(look_at_queue(renewed()?).await.is_err());
    let key = fs::read(work_dir.path("out/node-1/node.key"))?;
    work_dir.node(&format!("certificate --ca out --node 1 --hosts {host},renewed.example"))?;
    // Without --hosts, the certificate keeps its hosts.
    assert!(work_dir.node("certificate --ca out/node-1 --node 1 --days 5")?.starts_with("Renewed"));
    assert_eq!(fs::read(work_dir.path("out/node-1/node.key"))?, key);
    wait::until("the renewed certificate", LIMIT, async || look_at_queue(renewed()?).await).await?;

    for (others, cause) in [("--node 2", "not the certificate of node 2"), ("--user node", "does not belong")]
    {
        let refused = work_dir.node(&format!("certificate --ca out --out out/node-1 {others}"));
        assert!(refused.is_err_and(|error| error.to_string().contains(cause)), "{others}");
    }
    work_dir.node("certificate --ca out --user admin")?;
    work_dir.check_modes(0o600, &["admin.key"])?;
    let (certificate, key) = (fs::read(work_dir.path("admin.crt"))?, fs::read(work_dir.path("admin.key"))?);
    look_at_queue(only(server).tls(file.tls()?.identity_pem(&certificate, &key)?)).await
}

/// Checks that a caller without a valid token cannot make a node connect to an address.
async fn check_no_call_back(file: &ClusterFile, host: Ipv4Addr) -> Result<()> {
    let listener = TcpListener::bind((host, 0))?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?.to_string();
    let connector = Connector::new(&fs::read_to_string(&file.ca)?, None)?;
    let mut cluster = ClusterClient::new(channel(file.nodes[0].grpc.parse()?, Some(&connector))?);
    // The nodes that formed the cluster have an empty token.
    for token in ["c0ffee", ""] {
        let request = JoinNodeRequest {
            join_token: token.to_owned(),
            directory: "directory".to_owned(),
            grpc_address: address.clone(),
            http_address: address.clone(),
            client_address: address.clone(),
            feature_level: FeatureLevel::NEWEST.get(),
        };
        let refused = cluster.join_node(request).await.err().context("a stranger has joined")?;
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    }
    ensure!(listener.accept().is_err(), "a node connected to the caller's address");
    Ok(())
}

async fn join_two(work_dir: &WorkDir, file: &ClusterFile, admin: &Client, host: Ipv4Addr) -> Result<()> {
    let four = admin.invite_node(None, JoinTokenOptions::default().with_ca_key(true)).await?;
    let port = free_ports()?;
    let (token, address) = (&four.join_token, format!("127.0.0.1:{port}"));
    let ports = format!("--port {port} --http-port {} --peer-port {}", port + 1, port + 2);
    let join = format!("run {ports} --join-token {token}");
    let node = work_dir.start("four", &join)?;
    file.check_closed(&address).await?;
    assert_eq!(wait_joined(admin, four.node).await?, address);
    work_dir.check_modes(0o600, &["skein-data/tls/node.key", "skein-data/tls/ca.key"])?;
    look_at_queue(file.admin(&address)?.tls(file.tls()?.server_name("balancer.example"))).await?;

    work_dir.check_refused("used", host, token, "node 4 has joined with this token").await?;
    work_dir.check_refused("cut", host, &token[..token.len() - 3], "the join token is damaged").await?;
    let withdrawn = admin.add_node(None).await?;
    admin.remove_node(withdrawn.node).await?;
    work_dir
        .check_refused("withdrawn", host, &withdrawn.join_token, "nobody was invited with this token")
        .await?;

    node.kill()?;
    let node = work_dir.start("four", &join)?;
    file.check_closed(&address).await?;
    node.kill()?;
    let _four = work_dir.start("four", "run")?;
    file.check_closed(&address).await?;
    file.wait_admin(&address).await?;

    // Only the node that joined can sign now.
    (1..=3).try_for_each(|id| fs::remove_file(work_dir.path(&format!("out/node-{id}/ca.key"))))?;
    let five = admin.add_node(None).await?;
    let _five = work_dir
        .start("five", &format!("run --data-dir five --advertise {host} --join-token {}", five.join_token))?;
    let address = wait_joined(admin, five.node).await?;
    assert_eq!(address, format!("{host}:7104"));
    renew_without_ca_key(work_dir, file, &address, five.node).await?;
    file.check_closed(&address).await?;
    look_at_queue(file.admin(&address)?).await
}

/// Renews the certificate of a node that has no CA's key, as the guide describes it.
async fn renew_without_ca_key(
    work_dir: &WorkDir,
    file: &ClusterFile,
    address: &str,
    node: NodeId,
) -> Result<()> {
    let refused = work_dir.node(&format!("certificate --ca five/tls --node {node}"));
    assert!(refused.is_err_and(|error| error.to_string().contains("has only on request")));
    fs::create_dir(work_dir.path("renewal"))?;
    fs::copy(work_dir.path("five/tls/node.crt"), work_dir.path("renewal/node.crt"))?;
    work_dir.node(&format!("certificate --ca out --node {node} --out renewal"))?;
    for name in ["node.key", "node.crt"] {
        fs::rename(work_dir.path("renewal").join(name), work_dir.path("five/tls").join(name))?;
    }
    wait::until("the renewed certificate", LIMIT, async || {
        ensure!(
            fs::read_to_string(work_dir.path("five.log"))?.contains("the TLS files have changed"),
            "not read yet"
        );
        Ok(())
    })
    .await?;
    look_at_queue(file.admin(address)?.tls(file.tls()?.server_name("balancer.example"))).await
}

#[tokio::test]
async fn nodes_that_share_a_file_join_with_their_own_certificate_or_get_one() -> Result<()> {
    let work_dir = WorkDir::new()?;
    let test = async {
        let [_, second, third, _] = own_host(0).octets();
        let init = format!("init --shared --nodes 1 --hosts 127.{second}.{third}.{{node_id}} --data-dir");
        // They are on one machine, so each needs its own address and directory.
        let start = |out: &str, id: u8, changes: &[(&str, &str)], flags: &str| {
            let (config, ip, dir) =
                (format!("{out}/shared/{id}.toml"), own_host(id).to_string(), format!("/{out}-{id}\""));
            let changes =
                [&[("0.0.0.0", &*ip), ("/data\"", &*dir), ("[cluster]", "[cluster]\nshards = 1")], changes]
                    .concat();
            work_dir.edit(&format!("{out}/shared/node.toml"), &config, &changes)?;
            work_dir.start(&format!("{out}-{id}"), &format!("run --config {config} --node-id {id} {flags}"))
        };
        work_dir.node(&format!("{init} {} --out old", work_dir.path("data").display()))?;
        let mut nodes = vec![start("old", 1, &[("ca_key =", "# ca_key =")], "")?];
        let file = work_dir.cluster_file("old")?;
        let admin = file.wait_admin(&file.nodes[0].grpc).await?;
        admin.create_queue(QUEUE, QueueSettings::default()).await?;
        let unused = admin.add_node(None).await?;
        work_dir.check_refused("unsigned", own_host(9), &unused.join_token, "no tls.ca_key").await?;
        admin.remove_node(unused.node).await?;

        let (three, host) = (admin.add_node(None).await?, own_host(3));
        work_dir.node(&format!("certificate --ca old --node 3 --hosts {host}"))?;
        let members = fs::read_to_string(work_dir.path("old/shared/node.toml"))?;
        let members = &members
            [members.find("members = [").context("no members")?..members.find("\n]").context("no end")? + 2];
        nodes.push(start("old", 3, &[(members, "")], &format!("--join-token {}", three.join_token))?);
        look_at_queue(file.admin(&wait_joined(&admin, three.node).await?)?).await?;
        assert!(!work_dir.path("old-3/tls").exists());

        let four = admin.add_node(None).await?;
        nodes.push(start("old", 4, &[], &format!("--join-token {}", four.join_token))?);
        look_at_queue(file.admin(&wait_joined(&admin, four.node).await?)?).await?;
        assert!(work_dir.path("old-4/tls/node.crt").exists());

        // Another cluster answers at the address in that token.
        drop(nodes);
        work_dir.node(&format!("{init} {} --out new", work_dir.path("data").display()))?;
        let _node = start("new", 1, &[], "")?;
        work_dir
            .check_refused("foreign", own_host(9), &unused.join_token, "another CA than the join token names")
            .await
    };
    work_dir.explain(Box::pin(test).await)
}

#[tokio::test]
async fn nodes_invite_themselves_in_order_but_never_replace_a_member() -> Result<()> {
    let work_dir = WorkDir::new()?;
    let test = async {
        let ([_, second, third, _], data) = (own_host(0).octets(), work_dir.path("data"));
        let hosts = format!("127.{second}.{third}.10{{node_id}}");
        work_dir.node(&format!(
            "init --shared --nodes 1 --hosts {hosts} --out c --data-dir {}",
            data.display()
        ))?;
        let start = |id: u8| {
            let (config, ip, dir) =
                (format!("c/shared/{id}.toml"), own_host(100 + id).to_string(), format!("/data-{id}\""));
            let changes = [("0.0.0.0", &*ip), ("/data\"", &*dir), ("[cluster]", "[cluster]\nshards = 1")];
            work_dir.edit("c/shared/node.toml", &config, &changes)?;
            work_dir.start(&id.to_string(), &format!("run --config {config} --node-id {id} --join-as admin"))
        };
        let (three, two, _one) = (start(3)?, start(2)?, start(1)?);
        let file = work_dir.cluster_file("c")?;
        let admin = file.wait_admin(&file.nodes[0].grpc).await?;
        let address = wait_joined(&admin, NodeId::new(3)).await?;
        assert_eq!(address, format!("{}:7101", own_host(103)));

        // As after a crash between an invitation and its use.
        let pending = admin.add_node(None).await?.node;
        fs::create_dir(work_dir.path("data-4"))?;
        fs::write(work_dir.path("data-4/invited-id"), pending.to_string())?;
        three.kill()?;
        let _nodes = (start(3)?, start(4)?);
        file.wait_admin(&address).await?;

        two.kill()?;
        fs::remove_dir_all(work_dir.path("data-2"))?;
        let mut two = start(2)?;
        wait::until("the refusal", LIMIT, async || two.ended()?.context("it still runs")).await?;
        ensure!(fs::read_to_string(work_dir.path("2.log"))?.contains("skein cluster replace 2"));
        ensure!(admin.topology().await?.nodes.len() == 4, "an invitation is left over");
        Ok(())
    };
    work_dir.explain(Box::pin(test).await)
}

#[tokio::test]
async fn dev_secure_is_ready_when_the_admin_can_log_in_and_continues_in_its_directory() -> Result<()> {
    let work_dir = WorkDir::new()?;
    for round in ["first", "second"] {
        let mut dev = work_dir.start(round, "dev --secure --dir dev")?;
        let test = async {
            let log = work_dir.path(&format!("{round}.log"));
            let printed =
                wait::until("dev's instructions", LIMIT, async || match fs::read_to_string(&log)? {
                    printed if printed.contains("kill -9") || dev.ended()?.is_some() => Ok(printed),
                    _ => bail!("they are not printed"),
                });
            let (printed, file) = (printed.await?, work_dir.cluster_file("dev")?);
            ensure!(printed.contains("SKEIN_CA=") && !printed.contains(&file.password), "{printed}");
            work_dir.check_modes(0o600, &["dev/cluster.json"])?;
            if round == "first" {
                file.admin(&file.nodes[2].grpc)?
                    .connect()
                    .await?
                    .create_queue(QUEUE, QueueSettings::default())
                    .await?;
            }
            for node in &file.nodes {
                look_at_queue(file.admin(&node.grpc)?).await?;
                file.check_closed(&node.grpc).await?;
            }
            Ok(())
        };
        let result = Box::pin(test).await;
        // Shut down gracefully even after a failure: killing `dev` would leave its nodes running.
        let status = dev.terminate(LIMIT).await;
        work_dir.explain(result)?;
        assert!(status?.success());
    }
    Ok(())
}
