//! Determines which messages a refusal applies to.

use skein_proto::broker::Reason;

/// The scope of a refusal.
pub(super) enum Scope {
    /// The one batch that was refused.
    Batch,
    /// The one batch that no binding matched. The bindings may have been different when it was sent before.
    Routing,
    /// The sequence numbers that the cluster has stored for this producer.
    Sequences,
    /// All messages from the first one that does not fit into the queue.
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
