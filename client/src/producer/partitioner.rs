//! Publishes to a partitioned queue: each message goes to the partition of its key, even while partitions are added.
//!
//! After partitions are added, an old partition refuses all batches from some point on, until this producer knows of
//! the new partitions. The refused messages are redistributed in order, before any others, so a key that moves to a new
//! partition has no messages in flight to the old one.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use skein_proto::partitions::{self, KeyHash};
use tokio::{runtime::Handle, sync::Notify};

use super::{
    Confirm,
    batcher::{Limits, Refusal, RefusedBatch},
    confirm::{self, BatchSlot, Placement},
    partition_stream::PartitionStream,
    session::Destination,
};
use crate::{
    client::Client,
    error::{ConfirmError, Error, SendError},
    message::{BatchReader, EncodableMessage},
    routing::LOOKUPS_MAX,
};

/// This many messages without a key go to one partition before the next one is chosen, so that they form batches.
const TURN_MESSAGES: u32 = 256;

/// The streams to all partitions of a queue.
#[derive(Debug)]
pub(super) struct Partitioner {
    client: Client,
    queue: String,
    settings: (Limits, Duration),
    /// Notified when any stream has free capacity: a message without a key can go to any of them.
    capacity: Arc<Notify>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The number of partitions when the producer was built, and those that partitions have reported since, in
    /// ascending order.
    counts: Vec<u32>,
    hash: KeyHash,
    streams: Vec<Partition>,
    /// The partition that messages without a key go to, and how many more of them it gets.
    turn: usize,
    turn_left: u32,
    is_closed: bool,
    /// How often refused messages were redistributed.
    repartition_count: u64,
}

#[derive(Debug, Clone)]
struct Partition {
    stream: Arc<PartitionStream>,
    /// How many partitions there are, as far as this one has reported.
    partitions: u32,
}

impl Partitioner {
    /// Opens a stream to each partition.
    pub(super) async fn start(
        client: Client,
        queue: String,
        (partitions, hash): (u32, KeyHash),
        settings: (Limits, Duration),
    ) -> Result<Arc<Self>, Error> {
        let state = State {
            counts: vec![partitions],
            hash,
            streams: Vec::new(),
            turn: rand::random_range(0..partitions as usize),
            turn_left: TURN_MESSAGES,
            is_closed: false,
            repartition_count: 0,
        };
        let partitioner =
            Arc::new(Self { client, queue, settings, capacity: Arc::default(), state: Mutex::new(state) });
        let streams = partitioner.streams_to(0..partitions, partitions).await?;
        partitioner.lock().streams = streams;
        Ok(partitioner)
    }

    async fn streams_to(
        self: &Arc<Self>,
        range: std::ops::Range<u32>,
        partitions: u32,
    ) -> Result<Vec<Partition>, Error> {
        let streams = range.map(|partition| async move {
            let name = partitions::name(&self.queue, partition);
            let shard = self.client.shard_of(&name).await?;
            let destination = Destination { name, partition, partitions, ..Destination::default() };
            let (client, partitioner, capacity) =
                (self.client.clone(), Arc::clone(self), Arc::clone(&self.capacity));
            let stream = PartitionStream::start(
                client,
                destination,
                shard,
                self.settings,
                Some(partitioner),
                capacity,
            );
            Ok(Partition { stream: Arc::new(stream), partitions })
        });
        stream::iter(streams).buffered(LOOKUPS_MAX).try_collect().await
    }

    /// Accepts a message if its partition's window has space.
    pub(super) fn offer(&self, message: &EncodableMessage) -> Result<Confirm, Refusal> {
        // Keep the lock until the message is in its stream, where `repartition` must find it.
        let mut state = self.lock();
        if state.is_closed {
            return Err(Refusal::For(SendError::Closed));
        }
        let stream = state.stream_for(message);
        stream.offer(message)
    }

    pub(super) async fn wait_for_capacity(&self, message: &EncodableMessage) {
        let mut capacity = std::pin::pin!(self.capacity.notified());
        // No notification is missed from here on, so check again before waiting.
        capacity.as_mut().enable();
        let stream = self.lock().stream_for(message);
        if !stream.batcher().has_capacity(message) {
            capacity.await;
        }
    }

    pub(super) async fn wait_for_limits(&self) {
        for stream in self.streams() {
            stream.wait_for_limits().await;
        }
    }

    pub(super) async fn flush(&self) -> Result<(), ConfirmError> {
        loop {
            let (repartition_count, streams) = {
                let state = self.lock();
                (state.repartition_count, state.streams.clone())
            };
            let pending: Vec<_> = streams.iter().filter_map(|of| of.stream.last_outcome()).collect();
            for last in pending {
                confirm::settled(last).await;
            }
            // Messages that were redistributed meanwhile may be in any stream now, so check again.
            if self.lock().repartition_count == repartition_count {
                break;
            }
        }
        let failures: Vec<_> =
            self.streams().iter().filter_map(|stream| stream.take_first_failure()).collect();
        failures.into_iter().next().map_or(Ok(()), Err)
    }

    /// Stops accepting messages. Streams stay open until all are done: messages that one refuses may go to another.
    pub(super) fn begin_close(&self) {
        self.lock().is_closed = true;
    }

    /// Ends the streams, once everything is settled.
    pub(super) async fn ended(&self) {
        let streams = self.streams();
        streams.iter().for_each(|stream| stream.begin_close());
        future::join_all(streams.iter().map(|stream| stream.ended())).await;
    }

