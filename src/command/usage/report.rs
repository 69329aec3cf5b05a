//! Totals of usage records by group.
//!
//! Invariant: a record is counted once, however often it is read. A request is counted once in each group that one of
//! its attempts belongs to, and once in the total.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use jiff::Timestamp;
use quotum::record_reader::Record;

use super::group::{Dimension, FIELDS, Source};
use super::ids::IdSet;
use super::peak::{Length, Windows};
use super::period::Period;

/// The scopes of the id set. Those of the groups' requests follow.
const RECORDS: usize = 0;
const REQUESTS: usize = 1;
const FIRST_GROUP: usize = 2;

/// The status of a record whose client disconnected.
const CLIENT_LEFT: u64 = 499;

/// The values that identify a group, one for each dimension.
pub(super) type Group = Vec<Option<String>>;

/// The sums of one group. 128 bits cannot overflow, because a record has at most 64.
#[derive(Debug, Default)]
pub(super) struct Sums {
    pub(super) requests: u128,
    pub(super) rejected: u128,
    /// Attempts that failed or broke off, and requests that were rejected other than by a limit.
    pub(super) errors: u128,
    /// Millionths of a dollar that callers' budgets were charged.
    pub(super) caller_charged: u128,
    pub(super) input_tokens: u128,
    pub(super) cached_input_tokens: u128,
    pub(super) cache_write_tokens: u128,
    pub(super) output_tokens: u128,
    pub(super) charged_tokens: u128,
    /// Millionths of a dollar, or `None` if no record has a price.
    micros: Option<u128>,
    /// Records that used tokens but have no price.
    pub(super) unpriced_records: u128,
    /// Records whose tokens the upstream did not report.
    pub(super) estimated_records: u128,
    /// Records that were charged to a deployment's tokens, but to no caller's.
    pub(super) records_without_caller_limit: u128,
    /// Empty without `--peak`.
    pub(super) windows: Windows,
}

impl Sums {
    fn add(&mut self, record: &Record, is_new_request: bool, window: Option<i64>) {
        if let Some(window) = window {
            self.windows.add(window, record);
        }

        self.requests += u128::from(is_new_request);
        if record.outcome == "refused" {
            self.rejected += 1;
        }

        let is_broken = record.outcome == "cut" && record.status != Some(CLIENT_LEFT);
        let has_failed = ["failed", "expired", "forbidden", "blocked", "unavailable"].contains(&&*record.outcome);
        self.errors += u128::from(has_failed || is_broken);

        self.caller_charged += u128::from(record.caller_charged_usd.unwrap_or_default().micros());
        self.input_tokens += u128::from(record.input_tokens);
        self.cached_input_tokens += u128::from(record.cached_input_tokens);
        self.cache_write_tokens += u128::from(record.cache_write_tokens);
        self.output_tokens += u128::from(record.output_tokens);
        self.charged_tokens += u128::from(record.charged_tokens);
        self.records_without_caller_limit +=
            u128::from(record.charged_tokens > 0 && record.caller_charged_tokens.is_none());

        let has_tokens = record.input_tokens > 0 || record.output_tokens > 0 || record.charged_tokens > 0;
        match record.cost_usd {
            Some(cost) => *self.micros.get_or_insert(0) += u128::from(cost.micros()),
            None => self.unpriced_records += u128::from(has_tokens),
        }
        self.estimated_records += u128::from(has_tokens && record.outcome != "reported");
    }

    /// Returns the cost in millionths of a dollar, or `None` if none of the usage has a price.
    pub(super) fn cost(&self) -> Option<u128> {
        // A group without any usage, such as one with only rejections, is known to cost nothing.
        self.micros.or((self.unpriced_records == 0).then_some(0))
    }
}

/// The totals of the records that were added so far.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) by: Vec<Dimension>,
    pub(super) filters: Vec<(Dimension, String)>,
    /// Whether the output has the columns of `--wide`.
    pub(super) is_wide: bool,
    pub(super) peak: Option<Length>,
    pub(super) period: Period,
    pub(super) total: Sums,
    /// Number of records that were counted.
    pub(super) records: u64,
    pub(super) duplicates: u64,
    pub(super) outside_period: u64,
    pub(super) filtered: u64,
    /// The times of the earliest and the latest record, including those outside the period.
    pub(super) extent: Option<(Timestamp, Timestamp)>,
    /// Each group's scope in `ids`, and its sums.
    groups: HashMap<Group, (usize, Sums)>,
    /// The scope for each combination of the values that vary by attempt. Groups that differ only in other values have
    /// no request in common, so they share a scope. That keeps the bitmaps dense, however many callers there are.
    scopes: HashMap<Group, usize>,
    ids: IdSet,
    /// The caller labels of all records.
    labels: BTreeSet<String>,
}

