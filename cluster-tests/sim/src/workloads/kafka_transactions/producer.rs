//! A transactional producer that ends its transactions in every way, and finds out which of them have committed.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future::{TryFutureExt as _, try_join, try_join_all};
use skein_cluster_tests::kafka::{self, Connection, ResponseError, Transactional};
use tokio::time;

use super::{PARTITIONS, TOPIC};
use crate::{
    clients::Clients,
    cluster::roster,
    trace,
    workloads::kafka::client::{Link, Topic},
};

const TIMEOUT_MS: u16 = 5_000;
const PAUSE: Duration = Duration::from_millis(1_200);

/// The most records that race an abort, in each partition.
const RACING_MAX: usize = 4;

/// The errors of a transaction that has ended. A timeout or a delayed `InitProducerId` can end one at any time.
const ENDED: [ResponseError; 3] =
    [ResponseError::InvalidProducerEpoch, ResponseError::ProducerFenced, ResponseError::InvalidTxnState];

/// The endings that a producer cycles through, so that a run without faults covers all of them.
const ENDINGS: [Ending; 10] = {
    use Ending::{Abandon, Abort, Commit, Race, Restart};
    [Commit, Commit, Race, Commit, Abort, Commit, Restart, Race, Commit, Abandon]
};

#[derive(Debug, Clone, Copy)]
enum Ending {
    Commit,
    Abort,
    /// An abort, while more records are being produced.
    Race,
    /// A new instance of the producer starts.
    Restart,
    /// The producer sends nothing until the transaction times out.
    Abandon,
}

/// A transaction, which writes its number to two partitions and commits it as its group's offset.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    pub(super) number: i64,
    pub(super) partitions: [i32; 2],
}

pub(super) struct Producer {
    instance: Transactional<'static>,
    /// The instance that made the last commit in the new protocol. Its `EndTxn` is resent during the next transaction.
    delayed: Option<Transactional<'static>>,
    needs_init: bool,
    has_changed_id: bool,
    home: Link,
    group: Link,
    writers: Vec<Writer>,
    committed: Vec<Transfer>,
}

/// The producer's state for one partition.
struct Writer {
    link: Link,
    index: i32,
    sequence: i32,
}

impl Producer {
    pub(super) fn new(topic: &Topic<'_>, name: &'static str, bumps_epoch: bool) -> Self {
        let writer = |index| Writer { link: topic.partition(index).link, index, sequence: 0 };
        Self {
            instance: Transactional { name, topic: TOPIC, bumps_epoch, id: -1, epoch: -1 },
            delayed: None,
            needs_init: true,
            has_changed_id: false,
            home: topic.transaction_coordinator(name),
            group: topic.coordinator(name),
            writers: (0..PARTITIONS).map(writer).collect(),
            committed: Vec::new(),
        }
    }

    /// Runs until a transaction has committed after the faults. Returns all that have committed.
    pub(super) async fn run(mut self, cx: &Clients) -> Result<Vec<Transfer>> {
        let endings = ENDINGS.into_iter().cycle().skip(rand::random_range(0..ENDINGS.len()));
        for (number, ending) in (1..).zip(endings) {
            let (is_healed, first) = (!cx.is_running(), rand::random_range(0..PARTITIONS));
            let ending = if is_healed { Ending::Commit } else { ending };
            let transfer = Transfer { number, partitions: [first, (first + 1) % PARTITIONS] };
            let ran = Box::pin(self.transact(transfer, ending)).await;
            ran.with_context(|| format!("{transfer:?} with {ending:?} by {:?}", self.instance))?;
            // Otherwise the next transaction may overtake the resolution of this one.
            if is_healed || rand::random_ratio(2, 3) {
                self.check_offset().await?;
                time::sleep(PAUSE).await;
            }
            if is_healed && self.last_committed() == number {
                break;
            }
        }
        Ok(self.committed)
    }

    async fn transact(&mut self, transfer: Transfer, ending: Ending) -> Result<()> {
        self.init_if_needed().await?;
        let retry_count = self.retry_count();
        match if self.stage(transfer).await? { ending } else { Ending::Restart } {
            Ending::Commit => self.commit(transfer).await?,
            Ending::Abort => _ = self.end(false).await?,
            Ending::Race => {
                let is_late = self.race(transfer).await?;
                // The new protocol answers before the partitions know. A delayed request can begin a transaction.
                let is_allowed = self.instance.bumps_epoch || self.retry_count() > retry_count;
                ensure!(!is_late || is_allowed, "a record was accepted after its transaction had ended");
            }
            Ending::Restart => self.needs_init = true,
            Ending::Abandon => {
                time::sleep(Duration::from_millis(TIMEOUT_MS.into())).await;
                self.check_offset().await?;
                ensure!(!self.end(true).await?, "it was committed after its timeout");
                trace::count("Kafka transactions timed out", 1);
            }
        }
        // The old protocol cannot distinguish a delayed request from one of the next transaction. A new epoch fences
        // the delayed one.
        self.needs_init |= !self.instance.bumps_epoch && self.retry_count() > retry_count;
        self.init_if_needed().await
    }

