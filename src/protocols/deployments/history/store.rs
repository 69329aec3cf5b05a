//! Every replica's usage of the running long windows, and its transfer to peers.
//!
//! It is kept apart from the accounts, so that it outlives the removal of a quota and the pods that had it.
//! Its *coverage* is the earliest window start from which it has all usage, so a smaller coverage is a better one.
//! Invariant: a replica adopts a peer's coverage only after it has read all of that peer's rows.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::message::ReplicaId;
use crate::message::history::{Coverage, HistoryMessage, MAX_ENTRIES, Rest, RowKey, Spent, Summary, WindowKey};
use crate::quota::Timestamp;

/// The most rows that are kept, in about 30 MB. A window that loses one is no longer covered.
const MAX_ROWS: usize = 1 << 18;

/// The pages that are sent for one request.
const PAGES: usize = 16;

#[derive(Debug)]
pub(crate) struct History {
    rows: BTreeMap<RowKey, Spent>,
    pub(crate) coverage: Coverage,
    fetch: Option<Fetch>,
    fetches: u64,
    /// The summary that each peer had when it was last read.
    read: BTreeMap<ReplicaId, Summary>,
}

#[derive(Clone, Copy, Debug)]
struct Fetch {
    peer: ReplicaId,
    /// The peer's summary from before the first page.
    summary: Summary,
    after: RowKey,
}

impl Default for History {
    fn default() -> Self {
        // A standalone replica knows all usage, because it is its own.
        let coverage = Coverage::since(Timestamp::ZERO);
        Self { rows: BTreeMap::new(), coverage, fetch: None, fetches: 0, read: BTreeMap::new() }
    }
}

impl History {
    /// Merges a replica's usage of a running window by maximum. A full history gives up its coverage instead.
    pub(crate) fn record(&mut self, row: RowKey, spent: Spent, now: Timestamp) {
        let [reserved, refunded] = spent;
        if reserved == 0 || row.window.end <= now {
            return;
        }
        if self.rows.len() >= MAX_ROWS && !self.rows.contains_key(&row) {
            return self.miss_usage(now);
        }

        let [known_reserved, known_refunded] = self.rows.entry(row).or_default();
        *known_reserved = reserved.max(*known_reserved);
        *known_refunded = refunded.max(*known_refunded);
    }

    /// Notes that some usage is unknown in the windows that start at or before `until`.
    pub(crate) fn miss_usage(&mut self, until: Timestamp) {
        self.coverage = Coverage::since(self.coverage.since.max(until.next()));
        self.fetch = None;
    }

