//! Runs a world's workloads concurrently. Each has its own queues, and checks their documented guarantees.

mod aging;
mod amqp;
mod backup;
mod compaction;
mod costs;
mod disaster;
mod groups;
mod history;
mod kafka;
mod kafka_groups;
mod kafka_shares;
mod kafka_transactions;
mod limits;
mod partitions;
mod poison;
pub(crate) mod promoted;
mod queues;
mod reads;
mod redrive;
mod served;
mod topics;
mod transactions;

use anyhow::{Context as _, Result};
use futures::{FutureExt as _, TryStreamExt as _, future, stream::FuturesUnordered};

pub(crate) use self::{
    backup::{archived, restore_all},
    queues::ADDED,
};
use crate::{
    archive,
    clients::Clients,
    meter, operator, placement, replicas,
    world::{FAULTS_MS, Kind, Work},
};

pub(crate) async fn run(cx: &Clients) -> Result<()> {
    if let Some(load) = cx.world.tuning.measure {
        return Box::pin(costs::run(cx, load)).await;
    }
    let working = Box::pin(async {
        match cx.faults.iter().find(|fault| fault.kind == Kind::Disaster) {
            Some(fault) => {
                let others = future::try_join3(
                    operator::run(cx),
                    replicas::ask_for_checkpoints(cx),
                    archive::take_images(cx),
                );
                Box::pin(future::try_join(disaster::run(cx, fault), others)).await?;
            }
            None => run_until_healed(cx).await?,
        }
        placement::check(cx).await?;
        replicas::compare(cx).await.context("comparing replicas")?;
        served::check(cx).await?;
        archive::until_current(cx).await
    });
    tokio::select! {
        biased;
        outcome = working => outcome,
        never = placement::watch(cx) => match never {},
        never = operator::give_up_torn_writes(cx) => match never {},
    }
}

async fn run_until_healed(cx: &Clients) -> Result<()> {
    let drawn = cx.world.work.iter().map(|work| {
        let workload = match work {
            Work::Amqp | Work::Amqp1 => amqp::run(cx).boxed_local(),
            Work::AmqpOperator => amqp::operator_actions::run(cx).boxed_local(),
            Work::Kafka => kafka::run(cx).boxed_local(),
            Work::KafkaGroups => kafka_groups::run(cx).boxed_local(),
            Work::KafkaShares => kafka_shares::run(cx).boxed_local(),
            Work::KafkaTransactions => kafka_transactions::run(cx).boxed_local(),
            Work::Compaction => compaction::run(cx).boxed_local(),
            Work::Topics => topics::run(cx).boxed_local(),
            Work::Partitions => partitions::run(cx).boxed_local(),
            Work::Groups => groups::run(cx).boxed_local(),
            Work::Limits => limits::run(cx).boxed_local(),
            Work::Redrive => redrive::run(cx).boxed_local(),
            Work::Poison => poison::run(cx).boxed_local(),
            Work::History => history::run(cx).boxed_local(),
            Work::Backup => backup::run(cx).boxed_local(),
            Work::Archive => archived::run(cx).boxed_local(),
            Work::Reads => reads::run(cx).boxed_local(),
            Work::Transactions => transactions::run(cx).boxed_local(),
        };
        early_shards(cx)
            .then(|()| workload)
            .map(move |outcome| outcome.with_context(|| format!("{work:?}")))
            .boxed_local()
    });
    let always = [
        queues::run(cx).boxed_local(),
        aging::run(cx).boxed_local(),
        operator::run(cx).boxed_local(),
        if cx.world.is_metered {
            meter::run(cx).boxed_local()
        } else {
            replicas::ask_for_checkpoints(cx).boxed_local()
        },
    ];
    let images = cx.world.archive.map(|_| archive::take_images(cx).boxed_local());
    // Unlike `try_join`, this polls only the workloads that were woken.
    drawn.chain(always).chain(images).collect::<FuturesUnordered<_>>().try_collect::<()>().await
}

/// Waits for the shards that are added before the faults, so that every workload's queues can be placed on them.
async fn early_shards(cx: &Clients) {
    for fault in cx.faults.iter().filter(|fault| fault.during.start.as_millis() < FAULTS_MS.start.into()) {
        if let Kind::AddShards(count) = fault.kind {
            _ = cx.layout.subscribe().wait_for(|layout| layout.shards >= count).await;
        }
    }
}
