//! Process-wide bound on the response bytes that are held to read their usage.

use std::sync::atomic::{AtomicUsize, Ordering};

/// How many bytes every response may hold. Most are shorter, and never touch the shared counter.
const FREE: usize = 32 << 10;

/// How many bytes the longer ones may hold together. Their buffers may have room for twice as many.
const SHARED: usize = 16 << 20;

static USED: AtomicUsize = AtomicUsize::new(0);

/// One response's part of the bound. Dropping it returns the part.
#[derive(Debug)]
pub(in crate::layer) struct Allowance {
    bytes: usize,
    used: &'static AtomicUsize,
}

impl Default for Allowance {
    fn default() -> Self {
        Self { bytes: 0, used: &USED }
    }
}

impl Allowance {
    /// Covers this many bytes from now on. Returns false, and changes nothing, if there is no room.
    pub(in crate::layer) fn resize(&mut self, bytes: usize) -> bool {
        let bytes = if bytes <= FREE { 0 } else { bytes };
        let resized = |used: usize| Some(used - self.bytes + bytes).filter(|used| *used <= SHARED);
        let fits = bytes == self.bytes || self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, resized).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// Covers at least this many bytes, if there is room.
    pub(in crate::layer) fn grow_to(&mut self, bytes: usize) -> bool {
        self.resize(bytes.max(self.bytes))
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
impl Allowance {
    /// Returns one of a bound that other responses have used up.
    pub(in crate::layer) fn exhausted() -> Self {
        static FULL: AtomicUsize = AtomicUsize::new(SHARED);
        Self { bytes: 0, used: &FULL }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_responses_share_the_bound_and_short_ones_need_none_of_it() {
        static USED: AtomicUsize = AtomicUsize::new(0);
        let [mut first, mut second] = [0; 2].map(|bytes| Allowance { bytes, used: &USED });
        assert!(first.resize(SHARED) && second.resize(FREE) && !second.resize(FREE + 1));
        drop(first);
        assert!(second.resize(SHARED) && second.grow_to(1) && !second.grow_to(SHARED + 1));
        drop(second);
        assert_eq!(USED.load(Ordering::Relaxed), 0);
    }
}
