//! Listens on both loopback addresses, for clients that resolve `localhost` only to `::1`.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use skein_node_env::{
    Env,
    net::{Listener, Socket},
};

struct Both {
    ipv4: Box<dyn Listener>,
    ipv6: Box<dyn Listener>,
}

/// Adds the same port of `::1` to a listener on 127.0.0.1, if the machine has that address and the port is free.
pub(super) async fn with_ipv6(env: &Env, ipv4: Box<dyn Listener>) -> Box<dyn Listener> {
    let address = ipv4.local_addr();
    if address.ip() != Ipv4Addr::LOCALHOST {
        return ipv4;
    }
    match env.network().listen((Ipv6Addr::LOCALHOST, address.port()).into()).await {
        Ok(ipv6) => Box::new(Both { ipv4, ipv6 }),
        Err(error) => {
            tracing::info!(%error, port = address.port(), "not listening on ::1");
            ipv4
        }
    }
}

impl Listener for Both {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        future::select(self.ipv4.accept(), self.ipv6.accept()).map(|first| first.factor_first().0).boxed()
    }

    fn local_addr(&self) -> SocketAddr {
        self.ipv4.local_addr()
    }
}
