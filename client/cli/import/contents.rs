//! Determines for `--dry-run` which topics, queues and bindings would be new.

use std::collections::BTreeSet;

use skein_client::{Client, DeclaredBinding, Error};
use skein_proto::partitions;

use super::plan::{Action, Step};
use crate::arguments::to_json;

/// The contents of a namespace.
#[derive(Default)]
pub(super) struct Contents {
    queues: BTreeSet<String>,
    topics: BTreeSet<String>,
    bindings: BTreeSet<BindingKey>,
}

type BindingKey = (String, String, bool, Vec<u8>, String);

impl Contents {
    pub(super) async fn load(client: &Client) -> Result<Self, Error> {
        // Listings contain a queue's partitions instead of the queue.
        let queues = client.list_queues().await?.into_iter().map(|queue| {
            let partition = partitions::parse(&queue.name).filter(|_| queue.settings.partitions.is_some());
            partition.map_or(queue.name.as_str(), |(whole, _)| whole).to_owned()
        });
        Ok(Self {
            queues: queues.collect(),
            topics: client.list_topics().await?.into_iter().map(|topic| topic.name).collect(),
            bindings: client.list_bindings(None).await?.iter().map(key_of).collect(),
        })
    }

    /// Whether the namespace has the topic, queue or binding of a step.
    pub(super) fn has(&self, step: &Step) -> bool {
        match &step.action {
            Action::Topic(_) => self.topics.contains(&step.name),
            Action::Queue(_) => self.queues.contains(&step.name),
            Action::Binding(binding) => self.bindings.contains(&key_of(binding)),
            _ => false,
        }
    }
}

fn key_of(binding: &DeclaredBinding) -> BindingKey {
    let DeclaredBinding { source, destination, to_topic, key, arguments, .. } = binding.clone();
    (source, destination, to_topic, key.to_vec(), to_json(&arguments).to_string())
}
