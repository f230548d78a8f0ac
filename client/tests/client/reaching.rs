//! Tests that a client stays with the cluster that it was given, even if nodes accept any call: nodes of the first
//! release do not check which cluster a call is meant for.

use std::time::Duration;

use skein_client::{Client, ConnectError, Error, Message, Reason};
use tokio::{
    io,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

use super::{cluster::Cluster, soon};

async fn two_clusters() -> (Cluster, Cluster) {
    let (meant, other) = (Cluster::start().await, Cluster::start().await);
    other.shared.topology.send_modify(|topology| topology.cluster_id = "other".into());
    (meant, other)
}

fn is_untouched(cluster: &Cluster) -> bool {
    let state = cluster.shared.state();
    state.queues.get("orders").is_some_and(|queue| queue.batches.is_empty()) && state.subscribed.is_empty()
}

/// Forwards connections to `target`, and closes them when it changes.
async fn port_forward(listener: TcpListener, mut target: watch::Receiver<String>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (mut near, to) = (accepted.unwrap().0, target.borrow().clone());
                connections.spawn(async move {
                    io::copy_bidirectional(&mut near, &mut TcpStream::connect(to).await?).await
                });
            }
            changed = target.changed() => match changed {
                Ok(()) => connections.shutdown().await,
                Err(_) => return,
            },
        }
    }
}

#[tokio::test]
async fn advertised_addresses_at_which_another_cluster_listens_are_not_used() {
    let (meant, other) = two_clusters().await;
    meant.shared.topology.send_modify(|topology| {
        for (node, address) in topology.nodes.iter_mut().zip(&other.addresses) {
            node.grpc_address.clone_from(address);
        }
    });
    // Not the leader, so that the client looks for a better route.
    let client = Client::connect([&meant.addresses[1]]).await.unwrap();
    client.send("orders", vec![Message::new("one")]).await.unwrap();
    let producer = client.producer("orders").build().await.unwrap();
    soon("the confirm", producer.send("two").await.unwrap()).await.unwrap();
    let mut consumer = client.consumer("orders", "mail").build().await.unwrap();
    assert_eq!(soon("the delivery", consumer.next()).await.unwrap().unwrap().message.body, "one");
    assert_eq!(client.topology_of_leaders().await.unwrap().cluster_id, "test");
    assert_eq!(meant.shared.state().queues["orders"].bodies(), ["one", "two"]);
    client.delete_queue("orders").await.unwrap();
    assert!(meant.shared.state().queues.is_empty() && is_untouched(&other));
    assert_eq!(meant.shared.state().named_clusters, [Some("test".to_owned())].into());
}

#[tokio::test]
async fn a_given_address_that_leads_to_another_cluster_later_is_not_used_until_it_leads_back() {
    let (meant, other) = two_clusters().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let given = listener.local_addr().unwrap().to_string();
    let (target, targets) = watch::channel(meant.addresses[0].clone());
    tokio::spawn(port_forward(listener, targets));
    let builder = Client::builder().servers([given]).only_given_servers(true);
    let client = builder.connect().await.unwrap();

    target.send_replace(other.addresses[0].clone());
    let noticed = async { while client.get_queue("orders").await.is_ok() {} };
    soon("the end of the connection", noticed).await;
    let refused = client.delete_queue("orders").await.unwrap_err();
    assert!(
        matches!(&refused, Error::NotAccepted(cause) if cause.reason == Reason::WrongCluster),
        "{refused}"
    );
    assert!(is_untouched(&meant) && is_untouched(&other));

    target.send_replace(meant.addresses[1].clone());
    soon("the way back", async {
        while client.delete_queue("orders").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    assert!(meant.shared.state().queues.is_empty() && is_untouched(&other));
}

#[tokio::test]
async fn servers_of_two_clusters_are_refused() {
    let (one, other) = two_clusters().await;
    let given = [&one.addresses[0], &one.addresses[1], &other.addresses[0]];
    let refused = Client::connect(given).await.unwrap_err();
    let ConnectError::DifferentClusters { servers, cluster_ids } = refused else { panic!("{refused}") };
    assert_eq!(
        (servers.each_ref(), cluster_ids),
        ([given[0], given[2]], ["test", "other"].map(String::from))
    );
}
