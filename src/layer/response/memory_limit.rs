//! Process-wide limit on the response bytes that are buffered to read their usage.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes that any response may buffer without counting against the limit. Most are shorter, and never touch the shared
/// counter.
const FREE: usize = 32 << 10;

/// Total bytes that longer responses may buffer. The capacity of their buffers may be twice as large.
const SHARED: usize = 16 << 20;

static USED: AtomicUsize = AtomicUsize::new(0);

/// One response's share of the memory limit, released on drop.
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
    /// Resizes the share to `bytes`. Returns false, and changes nothing, if that would exceed the limit.
    pub(in crate::layer) fn resize(&mut self, bytes: usize) -> bool {
        let bytes = if bytes <= FREE { 0 } else { bytes };
        let resized = |used: usize| Some(used - self.bytes + bytes).filter(|used| *used <= SHARED);
        let fits = bytes == self.bytes || self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, resized).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// Grows the share to at least `bytes`. Returns false if that would exceed the limit.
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
    /// Returns an empty share of a limit that other responses have used up.
    pub(in crate::layer) fn exhausted() -> Self {
        static FULL: AtomicUsize = AtomicUsize::new(SHARED);
        Self { bytes: 0, used: &FULL }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_responses_count_against_the_limit() {
        static USED: AtomicUsize = AtomicUsize::new(0);
        let [mut first, mut second] = [0; 2].map(|bytes| Allowance { bytes, used: &USED });
        assert!(first.resize(SHARED) && second.resize(FREE) && !second.resize(FREE + 1));
        drop(first);
        assert!(second.resize(SHARED) && second.grow_to(1) && !second.grow_to(SHARED + 1));
        drop(second);
        assert_eq!(USED.load(Ordering::Relaxed), 0);
    }
}
