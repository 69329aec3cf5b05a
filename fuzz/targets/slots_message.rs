//! `cargo +nightly fuzz run slots_message`: see `quotum_fuzz::slots_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::slots_message(bytes));