impl Report {
    pub(super) fn new(by: Vec<Dimension>, period: Period) -> Self {
        Self {
            by,
            period,
            total: Sums::default(),
            filters: Vec::new(),
            is_wide: false,
            peak: None,
            filtered: 0,
            records: 0,
            duplicates: 0,
            outside_period: 0,
            extent: None,
            groups: HashMap::new(),
            scopes: HashMap::new(),
            ids: IdSet::default(),
            labels: BTreeSet::new(),
        }
    }

    pub(super) fn add(&mut self, record: &Record) {
        let (first, last) = self.extent.unwrap_or((record.time, record.time));
        self.extent = Some((first.min(record.time), last.max(record.time)));

        for label in record.caller.keys() {
            if !self.labels.contains(label) {
                self.labels.insert(label.clone());
            }
        }

        if !self.period.contains(record.time) {
            self.outside_period += 1;
        } else if !self.matches(record) {
            self.filtered += 1;
        } else if !self.ids.insert(RECORDS, &record.id) {
            self.duplicates += 1;
        } else {
            self.count(record);
        }
    }

    /// Adds a record to the total and to its group.
    fn count(&mut self, record: &Record) {
        self.records += 1;
        let window = self.peak.and_then(|length| length.window_of(record, &self.period.zone));

        let is_new_request = self.ids.insert(REQUESTS, &record.request_id);
        self.total.add(record, is_new_request, window);

        let group = self.by.iter().map(|dimension| dimension.value(record, &self.period.zone)).collect();
        let (scope, sums) = self.groups.entry(group).or_insert_with_key(|group| {
            let varying = self.by.iter().zip(group).filter(|(by, _)| by.varies_by_attempt());
            let next = FIRST_GROUP + self.scopes.len();
            let scope = self.scopes.entry(varying.map(|(_, value)| value.clone()).collect()).or_insert(next);
            (*scope, Sums::default())
        });
        let is_new_in_group = self.ids.insert(*scope, &record.request_id);
        sums.add(record, is_new_in_group, window);
    }

    /// Returns whether the report has peaks, and its rows are selected by a caller's label.
    pub(super) fn has_callers_peaks(&self) -> bool {
        let mut dimensions = self.by.iter().chain(self.filters.iter().map(|(by, _)| by));
        self.peak.is_some() && dimensions.any(|by| matches!(by.source, Source::Label(_)))
    }

    /// Returns whether a record has one of the wanted values for each name of `--where`. Absent counts as empty.
    fn matches(&self, record: &Record) -> bool {
        self.filters.iter().all(|(by, _)| {
            let value = by.value(record, &self.period.zone).unwrap_or_default();
            self.filters.iter().any(|(other, wanted)| other.name.eq_ignore_ascii_case(&by.name) && *wanted == value)
        })
    }

    /// Rejects a label that no record has, because it is probably misspelled.
    pub(super) fn check_labels(&self) -> Result<(), String> {
        if self.extent.is_none() {
            return Ok(());
        }

        let named = self.by.iter().map(|by| ("--by", by)).chain(self.filters.iter().map(|(by, _)| ("--where", by)));
        for (flag, dimension) in named {
            if let Source::Label(label) = &dimension.source
                && !self.labels.iter().any(|known| known.eq_ignore_ascii_case(label))
            {
                let known = self.labels.iter().map(String::as_str).chain(FIELDS.map(|(name, _)| name));
                let known = known.collect::<Vec<_>>().join(", ");
                return Err(format!("{flag}: no record has the caller label `{label}`. Choose from: {known}."));
            }
        }

        Ok(())
    }

    /// Returns the groups in order of time, if they have one, and then with the largest usage first.
    pub(super) fn rows(&self) -> Vec<(&Group, &Sums)> {
        let mut rows: Vec<_> = self.groups.iter().map(|(group, (_, sums))| (group, sums)).collect();
        rows.sort_by_cached_key(|&(group, sums)| {
            let times: Vec<_> =
                self.by.iter().zip(group).filter(|(by, _)| by.is_time()).map(|(_, time)| time).collect();
            (times, Reverse((sums.micros.unwrap_or(0), sums.input_tokens + sums.output_tokens)), group)
        });
        rows
    }
}
