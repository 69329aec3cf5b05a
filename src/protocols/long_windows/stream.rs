//! The numbered list of the accounts whose rows this pod has changed, and how much of it each peer has received.
//!
//! An entry names only the account. A message carries the row as it is when the message is sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::key::AccountKey;
use super::message::Span;
use crate::quota::Timestamp;

/// The number of accounts in a message. They normally fit in one datagram.
const BATCH: usize = 32;

/// The number of unacknowledged messages per peer, which keeps a backlog from overflowing its socket buffer.
const WINDOW: usize = 16;

/// Repeated entries are removed only from a stream that is at least this long.
const COMPACT_FROM: usize = 4_096;

/// The changes that some peer has not acknowledged.
#[derive(Clone, Debug, Default)]
pub(super) struct Stream {
    entries: BTreeMap<u64, AccountKey>,
    /// The position of the latest entry.
    pub(super) end: u64,
    /// A peer that stays in the fleet has all changes up to here.
    pub(super) copied: u64,
    compacted_len: usize,
}

impl Stream {
    /// Appends an entry and returns its position.
    pub(super) fn push(&mut self, key: AccountKey) -> u64 {
        self.end += 1;
        self.entries.insert(self.end, key);
        self.end
    }

    /// Returns the accounts in a span, each once.
    pub(super) fn keys(&self, span: Span) -> BTreeSet<AccountKey> {
        self.entries.range(span.from + 1..=span.to).map(|(_, key)| *key).collect()
    }

    /// Drops the entries up to `acked`, which all peers have. While a peer is unreachable, it also drops the entries
    /// that a later one repeats, unless `is_proposal` needs them.
    pub(super) fn trim(&mut self, acked: u64, is_proposal: impl Fn(u64) -> bool) {
        // A new peer's cursor starts at `copied`, so the entries after that are kept.
        self.entries = self.entries.split_off(&(acked.min(self.copied) + 1));
        self.compacted_len = self.compacted_len.min(self.entries.len());

        // Compact again only after the stream has doubled, so that the cost per entry stays constant.
        if self.entries.len() >= COMPACT_FROM.max(2 * self.compacted_len) {
            let mut later = BTreeSet::new();
            let entries = std::mem::take(&mut self.entries).into_iter().rev();
            let needed = entries.filter(|(at, key)| later.insert(*key) || *at > self.copied || is_proposal(*at));
            self.entries = needed.collect();
            self.compacted_len = self.entries.len();
        }
    }

    /// Returns the span of the next message after position `from`.
    fn span_after(&self, from: u64) -> Span {
        let mut keys = BTreeSet::new();
        for (count, (position, key)) in self.entries.range(from + 1..).enumerate() {
            keys.insert(*key);
            // Repeated entries add nothing to a message, so the second test bounds the number of entries that are
            // scanned.
            if keys.len() > BATCH || count >= BATCH * BATCH {
                return Span { from, to: position - 1 };
            }
        }
        Span { from, to: self.end }
    }
}

/// One peer's progress through the stream.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    /// The peer has acknowledged everything up to here.
    pub(super) acked: u64,
    /// Everything up to here is to be sent without waiting for a tick.
    pub(super) goal: u64,
    /// The messages after `acked`, with when each was sent. The time is `None` once it is acknowledged.
    in_flight: VecDeque<(Span, Option<Timestamp>)>,
}

impl Cursor {
    pub(super) const fn at(position: u64) -> Self {
        Self { acked: position, goal: position, in_flight: VecDeque::new() }
    }

    /// Returns the span of the next new message, if one is due and the window has room.
    pub(super) fn next(&mut self, stream: &Stream, now: Timestamp) -> Option<Span> {
        let sent = self.in_flight.back().map_or(self.acked, |(span, _)| span.to);
        if sent >= self.goal || self.in_flight.len() >= WINDOW {
            return None;
        }

        let span = stream.span_after(sent);
        self.in_flight.push_back((span, Some(now)));
        Some(span)
    }

    /// Returns the spans that have had no acknowledgement for `timeout`, and records that they are sent again.
    pub(super) fn overdue(&mut self, timeout: Duration, now: Timestamp) -> Vec<Span> {
        let mut overdue = Vec::new();
        for (span, sent) in &mut self.in_flight {
            if sent.is_some_and(|at| now.since(at) >= timeout) {
                *sent = Some(now);
                overdue.push(*span);
            }
        }
        overdue
    }

    /// Records the acknowledgement of one message. `acked` advances only once all earlier ones are acknowledged too.
    pub(super) fn acknowledge(&mut self, span: Span) {
        for (sent_span, sent_at) in &mut self.in_flight {
            if *sent_span == span {
                *sent_at = None;
            }
        }

        while let Some((span, None)) = self.in_flight.front() {
            self.acked = span.to;
            self.in_flight.pop_front();
        }
    }
}
