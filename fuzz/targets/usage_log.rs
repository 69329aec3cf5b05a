//! `cargo +nightly fuzz run usage_log`: see `quotum_fuzz::usage_log`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::usage_log(bytes));
