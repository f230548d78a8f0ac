//! `skein push`: posts the messages of a group to an HTTP endpoint, and settles each by the answer.
//!
//! A nack costs an attempt. So if the endpoint is at fault, the message stays leased and is posted again from here.

mod endpoint;
mod event;
mod throttle;
mod verdict;

use std::{path::PathBuf, time::Duration};

use anyhow::ensure;
use clap::{Args, value_parser};
use futures::FutureExt as _;
use skein_client::{Client, Delivery, SettleError, Settled};
use tokio::time;

use self::{
    endpoint::Endpoint,
    event::Encoder,
    throttle::{Permit, Throttle, backoff},
    verdict::Verdict,
};
use crate::{args::duration, interrupt::interrupted, output::Output, text::visible};

/// Each request has a connection, and a process may usually open 1,024 files.
const CONCURRENCY_MAX: i64 = 1_000;

const EXAMPLES: &str = "\
Examples:
  skein push orders --group mail --to http://localhost:8080/orders
  skein push orders --group mail --to https://mail.example.org/orders --secret-file secret --reject-on 400,422

2xx acks a message. While the endpoint is down, or answers 3xx, 401, 403, 404, 405, 429, 502 or 503, messages wait and
keep their attempts. Any other status, or a timeout, nacks the message.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PushArgs {
    /// The queue to consume from.
    queue: String,
    /// The consumer group to join; created if it does not exist.
    #[arg(long)]
    group: String,
    /// Post each message to this URL.
    #[arg(long, value_name = "URL")]
    to: String,
    /// The most requests at a time.
    #[arg(long, default_value_t = 20, value_name = "COUNT")]
    #[arg(value_parser = value_parser!(u32).range(1..=CONCURRENCY_MAX))]
    concurrency: u32,
    /// Reject a message on these statuses: it goes to the dead-letter queue, or is dropped if there is none.
    #[arg(long, value_delimiter = ',', value_name = "STATUS,...")]
    #[arg(value_parser = value_parser!(u16).range(300..=599))]
    reject_on: Vec<u16>,
    /// Nack a message whose request has no answer within this time.
    #[arg(long, default_value = "30s", value_parser = duration, value_name = "DURATION")]
    request_timeout: Duration,
    /// How long running requests may still take after SIGTERM or Ctrl-C.
    #[arg(long, default_value = "25s", value_parser = duration, value_name = "DURATION")]
    stop_timeout: Duration,
    /// Sign requests with the Standard Webhooks secret in this file; $SKEIN_PUSH_SECRET holds the secret itself.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// For an https URL, trust the CAs in this PEM file instead of the system's.
    #[arg(long, value_name = "FILE")]
    endpoint_ca: Option<PathBuf>,
}

struct Pusher<'a> {
    endpoint: Endpoint,
    encoder: Encoder,
    throttle: Throttle,
    reject_on: &'a [u16],
    output: &'a Output,
}

pub(crate) async fn run(
    client: &Client,
    args: PushArgs,
    timeout: Option<Duration>,
    output: &Output,
) -> anyhow::Result<()> {
    ensure!(!args.request_timeout.is_zero(), "--request-timeout must be greater than 0");
    let endpoint = Endpoint::new(&args.to, args.endpoint_ca, timeout, args.request_timeout)?;
    let key = event::signing_key(args.secret_file.as_deref())?;
    let encoder = Encoder::new(&client.get_queue(&args.queue).await?, key);
    let throttle = Throttle::new(args.concurrency);
    let pusher = Pusher { endpoint, encoder, throttle, reject_on: &args.reject_on, output };
    let worker = client.worker(args.queue).concurrency(args.concurrency).stop_timeout(args.stop_timeout);
    let abandoned_count =
        worker.stop_on(interrupted()).run(&args.group, |delivery| pusher.push(delivery)).await?;
    if abandoned_count > 0 {
        output.note(&format!(
            "--stop-timeout has cut off {abandoned_count} of the requests; their messages are delivered again"
        ));
    }
    Ok(())
}

impl Pusher<'_> {
    async fn push(&self, delivery: Delivery) {
        let Some(settled) = self.post_until_settled(&delivery).await else { return };
        if let Err(error) = settled.await {
            self.note(&delivery, "may be posted again", &error.to_string());
        }
    }

    /// Returns `None` if the command stops, or the lease is lost, while the message waits for the endpoint.
    async fn post_until_settled(&self, delivery: &Delivery) -> Option<Settled> {
        let (mut delay, mut failure_count) = (Duration::ZERO, 0_u32);
        let mut dropped_at: Option<u64> = None;
        loop {
            let permit = tokio::select! {
                biased;
                () = interrupted() => {
                    delivery.mark_unseen();
                    return None;
                }
                permit = self.wait_for_turn(delivery, delay) => permit?,
            };
            let (verdict, text) = match self.encoder.encode(self.endpoint.request(), delivery) {
                Ok(request) => Verdict::of(Box::pin(self.endpoint.post(request)).await, self.reject_on),
                Err(error) => (Verdict::Nack, format!("the message does not fit into a request: {error}")),
            };
            // The endpoint has recovered since it last dropped this message, so the message may be what breaks it.
            let is_suspect = dropped_at.is_some_and(|count| count < permit.recovery_count);
            if self.throttle.release(permit, verdict) {
                self.output.note("the endpoint answers again");
            }
            failure_count = failure_count.saturating_add(1);
            delay = backoff(failure_count);
            match verdict {
                Verdict::Ack => return Some(delivery.ack()),
                Verdict::Reject => {
                    self.note(delivery, "is rejected", &text);
                    return Some(delivery.reject_with(&text));
                }
                Verdict::Dropped if !is_suspect => dropped_at = Some(permit.recovery_count),
                Verdict::Nack | Verdict::TimedOut | Verdict::Dropped => {
                    self.note(delivery, &format!("has failed attempt {}", delivery.attempt), &text);
                    return Some(delivery.nack_with(&text));
                }
                Verdict::Busy { retry_after } => delay = delay.max(retry_after),
                Verdict::Down => {}
            }
            self.note(delivery, "waits for the endpoint", &text);
        }
    }

    async fn wait_for_turn(&self, delivery: &Delivery, delay: Duration) -> Option<Permit> {
        if delay.is_zero()
            && let Some(permit) = self.throttle.acquire().now_or_never()
        {
            return Some(permit);
        }
        time::sleep(delay).await;
        let permit = self.throttle.acquire().await;
        // Meanwhile an operator may have removed the message, or moved the group.
        if matches!(delivery.extend(Duration::ZERO).await, Err(SettleError::LeaseLost(_))) {
            self.throttle.cancel();
            return None;
        }
        Some(permit)
    }

    fn note(&self, delivery: &Delivery, what: &str, why: &str) {
        let partition =
            delivery.partition.map(|number| format!(" of partition {number}")).unwrap_or_default();
        self.output.note(&format!("offset {}{partition} {what}: {}", delivery.offset, visible(why)));
    }
}
