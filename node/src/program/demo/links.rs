//! Passes the traffic between nodes through this process, so that a node can be cut off without privileges.

use std::{io, pin::pin};

use futures::FutureExt as _;
use skein_node_env::{
    Env,
    net::{Listener, Socket},
};
use tokio::io::copy_bidirectional;

use super::relay::{self, CONNECT_WITHIN, Relay, Victim};
use crate::program::cluster::{LocalNode, Routes};

/// A port for each node to reach each other node, by the ids of both.
#[derive(Default)]
pub(super) struct Links(Vec<((u64, u64), Box<dyn Listener>)>);

impl Links {
    pub(super) async fn listen(env: &Env, node_count: u64) -> io::Result<Self> {
        let mut links = Vec::new();
        for from in 1..=node_count {
            for to in (1..=node_count).filter(|to| *to != from) {
                links.push(((from, to), relay::listen(env).await?));
            }
        }
        Ok(Self(links))
    }

    pub(super) fn routes(&self) -> Routes {
        self.0.iter().map(|(ends, listener)| (*ends, listener.local_addr())).collect()
    }

    /// Relays all traffic but the victim's, until the relays are dropped.
    pub(super) fn serve(self, env: &Env, nodes: &[LocalNode], victim: &Victim) -> Vec<Relay> {
        let relays = self.0.into_iter().filter_map(|((from, to), listener)| {
            let address = nodes.iter().find(|node| node.id == to)?.grpc.clone();
            let (env, victim) = (env.clone(), victim.clone());
            Some(Relay::serve(listener, move |caller| {
                unless_cut([from, to], victim.clone(), pass(env.clone(), address.clone(), caller))
            }))
        });
        relays.collect()
    }
}

/// Suspends a connection while one of its ends is the victim. As with a pulled cable, nothing is reset, and what was
/// sent meanwhile arrives afterwards.
async fn unless_cut(ends: [u64; 2], mut victim: Victim, connection: impl Future<Output = ()>) {
    let is_cut = |victim: &Option<u64>| victim.is_some_and(|id| ends.contains(&id));
    let mut connection = pin!(connection);
    while victim.wait_for(|victim| !is_cut(victim)).await.is_ok() {
        tokio::select! {
            biased;
            has_ended = victim.wait_for(is_cut).map(|cut| cut.is_err()) => if has_ended { return },
            () = &mut connection => return,
        }
    }
}

async fn pass(env: Env, address: String, mut caller: Box<dyn Socket>) {
    if let Ok(mut node) = env.network().connect(&address, CONNECT_WITHIN).await {
        // After an error, the caller connects again.
        let _ = copy_bidirectional(&mut caller, &mut node).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{oneshot, watch};

    use super::*;

    #[tokio::test]
    async fn only_the_links_of_the_victim_are_held_until_it_is_back() {
        for (id, is_held) in [(1, true), (2, true), (3, false)] {
            let (victim, (send, sent)) = (watch::Sender::new(None), oneshot::channel());
            let mut link = pin!(unless_cut([1, 2], victim.subscribe(), sent.map(Result::unwrap)));
            assert!(link.as_mut().now_or_never().is_none());
            victim.send_replace(Some(id));
            send.send(()).unwrap();
            assert_eq!(link.as_mut().now_or_never().is_none(), is_held);
            if is_held {
                victim.send_replace(None);
                link.await;
            }
        }
    }
}
