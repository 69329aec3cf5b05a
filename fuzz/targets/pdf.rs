//! `cargo +nightly fuzz run pdf`: see `quotum_fuzz::pdf`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::pdf(bytes));
