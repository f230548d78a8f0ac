//! Consuming by AMQP: deliveries, settlements, prefetch and cancellation.
