//! Tests the cost of Kafka's requests, which are generated from the table of APIs and their shapes.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use skein_cluster_tests::{
    cluster::Cluster,
    kafka::{self, messages::MetadataRequest},
};
use skein_kafka::testing::{Known, largest_requests};

use super::{Case, KNOWN, PASSWORD, is_long_form};

/// The limits of a Produce and of other requests.
const PRODUCE_BYTES_MAX: usize = 100 << 20;
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// A response repeats the names in its request, and adds at most this much: 65,536 elements with a message each.
const ADDED_BYTES_MAX: usize = 24 << 20;

pub(super) async fn cases(cluster: &Cluster) -> Result<Vec<Case>> {
    let all =
        kafka::connect(cluster, 1).await?.call(12, &MetadataRequest::default().with_topics(None)).await?;
    let known = Known { name: KNOWN, id: all.topics.first().context("there is no topic")?.topic_id };
    let oldest = if is_long_form() { largest_requests(true) } else { Vec::new() };
    let cases = largest_requests(false).into_iter().chain(oldest).map(|request| {
        let name = request.name();
        let bytes_max = if name.starts_with("Produce ") { PRODUCE_BYTES_MAX } else { REQUEST_BYTES_MAX };
        Case { name, target: String::new(), body: Box::new(move || request.frame(known, bytes_max).into()) }
    });
    Ok(cases.collect())
}

pub(super) async fn send(cluster: &Cluster, _: &Case, frame: Bytes, user: &'static str) -> Result<usize> {
    let mut connection = kafka::connect(cluster, 1).await?;
    connection.log_in(user, PASSWORD).await?;
    let calling = async {
        connection.send_bytes(&u32::try_from(frame.len())?.to_be_bytes()).await?;
        connection.send_bytes(&frame).await?;
        connection.receive_frame().await
    };
    // The node closes a connection for which it has no memory.
    let answer_bytes = calling.await.map_or(0, |answer| answer.len());
    ensure!(answer_bytes <= frame.len() + ADDED_BYTES_MAX, "the answer has {answer_bytes} bytes");
    Ok(answer_bytes)
}

/// Whether an idle node must answer this request. Invalid logins, and a Produce of 100 MiB of names, are exempt.
pub(super) fn is_served(case: &Case) -> bool {
    let is_all_names = case.name.starts_with("Produce ") && case.name.ends_with("LongWithin in array 0");
    !case.name.starts_with("Sasl") && !is_all_names
}

/// Checks that every request reached its handler: none was over a limit or malformed. A login may fail.
pub(super) fn check_closings(cluster: &Cluster) -> Result<()> {
    let log = cluster.log_text(1)?;
    for closing in log.lines().filter(|line| line.contains("a Kafka connection is closed")) {
        ensure!(closing.contains("memory") || closing.contains("SASL"), "{closing}");
    }
    Ok(())
}
