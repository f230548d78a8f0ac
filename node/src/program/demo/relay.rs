//! Gives the console one address while nodes are killed: relays each connection to a node that is alive.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use skein_node_env::{
    Env,
    net::Socket,
    tasks::{self, TaskGroup},
};
use tokio::{io::copy_bidirectional, sync::Semaphore};

/// A browser opens six connections for each address.
const CONNECTIONS_MAX: usize = 64;

/// On loopback, a node answers or refuses at once.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// Listens on loopback until it is dropped.
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    _tasks: TaskGroup,
}

impl Relay {
    pub(super) async fn start(env: Env, nodes: Vec<String>) -> io::Result<Self> {
        let mut listener = env.network().listen((Ipv4Addr::LOCALHOST, 0).into()).await?;
        let (address, group) = (listener.local_addr(), TaskGroup::default());
        let (stopped, free) = (group.token().clone(), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        group.spawn(async move {
            loop {
                let Ok((client, _)) = listener.accept().await else {
                    tokio::time::sleep(CONNECT_WITHIN).await;
                    continue;
                };
                let Ok(permit) = Arc::clone(&free).try_acquire_owned() else { continue };
                let (env, nodes) = (env.clone(), nodes.clone());
                tasks::spawn(stopped.clone().run_until_cancelled_owned(async move {
                    relay(&env, &nodes, client).await;
                    drop(permit);
                }));
            }
        });
        Ok(Self { address, _tasks: group })
    }
}

async fn relay(env: &Env, nodes: &[String], mut client: Box<dyn Socket>) {
    for address in nodes {
        if let Ok(mut node) = env.network().connect(address, CONNECT_WITHIN).await {
            // If the node dies, the browser connects again.
            let _ = copy_bidirectional(&mut client, &mut node).await;
            return;
        }
    }
}
