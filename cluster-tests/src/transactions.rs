//! The workload of native transactions, for chaos, the simulator and the standby.
//!
//! A transfer publishes a debit and a credit to two accounts, and its number to a pipeline of three steps. In each
//! step, the library's worker competes with one that commits after it has lost its lease.

mod ledger;
mod protocols;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{TryStreamExt as _, future::try_join_all};
use skein_client::{
    Client, Consumer, Message, Offset, Position, QueueSettings, Reason, Retention, ServeError, ShardId,
    TransactionError,
};
use skein_proto::broker::ListOpenTransactionsRequest;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{self, Instant},
};

pub use self::ledger::{Counts, Progress};
use self::{
    ledger::{Entry, Ledger, Outcome, Transfer},
    protocols::{Protocol, Publishes, THROUGH_AMQP, THROUGH_KAFKA},
};
use crate::{
    by_hand::{body, stored_bodies},
    cluster::Cluster,
    wait,
    workload::join_all,
};

const ACCOUNTS: [&str; 3] = ["bank.account-0", "bank.account-1", "bank.account-2"];
const OUTPUT: &str = "bank.output";

/// The input and the output of each step.
const STEPS: [(&str, &str); 3] =
    [("bank.step-0", "bank.step-1"), ("bank.step-1", "bank.step-2"), ("bank.step-2", OUTPUT)];

/// The queues that retain their messages for the checks.
const RESULTS: [&str; 4] = [ACCOUNTS[0], ACCOUNTS[1], ACCOUNTS[2], OUTPUT];

/// Refuses every transaction that publishes to it.
const FULL: &str = "bank.full";

const GROUP: &str = "bank";
const LEASE: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// With a transaction for each step, these give about ten transactions a second.
const TELLERS: usize = 2;
const TELLER_PAUSE_MAX: Duration = Duration::from_millis(1_500);

/// Limit for a transfer in another protocol.
const TRANSFER_LIMIT: Duration = Duration::from_secs(5);

const WITHIN_SHARD: &str = "transfers within a shard";
const ACROSS_SHARDS: &str = "transfers across shards";

/// The running workload. Dropping it stops it at once.
#[derive(Debug)]
pub struct TransactionWorkload {
    bank: Arc<Bank>,
    stop: watch::Sender<bool>,
    tellers: JoinSet<Result<()>>,
    /// These end only with an error.
    consumers: JoinSet<Result<()>>,
}

#[derive(Debug)]
struct Bank {
    client: Client,
    /// The shard of each account.
    shards: Vec<ShardId>,
    ledger: Mutex<Ledger>,
    /// The last failure of each teller that speaks another protocol.
    failures: Mutex<BTreeMap<String, String>>,
}

impl TransactionWorkload {
    /// Starts a steady load, with one more transfer at each of the `aimed` times.
    ///
    /// # Errors
    /// When the queues cannot be created. The call may then be repeated.
    pub async fn start(client: Client, aimed: &[Instant]) -> Result<Self> {
        let shards = create_queues(&client).await?;
        let bank = Bank { client, shards, ledger: Mutex::default(), failures: Mutex::default() };
        Ok(Self::run(Arc::new(bank), aimed))
    }

    fn run(bank: Arc<Bank>, aimed: &[Instant]) -> Self {
        let (stop, mut tellers, mut consumers) = (watch::Sender::new(false), JoinSet::new(), JoinSet::new());
        for _ in 0..TELLERS {
            tellers.spawn(Arc::clone(&bank).transfer_until(stop.subscribe()));
        }
        for &at in aimed {
            tellers.spawn(Arc::clone(&bank).transfer_at(at));
        }
        for (input, output) in STEPS {
            consumers.spawn(Arc::clone(&bank).work(input, output));
            consumers.spawn(Arc::clone(&bank).work_late(input, output));
        }
        for queue in RESULTS {
            consumers.spawn(Arc::clone(&bank).read(queue));
        }
        Self { bank, stop, tellers, consumers }
    }

    /// Adds transfers through AMQP and Kafka's protocol, which are tried whether or not this cluster serves.
    ///
    /// # Errors
    /// When it has no node 1.
    pub fn add_protocols(&mut self, cluster: &Cluster) -> Result<()> {
        let nodes = cluster.node_ids().into_iter().map(|id| Ok((id, cluster.kafka_address(id)?)));
        for protocol in
            [Protocol::Amqp(cluster.amqp_address(1)?), Protocol::Kafka(nodes.collect::<Result<_>>()?)]
        {
            self.tellers.spawn(Arc::clone(&self.bank).transfer_through(protocol, self.stop.subscribe()));
        }
        Ok(())
    }

