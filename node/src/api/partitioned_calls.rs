//! Single calls to a partitioned queue by clients that do not know of partitions: each goes where it belongs.

use std::{collections::BTreeMap, time::Duration};

use futures::future::{self, BoxFuture};
use skein_proto::{
    node::{
        CreateGroupRequest, DeleteGroupRequest, DeleteGroupResponse, Position, Reason, ReceiveRequest,
        ReceiveResponse, SendRequest, SendResponse, SettleRequest, SettleResponse, TokenFailure,
        broker_server::Broker as _, position::Position as Choice, queues_server::Queues as _,
    },
    partitions,
};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::{
    Api, fit,
    partitions::{GROWTHS_MAX, pause_after, until_heard},
    receive::WAIT_MAX,
    services::{BrokerService, QueuesService},
    status,
};
use crate::{
    batch::{self, Fields},
    random::random_u64,
};

/// The shortest pause before a call that waits for a message looks again.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Separates the number of a partition from the partition's own lease token.
const TOKEN_SEPARATOR: char = '/';

/// Publishes a batch to one queue.
pub(super) type SendToOne<'a> =
    &'a (dyn Fn(SendRequest) -> BoxFuture<'a, Result<SendResponse, Status>> + Send + Sync);

impl Api {
    /// Publishes one batch to the partition that its messages belong to, by calling `send`.
    pub(super) async fn send_to_partition(
        &self,
        request: SendRequest,
        send: SendToOne<'_>,
    ) -> Result<SendResponse, Status> {
        if request.producer_id != 0 && request.sequence != 1 {
            let message = "batches for a partitioned queue are in no sequence, since each goes to the partition of its \
                           key; give each a producer_id of its own, and sequence 1";
            return Err(status::status(Code::InvalidArgument, Reason::Partitioned, message));
        }
        // A batch that is sent again gets the same number. This finds the partition that has it already.
        let any = if request.producer_id == 0 { random_u64() } else { request.producer_id };
        until_heard(|| self.send_to_partition_of_now(&request, any, send)).await
    }

    /// Tries each number of partitions that there has been, from the first to the current one: a partition that has the
    /// batch already says so.
    async fn send_to_partition_of_now(
        &self,
        request: &SendRequest,
        any: u64,
        send: SendToOne<'_>,
    ) -> Result<SendResponse, Status> {
        let mut refused = status::partitions_changed(&request.queue);
        for _ in 0..GROWTHS_MAX {
            let mut counts = self.partition_counts(&request.queue).await?;
            if request.producer_id == 0 {
                // The batch asks for no deduplication, so no older partition needs to be asked whether it has it.
                counts = counts.split_off(counts.len().saturating_sub(1));
            }
            for partitions in counts {
                let partition = partition_of(request, partitions, any)?;
                let queue = partitions::name(&request.queue, partition);
                let of_partition = SendRequest { queue, partitions, ..request.clone() };
                match send(of_partition).await {
                    Err(status) if status::reason_of(&status) == Some(Reason::PartitionsChanged) => {
                        refused = status;
                    }
                    sent => return sent,
                }
            }
            self.catch_up_catalog().await;
        }
        Err(refused)
    }
}

