//! Publishing by AMQP: confirms, returns, transactions and direct replies.
