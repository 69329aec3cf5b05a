//! Deterministic replacement for the operating system's entropy.
//!
//! Hash maps, `rand`, ids and nonces all call the C library's `getrandom`, which this module overrides. Invariant: a
//! seeded thread gets only the stream of its seed, and any other thread gets real entropy. Each run needs a new thread,
//! because hash maps and `rand` cache their entropy per thread.

#![allow(unsafe_code)] // The workspace's only exception: this module overrides a C library symbol.

use std::cell::Cell;
use std::slice;

use crate::rng::mix;

/// Makes this thread's entropy a function of `seed` from here on.
pub(crate) fn seed(seed: u64) {
    STATE.set(Some(mix(seed ^ 0x656e_7472_6f70_7921)));
}

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Overrides the C library's getrandom(2) for all statically linked code.
///
/// # Safety
/// `buffer` must point to `length` writable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if length == 0 {
        return 0;
    }

    // SAFETY: the caller owns these bytes. They are zeroed first because they may be uninitialised.
    let bytes = unsafe {
        buffer.write_bytes(0, length);
        slice::from_raw_parts_mut(buffer, length)
    };

    // Reading `STATE` fails only in an exiting thread. That is not running a simulation, so it gets real entropy.
    match STATE.try_with(Cell::get).ok().flatten() {
        Some(mut state) => {
            for chunk in bytes.chunks_mut(8) {
                state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
                chunk.copy_from_slice(&mix(state).to_le_bytes()[..chunk.len()]);
            }
            STATE.set(Some(state));
            length as isize
        }
        // This thread has no seed, so use real entropy. If a signal cuts the read short, callers request the rest.
        None => match rustix::rand::getrandom(bytes, rustix::rand::GetRandomFlags::empty()) {
            Ok(filled) => filled as isize,
            Err(_) => -1,
        },
    }
}

#[cfg(test)]
mod tests {
    use std::collections::hash_map::RandomState;
    use std::hash::BuildHasher;
    use std::thread;

    /// Returns a hash map's hash and bytes from the product's random source, both drawn in a new thread.
    fn drawn(seed: Option<u64>) -> (u64, [u8; 24]) {
        let draw = move || {
            seed.into_iter().for_each(super::seed);
            let mut bytes = [0; 24];
            getrandom::fill(&mut bytes).expect("there is entropy");
            (RandomState::new().hash_one(7), bytes)
        };
        thread::spawn(draw).join().expect("nothing panics")
    }

    #[test]
    fn a_seeded_thread_draws_the_stream_of_its_seed() {
        assert_eq!(drawn(Some(1)), drawn(Some(1)));
        let (one, other) = (drawn(Some(1)), drawn(Some(2)));
        assert!(one.0 != other.0 && one.1 != other.1);
    }

    #[test]
    fn a_thread_that_was_not_seeded_draws_real_entropy() {
        let (one, other) = (drawn(None), drawn(None));
        assert!(one.0 != other.0 && one.1 != other.1);
    }
}
