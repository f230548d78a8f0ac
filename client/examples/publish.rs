//! Publishes messages as fast as they are confirmed: `cargo run --example publish -- 127.0.0.1:7101`.

use std::{
    env,
    io::{self, Write},
};

use skein_client::{ClientBuilder, Message, QueueSettings};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = ClientBuilder::from_env()?.servers(env::args().nth(1)).connect().await?;
    client.create_queue("orders", QueueSettings::default()).await?;

    let producer = client.producer("orders").build().await?;
    for number in 1..=10_000 {
        let order = Message::new(format!("order {number}")).key(format!("customer {}", number % 100));
        // Waits only when the window is full. The single confirm is ignored: the flush below reports failures.
        drop(producer.send(order).await?);
    }
    producer.flush().await?;

    let last = producer.send(Message::new("the last order")).await?;
    writeln!(
        io::stdout(),
        "10001 orders are on disk on a majority of nodes, the last at offset {}",
        last.await?
    )?;
    producer.close().await?;
    Ok(())
}
