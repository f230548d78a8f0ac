//! Code that uses the former public names keeps compiling, with the same results.

#![allow(deprecated, reason = "the former names are what is tested")]

use skein_client::{Client, Error, Invitation, MemberState, Message, NodeId, NodeStanding::Leaving, Routed};
use skein_proto::{leaders, partitions};

#[expect(dead_code, reason = "it only has to compile")]
async fn calls(client: &Client) -> Result<Option<String>, Error> {
    let Invitation { node, .. } = client.add_node(None).await?;
    client.keep_node(node).await?;
    client.send_together([("a", vec![Message::new("goose")])]).await?;
    let Routed { .. } = client.publish_to_topic("t", Vec::new()).await?;
    Ok(client.topology().await?.why_all_are_needed())
}

#[test]
fn former_names_mean_the_same() {
    assert_eq!(MemberState::name(Leaving), "leaving");
    assert_eq!(partitions::spread_by(b"", b"id"), Some(&b"id"[..]));
    let keys = ["customer-1", "customer-2"].into_iter().map(str::as_bytes);
    assert_eq!(partitions::of_all(keys, 8), Err(partitions::Apart));
    let [one, two] = [1, 2].map(NodeId::new);
    let led = leaders::Led { leader: one, successors: [two].into() };
    let both = [1, 2].map(|shard| (skein_client::ShardId::new(shard), led.clone())).into();
    assert!(!leaders::are_even(&both, &[one, two].into()));
}