    pub(crate) fn forget_ended(&mut self, now: Timestamp) {
        while let Some(ended) = self.rows.first_entry().filter(|entry| entry.key().window.end <= now) {
            ended.remove();
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (&RowKey, &Spent)> {
        self.rows.iter()
    }

    pub(crate) fn of(&self, window: WindowKey) -> impl Iterator<Item = (&RowKey, &Spent)> {
        self.rows.range(RowKey { window, replica: 0 }..=RowKey { window, replica: u128::MAX })
    }

    /// Returns the rows of all windows with the same limit and unit as this one.
    pub(crate) fn of_unit(&self, window: WindowKey) -> impl Iterator<Item = (&RowKey, &Spent)> {
        // Rows are sorted by their window's end first, so visit each distinct end and read one range there.
        let end_after = |end: &Timestamp| {
            let window = WindowKey { end: end.next(), ..WindowKey::default() };
            let (next, _) = self.rows.range(RowKey { window, replica: 0 }..).next()?;
            (next.window.end > *end).then_some(next.window.end)
        };
        std::iter::successors(end_after(&Timestamp::ZERO), end_after).flat_map(move |end| {
            let row = |shape, replica| RowKey { window: WindowKey { end, shape, ..window }, replica };
            self.rows.range(row(0, 0)..=row(u64::MAX, u128::MAX))
        })
    }

    /// Returns this tick's request, if one of these reachable peers may have rows that are missing here.
    pub(crate) fn request(
        &mut self,
        own: &Summary,
        peers: &BTreeMap<ReplicaId, Summary>,
    ) -> Option<(ReplicaId, HistoryMessage)> {
        self.read.retain(|id, _| peers.contains_key(id));
        self.fetch.take_if(|fetch| !peers.contains_key(&fetch.peer));

        if self.fetch.is_none() && self.rows.len() < MAX_ROWS {
            // Read a peer that covers more windows, that has other rows of departed replicas, or that is leaving.
            let knows_more = |(id, theirs): &(&ReplicaId, &Summary)| {
                // The usage of departed replicas can be compared only under the same members.
                let differs = own.members.is_some() && theirs.members == own.members && theirs.departed != own.departed;
                let is_new = self.read.get(id).is_none_or(|read| read.departed != theirs.departed);
                theirs.coverage < self.coverage
                    || (differs && is_new)
                    || (theirs.is_leaving && !self.has_read_last(**id))
            };
            let (peer, summary) = peers.iter().filter(knows_more).min_by_key(|(_, summary)| summary.coverage)?;
            self.fetch = Some(Fetch { peer: *peer, summary: *summary, after: RowKey::default() });
            self.fetches += 1;
        }

        self.fetch.map(|fetch| (fetch.peer, HistoryMessage::Fetch { number: self.fetches, after: fetch.after }))
    }

    /// Returns whether a peer's history is being read.
    pub(crate) const fn is_reading(&self) -> bool {
        self.fetch.is_some()
    }

    /// Returns whether a peer's history has been read since it stopped admitting requests.
    pub(crate) fn has_read_last(&self, peer: ReplicaId) -> bool {
        self.read.get(&peer).is_some_and(|summary| summary.is_leaving)
    }

    /// Returns the reply to a peer's request.
    pub(crate) fn pages(&self, number: u64, mut after: RowKey) -> Vec<HistoryMessage> {
        let later = self.rows.range((Bound::Excluded(after), Bound::Unbounded));
        let mut later = later.map(|(row, spent)| (*row, *spent)).peekable();

        let mut pages = Vec::new();
        // `rest` shows whether more rows follow in this reply, on its next request, or not at all.
        let mut rest = Rest::Sent;
        while rest == Rest::Sent {
            let rows: Vec<_> = later.by_ref().take(MAX_ENTRIES).collect();
            rest = match later.peek() {
                None => Rest::Nothing,
                Some(_) if pages.len() + 1 == PAGES => Rest::OnRequest,
                Some(_) => Rest::Sent,
            };
            let last = rows.last().map_or(after, |(row, _)| *row);
            pages.push(HistoryMessage::Page { number, rest, after, rows });
            after = last;
        }
        pages
    }

    /// Reads a page, unless an earlier one is missing. Returns the next request, if that is due.
    pub(crate) fn read_page(
        &mut self,
        from: ReplicaId,
        page: HistoryMessage,
        now: Timestamp,
    ) -> Option<HistoryMessage> {
        let HistoryMessage::Page { number, rest, after, rows } = page else { return None };
        let fetch = self.fetch.as_mut()?;
        // Ignore a page of another fetch, and one that does not continue where the last one ended.
        if fetch.peer != from || self.fetches != number || fetch.after != after {
            return None;
        }

        fetch.after = rows.last().map_or(after, |(row, _)| *row);
        for (row, spent) in rows {
            self.record(row, spent, now);
        }

        // Recording ends the fetch if the history is full.
        let Fetch { summary, after, .. } = self.fetch?;
        if rest == Rest::Nothing {
            // All the peer's rows are here now. Its summary from before the first page gives their coverage.
            self.coverage = self.coverage.min(summary.coverage);
            self.read.insert(from, summary);
            self.fetch = None;
        }
        (rest == Rest::OnRequest).then_some(HistoryMessage::Fetch { number, after })
    }
}
