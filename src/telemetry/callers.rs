//! Usage statistics for per-caller limits: totals for each kind of caller, and the busiest and most rejected callers.
//!
//! Invariant: memory use is bounded regardless of the number of callers.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::poison::IgnorePoison;

/// Length of a counting period. Per-caller figures cover the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(600);

/// Maximum number of callers tracked per kind. A new caller evicts the one with the fewest requests.
const MAX_TRACKED: usize = 1_000;

/// Number of callers listed for the highest usage, and again for the most rejections.
const MAX_LISTED: usize = 10;

/// Names are truncated to this many characters. Clients control some names, such as those of wildcard models.
const MAX_NAME_CHARS: usize = 200;

/// Statistics for one kind of caller, such as API keys or teams.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallersStatus {
    /// The attribute that identifies a caller of this kind, such as `key` or `team x model`.
    pub each: String,
    /// Totals for all these callers on this pod since it started.
    #[serde(flatten)]
    pub total: CallerUsage,
    /// The callers with the highest usage or the most rejections in the last 10 to 20 minutes.
    pub busiest: Vec<CallerStatus>,
    /// The length of the period that `busiest` covers.
    pub busiest_period_ms: u64,
}

/// Statistics for one caller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallerStatus {
    /// The caller's name. For an API key, a prefix of its hash.
    pub who: String,
    /// The caller's usage on this pod.
    #[serde(flatten)]
    pub asked: CallerUsage,
}

/// Request, token and rejection counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallerUsage {
    /// Admitted requests that have completed.
    pub requests: u64,
    /// Tokens charged for those requests.
    pub tokens: u64,
    /// Requests rejected by a per-caller limit of this kind.
    pub refused: u64,
    /// Requests rejected by any limit, such as that of the caller's key, class or deployment. Includes `refused`.
    pub refused_any: u64,
}

impl CallerUsage {
    /// Returns the number of requests that any limit rejected. Some rejections are only recorded in `refused`.
    pub fn rejected(&self) -> u64 {
        self.refused.max(self.refused_any)
    }

    fn with_all_rejections(self) -> Self {
        Self { refused_any: self.rejected(), ..self }
    }

    fn add(&mut self, more: Self) {
        self.requests = self.requests.saturating_add(more.requests);
        self.tokens = self.tokens.saturating_add(more.tokens);
        self.refused = self.refused.saturating_add(more.refused);
        self.refused_any = self.refused_any.saturating_add(more.refused_any);
    }
}

/// Usage statistics for all kinds of caller.
#[derive(Debug, Default)]
pub struct BusyCallers(Mutex<BTreeMap<String, Kind>>);

#[derive(Debug)]
struct Kind {
    total: CallerUsage,
    /// The start of the current period.
    began: Instant,
    /// The start of the earliest period whose counts are kept.
    since: Instant,
    /// Counts by caller in the current period, followed by those of the previous period.
    current: BTreeMap<String, CallerUsage>,
    previous: BTreeMap<String, CallerUsage>,
}

impl BusyCallers {
    /// Adds usage for the caller `who` of the kind `each`.
    pub fn record(&self, each: &str, who: &str, asked: CallerUsage) {
        self.record_at(each, truncated(who), asked, Instant::now());
    }

    /// Returns one caller's usage in the last 10 to 20 minutes.
    pub fn recent(&self, each: &str, who: &str) -> CallerUsage {
        let mut usage = CallerUsage::default();
        if let Some(kind) = self.0.lock().ignore_poison().get_mut(each) {
            kind.rotate(Instant::now());
            for counts in [&kind.current, &kind.previous] {
                usage.add(counts.get(truncated(who)).copied().unwrap_or_default());
            }
        }
        usage
    }

    fn record_at(&self, each: &str, caller: &str, usage: CallerUsage, now: Instant) {
        let mut kinds = self.0.lock().ignore_poison();
        if !kinds.contains_key(each) {
            let new = Kind {
                total: CallerUsage::default(),
                began: now,
                since: now,
                current: BTreeMap::new(),
                previous: BTreeMap::new(),
            };
            kinds.insert(each.to_owned(), new);
        }

        if let Some(kind) = kinds.get_mut(each) {
            kind.rotate(now);
            kind.total.add(usage);
            kind.count(caller).add(usage);
        }
    }

    /// Returns the totals and the busiest callers of each kind.
    pub fn list(&self) -> Vec<CallersStatus> {
        let mut kinds = self.0.lock().ignore_poison();
        let shown = kinds.iter_mut().map(|(each, kind)| {
            let now = Instant::now();
            kind.rotate(now);
            CallersStatus {
                each: each.clone(),
                total: kind.total.with_all_rejections(),
                busiest: kind.busiest(),
                busiest_period_ms: now.saturating_duration_since(kind.since).as_millis() as u64,
            }
        });
        shown.collect()
    }
}

