//! `cargo +nightly fuzz run silence_message`: see `quotum_fuzz::silence_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::silence_message(bytes));
