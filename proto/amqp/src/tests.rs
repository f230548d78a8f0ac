//! Compares the codec with `amq-protocol`, and the mapping of messages with RabbitMQ's rules.
