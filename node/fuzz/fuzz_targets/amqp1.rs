//! Fuzzes the frames, messages and filters of AMQP 1.0.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    skein_node::fuzz::amqp1(bytes);
});
