//! `cargo +nightly fuzz run answer`: see `quotum_fuzz::answer`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::answer(bytes));
