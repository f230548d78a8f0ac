//! Consumes in batches, which is the fastest way: `cargo run --example consume -- 127.0.0.1:7101`.

use std::{
    env,
    io::{self, Write},
};

use skein_client::{ClientBuilder, QueueSettings};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = ClientBuilder::from_env()?.servers(env::args().nth(1)).connect().await?;
    client.create_queue("orders", QueueSettings::default()).await?;
    writeln!(io::stdout(), "waiting for orders, until Ctrl-C; the example `publish` sends some")?;

    let mut consumer = client.consumer("orders", "statistics").credit_messages(10_000).build().await?;
    while let Some(batch) = consumer.next_batch().await {
        let batch = batch?;
        let mut body_bytes = 0;
        for message in batch.messages() {
            body_bytes += message?.body.len();
        }
        writeln!(
            io::stdout(),
            "{} messages from offset {}, {body_bytes} bytes",
            batch.message_count(),
            batch.first_offset()
        )?;
        // Acks the whole batch. Not awaiting the answer lets acks be coalesced; if an ack is lost, its messages are
        // redelivered.
        drop(batch.ack());
    }
    Ok(())
}
