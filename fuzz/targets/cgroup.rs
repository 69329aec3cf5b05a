//! `cargo +nightly fuzz run cgroup`: see `quotum_fuzz::cgroup`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quotum_fuzz::cgroup(bytes));
