//! The input of the judge: what happened to a fleet, and the requests under each of its limits.

use std::ops::Range;

/// Microseconds since the Unix epoch.
pub(super) type Time = u64;

pub(super) const MINUTE: Time = 60_000_000;

/// The settings of a fleet, and the actions and faults of its run.
#[derive(Debug, Default)]
pub(crate) struct Fleet {
    /// From when all pods had `whole_limit`. It is `None` with `never_exceed`.
    pub(crate) whole_limit_from: Option<Time>,
    pub(crate) has_state: bool,
    pub(crate) has_sites: bool,
    /// The length of the static list of addresses, or 0 with DNS.
    pub(crate) listed: usize,
    /// For how long DNS lists a stopped pod.
    pub(crate) listed_for: Time,
    /// The largest difference between two clocks.
    pub(crate) skew: Time,
    /// For how long an event may cause rejections. It is 10 s at the default gossip interval.
    pub(crate) recovery: Time,
    /// How long a new pod waits for a silent one.
    pub(crate) patience: Time,
    pub(crate) pods: Vec<Pod>,
    pub(crate) cuts: Vec<Cut>,
    pub(crate) broken_links: Vec<BrokenLink>,
    /// When a pod was reloaded or told to stop.
    pub(crate) actions: Vec<Time>,
}

/// One process. Pods are listed in the order of their starts.
#[derive(Clone, Debug)]
pub(crate) struct Pod {
    pub(crate) address: usize,
    pub(crate) site: usize,
    pub(crate) runs: Range<Time>,
    /// When it failed its readiness probe, before it was told to stop.
    pub(crate) unready: Vec<Range<Time>>,
    pub(crate) has_crashed: bool,
    pub(crate) file: File,
}

/// The condition of a pod's state file after the pod has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum File {
    Whole,
    /// Its disk was full from this time until its end.
    Outdated {
        since: Time,
    },
    /// Some records were lost after its end.
    Damaged,
}

/// A time in which some addresses could not reach the others, or were stalled. Cuts do not overlap each other.
#[derive(Clone, Debug)]
pub(crate) struct Cut {
    pub(crate) addresses: Vec<usize>,
    pub(crate) lasts: Range<Time>,
}

/// A time in which two addresses could not reach each other, although both reached all others.
#[derive(Clone, Debug)]
pub(crate) struct BrokenLink {
    pub(crate) addresses: [usize; 2],
    pub(crate) lasts: Range<Time>,
}

/// One limit of a deployment or of one caller, with its requests in the order of their decisions.
#[derive(Debug)]
pub(crate) struct Limit {
    pub(crate) shape: Shape,
    pub(crate) is_callers: bool,
    pub(crate) has_classes: bool,
    /// The window of a second, generous limit that its requests also need, or 0.
    pub(crate) other_window: Time,
    /// When a pod may still enforce a window that an edit has replaced by this limit's. Such a pod lends nothing.
    pub(crate) replacing: Range<Time>,
    /// Each amount, and when it may apply. During an edit, two of them do.
    pub(crate) amounts: Vec<(Range<Time>, f64)>,
    /// How long usage takes to reach the peers and the state directories.
    pub(crate) report_time: Time,
    /// For each cut, the quota that the status of the cut-off pods showed when it began.
    pub(crate) held: Vec<u64>,
    /// The same for the next window, which opens shortly before it begins.
    pub(crate) held_ahead: Vec<u64>,
    pub(crate) requests: Vec<Request>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Shape {
    /// Aligned windows. A quarter is released at the start, and the rest in `steps` equal steps.
    Window {
        length: Time,
        steps: u64,
    },
    /// A bucket that holds one `length` of refills, of which quotum promises to save the part `saves`. It is refilled
    /// once in each aligned `slice`.
    Bucket {
        length: Time,
        saves: f64,
        slice: Time,
    },
    InFlight,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) pod: usize,
    pub(crate) sent: Time,
    pub(crate) decided: Time,
    /// The reading, at `decided`, of the clock that assigns windows.
    pub(crate) clock: Time,
    /// When its response ended, or when it was rejected.
    pub(crate) ended: Time,
    pub(crate) reserved: u64,
    /// The usage that the upstream counted against this limit, or `None` if the request was rejected.
    pub(crate) used: Option<u64>,
    /// Whether its client was rejected a second earlier.
    pub(crate) is_repeat: bool,
}

impl Limit {
    pub(super) fn length(&self) -> Time {
        match self.shape {
            Shape::Window { length, .. } | Shape::Bucket { length, .. } => length,
            Shape::InFlight => 0,
        }
    }

    /// Returns whether it is a budget, or a caller's limit whose window is longer than a minute.
    pub(super) fn is_callers_long_window(&self) -> bool {
        self.is_callers && self.length() > MINUTE
    }

    /// Returns the amounts that may apply at some time from `from` to `until`.
    pub(super) fn amounts(&self, from: Time, until: Time) -> impl Iterator<Item = f64> {
        self.amounts.iter().filter(move |(times, _)| times.start <= until && from < times.end).map(|(_, it)| *it)
    }

    /// Returns the multiple of the amount that a span has released. A window's span begins with the window.
    pub(super) fn released(&self, from: Time, until: Time) -> f64 {
        let passed = until.saturating_sub(from);
        match self.shape {
            Shape::Window { length, steps } => {
                0.25 + 0.75 * (passed * steps / length + 1).min(steps) as f64 / steps as f64
            }
            Shape::Bucket { length, .. } => 1.0 + passed as f64 / length as f64,
            Shape::InFlight => 1.0,
        }
    }

    /// Returns the multiple of the amount that is released after `time`, and that can be spent in a span.
    pub(super) fn released_after(&self, time: Time, span: &Range<Time>) -> f64 {
        let from = if matches!(self.shape, Shape::Bucket { .. }) { span.start.min(time) } else { span.start };
        self.released(from, span.end) - self.released(from, time)
    }

    /// Returns whether the quota that a pod held at `time` can no longer be spent in a span.
    pub(super) fn has_expired(&self, time: Time, span: &Range<Time>) -> bool {
        match self.shape {
            Shape::Window { .. } => time < span.start,
            Shape::Bucket { length, .. } => time + length < span.start,
            Shape::InFlight => false,
        }
    }
}
