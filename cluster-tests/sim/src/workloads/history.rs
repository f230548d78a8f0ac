//! Publishes at a steady rate, which the recorded history must show. Only for scripts whose faults are brief.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_client::{Message, QueueSettings};
use skein_proto::schema::broker::{GetHistoryRequest, ListEventsRequest};
use tokio::time;

use crate::{clients::Clients, trace};

const QUEUE: &str = "history";
const PER_S: u32 = 50;

pub(super) async fn run(cx: &Clients) -> Result<()> {
    cx.retry("creating a queue", async || {
        Ok(cx.client.create_queue(QUEUE, QueueSettings::default()).await?)
    })
    .await?;
    let mut ticks = time::interval(Duration::from_secs(1) / PER_S);
    while cx.is_running() {
        ticks.tick().await;
        cx.client.send(QUEUE, vec![Message::new("m")]).await?;
    }
    let history =
        cx.client.get_history(&GetHistoryRequest { queue: QUEUE.into(), ..Default::default() }).await?;
    let points = history.points;
    let step_count = cx.world.healed_at.as_millis() / u128::from(history.step_ms);
    ensure!(points.len() as u128 + 1 >= step_count, "points are missing: {points:?}");
    let events = cx.client.list_events(&ListEventsRequest {}).await?;
    ensure!(events.since_ms <= points[0].at_ms, "the first events are missing: {events:?}");
    // Publishing began during the first step.
    for point in &points[1..] {
        let rate = point.rates.unwrap_or_default().published;
        ensure!(point.partial || (rate - f64::from(PER_S)).abs() <= 1.0, "a wrong rate: {points:?}");
        trace::count("partial steps of the history", point.partial.into());
    }
    Ok(())
}
