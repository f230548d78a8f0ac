//! Fuzzes the reading of AMQP frames, and the way of their content to a consumer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    skein_node::fuzz::amqp(bytes);
});