impl BrokerService {
    /// Takes messages from the first partition that has some.
    pub(super) async fn receive_from_any(&self, request: ReceiveRequest) -> Result<ReceiveResponse, Status> {
        let api = self.api()?;
        let wait = Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX);
        let deadline = Instant::now() + wait;
        if api.any_partition_lacks_group(&request.queue, &request.group).await {
            // Create it in all partitions now, before any of them frees what its other groups have acked.
            let create = CreateGroupRequest {
                queue: request.queue.clone(),
                group: request.group.clone(),
                ..CreateGroupRequest::default()
            };
            QueuesService(self.0.clone()).create_group(Request::new(create)).await?;
        }
        let mut is_first = true;
        loop {
            let begun = Instant::now();
            // Replicas here may lag. Their word is not enough when the call begins, and before it finds nothing.
            let asks_leaders = std::mem::replace(&mut is_first, false) || begun >= deadline;
            let partitions = api.known_partitions(&request.queue).unwrap_or_default();
            let first = u32::try_from(random_u64() % u64::from(partitions.max(1))).unwrap_or_default();
            let in_turn = (0..partitions).map(|later| (first + later) % partitions);
            let (likely, others) = in_turn.partition(|partition| {
                let queue = partitions::name(&request.queue, *partition);
                api.has_unacked_here(&queue, &request.group) == Some(true)
            });
            let mut received = self.receive_from_first(likely, &request).await;
            if !matches!(received, Ok(Some(_))) {
                let others = api.may_have_unacked(others, &request, asks_leaders).await;
                received = match self.receive_from_first(others, &request).await {
                    Ok(None) => received,
                    later => later,
                };
            }
            match received {
                Ok(Some(received)) => return Ok(received),
                nothing if Instant::now() >= deadline => return nothing.map(Option::unwrap_or_default),
                _ => {}
            }
            // Many callers may wait for messages that are held or scheduled.
            tokio::time::sleep(pause_after(begun.elapsed(), LOOK_AGAIN_AFTER)).await;
        }
    }

    /// Takes messages from the first of these partitions that gives any. An error means that one of them could not be
    /// asked, and the others had none.
    async fn receive_from_first(
        &self,
        partitions: Vec<u32>,
        request: &ReceiveRequest,
    ) -> Result<Option<ReceiveResponse>, Status> {
        let mut failure = None;
        for partition in partitions {
            let queue = partitions::name(&request.queue, partition);
            let of_partition = ReceiveRequest { queue, wait_ms: 0, ..request.clone() };
            match self.receive(Request::new(of_partition)).await.map(Response::into_inner) {
                Ok(received) if received.messages.is_empty() => {}
                Ok(mut received) => {
                    for message in &mut received.messages {
                        message.lease_token = token_of(partition, &message.lease_token);
                        // A leader of an older version leaves it out.
                        message.partition = Some(partition);
                    }
                    return Ok(Some(received));
                }
                Err(status) => failure = Some(status),
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Settles messages, each at the partition that it was received from.
    pub(super) async fn settle_at_each(&self, request: SettleRequest) -> Result<SettleResponse, Status> {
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
            let skein_proto::node::TokenNack { delay_ms, reject, .. } = nack;
            at(&mut nack.lease_token, &mut |settle, lease_token| {
                settle.nacks.push(skein_proto::node::TokenNack { lease_token, delay_ms, reject });
            });
        }
        for mut extend in extends {
            let lease_ms = extend.lease_ms;
            at(&mut extend.lease_token, &mut |settle, lease_token| {
                settle.extends.push(skein_proto::node::TokenExtend { lease_token, lease_ms });
            });
        }
        for (partition, settlement) in settlements {
            let name = partitions::name(&queue, partition);
            let of_partition = SettleRequest { queue: name, group: group.clone(), ..settlement };
            let tokens = tokens_of(&of_partition);
            let answer = match self.settle(Request::new(of_partition)).await {
                Ok(answer) => answer.into_inner(),
                // What other partitions have settled stays settled, and must not be reported as failed.
                Err(status) => {
                    SettleResponse { failures: tokens.map(|token| failed(token, &status)).collect() }
                }
            };
            failures.extend(answer.failures.into_iter().map(|failure| TokenFailure {
                lease_token: token_of(partition, &failure.lease_token),
                ..failure
            }));
        }
        fit::failures(&mut failures, |failure| &mut failure.message);
        Ok(SettleResponse { failures })
    }
}

impl QueuesService {
    /// Refuses an offset for a partitioned queue: an offset is a place in one partition only.
    pub(super) fn check_no_offset_of_all(
        &self,
        queue: &str,
        position: Option<&Position>,
    ) -> Result<(), Status> {
        let offset = position.filter(|position| matches!(position.position, Some(Choice::Offset(_))));
        match offset.and(self.0.api()?.known_partitions(queue)) {
            Some(partitions) => Err(status::is_partitioned(queue, partitions)),
            None => Ok(()),
        }
    }

    /// Deletes a group in every partition, even if an earlier call has deleted it in some of them.
    pub(super) async fn delete_group_of_all(
        &self,
        request: DeleteGroupRequest,
        mut partitions: Vec<String>,
    ) -> Result<DeleteGroupResponse, Status> {
        let mut not_found = None;
        let (mut found, mut reached) = (false, 0);
        while let Some(queue) = partitions.get(reached).cloned() {
            reached += 1;
            let of_partition = DeleteGroupRequest { queue: queue.clone(), ..request.clone() };
            match self.delete_group(Request::new(of_partition)).await {
                Ok(_) => found = true,
                Err(status) if status::reason_of(&status) == Some(Reason::GroupNotFound) => {
                    not_found = Some(status);
                }
                Err(refused) if found => return Err(status::partly_done(&queue, refused)),
                Err(refused) => return Err(refused),
            }
            if reached == partitions.len() {
                // Partitions may have been added meanwhile. They started with the groups that the others had then.
                let api = self.0.api()?;
                api.catch_up_catalog().await;
                partitions = api.partition_names(&request.queue).await.unwrap_or_default();
            }
        }
        not_found.filter(|_| !found).map_or(Ok(DeleteGroupResponse {}), Err)
    }
}

impl Api {
    /// Returns each number of partitions that a queue has had, from the first to the current one, according to its
    /// first partition.
    async fn partition_counts(&self, queue: &str) -> Result<Vec<u32>, Status> {
        let gone = || status::queue_not_found(queue);
        let now = self.known_partitions(queue).ok_or_else(gone)?;
        let first = self.known_queue(&partitions::name(queue, 0)).ok_or_else(gone)?;
        let look = self.look_at(&first, now, "").await.filter(|look| look.partitions >= now);
        let look = look.ok_or_else(|| status::not_heard_yet(queue))?;
        Ok(look.counts_before.into_iter().chain([now]).collect())
    }

    /// Whether any partition lacks this group, as far as this node can find out.
    async fn any_partition_lacks_group(&self, queue: &str, group: &str) -> bool {
        let partitions = self.known_partitions(queue).unwrap_or_default();
        let names = (0..partitions).map(|partition| partitions::name(queue, partition));
        let known: Vec<_> = names.filter_map(|name| self.known_queue(&name)).collect();
        let looks = future::join_all(known.iter().map(|queue| self.look_at(queue, 0, group))).await;
        // A partition that cannot be asked counts neither way.
        let mut known = looks.iter().flatten();
        looks.iter().all(Option::is_none) || known.any(|look| !look.has_group)
    }

    /// Whether a queue has messages for a group, by this node's replica, which may lag. `None` if it has none.
    fn has_unacked_here(&self, queue: &str, group: &str) -> Option<bool> {
        let queue = self.known_queue(queue)?;
        let is_here = self.groups.get(queue.shard)?.is_here();
        is_here.then(|| self.look_here(&queue, 0, group).is_none_or(|look| look.has_unacked))
    }

    /// Returns those of the partitions that may have messages for a group, although no replica here shows any. Asks the
    /// leaders, or only those of partitions without a replica here.
    async fn may_have_unacked(&self, partitions: Vec<u32>, request: &ReceiveRequest, all: bool) -> Vec<u32> {
        let ReceiveRequest { queue, group, .. } = request;
        let asked = partitions.into_iter().map(|partition| async move {
            let name = partitions::name(queue, partition);
            let is_asked = all || self.has_unacked_here(&name, group).is_none();
            let queue = self.known_queue(&name).filter(|_| is_asked)?;
            let look = match self.leader_of(queue.shard) {
                Some(leader) if leader != self.node => {
                    self.connections.look_at_partition(leader, queue.shard, queue.id, 0, group).await
                }
                _ => self.look_at(&queue, 0, group).await,
            };
            look.is_none_or(|look| look.has_unacked).then_some(partition)
        });
        future::join_all(asked).await.into_iter().flatten().collect()
    }
}

/// Returns the one partition that all messages of a batch belong to; `any` chooses it if they have neither key nor id.
fn partition_of(request: &SendRequest, partitions: u32, any: u64) -> Result<u32, Status> {
    let keys = batch::encoded_messages(&request.batch).filter_map(|(_, message)| {
        let fields = Fields::of(message);
        partitions::spread_by(fields.key(), fields.message_id())
    });
    let partition = partitions::of_all(keys, partitions).map_err(|partitions::Apart| {
        let message = "the messages belong to several partitions, and are published all or none; send those with the \
                       same key together";
        status::status(Code::InvalidArgument, Reason::Partitioned, message)
    })?;
    let turn = || u32::try_from(any % u64::from(partitions)).unwrap_or_default();
    Ok(partition.unwrap_or_else(turn))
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

fn failed(lease_token: String, status: &Status) -> TokenFailure {
    let reason = status::reason_of(status).unwrap_or(Reason::OutcomeUnknown).into();
    TokenFailure { lease_token, reason, message: status.message().to_owned() }
}

fn malformed(lease_token: String) -> TokenFailure {
    let message =
        "the lease token was not received from this queue, or only in part; give it back as it came"
            .to_owned();
    TokenFailure { lease_token, reason: Reason::LeaseTokenMalformed.into(), message }
}
