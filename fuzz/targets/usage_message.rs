//! `cargo +nightly fuzz run usage_message`: see `quotum_fuzz::usage_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::usage_message(bytes));
