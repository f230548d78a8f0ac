//! Publishes while nodes are lost for good and the operator recovers the cluster, and checks what that may lose.
//!
//! A confirmed message may be gone only if its shard lost its quorum, and no surviving disk had it.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ops::Range,
    time::Duration,
};

use anyhow::{Result, ensure};
use futures::{TryStreamExt as _, future};
use skein_client::{Message, Offset, Position, QueueSettings, Retention};
use skein_cluster_tests::{
    by_hand::next,
    stamp::{self, Identity},
};
use skein_proto::schema::broker::RecoveryAction;
use tokio::time;

use crate::{
    clients::Clients,
    cluster::roster,
    disk::synced,
    operator, system, trace,
    world::{FAULTS_MS, Fault},
};

const GROUP: &str = "readers";
const SEND_EVERY: Duration = Duration::from_millis(150);

/// A publish that is confirmed within this time has waited for no election timeout.
const QUICK: Duration = Duration::from_millis(250);

struct Confirmed {
    uuid: u64,
    offset: Offset,
    during: Range<Duration>,
}

/// One queue in each shard.
struct Ledger {
    queue: String,
    shard: u32,
    confirmed: RefCell<Vec<Confirmed>>,
}

pub(super) async fn run(cx: &Clients, disaster: &Fault) -> Result<()> {
    let mut ledgers = Vec::new();
    for number in 1..=cx.world.shards {
        ledgers
            .push(cx.retry("a queue", async || Ledger::create(cx, format!("ledger-{number}")).await).await?);
    }
    let is_ready = system::now() + QUICK < Duration::from_millis(FAULTS_MS.start);
    ensure!(is_ready, "the queues may be created too late to survive");
    let is_over = Cell::new(false);
    let operating = async {
        time::sleep(operator::time_until((disaster.during.start + disaster.during.end) / 2)).await;
        let began_at = system::now();
        let actions = operator::recover(cx, &disaster.nodes).await?;
        roster::with(|roster| roster.kept_off.clear());
        let recovery = began_at..system::now();
        operator::replace_lost(cx, &disaster.nodes).await?;
        cx.until_healed().await;
        is_over.set(true);
        anyhow::Ok((actions, recovery))
    };
    let publishing = future::join_all(ledgers.iter().map(|ledger| ledger.publish(cx, &is_over)));
    let transacting =
        future::join_all((0..ledgers.len()).map(|first| transact(cx, &ledgers, first, &is_over)));
    let ((actions, recovery), _) =
        future::try_join(operating, async { Ok(future::join(publishing, transacting).await) }).await?;
    for action in actions.values() {
        trace::count(counter(*action), 1);
    }
    for ledger in &ledgers {
        let action = actions[&ledger.shard];
        ledger.check_kept(cx, disaster, action).await?;
        ledger.check_consumed(cx, action).await?;
        if action == RecoveryAction::None && actions[&0] == RecoveryAction::None && cx.faults.len() == 1 {
            ledger.check_never_paused(&recovery)?;
        }
    }
    Ok(())
}

/// Keeps transactions in flight, whose homes and participants may lose different parts of them.
async fn transact(cx: &Clients, ledgers: &[Ledger], first: usize, is_over: &Cell<bool>) {
    let [one, other] = [first, first + 1].map(|at| ledgers[at % ledgers.len()].queue.as_str());
    while !is_over.get() {
        let transaction =
            cx.client.transaction().publish(one, Message::new("a")).publish(other, Message::new("b"));
        // Only what they leave behind is checked.
        _ = transaction.commit().await;
        time::sleep(2 * SEND_EVERY).await;
    }
}

impl Ledger {
    async fn create(cx: &Clients, queue: String) -> Result<Self> {
        let settings = QueueSettings { retention: Retention::Limits, ..QueueSettings::default() };
        cx.client.create_queue(&queue, settings).await?;
        cx.client.create_group(&queue, GROUP, Position::First).await?;
        let shard = cx.client.get_queue(&queue).await?.shard.get();
        Ok(Self { queue, shard, confirmed: RefCell::default() })
    }

