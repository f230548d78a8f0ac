//! A Kafka producer with several requests in flight.
//!
//! An idempotent producer resends each batch until it is confirmed. The other kind sends it once, and takes
//! `NOT_LEADER_OR_FOLLOWER` as a guarantee that the batch is not stored.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Context as _, Result};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{sync::watch, time};

use super::route::Route;
use crate::{
    history::Outcome,
    kafka::{
        self, Connection, ResponseError, Sequenced,
        messages::{
            InitProducerIdRequest, ProduceRequest,
            produce_request::{PartitionProduceData, TopicProduceData},
        },
    },
    recorder::{Call, Recorder},
    rules::MessageOptions,
    stamp::{self, Identity},
};

const VERSION: i16 = 10;

/// A broker remembers this many batches of a producer.
const IN_FLIGHT_MAX: usize = 5;
const BATCH_RECORDS_MAX: u32 = 3;
const BODY_BYTES_MAX: usize = 500;

/// The idempotent producer logs in again after about one burst in this many.
const RENEWS_EVERY: u64 = 10;

/// Makes the uuids differ from those of other clients that use the run's seed.
const SEED_SALT: u64 = u64::from_be_bytes(*b"producer");

pub(super) struct Producer {
    route: Route,
    recorder: Recorder,
    random: SmallRng,
    is_idempotent: bool,
    id: Option<(i64, i16)>,
    /// The producer's id in the history.
    number: u64,
    records_count: u64,
    has_confirms: bool,
    /// The batches without an outcome, oldest first.
    window: VecDeque<(ProduceRequest, Vec<Call>)>,
}

impl Producer {
    pub(super) fn new(route: Route, recorder: &Recorder, is_idempotent: bool, seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed ^ SEED_SALT.rotate_left(is_idempotent.into()));
        Self {
            route,
            recorder: recorder.clone(),
            number: random.next_u64(),
            random,
            is_idempotent,
            id: None,
            records_count: 0,
            has_confirms: false,
            window: VecDeque::new(),
        }
    }

    /// Produces until `stop` is set and one more burst is fully confirmed.
    pub(super) async fn run(mut self, pause: Duration, stop: watch::Receiver<bool>) -> Result<()> {
        loop {
            let mut connection = self.route.connect(None).await;
            while self.identify(&mut connection).await? && self.burst(&mut connection).await? {
                if *stop.borrow() {
                    self.route.notes.lock().has_starved_producer |= !self.has_confirms;
                    return Ok(());
                }
                self.has_confirms = true;
                time::sleep(pause).await;
                let is_due = self.is_idempotent && self.records_count.is_multiple_of(RENEWS_EVERY);
                if is_due && !self.route.renew(&mut connection).await? {
                    break;
                }
            }
        }
    }

    /// Requests a producer id if one is needed. Returns whether the producer is ready to send.
    async fn identify(&mut self, connection: &mut Connection) -> Result<bool> {
        if !self.is_idempotent || self.id.is_some() {
            return Ok(true);
        }
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        if let Some(given) = self.route.attempt(connection.call(4, &request)).await?
            && self.route.notes.is_success("InitProducerId", given.error_code)?
        {
            self.id = Some((given.producer_id.0, given.producer_epoch));
        }
        Ok(self.id.is_some())
    }

    /// Sends the in-doubt batches and some new ones, and returns whether all were confirmed.
    async fn burst(&mut self, connection: &mut Connection) -> Result<bool> {
        for _ in self.window.len()..self.random.random_range(1..=IN_FLIGHT_MAX) {
            self.add_batch()?;
        }
        let (mut is_open, mut are_confirmed) = (true, true);
        for (request, _) in &self.window {
            is_open = is_open && self.route.attempt(connection.send(VERSION, request)).await?.is_some();
        }
        while let Some((request, calls)) = self.window.pop_front() {
            let outcome = if is_open { self.outcome(connection).await? } else { None };
            is_open = outcome.is_some();
            let outcome = outcome.unwrap_or_else(|| Outcome::Unknown("the connection failed".to_owned()));
            are_confirmed &= outcome.is_ok();
            if self.is_idempotent && !are_confirmed {
                self.route.notes.lock().resend_count += 1;
                self.window.push_front((request, calls));
                break;
            }
            for (call, place) in calls.into_iter().zip(0..) {
                let own = match &outcome {
                    Outcome::Ok(first) => Outcome::Ok(first + place),
                    other => other.clone(),
                };
                self.recorder.publish_returned(call, own);
            }
        }
        Ok(are_confirmed)
    }

    /// Reads the answer to the oldest batch. All earlier ones are confirmed, so its sequence cannot be out of order.
    async fn outcome(&self, connection: &mut Connection) -> Result<Option<Outcome<u64>>> {
        let Some(response) = self.route.attempt(connection.receive::<ProduceRequest>(VERSION)).await? else {
            return Ok(None);
        };
        let answer = response.responses.first().and_then(|topic| topic.partition_responses.first());
        let answer = answer.context("the partition has no answer")?;
        let why = || format!("error {}: {:?}", answer.error_code, answer.error_message);
        Ok(Some(if self.route.notes.is_success("Produce", answer.error_code).with_context(why)? {
            Outcome::Ok(answer.base_offset.try_into().context("a confirm has no offset")?)
        } else if answer.error_code == ResponseError::NotLeaderOrFollower.code() {
            Outcome::Failed(why())
        } else {
            Outcome::Unknown(why())
        }))
    }

    fn add_batch(&mut self) -> Result<()> {
        let sequence = self.records_count.try_into()?;
        let (mut records, mut calls) = (Vec::new(), Vec::new());
        for _ in 0..self.random.random_range(1..=BATCH_RECORDS_MAX) {
            self.records_count += 1;
            let (queue, uuid) = (self.route.topic.to_owned(), self.random.next_u64());
            let identity = Identity { queue, producer: self.number, sequence: self.records_count, uuid };
            let body = stamp::seal(&identity, self.random.random_range(0..=BODY_BYTES_MAX));
            records.push(kafka::record(None, Some(&body[..])));
            calls.push(self.recorder.publish_invoked(identity, MessageOptions::default()));
        }
        let sequenced = self.id.map(|(producer, epoch)| Sequenced { producer, epoch, sequence });
        let data = PartitionProduceData::default().with_records(Some(kafka::batch(&records, sequenced)?));
        let data = TopicProduceData::default()
            .with_name(kafka::topic(self.route.topic))
            .with_partition_data(vec![data]);
        let request = ProduceRequest::default().with_acks(-1).with_timeout_ms(3_000);
        self.window.push_back((request.with_topic_data(vec![data]), calls));
        Ok(())
    }
}
