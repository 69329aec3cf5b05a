//! The checks of `jobs-chats`: chats stay fast beside a job, and the limit stays in use. Times are in ms.

use super::traffic::Call;
use crate::jobs::{FILL_INVARIANT, Script, WAIT_INVARIANT};
use crate::oracle::Violation;

/// The longest wait of 95% of the chats.
const FAST: u64 = 1_000;

/// The percentage of the limit that must be used.
const FULL: u64 = 85;

/// Judges the chats from their second window on, and the usage in the third window.
pub(super) fn check(script: &Script, calls: &[Call], violations: &mut Vec<Violation>) {
    let limit = script.deployments[0].limit;
    let request = |call: &Call| script.requests[call.request];
    let mut violated = |invariant, text| {
        violations.push(Violation { at: 3 * limit.window * 1_000, invariant, text });
    };
    let capacity = limit.slice().0 * limit.parts.unwrap_or(1);
    let percent_in = |window: u64| {
        let sent = calls.iter().filter(|call| call.attempts.iter().any(|it| it.at / limit.window == window));
        sent.map(|it| request(it).usage()).sum::<u64>() * 100 / capacity
    };

    let chats = calls.iter().filter(|it| script.callers[request(it).caller].class == "chat" && it.sent >= limit.window);
    let mut waits = Vec::from_iter(chats.clone().map(|it| it.waited_until() - it.sent));
    waits.sort_unstable();
    let p95 = waits[(waits.len() * 95).div_ceil(100) - 1];
    // What is held for a class shrinks to nothing as a slice ends. So a chat that reserves its bound may wait for as
    // long as the class's share takes to supply that.
    let bound = chats.clone().map(|it| request(it).bound()).max().filter(|_| script.reserve == "bound").unwrap_or(0);
    let longest = FAST + bound * limit.window / (capacity * 9 / 10);
    if p95 > longest {
        let slow = Vec::from_iter(chats.map(|it| it.sent..it.waited_until()).filter(|it| it.end > it.start + longest));
        let usage = [0, 1, 2].map(percent_in);
        violated(
            WAIT_INVARIANT,
            format!("5% of the chats must wait {} us or more. Slow chats: {slow:?}. Usage: {usage:?}%", p95 * 1_000),
        );
    }

    let percent = percent_in(2);
    if percent < FULL {
        violated(FILL_INVARIANT, format!("{percent}% of the limit was used"));
    }
}
