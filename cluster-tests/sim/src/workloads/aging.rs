//! Checks that wrong clocks make no message expire before its true time, and do not stop expiry.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_client::{Message, QueueSettings, Retention};

use crate::{
    clients::Clients,
    trace,
    world::{Fault, Kind},
};

/// The retention of the messages that must stay. It is longer than the error of any clock that a quorum may have.
const LASTING: Duration = Duration::from_hours(24);

const BRIEF: Duration = Duration::from_secs(1);

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let is_outvoted = |fault: &Fault| matches!(fault.kind, Kind::LoneClock { .. });
    let has_far_jump = cx.faults.iter().any(|fault| fault.clock_error() > LASTING);
    if !has_far_jump && !cx.faults.iter().any(is_outvoted) {
        return Ok(());
    }
    // Queues that are created in a row go to different shards.
    let names = |prefix| (1..=cx.world.shards).map(move |number| format!("{prefix}-{number}"));
    for (prefix, max_age) in [("lasting", LASTING), ("brief", BRIEF)] {
        let settings = QueueSettings {
            retention: Retention::Limits,
            max_age: Some(max_age),
            ..QueueSettings::default()
        };
        for name in names(prefix) {
            cx.retry(&name, async || Ok(cx.client.create_queue(&name, settings.clone()).await?)).await?;
            send(cx, &name).await?;
        }
    }
    cx.until_healed().await;
    // If all clocks were ahead, nothing could have known better.
    for name in names("lasting").filter(|_| !has_far_jump) {
        let queue = cx.retry(&name, async || Ok(cx.client.get_queue(&name).await?)).await?;
        ensure!(queue.first_offset.get() == 0, "a message has expired before its time: {queue:?}");
        trace::count("messages that outlived a wrong clock", 1);
    }
    for name in names("brief") {
        send(cx, &name).await?;
    }
    for name in names("brief") {
        cx.retry("messages to expire", async || {
            let queue = cx.client.get_queue(&name).await?;
            ensure!(queue.first_offset == queue.next_offset, "{queue:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn send(cx: &Clients, queue: &str) -> Result<()> {
    cx.retry(queue, async || Ok(cx.client.send(queue, vec![Message::new("goose")]).await.map(drop)?)).await
}
