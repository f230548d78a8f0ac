//! Moving in from RabbitMQ: its definitions and its management API.
