//! `cargo +nightly fuzz run debt_message`: see `quotum_fuzz::debt_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::debt_message(bytes));
