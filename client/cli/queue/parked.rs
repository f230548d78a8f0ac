//! `skein queue redrive --parked` and `skein queue purge --parked`.

use clap::Args;
use serde_json::json;
use skein_client::{Client, Error, Offset, Parked};

use crate::output::Output;

/// Selects parked messages.
#[derive(Debug, Args)]
pub(crate) struct ParkedArgs {
    /// Take the queue's parked messages: those that exhausted their attempts.
    #[arg(long)]
    pub(crate) parked: bool,
    /// With --parked: only those of this consumer group [default: all groups]
    #[arg(long, requires = "parked")]
    group: Option<String>,
    /// With --parked: only the message with this offset; for a partitioned queue, name the partition, such as orders/0.
    #[arg(long, requires = "parked")]
    offset: Option<u64>,
}

impl ParkedArgs {
    pub(super) async fn redrive(
        self,
        client: &Client,
        queue: &str,
        count: Option<u64>,
        output: &Output,
    ) -> anyhow::Result<()> {
        let parked = count.into_iter().fold(self.selection(), Parked::messages_max);
        let count = client.redrive_parked(queue, parked).await?;
        let value = json!({ "queue": queue, "parked": true, "moved_count": count });
        output.result(&value, || format!("redrove {count} parked messages of {queue}"))?;
        Ok(())
    }

    pub(super) async fn purge(self, client: &Client, queue: &str, output: &Output) -> anyhow::Result<()> {
        let count = client.purge_parked(queue, self.selection()).await?;
        let value = json!({ "queue": queue, "parked": true, "purged": count });
        output.result(&value, || format!("deleted {count} parked messages of {queue}"))?;
        Ok(())
    }

    fn selection(self) -> Parked {
        let parked = Parked::all().group(self.group.unwrap_or_default());
        self.offset.map(Offset::new).into_iter().fold(parked, Parked::offset)
    }
}

/// Whether a queue has parked messages, and is no queue's dead-letter queue.
pub(super) async fn only_parks(client: &Client, queue: &str) -> Result<bool, Error> {
    if client.get_queue(queue).await?.groups.iter().all(|group| group.parked_count == 0) {
        return Ok(false);
    }
    let queues = client.list_queues().await?;
    Ok(queues.iter().all(|other| other.settings.dead_letter_queue.as_deref() != Some(queue)))
}