    /// Waits for two more transfers in each of the three protocols, and two more outputs of the pipeline.
    ///
    /// # Errors
    /// When that takes longer than `limit`, or a consumer has ended.
    pub async fn wait_progress(&mut self, limit: Duration) -> Result<Progress> {
        let (bank, before) = (&self.bank, self.bank.totals());
        let grown = wait::until("more through gRPC, AMQP, Kafka and the pipeline", limit, async || {
            let now = bank.totals();
            let has_grown = now.into_iter().zip(before).all(|(now, before)| now >= before + 2);
            ensure!(has_grown, "from {before:?} to {now:?}; {:?}", bank.failures);
            Ok(bank.ledger().progress())
        });
        tokio::select! {
            biased;
            Err(error) = join_all(&mut self.consumers) => Err(error),
            progress = grown => progress,
        }
    }

    /// Stops all tellers and consumers at once, so that no offset is delivered both before and after a loss.
    pub async fn interrupt(&mut self) {
        self.tellers.shutdown().await;
        self.consumers.shutdown().await;
    }

    /// Starts the native load again after [`Self::interrupt`], on a cluster that may have lost all after `kept`.
    ///
    /// # Errors
    /// When it has lost more, or cannot be read.
    pub async fn resume_after_loss(self, kept: &Progress) -> Result<Self> {
        let mut stored = BTreeSet::new();
        for queue in RESULTS {
            let mut messages = self.bank.client.browse(queue, Offset::ZERO, None).await?;
            while let Some(found) = messages.try_next().await? {
                stored.insert((Entry::parse(queue, &body(&found.message))?, found.offset));
            }
        }
        self.bank.ledger().allow_loss(kept, &stored)?;
        Ok(Self::run(self.bank, &[]))
    }

    /// Stops the transfers, and checks the results. The cluster must be healthy. Each phase may take up to `limit`.
    ///
    /// # Errors
    /// With the violation.
    pub async fn finish(self, limit: Duration) -> Result<Counts> {
        let Self { bank, stop, mut tellers, mut consumers } = self;
        stop.send_replace(true);
        let judging = async {
            time::timeout(limit, join_all(&mut tellers)).await.context("a commit hangs")??;
            // These last transfers touch every account, so any transaction that stays undecided would hide them.
            for from in 0..ACCOUNTS.len() {
                wait::until("a last transfer", limit, async || Ok(bank.transfer(from, false).await?)).await?;
            }
            wait::until("the books to balance", limit, async || {
                time::sleep(RETRY_PAUSE).await;
                bank.audit().await
            })
            .await
        };
        tokio::select! {
            biased;
            Err(error) = join_all(&mut consumers) => Err(error),
            counts = judging => counts,
        }
    }
}

/// Returns the shards of the accounts.
async fn create_queues(client: &Client) -> Result<Vec<ShardId>> {
    let plain = QueueSettings { max_deliveries: Some(1_000), lease: Some(LEASE), ..QueueSettings::default() };
    let kept = QueueSettings { retention: Retention::Limits, ..plain.clone() };
    let results = RESULTS.map(|queue| (queue, kept.clone()));
    let steps = STEPS.map(|(queue, output)| {
        (queue, QueueSettings { partitions: (output == OUTPUT).then_some(2), ..plain.clone() })
    });
    let mut shards = Vec::new();
    for (queue, settings) in results.into_iter().chain(steps) {
        client.create_queue(queue, settings).await?;
        client.create_group(queue, GROUP, Position::First).await?;
        if ACCOUNTS.contains(&queue) {
            shards.push(client.get_queue(queue).await?.shard);
        }
    }
    client.create_queue(FULL, QueueSettings { max_messages: Some(1), ..plain }).await?;
    match client.send(FULL, vec![Message::new("filler")]).await {
        Err(error) if error.reason() != Reason::QueueFull => Err(error.into()),
        _ => Ok(shards),
    }
}

impl Bank {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn totals(&self) -> [usize; 4] {
        let ledger = self.ledger();
        let native = ledger.counted(WITHIN_SHARD) + ledger.counted(ACROSS_SHARDS);
        [native, ledger.counted(THROUGH_AMQP), ledger.counted(THROUGH_KAFKA), ledger.delivered_count(OUTPUT)]
    }

