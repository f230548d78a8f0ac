//! Fuzzes the reading of Kafka's requests, and the way of their records to a native consumer and back.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    skein_node::fuzz::kafka(bytes);
});
