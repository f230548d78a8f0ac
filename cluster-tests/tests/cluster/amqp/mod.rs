//! Tests AMQP 0-9-1, and the declarations, policies and management API that RabbitMQ's users know.

mod accepted_settings;
mod commits;
mod connections;
mod consuming;
mod dead_letter_routes;
mod declared_queues;
mod declared_topics;
mod delayed_exchanges;
pub(crate) mod migration;
mod monitoring;
mod policies;
mod publishing;
mod ready_messages;
