//! Workload and checks for per-caller windows of up to a minute. It runs alongside the deployment's clients.
//!
//! Invariant: the totals here are computed only from permits, and a dead replica's reservations stay in them.

mod steps;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;

use quotum::{Caller, CallerDenied, CallerPermit, Limiter, Quota, Timestamp};

use crate::Micros;
use crate::rng::Rng;

/// The number of frequent callers, and of all callers. Frequent callers have overlapping requests. The others are so
/// rare that a replica may have left before their first request.
const FREQUENT_CALLERS: usize = 3;
const CALLERS: usize = 60;

/// The number of additional callers that are sticky: each always sends to the same pod address, or to the same few.
const STICKY_CALLERS: usize = 4;

type AcquireFuture = Pin<Box<dyn Future<Output = Result<CallerPermit, CallerDenied>>>>;

/// The callers of one replica, with their waiting and admitted requests.
pub(super) struct CallerLoad {
    callers: Vec<Caller>,
    waiting: Vec<(usize, AcquireFuture)>,
    held: Vec<(usize, CallerPermit, Micros)>,
}

/// Fleet-wide record of what each caller has reserved.
#[derive(Debug)]
pub(super) struct CallerReservations {
    rng: Rng,
    /// The amount reserved, by caller, quota and window start.
    sums: BTreeMap<(usize, Quota, Timestamp), u64>,
    /// The highest value that each of those sums has had.
    peaks: BTreeMap<(usize, Quota, Timestamp), u64>,
}

/// The name of the callers' limits.
const NAME: &str = "user";

impl CallerReservations {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::stream(seed, "callers"), sums: BTreeMap::new(), peaks: BTreeMap::new() }
    }

    /// Returns the smallest fraction of a limit that a frequent caller reached in a window, or 1 without limits.
    pub(super) fn least_peak(&self, quotas: &[Quota], start: Timestamp) -> f64 {
        let keys = quotas.iter().flat_map(|quota| (0..FREQUENT_CALLERS).map(|caller| (caller, *quota, start)));
        keys.map(|key| self.peaks.get(&key).map_or(0.0, |peak| *peak as f64 / key.1.amount() as f64))
            .fold(1.0, f64::min)
    }
}

impl CallerLoad {
    /// Creates the callers on a replica's limiter.
    pub(super) fn new(limiter: &Limiter, quotas: &[Quota]) -> Self {
        let template = (!quotas.is_empty()).then(|| limiter.callers(NAME, quotas.iter().copied()));
        let template = template.transpose().expect("the plan's caller limits are valid");
        let callers = template
            .iter()
            .flat_map(|template| (0..CALLERS + STICKY_CALLERS).map(move |caller| template.caller([[caller as u8]])));
        Self { callers: callers.collect(), waiting: Vec::new(), held: Vec::new() }
    }
}

impl fmt::Debug for CallerLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallerLoad").field("held", &self.held.len()).finish_non_exhaustive()
    }
}
