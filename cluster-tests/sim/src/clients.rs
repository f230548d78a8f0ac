//! The clients' host, which all workloads share.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use anyhow::Result;
use skein_client::Client;
use skein_cluster_tests::{recorder::Recorder, wait};
use skein_node_env::net::Network;
use tokio::{sync::watch, time};
use tonic::transport::{Channel, Endpoint};

use crate::{
    network::{Host, Interface, address},
    placement::SeenLayout,
    system,
    world::{Fault, World},
};

/// The time limit for each step after the last fault. Leases of 30 s may have to expire first.
pub(crate) const STEP_LIMIT: Duration = Duration::from_secs(45);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) world: World,
    pub(crate) faults: Vec<Fault>,
    pub(crate) client: Client,
    pub(crate) network: Interface,
    pub(crate) recorder: Recorder,
    pub(crate) layout: watch::Sender<SeenLayout>,
}

impl Clients {
    pub(crate) async fn connect(
        world: &World,
        faults: &[Fault],
        network: Interface,
        recorder: &Recorder,
    ) -> Result<Self> {
        let builder =
            Client::builder().servers(addresses(world, world.grpc_port())).request_timeout(STEP_LIMIT);
        let client = builder.connector(Arc::new(network.clone())).connect().await?;
        Ok(Self {
            world: world.clone(),
            faults: faults.to_vec(),
            client,
            network,
            recorder: recorder.clone(),
            layout: watch::Sender::default(),
        })
    }

    /// Returns the founders' addresses.
    pub(crate) fn addresses(&self, port: u16) -> Vec<String> {
        addresses(&self.world, port)
    }

    /// Returns a new channel, which connects when it is used. Its calls have no time limit.
    pub(crate) fn channel(&self, node: Host) -> Channel {
        let network: Arc<dyn Network> = Arc::new(self.network.clone());
        let endpoint = Endpoint::from_shared(format!("http://{}", address(node, self.world.grpc_port())));
        skein_node_peer::dial(&network, &endpoint.expect("an address is a valid URI"), CONNECT_TIMEOUT)
    }

    /// Returns the ids of the catalog and of the message shards that have been formed so far.
    pub(crate) fn shards(&self) -> RangeInclusive<u32> {
        0..=self.world.shards.max(self.layout.borrow().shards)
    }

    /// Whether faults may still happen.
    pub(crate) fn is_running(&self) -> bool {
        system::now() < self.world.healed_at
    }

    pub(crate) async fn until_healed(&self) {
        time::sleep(self.world.healed_at.saturating_sub(system::now())).await;
    }

    /// Repeats an attempt until it succeeds, for at most [`STEP_LIMIT`] after the faults.
    pub(crate) async fn retry<T>(
        &self,
        what: &str,
        mut attempt: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        let mut pause = Duration::ZERO;
        wait::until(what, self.world.healed_at.saturating_sub(system::now()) + STEP_LIMIT, async || {
            time::sleep(std::mem::replace(&mut pause, RETRY_PAUSE)).await;
            attempt().await
        })
        .await
    }
}

fn addresses(world: &World, port: u16) -> Vec<String> {
    (1..=world.nodes).map(|node| address(node, port).to_string()).collect()
}
