//! Periodic work of each gossip interval, done in bounded steps.
//!
//! A tick holds the limiter's lock, which blocks requests, so a large tick is split into steps. Anything that can
//! happen between two ticks can also happen between two steps.

use crate::ledger::Ledger;
use crate::quota::{KeyNo, Timestamp};

/// Work budget of one step, in peer rows visited: about half a millisecond. A pod with fewer than 500 limits in use, or
/// ten peers, finishes a tick in one step.
const LOOKS: usize = 16_384;

/// Fixed cost of processing one quota, in the unit of [`STEP_BUDGET`].
const KEY: usize = 32;

/// The remaining work of a tick in progress.
#[derive(Debug)]
#[must_use = "the tick is not finished until `Ledger::go_on` returns `None`"]
pub struct Tick {
    elapsed_ms: u64,
    left: Left,
}

/// The next phase of a tick, with the quota at which it resumes.
#[derive(Clone, Copy, Debug)]
enum Left {
    /// Open and close windows, and measure demand.
    Windows(KeyNo),
    /// Publish this replica's rows.
    Rows,
    /// Request rights to cover debts.
    Debts(KeyNo),
    /// Prefetch rights for wallets that are running low.
    Rights(KeyNo),
    /// Do the work that is not specific to a quota.
    Others,
}

impl Ledger {
    /// Runs a whole tick. Call it at every gossip interval.
    pub fn handle_tick(&mut self, now: Timestamp) {
        let mut tick = Some(self.begin_tick(now));
        while let Some(left) = tick {
            tick = self.go_on(left, now);
        }
    }

    /// Starts a tick that [`Ledger::go_on`] then runs step by step.
    pub fn begin_tick(&mut self, now: Timestamp) -> Tick {
        let now = self.time.advance(now);
        let elapsed_ms = self.time.tick();
        let off_ms = self.peers.compare_clocks(self.time, |id| self.roster.is_gone(id));
        self.roster.handle_clock(off_ms);
        self.roster_moved(now);
        self.roster.forget_gone(self.limits.longest().max(self.post.longest()), now);
        self.limits.switch_all(now);
        // Do this before windows open, or an obsolete quota would take a share of its next window.
        self.limits.forget_versions(|limit| self.waiting.is_empty(limit), now);
        Tick { elapsed_ms, left: Left::Windows(KeyNo::FIRST) }
    }

    /// Runs one step of a tick. Returns the remaining work, or `None` if the tick is finished.
    pub fn go_on(&mut self, tick: Tick, now: Timestamp) -> Option<Tick> {
        let now = self.time.advance(now);
        let peers = self.reachable(now);
        let mut looked = 0;
        let mut left = tick.left;
        while looked < LOOKS {
            left = match left {
                Left::Windows(from) => match self.limits.active.range(from..).next().copied() {
                    Some(key) => {
                        let written = if self.kept.is_some() { 2 * KEY } else { 0 };
                        // Ranking one replica costs as much as visiting two rows.
                        looked += KEY + written + 2 * peers.len() * self.roll(key, now);
                        if !self.limits.keys[key].open.is_empty() {
                            self.limits.keys[key].measure(tick.elapsed_ms, now);
                            self.follow_sums(key, now);
                            self.limits.notice_allowances(key);
                            self.spread_all(key, now);
                            self.share_out(key, now);
                        }
                        Left::Windows(key.next())
                    }
                    None => Left::Rows,
                },
                Left::Rows => {
                    self.publish_rows();
                    looked += self.limits.active.len() * KEY / 4;
                    Left::Debts(KeyNo::FIRST)
                }
                Left::Debts(from) => match self.limits.indebted.range((from, 0)..).next().copied() {
                    Some((key, _)) => {
                        self.ask_for_debts(key, &peers, now);
                        looked += KEY + 4 * peers.len();
                        Left::Debts(key.next())
                    }
                    None => Left::Rights(KeyNo::FIRST),
                },
                Left::Rights(from) => match self.limits.active.range(from..).next().copied() {
                    Some(key) => {
                        looked += KEY + peers.len() * self.prefetch(key, &peers, now);
                        Left::Rights(key.next())
                    }
                    None => Left::Others,
                },
                Left::Others => {
                    if self.roster.is_leaving() {
                        self.open_entitled(now);
                        self.hand_over(now);
                        self.hand_callers_over(now);
                    }
                    self.tell_heir(now);
                    self.review_long_windows(now);
                    let delayed = self.post.tick();
                    self.send_totals(delayed, None);
                    self.relay(now);
                    self.announce(now);
                    self.handle_timeout(now);
                    return None;
                }
            };
        }
        Some(Tick { left, ..tick })
    }
}
