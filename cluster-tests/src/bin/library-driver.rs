//! Drives the Rust library through the scenarios in `cluster-tests/libraries`, whose README describes the commands.

#![allow(clippy::print_stdout, reason = "the scenarios read what it prints")]

use std::{env, time::Duration};

use anyhow::Result;
use clap::Parser;
use skein_client::{
    Client, ClientBuilder, ErrorReply, HandlerError, Job, Message, QueueSettings, Reject, RetryAfter,
    Transaction,
};
use tokio::{
    fs,
    io::{self, AsyncBufReadExt as _, BufReader},
    time,
};

/// The server may still be starting, on a busy machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

const GATE_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Parser)]
enum Command {
    Publish { queue: String },
    Process { queue: String, group: String, output: String, concurrency: u32, stop_ms: u64 },
    Serve { queue: String },
    Request { queue: String, body: String },
}

#[tokio::main]
async fn main() -> Result<()> {
    let command = Command::parse();
    let client = ClientBuilder::from_env()?.connect().await?;
    match command {
        Command::Publish { queue } => publish(&client, &queue).await?,
        Command::Process { queue, group, output, concurrency, stop_ms } => {
            let worker =
                client.worker(queue).concurrency(concurrency).stop_timeout(Duration::from_millis(stop_ms));
            worker.process(&group, |job, transaction| handle(job, transaction, &output)).await?;
        }
        Command::Serve { queue } => client.worker(queue).serve(answer).await?,
        Command::Request { queue, body } => {
            let requester = client.requester().await?;
            match ErrorReply::check(requester.request(&queue, Message::new(body), REQUEST_TIMEOUT).await?) {
                Ok(reply) => println!("{}", String::from_utf8_lossy(&reply.body)),
                Err(error) => println!("error {}", error.kind),
            }
            requester.close().await;
        }
    }
    Ok(())
}

async fn publish(client: &Client, queue: &str) -> Result<()> {
    client.ensure_queue(queue, QueueSettings::default()).await?;
    let producer = client.producer(queue).build().await?;
    let mut lines = BufReader::new(io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let key = line.split_once(':').map_or("", |(key, _)| key).to_owned();
        drop(producer.send(Message::new(line).key(key)).await?);
    }
    Ok(producer.close().await?)
}

async fn handle(job: Job, transaction: Transaction, output: &str) -> Result<Transaction, HandlerError> {
    let body = String::from_utf8(job.message.body.to_vec())?;
    println!("{body} {}", job.attempt);
    if body.starts_with("wait") {
        let gate = env::var("GATE")?;
        while !fs::try_exists(&gate).await? {
            time::sleep(GATE_POLL_INTERVAL).await;
        }
    } else if body.starts_with("fail") {
        return Err("no such customer".into());
    } else if body.starts_with("reject") {
        return Err(Reject::new("not an order").into());
    } else if body.starts_with("later") && job.attempt != 2 {
        return Err(RetryAfter::new(Duration::from_millis(100), "not yet").into());
    }
    Ok(transaction.publish(output, Message::new(body)))
}

async fn answer(request: Job) -> Result<Message, HandlerError> {
    if request.message.body == "refuse" {
        return Err(ErrorReply::new("unknown-product", "there is no such product").into());
    }
    Ok(Message::new(request.message.body.to_ascii_uppercase()))
}