fn truncated(name: &str) -> &str {
    name.char_indices().nth(MAX_NAME_CHARS).map_or(name, |(end, _)| &name[..end])
}

impl Kind {
    /// Starts a new period if the current one has ended. Its counts are dropped if it ended a whole period ago.
    fn rotate(&mut self, now: Instant) {
        let periods = now.saturating_duration_since(self.began).as_secs() / PERIOD.as_secs();
        if periods > 0 {
            let last = std::mem::take(&mut self.current);
            self.previous = if periods == 1 { last } else { BTreeMap::new() };
            // Nothing was recorded after the end of the last period, or it would have been rotated then.
            self.since = if periods == 1 { self.began } else { self.began + PERIOD };
            self.began = now;
        }
    }

    /// Returns a caller's counts in the current period. A new caller may evict the one with the fewest requests.
    fn count(&mut self, caller: &str) -> &mut CallerUsage {
        if !self.current.contains_key(caller) && self.current.len() >= MAX_TRACKED {
            let least = self.current.iter().min_by_key(|(_, usage)| usage.requests.saturating_add(usage.rejected()));
            if let Some(least) = least.map(|(caller, _)| caller.clone()) {
                self.current.remove(&least);
            }
        }

        self.current.entry(caller.to_owned()).or_default()
    }

    fn busiest(&self) -> Vec<CallerStatus> {
        let mut all = self.current.clone();
        for (caller, usage) in &self.previous {
            all.entry(caller.clone()).or_default().add(*usage);
        }
        let all = all.into_iter().map(|(who, asked)| CallerStatus { who, asked: asked.with_all_rejections() });
        let mut all: Vec<CallerStatus> = all.collect();

        all.sort_by_key(|caller| std::cmp::Reverse((caller.asked.refused_any, caller.asked.tokens)));
        let refused = all.iter().take(MAX_LISTED).filter(|caller| caller.asked.refused_any > 0).count();
        // Keep the most rejected callers, followed by those with the highest usage among the rest.
        all[refused..].sort_by_key(|caller| std::cmp::Reverse((caller.asked.tokens, caller.asked.requests)));
        all.truncate(refused + MAX_LISTED);

        all.sort_by_key(|caller| std::cmp::Reverse((caller.asked.tokens, caller.asked.requests, caller.asked.refused)));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USED: CallerUsage = CallerUsage { requests: 1, tokens: 10, refused: 0, refused_any: 0 };
    const REFUSED: CallerUsage = CallerUsage { requests: 0, tokens: 0, refused: 1, refused_any: 0 };

    #[test]
    fn flood_of_callers_keeps_busiest_and_bounded_memory() {
        let callers = BusyCallers::default();
        for number in 0..5_000 {
            callers.record("user", &number.to_string(), USED);
            callers.record("user", "alice", USED);
            callers.record("user", "mallory", REFUSED);
        }
        let [users] = &callers.list()[..] else { panic!("expected exactly one kind of caller") };
        assert_eq!(users.total, CallerUsage { requests: 10_000, tokens: 100_000, refused: 5_000, refused_any: 5_000 });
        assert_eq!(
            users.busiest[0],
            CallerStatus { who: "alice".into(), asked: CallerUsage { requests: 5_000, tokens: 50_000, ..USED } }
        );
        assert!(users.busiest.iter().any(|caller| caller.who == "mallory" && caller.asked.refused == 5_000));
        assert_eq!(users.busiest.len(), 1 + MAX_LISTED);
        assert!(callers.0.lock().unwrap()["user"].current.len() <= MAX_TRACKED);
    }

    #[test]
    fn long_name_is_truncated() {
        let callers = BusyCallers::default();
        callers.record("model", &"é".repeat(100_000), USED);
        assert_eq!(callers.list()[0].busiest[0].who, "é".repeat(MAX_NAME_CHARS));
    }

    #[test]
    fn callers_expire_after_two_periods() {
        let callers = BusyCallers::default();
        let start = Instant::now();
        callers.record_at("key", "old", USED, start);
        callers.record_at("key", "new", USED, start + PERIOD);
        assert_eq!(callers.0.lock().unwrap()["key"].busiest().len(), 2);
        callers.record_at("key", "new", USED, start + 2 * PERIOD);
        assert_eq!(callers.0.lock().unwrap()["key"].busiest().len(), 1);
        assert_eq!(callers.list()[0].total.requests, 3);
    }
}