    async fn transfer_through(
        self: Arc<Self>,
        protocol: Protocol,
        stop: watch::Receiver<bool>,
    ) -> Result<()> {
        while !*stop.borrow() {
            let from = rand::random_range(0..ACCOUNTS.len());
            let (number, publishes) = self.begin(from, (from + 1) % ACCOUNTS.len());
            let committed = time::timeout(TRANSFER_LIMIT, protocol.commit(publishes)).await;
            if let Err(error) = committed.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
                failures.insert(format!("{protocol:?}"), format!("{error:#}"));
            } else {
                self.ledger().transfers[number].outcome = Outcome::Committed;
                self.ledger().count(protocol.counter());
            }
            time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    async fn transfer_until(self: Arc<Self>, stop: watch::Receiver<bool>) -> Result<()> {
        while !*stop.borrow() {
            let at = Instant::now() + rand::random_range(Duration::ZERO..TELLER_PAUSE_MAX);
            Arc::clone(&self).transfer_at(at).await?;
        }
        Ok(())
    }

    async fn transfer_at(self: Arc<Self>, at: Instant) -> Result<()> {
        time::sleep_until(at).await;
        let overflows = rand::random_ratio(1, 6);
        let committed = self.transfer(rand::random_range(0..ACCOUNTS.len()), overflows).await;
        ensure!(!overflows || committed.is_err(), "a transfer to the full queue has committed");
        Ok(())
    }

    /// Enters a transfer in the ledger, and returns its number and its messages.
    fn begin(&self, from: usize, to: usize) -> (usize, Publishes) {
        let amount = rand::random_range(1..1_000_i64);
        let amounts = [(ACCOUNTS[from], -amount), (ACCOUNTS[to], amount), (OUTPUT, 0)];
        let number = self.ledger().begin(Transfer { amounts, outcome: Outcome::Unknown });
        let published = [amounts[0], amounts[1], (STEPS[0].0, 0)];
        (number, published.map(|(queue, amount)| (queue, format!("{number} {amount}"))))
    }

    async fn transfer(&self, from: usize, overflows: bool) -> Result<(), TransactionError> {
        let to = (from + 1) % ACCOUNTS.len();
        let (number, publishes) = self.begin(from, to);
        let mut transaction = self.client.transaction();
        for (queue, text) in publishes {
            transaction = transaction.publish(queue, Message::new(text));
        }
        if overflows {
            transaction = transaction.publish(FULL, Message::new("too much"));
        }
        let committed = transaction.commit().await;
        let (outcome, name) = match &committed {
            Ok(()) if self.shards[from] == self.shards[to] => (Outcome::Committed, WITHIN_SHARD),
            Ok(()) => (Outcome::Committed, ACROSS_SHARDS),
            Err(TransactionError::OutcomeUnknown(_)) => (Outcome::Unknown, "transfers with unknown outcomes"),
            Err(_) => (Outcome::Refused, "refused transfers"),
        };
        self.ledger().transfers[number].outcome = outcome;
        self.ledger().count(name);
        committed
    }

    async fn work(self: Arc<Self>, input: &'static str, output: &'static str) -> Result<()> {
        loop {
            let working = self.client.process(input, GROUP, |message, transaction| async move {
                Ok(transaction.publish(output, message))
            });
            match working.await {
                Err(ServeError::NotReached(_)) => time::sleep(RETRY_PAUSE).await,
                ended => bail!("the worker of {input} has ended: {ended:?}"),
            }
        }
    }

    /// The competing worker, which sometimes commits after losing its lease. Without a lease, the plain ack after a
    /// commit fails, so only the transaction prevents a second output.
    async fn work_late(self: Arc<Self>, input: &'static str, output: &'static str) -> Result<()> {
        let mut consumer = self.subscribe(input, 1).await;
        loop {
            let delivery = consumer.next().await.context("a worker has ended")??;
            match rand::random_range(0..6) {
                0 => time::sleep(LEASE + rand::random_range(Duration::ZERO..LEASE / 4)).await,
                1 | 2 => drop(delivery.nack_after(Duration::ZERO)),
                _ => {}
            }
            let transaction =
                self.client.transaction().ack(&delivery).publish(output, delivery.message.clone());
            if let Err(error) = transaction.commit().await {
                if matches!(error, TransactionError::AlreadyProcessed(_)) {
                    self.ledger().count("late commits refused");
                }
                drop(delivery.nack_after(Duration::ZERO));
            }
        }
    }

    async fn read(self: Arc<Self>, queue: &'static str) -> Result<()> {
        let mut consumer = self.subscribe(queue, 100).await;
        loop {
            let delivery = consumer.next().await.context("a reader has ended")??;
            let entry = Entry::parse(queue, &body(&delivery.message))?;
            self.ledger().delivered.insert((entry, delivery.offset));
            drop(delivery.ack());
        }
    }

    async fn subscribe(&self, queue: &str, credit: u32) -> Consumer {
        loop {
            if let Ok(consumer) = self.client.consumer(queue, GROUP).credit_messages(credit).build().await {
                return consumer;
            }
            time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Fails while work is in progress, and permanently after a violation.
    async fn audit(&self) -> Result<Counts> {
        for (queue, _) in STEPS {
            let group = self.client.get_group(queue, GROUP).await?;
            ensure!(group.unacked_count + group.leased_count == 0, "{queue} is not drained: {group:?}");
        }
        let request = ListOpenTransactionsRequest::default();
        let mut open = self.client.list_open_transactions(&request).await?;
        open.transactions.retain(|it| it.queues.iter().any(|queue| queue.starts_with("bank.")));
        ensure!(open.transactions.is_empty() && open.missing_shard_ids.is_empty(), "left open: {open:?}");
        let bodies = try_join_all(RESULTS.map(|queue| stored_bodies(&self.client, queue))).await?;
        let stored = RESULTS.into_iter().zip(&bodies);
        let stored =
            stored.flat_map(|(queue, bodies)| bodies.iter().map(move |body| Entry::parse(queue, body)));
        self.ledger().check(&stored.collect::<Result<Vec<_>>>()?)
    }
}
