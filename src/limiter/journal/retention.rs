//! Keeping a window's rows in the file when only a jump of the clock has ended it. The clock may be wrong, and a
//! restart with the right time must find them again.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use super::file;
use crate::protocols::long_windows::Record;
use crate::quota::Timestamp;

/// How long a process must run after a jump of the clock before it believes the new time. The time for which no process
/// ran counts as a jump too.
const PROBATION: Duration = Duration::from_secs(86_400);

/// A time that follows the wall clock, but makes its forward jumps one to two [`PROBATION`]s late.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrustedTime {
    trusted: Reading,
    /// The reading that is on probation.
    candidate: Reading,
}

/// A wall-clock time, and the moment at which it applied.
#[derive(Clone, Copy, Debug)]
struct Reading {
    wall: Timestamp,
    at: Instant,
}

impl TrustedTime {
    pub(super) const fn new(stored: Timestamp, wall: Timestamp, now: Instant) -> Self {
        Self { trusted: Reading { wall: stored, at: now }, candidate: Reading { wall, at: now } }
    }

    /// Returns the trusted time: the trusted reading plus the time that has elapsed since, but never later than `wall`.
    /// Once the candidate has passed its probation, it becomes the trusted reading.
    pub(super) fn advance(&mut self, wall: Timestamp, now: Instant) -> Timestamp {
        if now - self.candidate.at >= PROBATION {
            self.trusted = std::mem::replace(&mut self.candidate, Reading { wall, at: now });
        }
        self.trusted.wall.plus(now - self.trusted.at).min(wall)
    }
}

/// Returns the stored rows that have expired by `wall`, but whose windows are current at `trusted`.
pub(super) fn retained(folder: &Path, trusted: Timestamp, wall: Timestamp) -> io::Result<Vec<Record>> {
    // No window expires within a minute of its end.
    if wall.since(trusted) < Duration::from_secs(60) {
        return Ok(Vec::new());
    }

    let mut rows = BTreeMap::new();
    file::read(folder, |record| {
        let period = record.key.period;
        if (period.start..period.end).contains(&trusted) && period.expires() <= wall {
            // The log can have several copies of a row. Its counters only grow, so the maximum is the latest.
            let row = rows.entry((record.key, record.writer)).or_insert(record);
            row.charged = row.charged.max(record.charged);
            row.refunded = row.refunded.max(record.refunded);
        }
    })?;
    Ok(rows.into_values().collect())
}
