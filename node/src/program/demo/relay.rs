//! Relays connections on loopback. That gives the console one address while nodes fail.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt as _;
use skein_node_env::{
    Env,
    net::{Listener, Socket},
    tasks::{self, TaskGroup},
    watches::ReadWatch as _,
};
use tokio::{
    io::copy_bidirectional,
    sync::{Semaphore, watch},
};

/// A browser opens six connections for each address, and a node a few for each peer.
const CONNECTIONS_MAX: usize = 64;

/// On loopback, a node answers or refuses at once.
pub(super) const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// The node that has the fault at present.
pub(super) type Victim = watch::Receiver<Option<u64>>;

/// Listens on loopback until it is dropped.
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    _tasks: TaskGroup,
}

impl Relay {
    /// Relays each connection to one of these nodes, given by id and address, that is alive and not the victim.
    pub(super) async fn to_any(env: Env, nodes: Vec<(u64, String)>, victim: Victim) -> io::Result<Self> {
        let listener = listen(&env).await?;
        Ok(Self::serve(listener, move |client| relay(env.clone(), nodes.clone(), victim.clone(), client)))
    }

    pub(super) fn serve<F: Future<Output = ()> + Send + 'static>(
        mut listener: Box<dyn Listener>,
        relay: impl Fn(Box<dyn Socket>) -> F + Send + 'static,
    ) -> Self {
        let (address, group) = (listener.local_addr(), TaskGroup::default());
        let (stopped, free) = (group.token().clone(), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        group.spawn(async move {
            loop {
                let Ok((client, _)) = listener.accept().await else {
                    tokio::time::sleep(CONNECT_WITHIN).await;
                    continue;
                };
                let Ok(permit) = Arc::clone(&free).try_acquire_owned() else { continue };
                let relayed = relay(client);
                tasks::spawn(stopped.clone().run_until_cancelled_owned(async move {
                    relayed.await;
                    drop(permit);
                }));
            }
        });
        Self { address, _tasks: group }
    }
}

pub(super) async fn listen(env: &Env) -> io::Result<Box<dyn Listener>> {
    env.network().listen((Ipv4Addr::LOCALHOST, 0).into()).await
}

async fn relay(env: Env, nodes: Vec<(u64, String)>, mut victim: Victim, mut client: Box<dyn Socket>) {
    for (id, address) in nodes {
        // A frozen node accepts connections, too.
        if *victim.current() == Some(id) {
            continue;
        }
        if let Ok(mut node) = env.network().connect(&address, CONNECT_WITHIN).await {
            // If the node fails, the browser connects again.
            tokio::select! {
                _ = copy_bidirectional(&mut client, &mut node) => {}
                () = victim.wait_for(|victim| *victim == Some(id)).map(drop) => {}
            }
            return;
        }
    }
}
