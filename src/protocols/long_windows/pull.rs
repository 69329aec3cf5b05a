//! Fetching all of a peer's rows. Ranges with equal hashes are skipped, so two pods that agree exchange one message.
//!
//! Invariant: when a pull is done, this pod has every row that the peer had when the pull started.

use std::collections::BTreeMap;
use std::time::Duration;

use super::key::{AccountKey, Record, Writer};
use super::message::{Message, Next, Range};
use super::table::Table;
use crate::quota::Timestamp;

/// The number of rows in a reply. They normally fit in one datagram.
pub(super) const PAGE: usize = 32;

/// A range that the requester has nothing of is split only to this depth, so that its pages can be fetched in parallel.
const PARALLEL_DEPTH: u8 = 2;

/// A pull from one peer.
#[derive(Clone, Debug)]
pub(super) struct Pull {
    /// The version of this pod's view, if the peer had confirmed the same members when the pull started.
    pub(super) view: Option<u64>,
    waiting: Vec<Range>,
    /// The requests without a reply, by id, with when each was sent.
    in_flight: BTreeMap<u64, (Range, Timestamp)>,
}

impl Pull {
    pub(super) fn new(view: Option<u64>) -> Self {
        Self { view, waiting: vec![Range::default()], in_flight: BTreeMap::new() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// Returns whether the peer has replied, and there is more to fetch.
    pub(super) fn is_under_way(&self) -> bool {
        let requested = self.in_flight.values().map(|(range, _)| range);
        self.waiting.iter().chain(requested).any(|range| *range != Range::default())
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the next request, if there is one. `id` must never have been used.
    pub(super) fn request(&mut self, id: u64, table: &Table, now: Timestamp) -> Option<Message> {
        let range = self.next_range(id, now)?;
        // The peer compares hashes only for the first page of a range.
        Some(Message::Pull { id, range, hash: if range.after.is_some() { 0 } else { table.hash(range) } })
    }

    /// Returns the range to request under `id`, if there is one.
    pub(super) fn next_range(&mut self, id: u64, now: Timestamp) -> Option<Range> {
        let range = self.waiting.pop()?;
        self.in_flight.insert(id, (range, now));
        Some(range)
    }

    /// Returns the ranges of requests that have had no reply for `timeout` to the list of those to request.
    pub(super) fn expire(&mut self, timeout: Duration, now: Timestamp) {
        self.in_flight.retain(|_, (range, sent)| {
            let is_overdue = now.since(*sent) >= timeout;
            if is_overdue {
                self.waiting.push(*range);
            }
            !is_overdue
        });
    }

    /// Handles a reply that ends with the row `last`. Returns whether it was awaited.
    pub(super) fn receive(&mut self, id: u64, next: Next, last: Option<(AccountKey, Writer)>) -> bool {
        let Some((range, _)) = self.in_flight.remove(&id) else { return false };
        match next {
            Next::Nothing => {}
            Next::More => self.waiting.extend(last.map(|last| Range { after: Some(last), ..range })),
            Next::Parts => self.waiting.extend(range.parts()),
        }
        true
    }
}

/// Returns the reply to a peer's request for a range. `hash` is the hash of the peer's rows in it.
pub(super) fn reply(table: &Table, id: u64, range: Range, hash: u64) -> Message {
    let is_first = range.after.is_none();
    if is_first && table.hash(range) == hash {
        return Message::Page { id, next: Next::Nothing, records: Vec::new() };
    }

    // One row more than a page shows whether the range has more.
    let mut records: Vec<Record> = table.records(range).take(PAGE + 1).collect();
    // A hash of 0 means that the requester has no rows in the range, so splitting cannot find equal parts.
    let max_depth = if hash == 0 { PARALLEL_DEPTH } else { Range::MAX_DEPTH };
    let next = if records.len() <= PAGE {
        Next::Nothing
    } else if is_first && range.depth < max_depth {
        Next::Parts
    } else {
        Next::More
    };

    // The requester fetches the parts separately, and only those that differ, so that reply needs no rows.
    records.truncate(if next == Next::Parts { 0 } else { PAGE });
    Message::Page { id, next, records }
}