    async fn publish(&self, cx: &Clients, is_over: &Cell<bool>) {
        while !is_over.get() {
            // A failed publish promises nothing.
            _ = self.send(cx).await;
            time::sleep(SEND_EVERY).await;
        }
    }

    async fn send(&self, cx: &Clients) -> Result<Offset> {
        let identity = Identity { queue: self.queue.clone(), producer: 1, sequence: 1, uuid: rand::random() };
        let sent_at = system::now();
        let offset = cx.client.send(&self.queue, vec![Message::new(stamp::seal(&identity, 0))]).await?;
        self.confirmed.borrow_mut().push(Confirmed {
            uuid: identity.uuid,
            offset,
            during: sent_at..system::now(),
        });
        Ok(offset)
    }

    async fn check_kept(&self, cx: &Clients, disaster: &Fault, action: RecoveryAction) -> Result<()> {
        let last = cx.retry("a publish after the recovery", async || self.send(cx).await).await?;
        let read = async || {
            let messages = cx.client.browse(&self.queue, Offset::ZERO, None).await?;
            let uuids = messages
                .map_ok(|stored| (stored.offset, stamp::open(&stored.message.body).ok().map(|of| of.uuid)));
            let stored: BTreeMap<_, _> = uuids.try_collect().await?;
            ensure!(stored.contains_key(&last), "a transaction blocks {} for good", self.queue);
            Ok(stored)
        };
        let stored = cx.retry("the queue to be readable", read).await?;
        for Confirmed { uuid, offset, during } in self.confirmed.borrow().iter() {
            let survivor = synced::times(*uuid).into_keys().find(|host| !disaster.nodes.contains(host));
            // A survivor may have had an earlier attempt, or a replica that it has given up since.
            let has_survived = survivor.is_some()
                && during.end - during.start <= QUICK
                && (action != RecoveryAction::RestartEmpty || during.start > disaster.during.start);
            let is_kept = stored.get(offset) == Some(&Some(*uuid));
            // A leader that was cut off has stored the first attempt, at another offset than its lost successor did.
            let first_host = synced::times(*uuid).into_iter().min_by_key(|(_, at)| *at).map(|(host, _)| host);
            let is_first_attempt_kept = !is_kept
                && action == RecoveryAction::Continue
                && first_host.is_some_and(|host| !disaster.nodes.contains(&host))
                && stored.values().any(|found| *found == Some(*uuid));
            ensure!(
                is_kept || is_first_attempt_kept || !(has_survived || action == RecoveryAction::None),
                "the recovery has lost offset {offset} of {}, confirmed during {during:?}; node {survivor:?} had it",
                self.queue
            );
            trace::count(
                if is_kept { "messages kept by a recovery" } else { "messages lost with a quorum" },
                1,
            );
        }
        Ok(())
    }

    async fn check_consumed(&self, cx: &Clients, action: RecoveryAction) -> Result<()> {
        let consume = async || {
            if action == RecoveryAction::RestartEmpty {
                cx.client.create_group(&self.queue, GROUP, Position::First).await?;
            }
            let mut consumer = cx.client.consumer(&self.queue, GROUP).build().await?;
            Ok(next(&mut consumer).await?.ack().await?)
        };
        cx.retry("the group to go on", consume).await
    }

    fn check_never_paused(&self, recovery: &Range<Duration>) -> Result<()> {
        // A recovery is shorter than the pause between two publishes.
        let recovery = recovery.start..recovery.end + QUICK;
        let confirmed = self.confirmed.borrow();
        for Confirmed { during, .. } in
            confirmed.iter().filter(|confirmed| recovery.contains(&confirmed.during.start))
        {
            ensure!(
                during.end - during.start <= QUICK,
                "{} has a quorum, and paused during {during:?}",
                self.queue
            );
            trace::count("confirms of healthy shards during a recovery", 1);
        }
        Ok(())
    }
}

const fn counter(action: RecoveryAction) -> &'static str {
    match action {
        RecoveryAction::Continue => "shards continued from a survivor",
        RecoveryAction::RestartEmpty => "shards restarted empty",
        RecoveryAction::AcceptLostWrite => "torn writes given up by the operator",
        _ => "shards that kept their quorum",
    }
}
