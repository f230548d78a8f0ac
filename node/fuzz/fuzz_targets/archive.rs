//! Fuzzes the reading of the archive's objects.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    skein_node::fuzz::archive(bytes);
});
