//! Whether an upstream can be reached, and whether it answers as it should.
//!
//! Knows when the upstream was last tried in vain, and for how many callers it failed. Must not know how it is tried.
//! The invariants it keeps: while an upstream rests, one request at a time tries it, at longer and longer intervals;
//! and one caller alone cannot make it rest.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// How long an upstream gets no requests after the first attempt failed: a fifth of the usual time to connect, and long
/// enough for a proxy in front of it to restart.
const FIRST: Duration = Duration::from_secs(1);

/// The longest time without an attempt, so that an upstream that works again is noticed within half a minute.
const LONGEST: Duration = Duration::from_secs(30);

/// After so many failures in a row, of more than one caller, the upstream rests. One or two failures happen to every
/// upstream now and then.
const IN_A_ROW: u32 = 3;

/// One upstream's health, as this pod sees it.
#[derive(Debug)]
pub(super) struct Health {
    since: Instant,
    /// When it is tried again, in milliseconds after `since`; 0 while it works.
    try_at_ms: AtomicU64,
    /// How often it was tried in vain.
    tries: AtomicU32,
    /// Whether it rests because of its answers, and not because it could not be reached.
    answers: AtomicBool,
    /// How many requests in a row failed.
    failed: AtomicU32,
    /// The caller of the first of them; 0 if none failed, and `u64::MAX` if several callers' requests did.
    first_caller: AtomicU64,
    /// How many failures there were since `counted_since_ms`. Used only if LiteLLM's file says how many are allowed.
    counted: AtomicU32,
    counted_since_ms: AtomicU64,
}

impl Health {
    pub(super) fn new() -> Self {
        Self {
            since: Instant::now(),
            try_at_ms: AtomicU64::new(0),
            tries: AtomicU32::new(0),
            answers: AtomicBool::new(false),
            failed: AtomicU32::new(0),
            first_caller: AtomicU64::new(0),
            counted: AtomicU32::new(0),
            counted_since_ms: AtomicU64::new(0),
        }
    }

    /// Returns for how long it still gets no requests because it could not be reached.
    pub(super) fn down(&self) -> Option<Duration> {
        self.left().filter(|_| !self.answers.load(Ordering::Relaxed))
    }

    /// Returns whether it rests because of its answers. Then other deployments are asked first.
    pub(super) fn rests(&self) -> bool {
        self.answers.load(Ordering::Relaxed) && self.left().is_some()
    }

    fn left(&self) -> Option<Duration> {
        let try_at_ms = Some(self.try_at_ms.load(Ordering::Relaxed)).filter(|at| *at > 0)?;
        let left = Duration::from_millis(try_at_ms).checked_sub(self.since.elapsed())?;
        (!left.is_zero()).then_some(left)
    }