    /// Writes the transfer's records and offset. Returns whether all of them were accepted.
    async fn stage(&mut self, Transfer { number, partitions }: Transfer) -> Result<bool> {
        let instance = self.instance;
        let enlist = async |node: &mut Connection| Ok((instance.enlist(node, &partitions).await?, ()));
        if !instance.bumps_epoch && self.home.try_call("AddPartitionsToTxn", &ENDED, enlist).await?.is_err() {
            return Ok(false);
        }
        for index in partitions {
            if !self.writers[usize::try_from(index)?].write(instance, number).await? {
                return Ok(false);
            }
            if let Some(earlier) = self.delayed.take() {
                send_end(&mut self.home, earlier, true).await?;
                trace::count("delayed Kafka commits", 1);
            }
        }
        let commit = async |node: &mut Connection| Ok((instance.commit_offset(node, number).await?, ()));
        Ok(self.group.try_call("TxnOffsetCommit", &ENDED, commit).await?.is_ok())
    }

    async fn commit(&mut self, transfer: Transfer) -> Result<()> {
        let (instance, retry_count) = (self.instance, self.home.retry_count);
        let mut has_committed = self.end(true).await?;
        if !has_committed && self.home.retry_count > retry_count {
            // An attempt without an answer may have committed. The records must then agree with the offset.
            self.init_if_needed().await?;
            has_committed = self.stable_offset().await? == transfer.number;
        }
        self.committed.extend(has_committed.then_some(transfer));
        self.delayed = instance.bumps_epoch.then_some(instance);
        Ok(())
    }

    /// Returns whether a record was accepted that was sent after the abort had been answered.
    async fn race(&mut self, Transfer { number, partitions }: Transfer) -> Result<bool> {
        let (instance, is_aborted, is_late) = (self.instance, Cell::new(false), Cell::new(false));
        let writers = self.writers.iter_mut().filter(|writer| partitions.contains(&writer.index));
        let writes = writers.map(async |writer| {
            for _ in 0..RACING_MAX {
                let was_aborted = is_aborted.get();
                if !writer.write(instance, number).await? {
                    trace::count("Kafka records refused after an abort", 1);
                    break;
                }
                is_late.set(is_late.get() || was_aborted);
            }
            Ok(())
        });
        let abort = send_end(&mut self.home, instance, false).map_ok(|next| is_aborted.set(next.is_some()));
        try_join(abort, try_join_all(writes)).await?;
        // It is unknown which sequences were used.
        self.needs_init = true;
        Ok(is_late.get())
    }

    /// Commits or aborts the transaction. Returns whether the coordinator accepted the request.
    async fn end(&mut self, is_commit: bool) -> Result<bool> {
        let next = send_end(&mut self.home, self.instance, is_commit).await?;
        self.continue_as(next.unwrap_or(self.instance));
        self.needs_init = next.is_none();
        Ok(next.is_some())
    }

    async fn init_if_needed(&mut self) -> Result<()> {
        if std::mem::take(&mut self.needs_init) {
            let instance = self.instance;
            let init = async |node: &mut Connection| instance.init(node, TIMEOUT_MS.into()).await;
            let next = self.home.call("InitProducerId", init).await?;
            if instance.id < 0 || next.id == instance.id {
                ensure!(next.epoch > instance.epoch, "the epoch {} was given out again", next.epoch);
            } else {
                // A recovery uses up all epochs of a producer id.
                let is_recovered = roster::with(|roster| roster.torn_write_given_up_at.is_some());
                ensure!(is_recovered && !self.has_changed_id, "the producer id has changed to {}", next.id);
                self.has_changed_id = true;
            }
            self.continue_as(next);
        }
        Ok(())
    }

    fn continue_as(&mut self, next: Transactional<'static>) {
        if std::mem::replace(&mut self.instance, next) != next {
            self.writers.iter_mut().for_each(|writer| writer.sequence = 0);
        }
    }

    async fn check_offset(&mut self) -> Result<()> {
        let (offset, last) = (self.stable_offset().await?, self.last_committed());
        ensure!(offset == last, "{} has the offset {offset}, and last committed {last}", self.instance.name);
        Ok(())
    }

    /// Returns the group's committed offset, once no transaction has an offset pending.
    async fn stable_offset(&mut self) -> Result<i64> {
        let instance = self.instance;
        self.group.call("OffsetFetch", async |node: &mut Connection| instance.stable_offset(node).await).await
    }

    fn last_committed(&self) -> i64 {
        self.committed.last().map_or(-1, |transfer| transfer.number)
    }

    fn retry_count(&self) -> usize {
        let links = self.writers.iter().map(|writer| &writer.link).chain([&self.home, &self.group]);
        links.map(|link| link.retry_count).sum()
    }
}

impl Writer {
    /// Returns whether the record was accepted.
    async fn write(&mut self, instance: Transactional<'_>, number: i64) -> Result<bool> {
        let record = kafka::record(Some(instance.name.as_bytes()), Some(number.to_string().as_bytes()));
        let (index, sequence) = (self.index, self.sequence);
        self.sequence += 1;
        let produce = async |node: &mut Connection| {
            Ok((instance.produce(node, index, sequence, record.clone()).await?, ()))
        };
        Ok(self.link.try_call("Produce", &ENDED, produce).await?.is_ok())
    }
}

/// Sends `EndTxn`. Returns the instance for the next transaction, or `None` if the coordinator refuses.
async fn send_end<'a>(
    home: &mut Link,
    instance: Transactional<'a>,
    is_commit: bool,
) -> Result<Option<Transactional<'a>>> {
    let end = async |node: &mut Connection| instance.end(node, is_commit).await;
    Ok(home.try_call("EndTxn", &ENDED, end).await?.ok())
}
