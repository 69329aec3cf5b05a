//! What is due at every gossip interval, a part at a time.
//!
//! A tick holds the limiter's lock, and requests wait for it. So a large one comes in parts, and between two
//! of them anything may happen that may happen between two ticks.

use crate::ledger::Ledger;
use crate::quota::{KeyNo, Timestamp};

/// How many rows of peers a part of a tick may look at, in about half a millisecond. A pod with fewer than
/// 500 limits in use, or ten peers, does a whole tick in one part.
const LOOKS: usize = 16_384;

/// As how many rows the work for one quota counts, besides the rows that are looked at.
const KEY: usize = 32;

/// What is left of a tick that has begun.
#[derive(Debug)]
#[must_use = "a tick is over when `Ledger::go_on` returns nothing"]
pub struct Tick {
    elapsed_ms: u64,
    left: Left,
}

/// What is done next, for the quotas from this number on.
#[derive(Clone, Copy, Debug)]
enum Left {
    /// Windows open and close, and demand is measured.
    Windows(KeyNo),
    /// Own rows are published.
    Rows,
    /// What was charged beyond this replica's rights is asked for.
    Debts(KeyNo),
    /// Rights are fetched before they are missed.
    Rights(KeyNo),
    /// What concerns no single quota.
    Others,
}

impl Ledger {
    /// Does what is due every gossip interval.
    pub fn handle_tick(&mut self, now: Timestamp) {
        let mut tick = Some(self.begin_tick(now));
        while let Some(left) = tick {
            tick = self.go_on(left, now);
        }
    }

    /// Begins what is due every gossip interval; [`Ledger::go_on`] does it.
    pub fn begin_tick(&mut self, now: Timestamp) -> Tick {
        let now = self.time.advance(now);
        let elapsed_ms = self.time.tick();
        let off_ms = self.peers.compare_clocks(self.time, |id| self.roster.is_gone(id));
        self.roster.handle_clock(off_ms);
        self.roster_moved(now);
        self.roster.forget_gone(self.limits.longest().max(self.post.longest()), now);
        self.limits.switch_all(now);
        // Before windows open: a quota that nobody needs any more would take a share of its next one.
        self.limits.forget_versions(|limit| self.waiting.is_empty(limit), now);
        Tick { elapsed_ms, left: Left::Windows(KeyNo::FIRST) }
    }

    /// Does a part of a tick, and returns what is left of it.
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
                        // To rank a replica takes as long as two looks at what it has.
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
