//! `cargo +nightly fuzz run savings_message`: see `quotum_fuzz::savings_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::savings_message(bytes));
