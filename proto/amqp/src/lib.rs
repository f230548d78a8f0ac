//! AMQP 0-9-1 frames, and how their content maps to Skein's messages.
