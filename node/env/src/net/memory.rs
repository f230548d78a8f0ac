//! A network within one process, for tests.
#![allow(clippy::unwrap_used, reason = "only tests run this")]

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Mutex,
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use tokio::{io::DuplexStream, sync::mpsc};

use super::{Listener, Network, Socket};

/// The bytes that a connection holds in each direction before a write blocks.
const BUFFER_BYTES: usize = 64 << 10;

/// The remote address of every accepted connection.
pub const REMOTE_ADDR: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// A network whose addresses mean nothing to the operating system.
#[derive(Default)]
pub struct MemoryNetwork {
    listeners: Mutex<BTreeMap<String, mpsc::UnboundedSender<DuplexStream>>>,
    silent: Mutex<BTreeSet<String>>,
}

struct BoundListener {
    address: SocketAddr,
    backlog: mpsc::UnboundedReceiver<DuplexStream>,
}

impl MemoryNetwork {
    /// Makes attempts to connect to an address go unanswered.
    pub fn silence(&self, address: &str) {
        self.silent.lock().unwrap().insert(address.to_owned());
    }
}

impl Network for MemoryNetwork {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let mut listeners = self.listeners.lock().unwrap();
        if listeners.get(&address.to_string()).is_some_and(|listener| !listener.is_closed()) {
            return future::err(io::ErrorKind::AddrInUse.into()).boxed();
        }
        let (sender, backlog) = mpsc::unbounded_channel();
        listeners.insert(address.to_string(), sender);
        future::ok(Box::new(BoundListener { address, backlog }) as Box<dyn Listener>).boxed()
    }

    fn connect<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        async move {
            if self.silent.lock().unwrap().contains(address) {
                tokio::time::sleep(timeout).await;
                return Err(io::ErrorKind::TimedOut.into());
            }
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            match self.listeners.lock().unwrap().get(address).map(|listener| listener.send(far)) {
                Some(Ok(())) => Ok(Box::new(near) as Box<dyn Socket>),
                _ => Err(io::ErrorKind::ConnectionRefused.into()),
            }
        }
        .boxed()
    }
}

impl Listener for BoundListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        async {
            let stream = self.backlog.recv().await.ok_or(io::ErrorKind::NetworkDown)?;
            Ok((Box::new(stream) as Box<dyn Socket>, REMOTE_ADDR))
        }
        .boxed()
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}
