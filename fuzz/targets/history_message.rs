//! `cargo +nightly fuzz run history_message`: see `quotum_fuzz::history_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::history_message(bytes));
