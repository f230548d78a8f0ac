//! Receives from and settles with a partitioned queue, for consumers that do not know of partitions.

use std::{collections::BTreeMap, time::Duration};

use skein_node_service_base::{
    Charged, Error, RequestContext,
    partition::{ask_each, pause_after},
    response_size,
};
use skein_proto::{
    partitions,
    schema::node::{
        CreateGroupRequest, Reason, ReceiveRequest, ReceiveResponse, SettleRequest, SettleResponse,
        TokenFailure,
    },
};
use tokio::time::Instant;

use super::ConsumeService;
use crate::{receive::WAIT_MAX, subscriptions::Subscriptions};

/// The shortest pause before a call that waits for a message looks again.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(50);

/// Separates the number of a partition from the partition's own lease token.
const TOKEN_SEPARATOR: char = '/';

/// One call to all partitions of a queue.
pub(super) struct AllPartitions<'a> {
    pub consuming: &'a ConsumeService,
    pub node: &'a Subscriptions,
    pub context: &'a RequestContext,
}

impl AllPartitions<'_> {
    /// Takes messages from the first partition that has some.
    pub(super) async fn receive(&self, request: ReceiveRequest) -> Result<Charged<ReceiveResponse>, Error> {
        let wait = Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX);
        let deadline = Instant::now() + wait;
        if self.any_partition_lacks_group(&request.queue, &request.group).await {
            // Create it in all partitions now, before any of them frees messages that its other groups have acked.
            let create = CreateGroupRequest {
                queue: request.queue.clone(),
                group: request.group.clone(),
                ..CreateGroupRequest::default()
            };
            self.consuming.0.groups.create(self.context, create).await?;
        }
        let mut is_first = true;
        loop {
            let begun = Instant::now();
            // Replicas here may lag. Their word is not enough when the call begins, and before it finds nothing.
            let asks_leaders = std::mem::replace(&mut is_first, false) || begun >= deadline;
            let partitions = self.node.resolver.known_partitions(&request.queue).unwrap_or_default();
            let first = u32::try_from(
                self.node.handles.connections.env().random().u64() % u64::from(partitions.max(1)),
            )
            .unwrap_or_default();
            let in_turn = (0..partitions).map(|later| (first + later) % partitions);
            let (likely, others) = in_turn.partition(|partition| {
                let queue = partitions::name(&request.queue, *partition);
                self.has_unacked_here(&queue, &request.group) == Some(true)
            });
            let mut received = self.receive_from_first(likely, &request).await;
            if !matches!(received, Ok(Some(_))) {
                let others = self.may_have_unacked(others, &request, asks_leaders).await;
                received = match self.receive_from_first(others, &request).await {
                    Ok(None) => received,
                    later => later,
                };
            }
            match received {
                Ok(Some(received)) => return Ok(received),
                nothing if Instant::now() >= deadline => {
                    return nothing.map(|_| Charged::free(ReceiveResponse::default()));
                }
                _ => {}
            }
            // Many callers may wait for messages that are held or scheduled.
            tokio::time::sleep(pause_after(begun.elapsed(), POLL_PAUSE_MIN)).await;
        }
    }

    /// Takes messages from the first of these partitions that gives any. An error means that one of them could not be
    /// asked, and the others had none.
    async fn receive_from_first(
        &self,
        partitions: Vec<u32>,
        request: &ReceiveRequest,
    ) -> Result<Option<Charged<ReceiveResponse>>, Error> {
        let mut failure = None;
        for partition in partitions {
            let queue = partitions::name(&request.queue, partition);
            let of_partition = ReceiveRequest { queue, wait_ms: 0, ..request.clone() };
            match self.consuming.receive_from_queue(self.context, of_partition).await {
                Ok(received) if received.response.messages.is_empty() => {}
                Ok(mut received) => {
                    for message in &mut received.response.messages {
                        message.lease_token = token_of(partition, &message.lease_token);
                        // A leader of an older version leaves it out.
                        message.partition = Some(partition);
                    }
                    return Ok(Some(received));
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Settles messages, each at the partition that it was received from.
    pub(super) async fn settle(&self, request: SettleRequest) -> Result<SettleResponse, Error> {
        let SettleRequest { queue, group, acks, nacks, extends } = request;
        let mut settlements: BTreeMap<u32, SettleRequest> = BTreeMap::new();
        let mut failures = Vec::new();
        let mut at = |token: &mut String, add: &mut dyn FnMut(&mut SettleRequest, String)| match token
            .split_once(TOKEN_SEPARATOR)
            .map(|(partition, token)| (partition.parse(), token.to_owned()))
        {
            Some((Ok(partition), token)) => add(settlements.entry(partition).or_default(), token),
            _ => failures.push(malformed(std::mem::take(token))),
        };
        for mut token in acks {
            at(&mut token, &mut |settle, token| settle.acks.push(token));
        }
        for mut nack in nacks {
            let skein_proto::schema::node::TokenNack { delay_ms, reject, .. } = nack;
            at(&mut nack.lease_token, &mut |settle, lease_token| {
                let error = std::mem::take(&mut nack.error);
                settle.nacks.push(skein_proto::schema::node::TokenNack {
                    lease_token,
                    delay_ms,
                    reject,
                    error,
                });
            });
        }
        for mut extend in extends {
            let lease_ms = extend.lease_ms;
            at(&mut extend.lease_token, &mut |settle, lease_token| {
                settle.extends.push(skein_proto::schema::node::TokenExtend { lease_token, lease_ms });
            });
        }
        for (partition, settlement) in settlements {
            let name = partitions::name(&queue, partition);
            let of_partition = SettleRequest { queue: name, group: group.clone(), ..settlement };
            let tokens = tokens_of(&of_partition);
            let answer = match self.consuming.settle_with_queue(self.context, of_partition).await {
                Ok(answer) => answer,
                // Settlements in other partitions remain in effect, and must not be reported as failed.
                Err(error) => {
                    SettleResponse { failures: tokens.map(|token| failed(token, &error)).collect() }
                }
            };
            failures.extend(answer.failures.into_iter().map(|failure| TokenFailure {
                lease_token: token_of(partition, &failure.lease_token),
                ..failure
            }));
        }
        response_size::failures(&mut failures, |failure| &mut failure.message);
        Ok(SettleResponse { failures })
    }

    /// Whether any partition lacks this group, as far as this node can find out.
    async fn any_partition_lacks_group(&self, queue: &str, group: &str) -> bool {
        let partitions = self.node.resolver.known_partitions(queue).unwrap_or_default();
        let names = (0..partitions).map(|partition| partitions::name(queue, partition));
        let known: Vec<_> = names.filter_map(|name| self.node.resolver.known_queue(&name)).collect();
        let progress =
            ask_each(known.iter().map(|queue| self.node.expansion.progress(queue, 0, group)).collect()).await;
        // A partition that cannot be asked counts neither way.
        let mut known = progress.iter().flatten();
        progress.iter().all(Option::is_none) || known.any(|progress| !progress.has_group)
    }

    /// Whether a queue has messages for a group, by this node's replica, which may lag. `None` if it has none.
    fn has_unacked_here(&self, queue: &str, group: &str) -> Option<bool> {
        let queue = self.node.resolver.known_queue(queue)?;
        self.node.shards.replica_of(queue.shard)?;
        Some(self.node.expansion.local_progress(&queue, 0, group).is_none_or(|progress| progress.has_unacked))
    }

    /// Returns the partitions that may have messages for a group, although no replica here shows any. With `all`, asks
    /// every leader; otherwise only the leaders of partitions without a replica here.
    async fn may_have_unacked(&self, partitions: Vec<u32>, request: &ReceiveRequest, all: bool) -> Vec<u32> {
        let ReceiveRequest { queue, group, .. } = request;
        let asked = partitions.into_iter().map(|partition| async move {
            let name = partitions::name(queue, partition);
            let is_asked = all || self.has_unacked_here(&name, group).is_none();
            let queue = self.node.resolver.known_queue(&name).filter(|_| is_asked)?;
            let progress = self.node.expansion.leader_progress(&queue, 0, group).await;
            progress.is_none_or(|progress| progress.has_unacked).then_some(partition)
        });
        ask_each(asked.collect()).await.into_iter().flatten().collect()
    }
}

fn token_of(partition: u32, token: &str) -> String {
    format!("{partition}{TOKEN_SEPARATOR}{token}")
}

/// Returns all lease tokens that a call settles.
fn tokens_of(request: &SettleRequest) -> impl Iterator<Item = String> + use<> {
    let nacks = request.nacks.iter().map(|nack| &nack.lease_token);
    let extends = request.extends.iter().map(|extend| &extend.lease_token);
    let tokens: Vec<_> = request.acks.iter().chain(nacks).chain(extends).cloned().collect();
    tokens.into_iter()
}

fn failed(lease_token: String, error: &Error) -> TokenFailure {
    let reason = error.reason_code().unwrap_or(Reason::OutcomeUnknown).into();
    TokenFailure { lease_token, reason, message: error.message().to_owned() }
}

fn malformed(lease_token: String) -> TokenFailure {
    let message =
        "the lease token was not received from this queue, or only in part; give it back as it came"
            .to_owned();
    TokenFailure { lease_token, reason: Reason::LeaseTokenMalformed.into(), message }
}
