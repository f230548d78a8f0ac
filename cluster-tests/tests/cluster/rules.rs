//! Tests everything that a queue can be told to promise, under load, while leaders die. The histories are judged.

use std::time::Duration;

use anyhow::Result;
use skein_cluster_tests::{
    checks::Property,
    faults::kill::{KILL_LEADER, kill_leader},
    rules::Rule,
    scenario::{self, Scenario},
};

/// A whole test: starting, faults, draining, asking every replica.
const LIMIT: Duration = Duration::from_secs(150);

/// Publishing resumes within this time after a leader has died.
const RESUME_LIMIT: Duration = Duration::from_secs(20);

/// Enough that a consumer has taken a break, and that messages have waited meanwhile.
const SOME_CONFIRMS: usize = 400;

/// The last leader's death stops excusing, and enough is judged after it, within this time.
const JUDGED_LIMIT: Duration = Duration::from_secs(45);

/// Returns the excusable property that a rule's test is about, and how many of its cases have to be judged.
const fn floor(rule: Rule) -> (Property, usize) {
    match rule {
        Rule::Timed => (Property::NotAfterExpiry, 15),
        Rule::Urgent => (Property::MostUrgentFirst, 50),
        Rule::Moved => (Property::SeeksHonoured, 1),
        Rule::Keyed => (Property::RedeliveryJustified, 50),
        Rule::GivenUp | Rule::Ids => (Property::DeliveredInOrder, 50),
    }
}

/// Runs the load of a queue that promises this, while the queue's leader dies twice.
async fn lose_leaders(scenario: &mut Scenario, rule: Rule) -> Result<()> {
    scenario.require(KILL_LEADER);
    let work = scenario.start(&rule.plan()).await?;
    scenario.wait_confirmed(SOME_CONFIRMS, RESUME_LIMIT).await?;
    for _ in 0..2 {
        let dead = kill_leader(&mut scenario.cluster, &scenario.recorder, rule.queue()).await?;
        scenario.wait_confirmed(SOME_CONFIRMS / 4, RESUME_LIMIT).await?;
        scenario.cluster.restart(dead)?;
        scenario.cluster.heal().await?;
    }
    let (property, cases) = floor(rule);
    scenario.wait_judged(property, cases, JUDGED_LIMIT).await?;
    scenario.finish(work).await
}

#[tokio::test]
async fn messages_come_in_their_time_while_leaders_die() {
    scenario::run(LIMIT, async |scenario| lose_leaders(scenario, Rule::Timed).await).await;
}

#[tokio::test]
async fn failing_messages_are_dead_lettered_once_while_leaders_die() {
    scenario::run(LIMIT, async |scenario| lose_leaders(scenario, Rule::GivenUp).await).await;
}

#[tokio::test]
async fn keys_are_handled_in_order_while_leaders_die() {
    scenario::run(LIMIT, async |scenario| lose_leaders(scenario, Rule::Keyed).await).await;
}

#[tokio::test]
async fn duplicate_publishes_are_stored_once_while_leaders_die() {
    scenario::run(LIMIT, async |scenario| lose_leaders(scenario, Rule::Ids).await).await;
}

#[tokio::test]
async fn the_most_urgent_comes_first_while_leaders_die() {
    scenario::run(LIMIT, async |scenario| lose_leaders(scenario, Rule::Urgent).await).await;
}

#[tokio::test]
async fn a_group_is_moved_again_and_again_while_leaders_die() {
    scenario::run(LIMIT, async |scenario| lose_leaders(scenario, Rule::Moved).await).await;
}
