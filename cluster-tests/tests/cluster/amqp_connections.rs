//! AMQP connections: the handshake, logins, limits and bad input.
