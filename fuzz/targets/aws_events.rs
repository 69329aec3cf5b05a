//! `cargo +nightly fuzz run aws_events`: see `quotum_fuzz::aws_events`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::aws_events(bytes));
