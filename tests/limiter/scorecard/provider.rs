//! The provider's view of a limit. It knows each request's final size on arrival, so it is also the ideal limiter.

use std::collections::VecDeque;

use quotum::Quota;
use quotum::layer::parts::{Counted, Profile};
use quotum::ledger::WindowKind;

use crate::fleet::requests::Request;
use crate::fleet::responses::Reply;

pub(super) const WINDOW_MS: u64 = 60_000;

/// Returns the tokens that a provider finally counts for a request.
pub(super) fn counted(profile: &Profile, request: &Request, reply: Reply) -> u64 {
    let (usage, max_tokens) = (reply.usage(request), request.max_tokens.unwrap_or(0));
    let prompt = usage.prompt - profile.cached_input.map_or(0, |weight| usage.cached - weight.of(usage.cached));
    match profile.counting.counted {
        Counted::Used | Counted::Held => prompt + usage.completion * profile.counting.output,
        Counted::Asked => prompt + max_tokens,
        Counted::Larger => prompt.max(max_tokens),
    }
}

/// Returns the tokens that a provider holds until the response ends.
pub(super) fn held(profile: &Profile, request: &Request) -> u64 {
    match profile.counting.counted {
        Counted::Held => request.prompt as u64 + request.max_tokens.unwrap_or(0),
        _ => 0,
    }
}

/// The usage of a per-minute limit, as a fraction of it. Times must not decrease.
pub(super) struct Level {
    kind: WindowKind,
    level: f64,
    at: u64,
    counted: VecDeque<(u64, f64)>,
    /// Amounts that are held in a fixed window, each with the time of its release.
    holds: Vec<(u64, f64)>,
}

impl Level {
    pub(super) fn new(quota: Quota) -> Self {
        Self { kind: quota.kind(), level: 0.0, at: 0, counted: VecDeque::new(), holds: Vec::new() }
    }

    /// Advances to `now`, and returns the level there.
    pub(super) fn advance(&mut self, now: u64) -> f64 {
        let elapsed = now - std::mem::replace(&mut self.at, now);
        let start = match self.kind {
            WindowKind::Fixed => now - now % WINDOW_MS,
            WindowKind::Sliding { .. } => now + 1 - WINDOW_MS,
            _ => {
                self.level = (self.level - elapsed as f64 / WINDOW_MS as f64).max(0.0);
                return self.level;
            }
        };
        let expired = self.counted.partition_point(|(at, _)| *at < start);
        self.level -= self.counted.drain(..expired).map(|(_, cost)| cost).sum::<f64>();
        self.holds.retain(|(until, _)| *until > now);
        self.level + self.holds.iter().map(|(_, amount)| amount).sum::<f64>()
    }

    /// Raises the level for `ms`, or until the fixed window ends.
    pub(super) fn hold(&mut self, amount: f64, ms: u64) {
        if amount > 0.0 {
            self.holds.push(((self.at + ms).min((self.at + 1).next_multiple_of(WINDOW_MS)), amount));
        }
    }

    pub(super) fn add(&mut self, cost: f64) {
        self.level += cost;
        self.counted.push_back((self.at, cost));
    }
}

#[test]
fn level_falls_as_each_kind_of_window_prescribes() {
    let fixed = Quota::tokens(1_000).per_minute();
    let levels = [fixed, fixed.sliding(), fixed.bucket(1_000)].map(|quota| {
        let mut level = Level::new(quota);
        level.advance(90_000);
        level.add(1.5);
        [105_000, 120_000, 150_000].map(|now| level.advance(now))
    });
    assert_eq!(levels, [[1.5, 0.0, 0.0], [1.5, 1.5, 0.0], [1.25, 1.0, 0.5]]);
}