    /// Returns whether a request may go there. While it works all may; while it rests, one may each time it is to be
    /// tried again.
    pub(super) fn enter(&self) -> bool {
        let try_at = self.try_at_ms.load(Ordering::Relaxed);
        if try_at == 0 {
            return true;
        }
        if self.left().is_some() {
            return false;
        }
        let tries = self.tries.fetch_add(1, Ordering::Relaxed).min(16);
        let next = self.after((FIRST * (1 << tries)).min(LONGEST));
        self.try_at_ms.compare_exchange(try_at, next, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Notes a good answer.
    pub(super) fn well(&self) {
        if self.failed.load(Ordering::Relaxed) != 0 {
            self.failed.store(0, Ordering::Relaxed);
            self.first_caller.store(0, Ordering::Relaxed);
        }
        if self.try_at_ms.load(Ordering::Relaxed) != 0 {
            self.try_at_ms.store(0, Ordering::Relaxed);
            self.tries.store(0, Ordering::Relaxed);
        }
    }

    /// Notes that no connection could be made. Requests that find out at the same time count once, and one that [tried
    /// again](Self::enter) was counted then.
    pub(super) fn missed(&self) {
        self.answers.store(false, Ordering::Relaxed);
        self.rest(FIRST);
    }

    /// Notes an answer that no caller can have caused, such as a refusal of our key. The upstream rests for `cooldown`,
    /// or as long as after a [missed](Self::missed) connection.
    pub(super) fn refused_us(&self, cooldown: Option<Duration>) {
        self.answers.store(true, Ordering::Relaxed);
        self.rest(cooldown.unwrap_or(FIRST));
    }

    /// Notes a failure that the request of this caller may have caused.
    pub(super) fn failed(&self, caller: u64, cooldown: Option<Duration>) {
        let caller = caller.max(1);
        let first = self.first_caller.compare_exchange(0, caller, Ordering::Relaxed, Ordering::Relaxed);
        let failed = self.failed.fetch_add(1, Ordering::Relaxed) + 1;
        let for_several = first.is_err_and(|first| first != caller);
        // From now on failures count as those of several callers, even if only one of them fails next.
        if for_several {
            self.first_caller.store(u64::MAX, Ordering::Relaxed);
        }
        if for_several && failed >= IN_A_ROW {
            self.refused_us(cooldown);
        }
    }

    /// Counts a failure against the number that LiteLLM's file allows within a cool-down. It does not matter whose
    /// request failed.
    pub(super) fn count(&self, allowed: u32, cooldown: Duration) {
        let now = self.after(Duration::ZERO);
        let since = self.counted_since_ms.load(Ordering::Relaxed);
        if since == 0 || u128::from(now - since.min(now)) >= cooldown.as_millis() {
            self.counted_since_ms.store(now, Ordering::Relaxed);
            self.counted.store(0, Ordering::Relaxed);
        }
        if self.counted.fetch_add(1, Ordering::Relaxed) >= allowed {
            self.counted_since_ms.store(0, Ordering::Relaxed);
            self.refused_us(Some(cooldown));
        }
    }

    /// Lets it rest, unless it rests already.
    fn rest(&self, length: Duration) {
        let next = self.after(length);
        if self.try_at_ms.compare_exchange(0, next, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.tries.store(1, Ordering::Relaxed);
        }
    }

    fn after(&self, length: Duration) -> u64 {
        // 0 would mean that it works.
        u64::try_from((self.since.elapsed() + length).as_millis()).unwrap_or(u64::MAX).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_request_at_a_time_finds_out_and_ever_more_seldom() {
        let health = Health::new();
        assert!(health.enter() && health.enter());
        health.missed();
        health.missed();
        assert_eq!(health.down(), Some(FIRST));
        for seconds in [2, 4, 8, 16, 30, 30] {
            assert!(!health.enter());
            tokio::time::advance(health.down().unwrap()).await;
            assert!(health.enter());
            assert!(!health.enter(), "the second must not wait for a connection");
            health.missed();
            assert_eq!(health.down(), Some(Duration::from_secs(seconds)));
        }
        tokio::time::advance(LONGEST).await;
        assert!(health.enter());
        health.well();
        assert!(health.enter() && health.enter());
        health.missed();
        assert_eq!(health.down(), Some(FIRST), "it begins anew");
    }

    #[tokio::test(start_paused = true)]
    async fn no_caller_alone_makes_an_upstream_rest() {
        let health = Health::new();
        (0..100).for_each(|_| health.failed(7, None));
        assert!(!health.rests());
        health.failed(8, None);
        assert!(health.rests() && health.down().is_none());
        tokio::time::advance(FIRST).await;
        assert!(!health.rests() && health.enter());
        assert!(health.rests(), "one finds out, the others go elsewhere");
        health.well();
        assert!(!health.rests());
        for caller in [7, 8] {
            health.failed(caller, None);
            assert!(!health.rests(), "two failures have every upstream");
        }
        health.failed(7, None);
        assert!(health.rests());
    }

    #[tokio::test(start_paused = true)]
    async fn where_failures_are_allowed_one_more_within_the_time_is_too_many() {
        let (health, minute) = (Health::new(), Duration::from_secs(60));
        health.count(1, minute);
        tokio::time::advance(minute + FIRST).await;
        health.count(1, minute);
        assert!(!health.rests());
        health.count(1, minute);
        tokio::time::advance(minute - FIRST).await;
        assert!(health.rests());
        tokio::time::advance(FIRST).await;
        assert!(!health.rests() && health.enter());
    }
}
