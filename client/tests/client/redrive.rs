//! Tests a redrive against nodes that lack the call. The redrive itself is tested with real nodes.

use skein_client::{QueueSettings, Reason, RedriveError, RedriveOptions};

use super::{cluster::Cluster, soon};

#[tokio::test]
async fn older_nodes_are_named_as_the_cause_and_get_no_group() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    client.create_queue("dead", QueueSettings::default()).await.unwrap();
    let error = soon("the end", client.redrive("dead", RedriveOptions::new(), drop)).await.unwrap_err();
    assert_eq!((error.reason(), error.is_retryable()), (Reason::NodeTooOld, false));
    assert!(error.to_string().contains("upgrade every node"), "{error}");
    assert!(cluster.shared.state().queues["dead"].groups.is_empty());

    let error = client.redrive("dead", RedriveOptions::new().to("dead"), drop).await.unwrap_err();
    assert!(matches!(&error, RedriveError::ToItself { .. }), "{error}");
}
