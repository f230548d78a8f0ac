//! Creates and updates a queue from options.

use clap::Args;
use skein_client::{Client, CreateOptions, Error, Queue, QueueSettings, Reason};

use super::{
    extra::PartitionerArg,
    settings::{Cleared, SettingsArgs, limits},
};
use crate::hints::RewordedError;

/// All options for creating a queue, except its name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
    /// Place it in the same shard as this queue, so that one call can publish to both atomically.
    #[arg(long, value_name = "QUEUE")]
    pub(crate) colocated_with: Option<String>,
    /// With --partitions: the hash that chooses the partition of a key. Cannot be changed.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) partitioner: PartitionerArg,
}

impl CreateArgs {
    pub(crate) fn into_parts(self) -> (QueueSettings, CreateOptions) {
        let Self { settings, colocated_with, partitioner } = self;
        let options = CreateOptions::new().colocated_with(colocated_with.unwrap_or_default());
        let options = settings.parking.into_iter().fold(options, CreateOptions::parking);
        let options = settings.extra.add_to_options(options).partitioner(partitioner.into());
        (settings.into_settings(), options)
    }
}

/// Returns whether the queue is new.
pub(super) async fn create(client: &Client, name: &str, args: &CreateArgs) -> anyhow::Result<bool> {
    let (settings, options) = args.clone().into_parts();
    let created = client.create_queue_with(name, settings, options).await;
    created.map_err(|error| in_terms_of_options(error, || limits::check(args)))
}

pub(super) async fn update(
    client: &Client,
    name: &str,
    settings: &SettingsArgs,
    clear: &[Cleared],
) -> anyhow::Result<Queue> {
    let updated = client.update_queue(name, settings.clone().into_update(clear)).await;
    updated.map_err(|error| in_terms_of_options(error, || limits::check_ranges(settings)))
}

/// Rewords a node's refusal of a setting. Nodes decide which values are allowed, but their errors use wire field names
/// and milliseconds, not the user's options.
fn in_terms_of_options(error: Error, check: impl FnOnce() -> Result<(), String>) -> anyhow::Error {
    match check() {
        Err(sentence) if error.reason() == Reason::InvalidSetting => {
            RewordedError::new(sentence, error.reason()).into()
        }
        _ => error.into(),
    }
}
