//! `skein transaction`: lists unfinished transactions, and aborts one.

use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};
use skein_client::Client;
use skein_proto::schema::broker::{
    AbortTransactionRequest, ForceAbortTransactionRequest, ListOpenTransactionsRequest, OpenTransaction,
    OpenTransactionState,
};

use crate::{
    backlog::label,
    output::{Output, enum_word, or_dash, span, titled},
    text::visible,
};

/// The most queues in a cell of the table, so that it fits a line.
const QUEUES_SHOWN_MAX: usize = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum TransactionCommand {
    /// List the namespace's unfinished transactions, the oldest first.
    List {
        /// Only transactions that use this queue or partition.
        #[arg(long)]
        queue: Option<String>,
        /// List only this many, up to 1000.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        count: u32,
    },
    /// Abort an open transaction, as its timeout would. Its messages are discarded.
    Abort {
        /// The id that skein transaction list shows.
        id: String,
        /// Abort it in the shards that have a quorum, while the one that decides it has none. If it has committed, or
        /// does so later, it stays incomplete.
        #[arg(long)]
        force: bool,
    },
}

pub(crate) async fn run(client: &Client, command: TransactionCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        TransactionCommand::List { queue, count } => {
            list(client, queue.unwrap_or_default(), count, output).await
        }
        TransactionCommand::Abort { id, force: true } => {
            let aborted = client.force_abort_transaction(&ForceAbortTransactionRequest { id }).await?;
            let aborted = aborted.aborted.unwrap_or_default();
            let text = || format!("aborted transaction {} in the shards that have a quorum", aborted.id);
            Ok(output.result(&value(&aborted), text)?)
        }
        TransactionCommand::Abort { id, force: false } => {
            let aborted =
                client.abort_transaction(&AbortTransactionRequest { id }).await?.aborted.unwrap_or_default();
            let text = || format!("aborted transaction {} of {}", aborted.id, visible(&aborted.owner));
            Ok(output.result(&value(&aborted), text)?)
        }
    }
}

async fn list(client: &Client, queue: String, limit: u32, output: &Output) -> anyhow::Result<()> {
    let request = ListOpenTransactionsRequest { limit, queue, ..Default::default() };
    let listed = client.list_open_transactions(&request).await?;
    let heading = ["ID", "OWNER", "STATE", "AGE", "TIMEOUT", "QUEUES"];
    output.list(&listed.transactions, value, || titled(&heading, listed.transactions.iter().map(cells)))?;
    if listed.total > listed.transactions.len() as u64 {
        output.note(&format!(
            "these are the oldest {} of {} transactions",
            listed.transactions.len(),
            listed.total
        ));
    }
    for shard in listed.missing_shard_ids {
        output.note(&format!(
            "transactions of shard {shard} may be missing, or in doubt: its leader does not answer"
        ));
    }
    Ok(())
}

fn cells(transaction: &OpenTransaction) -> Vec<String> {
    let mut queues: Vec<_> = transaction.queues.iter().take(QUEUES_SHOWN_MAX).map(String::as_str).collect();
    queues.extend((transaction.queues.len() > QUEUES_SHOWN_MAX).then_some("…"));
    vec![
        transaction.id.clone(),
        label(&or_dash(owner(transaction)), transaction.kafka),
        state(transaction),
        format!("{}s", transaction.age_ms / 1_000),
        or_dash((transaction.timeout_ms > 0).then(|| span(Duration::from_millis(transaction.timeout_ms)))),
        or_dash((!queues.is_empty()).then(|| queues.join(","))),
    ]
}

fn value(transaction: &OpenTransaction) -> Value {
    json!({
        "id": transaction.id,
        "owner": owner(transaction),
        "kafka": transaction.kafka,
        "state": state(transaction),
        "age_ms": transaction.age_ms,
        "timeout_ms": transaction.timeout_ms,
        "queues": transaction.queues,
        "more_queues": transaction.more_queues,
        "shards": transaction.shard_ids,
    })
}

fn owner(transaction: &OpenTransaction) -> Option<&str> {
    Some(transaction.owner.as_str()).filter(|owner| !owner.is_empty())
}

fn state(transaction: &OpenTransaction) -> String {
    match transaction.state() {
        OpenTransactionState::Unspecified => "in-doubt".to_owned(),
        state => enum_word(state.as_str_name(), "OPEN_TRANSACTION_STATE_"),
    }
}
