//! Sends a batch to the partition that it belongs to, for publishers that do not know of partitions.

use skein_node_core::batch::{self, Fields};
use skein_node_env::random::Random;
use skein_node_service_base::{
    Error, ErrorKind, errors,
    partition::{EXPANSIONS_MAX, Expansion, retry_while_count_pending},
    resolver::Resolver,
};
use skein_proto::{
    partitions::{self, KeyHash},
    schema::node::{Reason, SendRequest, SendResponse},
};

/// Chooses partitions.
pub(super) struct PartitionSender<'a> {
    pub resolver: &'a Resolver,
    pub expansion: &'a Expansion,
    pub random: &'a Random,
}

impl PartitionSender<'_> {
    /// Publishes one batch to the partition that its messages belong to, by calling `send`.
    pub(super) async fn send<F: Future<Output = Result<SendResponse, Error>>>(
        &self,
        request: SendRequest,
        send: &impl Fn(SendRequest) -> F,
    ) -> Result<SendResponse, Error> {
        if request.producer_id != 0 && request.sequence != 1 {
            let message = "batches for a partitioned queue are in no sequence, since each goes to the partition of its \
                           key; give each a producer_id of its own, and sequence 1";
            return Err(Error::new(ErrorKind::InvalidArgument, Reason::Partitioned, message));
        }
        // A batch that is sent again gets the same number. This finds the partition that has it already.
        let any = if request.producer_id == 0 { self.random.u64() } else { request.producer_id };
        retry_while_count_pending(|| self.send_to_current(&request, any, send)).await
    }

    /// Tries each number of partitions that there has been, from the first to the current one: a partition that has the
    /// batch already says so.
    async fn send_to_current<F: Future<Output = Result<SendResponse, Error>>>(
        &self,
        request: &SendRequest,
        any: u64,
        send: &impl Fn(SendRequest) -> F,
    ) -> Result<SendResponse, Error> {
        let mut refused = errors::partitions_changed(&request.queue);
        for _ in 0..EXPANSIONS_MAX {
            let (mut counts, hash) = self.partition_counts(&request.queue).await?;
            if request.producer_id == 0 {
                // The batch asks for no deduplication, so no older partition needs to be asked whether it has it.
                counts = counts.split_off(counts.len().saturating_sub(1));
            }
            for partitions in counts {
                let partition = partition_of(request, hash, partitions, any)?;
                let queue = partitions::name(&request.queue, partition);
                let of_partition = SendRequest { queue, partitions, ..request.clone() };
                match send(of_partition).await {
                    Err(error) if error.reason_code() == Some(Reason::PartitionsChanged) => {
                        refused = error;
                    }
                    sent => return sent,
                }
            }
            self.resolver.catch_up_catalog().await;
        }
        Err(refused)
    }

    /// Returns each number of partitions that a queue has had, from the first to the current one, according to its
    /// first partition, and its hash.
    async fn partition_counts(&self, queue: &str) -> Result<(Vec<u32>, KeyHash), Error> {
        let gone = || errors::queue_not_found(queue);
        let now = self.resolver.known_partitions(queue).ok_or_else(gone)?;
        let first = self.resolver.known_queue(&partitions::name(queue, 0)).ok_or_else(gone)?;
        let look = self.expansion.progress(&first, now, "").await.filter(|look| look.partitions >= now);
        let look = look.ok_or_else(|| errors::partition_count_pending(queue))?;
        Ok((look.counts_before.into_iter().chain([now]).collect(), first.key_hash()))
    }
}

/// Returns the one partition that all messages of a batch belong to; `any` chooses it if they have neither key nor id.
fn partition_of(request: &SendRequest, hash: KeyHash, partitions: u32, any: u64) -> Result<u32, Error> {
    let keys = batch::encoded_messages(&request.batch).filter_map(|(_, message)| {
        let fields = Fields::of(message);
        partitions::partition_key(fields.key(), fields.message_id())
    });
    let partition = hash.common_partition(keys, partitions).map_err(|partitions::MixedPartitions| {
        let message = "the messages belong to several partitions, and are published all or none; send those with the \
                       same key together";
        Error::new(ErrorKind::InvalidArgument, Reason::Partitioned, message)
    })?;
    let turn = || u32::try_from(any % u64::from(partitions)).unwrap_or_default();
    Ok(partition.unwrap_or_else(turn))
}
