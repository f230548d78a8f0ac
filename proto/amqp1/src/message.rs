//! Stores AMQP 1.0 messages, and delivers any stored message as one.
//!
//! A published message is converted to AMQP 0-9-1 and stored as that, so routing, dead letters and the other protocols
//! need not know AMQP 1.0. `Message.amqp1_sections` retains the rest, from which a consumer gets the original.

mod annotations;
mod from_091;
mod outgoing;
mod published;
mod retained;
mod returned;
mod sections;
#[cfg(test)]
mod tests;
mod to_091;

pub use self::{outgoing::Outgoing, returned::is_annotation_name, sections::Sections};
