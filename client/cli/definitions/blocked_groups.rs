//! Finds the groups that a plan cannot change: a shard refuses that while the group's dead letters wait to be moved.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_client::{Client, ClientBuilder, Overflow, QueueSettings, Retention};
use tokio::time::{self, Instant};

use super::{
    changes,
    live::LiveState,
    model::{Definition, Definitions, Key, Kind},
    plan::{self, AT_ONCE, Step},
};

/// How long the number of a group's waiting dead letters may fail to drop. A node retries a full queue within a second.
const STALL_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Fails if a group that is changed or deleted has blocked dead letters, and the file frees no space for them.
pub(super) async fn check(
    builder: &ClientBuilder,
    steps: &[Step<'_>],
    file: &Definitions,
    live: &LiveState,
) -> anyhow::Result<()> {
    let groups = steps.iter().filter(|step| step.changes_group());
    let groups: Vec<_> = groups.filter(|step| !has_capacity_after(step.key, file, live)).collect();
    for within in groups.chunk_by(|step, next| step.key.scope == next.key.scope) {
        let client = builder.clone().namespace(changes::namespace(within[0])).connect().await?;
        let waits = stream::iter(within).map(|step| Box::pin(wait_until_drained(&client, step.key)));
        waits.buffered(AT_ONCE).try_collect::<()>().await?;
    }
    Ok(())
}

/// Waits until a group has no dead letters to move, for as long as their number falls.
pub(super) async fn wait_until_drained(client: &Client, group: &Key) -> anyhow::Result<()> {
    let (mut lowest_count, mut deadline) = (u64::MAX, Instant::now());
    loop {
        let found = match client.get_group(&group.parent, &group.name).await {
            Err(error) if changes::is_not_found(error.reason()) => return Ok(()),
            found => found.with_context(|| format!("cannot read {group}"))?,
        };
        if found.dead_letters_waiting_count == 0 {
            return Ok(());
        }
        if found.dead_letters_waiting_count < lowest_count {
            (lowest_count, deadline) = (found.dead_letters_waiting_count, Instant::now() + STALL_MAX);
        }
        let why = "its dead letters wait to be moved; make room in their queue first, and try again";
        ensure!(Instant::now() < deadline, plan::fault(group, why));
        time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the file's queues, which are changed before its groups, accept or drop the dead letters that wait now.
fn has_capacity_after(group: &Key, file: &Definitions, live: &LiveState) -> bool {
    let afterwards = |key: &Key| file.get(key).or_else(|| live.definitions.get(key));
    let target_of =
        |key: &Key| Some(key.scope.key(Kind::Queue, &settings(afterwards(key)?)?.dead_letter_queue?));
    let source = group.scope.key(Kind::Queue, &group.parent);
    let Some(target) = target_of(&source) else {
        // Routes, and the policies of declared queues, may lead anywhere.
        return matches!(afterwards(&source), Some(queue @ Definition::Queue(_))
            if !queue.fields().contains_key("dead-letter-route"));
    };
    let is_changed = |key: &Key| {
        afterwards(key).map(Definition::fields) != live.definitions.get(key).map(Definition::fields)
    };
    let Some(limits) = afterwards(&target).and_then(settings) else { return false };
    let waiting = live.waiting_counts.iter().filter(|(key, _)| target_of(key).as_ref() == Some(&target));
    let needed: u64 = waiting.map(|(_, count)| count).chain(live.message_counts.get(&target)).sum();
    let drops_oldest = limits
        .overflow
        .map_or(limits.retention == Retention::Limits, |overflow| overflow == Overflow::DropOldest);
    let fits = limits.max_bytes.is_none() && limits.max_messages.is_none_or(|max| needed <= max);
    (is_changed(&source) || is_changed(&target)) && (drops_oldest || fits)
}

fn settings(queue: &Definition) -> Option<QueueSettings> {
    let Definition::Queue(args) = queue else { return None };
    Some(args.clone().into_parts().0)
}