    pub(super) fn discarded_count(&self) -> u64 {
        self.streams().iter().map(|stream| stream.batcher().discarded_count()).sum()
    }

    /// Publishes the remaining messages in the background, and then ends.
    pub(super) fn finish_later(self: &Arc<Self>) {
        self.begin_close();
        let partitioner = Arc::clone(self);
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn(async move {
                // The producer is gone, so there is no caller to report a failure to.
                let _ = partitioner.flush().await;
                partitioner.ended().await;
            })),
            Err(_) => partitioner.streams().iter().for_each(|stream| stream.begin_close()),
        }
    }

    /// Distributes the messages that a partition has refused over all current partitions. Returns how many partitions
    /// there are; `None` if there are no more than were known, for example because the node does not yet know of the
    /// new ones.
    pub(super) async fn repartition(self: &Arc<Self>, partition: u32) -> Result<Option<u32>, Error> {
        let now = self.client.get_queue(&partitions::name(&self.queue, partition)).await?;
        let count = now.settings.partitions.unwrap_or_default();
        let known = u32::try_from(self.lock().streams.len()).unwrap_or(u32::MAX);
        let mut new_streams =
            if count > known { self.streams_to(known..count, count).await? } else { Vec::new() };
        let mut state = self.lock();
        if count <= state.streams[partition as usize].partitions {
            return Ok(None);
        }
        // Another partition may have reported the new ones meanwhile, so that their streams exist already.
        let missing = count.saturating_sub(u32::try_from(state.streams.len()).unwrap_or(u32::MAX)) as usize;
        let surplus = new_streams.len().saturating_sub(missing);
        for unneeded in new_streams.drain(..surplus) {
            unneeded.stream.begin_close();
        }
        state.streams.append(&mut new_streams);
        state.streams[partition as usize].partitions = count;
        if let Err(place) = state.counts.binary_search(&count) {
            state.counts.insert(place, count);
        }
        state.repartition_count += 1;
        state.move_unstored(partition as usize);
        Ok(Some(count))
    }

    fn streams(&self) -> Vec<Arc<PartitionStream>> {
        self.lock().streams.iter().map(|of| Arc::clone(&of.stream)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn stream_for(&mut self, message: &EncodableMessage) -> Arc<PartitionStream> {
        let place = match message.message().partition_key() {
            Some(key) => place_of(key, self.hash, &self.counts, |place| self.streams[place].partitions),
            None => self.place_in_turn(message),
        };
        Arc::clone(&self.streams[place].stream)
    }

    /// Chooses partitions round-robin. Skips one whose window is full if another has space.
    fn place_in_turn(&mut self, message: &EncodableMessage) -> usize {
        let count = self.streams.len();
        if self.turn_left == 0 {
            self.begin_turn((self.turn + 1) % count);
        }
        let has_capacity = |place: &usize| self.streams[*place].stream.batcher().has_capacity(message);
        let with_capacity = (0..count).map(|later| (self.turn + later) % count).find(has_capacity);
        if let Some(other) = with_capacity.filter(|place| *place != self.turn) {
            self.begin_turn(other);
        }
        self.turn_left -= 1;
        self.turn
    }

    fn begin_turn(&mut self, place: usize) {
        self.turn = place;
        self.turn_left = TURN_MESSAGES;
    }

    /// Moves all messages of a stream to their current partitions, which may include the same one.
    fn move_unstored(&mut self, from: usize) {
        let unstored = self.streams[from].stream.batcher().take_unstored();
        for RefusedBatch { bytes, created, outcome } in unstored {
            // This producer has encoded these messages itself, so they can be read.
            let messages = BatchReader::new(bytes).with_provenance().map_while(Result::ok);
            let messages =
                messages.map(|(message, provenance)| EncodableMessage::with_provenance(message, &provenance));
            let places: Vec<BatchSlot> = messages
                .map(|message| self.stream_for(&message).batcher().add(&message, || created))
                .collect();
            outcome.set(Ok(Placement::Moved(places)));
        }
        self.streams[from].stream.notify_capacity();
        for of in &self.streams {
            let waker = of.stream.batcher().waker_if_sendable();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

/// Returns the partition of a key. A key stays in the partition that it had with fewer partitions, until that partition
/// reports a higher count; the same then applies to its next partition. No step is skipped, since each of these
/// partitions may have messages of the key in flight.
fn place_of(key: &[u8], hash: KeyHash, counts: &[u32], told: impl Fn(usize) -> u32) -> usize {
    let place = |count: u32| hash.partition(key, count) as usize;
    let (first, later) = counts.split_first().expect("`counts` has the initial count");
    let mut at = place(*first);
    for count in later {
        if told(at) < *count {
            break;
        }
        at = place(*count);
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_passes_by_no_partition_that_it_may_have_messages_in() {
        let counts = [2, 5, 9];
        let places = |key: &str| counts.map(|count| partitions::of_key(key.as_bytes(), count) as usize);
        let keys = (0..).map(|number| format!("key-{number}"));
        let goes_everywhere = |key: &String| matches!(places(key), [a, b, c] if a != b && b != c);
        let key = keys.into_iter().find(goes_everywhere).unwrap();
        let [first, second, third] = places(&key);
        let at = |told_first: u32, told_second: u32| {
            let told = |place: usize| if place == first { told_first } else { told_second };
            place_of(key.as_bytes(), KeyHash::Jump, &counts, told)
        };
        assert_eq!([at(2, 9), at(5, 5), at(9, 5), at(9, 9)], [first, second, second, third]);
    }
}
