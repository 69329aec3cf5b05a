//! `cargo +nightly fuzz run recount_message`: see `quotum_fuzz::recount_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::recount_message(bytes));
