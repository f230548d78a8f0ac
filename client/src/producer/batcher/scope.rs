//! Says which messages a refusal applies to.

use skein_proto::broker::Reason;

/// The scope of a refusal.
pub(super) enum Scope {
    /// The one batch that was refused.
    Batch,
    /// The one batch that was refused for lack of bindings, which may have been different when it was sent before.
    Routing,
    /// The sequences that the cluster remembers of this producer.
    Sequences,
    /// The messages from the first one on that the queue has no room for.
    Capacity,
    /// Everything that is published to the queue.
    Queue,
}

pub(super) fn scope_of(reason: Reason) -> Scope {
    match reason {
        Reason::MessageTooLarge
        | Reason::BatchTooLarge
        | Reason::BatchEmpty
        | Reason::MalformedMessage
        | Reason::InvalidProperty => Scope::Batch,
        Reason::NotRouted => Scope::Routing,
        Reason::SequenceGap | Reason::SequenceTooOld | Reason::ProducerForgotten => Scope::Sequences,
        Reason::QueueFull => Scope::Capacity,
        _ => Scope::Queue,
    }
}
