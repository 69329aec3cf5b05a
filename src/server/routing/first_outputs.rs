//! How long a deployment's recent responses took to their first output (docs/decisions/0097).

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::poison::IgnorePoison;

/// A response stays recent for between one and two times this many later ones.
const GENERATION: u32 = 100;

/// The times of whole responses, and those of streams.
#[derive(Debug, Default)]
pub(in crate::server) struct FirstOutputs([Mutex<Slowest>; 2]);

#[derive(Debug, Default)]
struct Slowest {
    count: u32,
    current: Option<Duration>,
    previous: Option<Duration>,
}

impl FirstOutputs {
    fn of(&self, is_stream: bool) -> MutexGuard<'_, Slowest> {
        self.0[usize::from(is_stream)].lock().ignore_poison()
    }

    pub(in crate::server) fn record(&self, is_stream: bool, took: Duration) {
        let mut slowest = self.of(is_stream);
        if slowest.count == GENERATION {
            *slowest = Slowest { previous: slowest.current, ..Slowest::default() };
        }
        slowest.count += 1;
        slowest.current = slowest.current.max(Some(took));
    }

    pub(in crate::server) fn slowest(&self, is_stream: bool) -> Option<Duration> {
        let slowest = self.of(is_stream);
        slowest.current.max(slowest.previous)
    }
}
