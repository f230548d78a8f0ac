//! Decides whether `skein consume` goes on waiting when no message arrives.

use std::time::{Duration, SystemTime};

use anyhow::bail;
use skein_client::{Client, Group, Reason, WaitReason};
use tokio::time::Instant;

use super::ConsumeArgs;
use crate::{
    output::{Output, span},
    waits::wait_sentence,
};

/// Without `--timeout`, how long the command waits for a blocked key, or in silence: as long as for a call.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long polls must come back empty before the ready messages count as blocked: several polls.
const POLLED_MIN: Duration = Duration::from_secs(1);

/// One wait for a message.
pub(super) struct Idle<'a> {
    args: &'a ConsumeArgs,
    output: &'a Output,
    since: Instant,
    has_explained: bool,
}

impl<'a> Idle<'a> {
    pub(super) fn begin(args: &'a ConsumeArgs, output: &'a Output) -> Self {
        Self { args, output, since: Instant::now(), has_explained: false }
    }

    /// Whether the group has nothing more to deliver now. Fails once the wait has lasted for `--timeout`.
    pub(super) async fn is_over(&mut self, client: &Client) -> anyhow::Result<bool> {
        let (args, waited) = (self.args, self.since.elapsed());
        let mut why = String::new();
        if let Some(group) = self.group(client).await? {
            let is_drained = if args.count.is_some() { group.is_drained() } else { group.is_drained_for(0) };
            if is_drained {
                return Ok(true);
            }
            let group = self.correct_waits(client, group, waited).await?;
            why.extend(group.waits.iter().map(|wait| format!("; {}", wait_sentence(wait))));
            if is_blocked(&group, SystemTime::now() + args.idle_max.unwrap_or(PATIENCE)) {
                self.output.note(&format!("nothing more can be delivered now{why}"));
                return Ok(true);
            }
        }
        if let Some(limit) = args.idle_max.filter(|limit| waited >= *limit) {
            bail!("no message has arrived for {} (--timeout){why}", span(limit));
        }
        if waited >= PATIENCE && !why.is_empty() && !self.has_explained {
            self.has_explained = true;
            self.output.note(&format!("still waiting{why}"));
        }
        Ok(false)
    }

    /// Returns the group, if its state can end the wait.
    async fn group(&self, client: &Client) -> anyhow::Result<Option<Group>> {
        if self.args.follow {
            return Ok(None);
        }
        match client.get_group(&self.args.queue, &self.args.group).await {
            // The subscription that creates the group may still be in flight.
            Err(error) if error.reason() == Reason::GroupNotFound => Ok(None),
            group => Ok(Some(group?)),
        }
    }

    /// `--count` polls. Between its polls, the node says of messages behind a key that they lack a consumer.
    async fn correct_waits(
        &self,
        client: &Client,
        mut group: Group,
        waited: Duration,
    ) -> anyhow::Result<Group> {
        if self.args.count.is_some()
            && waited >= POLLED_MIN
            && let Some(wait) = group.waits.iter_mut().find(|wait| wait.reason == WaitReason::NoConsumer)
            && client.get_queue(&self.args.queue).await?.settings.order_by_key
        {
            wait.reason = WaitReason::HeldKey;
        }
        Ok(group)
    }
}

/// Whether a group is paused, or has only messages that are delayed beyond `until` and those behind their keys.
fn is_blocked(group: &Group, until: SystemTime) -> bool {
    let blocked = group.waits.iter().filter(|wait| match wait.reason {
        WaitReason::HeldKey => true,
        _ => wait.next_due_at.is_some_and(|due| due > until),
    });
    let is_paused = group.waits.iter().any(|wait| wait.reason == WaitReason::Paused);
    let has_cause = blocked.clone().any(|wait| wait.reason != WaitReason::HeldKey);
    is_paused || has_cause && blocked.map(|wait| wait.message_count).sum::<u64>() >= group.unacked_count
}
