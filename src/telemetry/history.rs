//! Peak usage of each quota per minute over the last hour, for the admin page. 1,000 quotas take about 250 kB.

use std::collections::BTreeMap;
use std::sync::Mutex;

use serde::Serialize;

use crate::poison::IgnorePoison;

/// Number of minutes retained.
const MINUTES: usize = 60;

/// Maximum number of quotas tracked. Further quotas are ignored until a tracked one has been idle for an hour.
const MAX_QUOTAS: usize = 1_000;

const MINUTE_MS: u64 = 60_000;

/// One quota's last hour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Hour {
    /// The deployment's id or the `limit_id`.
    pub limit_id: String,
    /// The quota as it was configured.
    pub quota: String,
    /// Peak usage in each minute, in thousandths of the limit. The current minute is last.
    pub permille: Vec<u16>,
}

/// The last hour of usage of every quota that was used in that hour.
#[derive(Debug, Default)]
pub struct History(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    /// The latest minute recorded, counted from the Unix epoch.
    minute: u64,
    /// A ring buffer for each (limit id, quota), indexed by the minute modulo [`MINUTES`].
    quotas: BTreeMap<(String, String), [u16; MINUTES]>,
}

impl History {
    /// Records that `used` of the `allowed` amount of a quota was used at a time, which may be in an earlier minute.
    pub fn record(&self, unix_ms: u64, limit_id: &str, quota: String, used: u64, allowed: u64) {
        let permille = u128::from(used) * 1_000 / u128::from(allowed.max(1));
        let permille = u16::try_from(permille).unwrap_or(u16::MAX);
        let minute = unix_ms / MINUTE_MS;

        let mut samples = self.0.lock().ignore_poison();
        samples.advance_to(minute);

        let name = (limit_id.to_owned(), quota);
        let is_retained = samples.minute - minute < MINUTES as u64;
        let has_room = samples.quotas.len() < MAX_QUOTAS || samples.quotas.contains_key(&name);
        if permille > 0 && is_retained && has_room {
            let peak = &mut samples.quotas.entry(name).or_insert([0; MINUTES])[slot(minute)];
            *peak = permille.max(*peak);
        }
    }

    /// Returns the usage in the hour that ends at `unix_ms`.
    pub fn hours(&self, unix_ms: u64) -> Vec<Hour> {
        let mut samples = self.0.lock().ignore_poison();
        samples.advance_to(unix_ms / MINUTE_MS);
        // The oldest minute follows the current one in the ring buffer.
        let first = slot(samples.minute) + 1;
        let hours = samples.quotas.iter().map(|((limit, quota), minutes)| Hour {
            limit_id: limit.clone(),
            quota: quota.clone(),
            permille: [&minutes[first..], &minutes[..first]].concat(),
        });
        hours.collect()
    }
}

impl Samples {
    /// Advances to `minute`, clearing the slots of the minutes in between. It never goes back.
    fn advance_to(&mut self, minute: u64) {
        let begun = minute.saturating_sub(self.minute).min(MINUTES as u64);
        for minute in minute.saturating_sub(begun) + 1..=minute {
            for minutes in self.quotas.values_mut() {
                minutes[slot(minute)] = 0;
            }
        }

        if begun > 0 {
            self.minute = minute;
            self.quotas.retain(|_, minutes| minutes.iter().any(|permille| *permille > 0));
        }
    }
}

fn slot(minute: u64) -> usize {
    (minute % MINUTES as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(history: &History, minute: u64, limit: &str, used: u64) {
        history.record(minute * MINUTE_MS + 5, limit, "100 tokens per 60s".to_owned(), used, 100);
    }

    #[test]
    fn peak_of_each_minute_is_kept_for_an_hour() {
        let history = History::default();
        for (minute, used) in [(1_000, 30), (1_000, 80), (1_000, 10), (1_002, 150)] {
            record(&history, minute, "a", used);
        }
        let hour = |minute: u64| history.hours(minute * MINUTE_MS).into_iter().map(|hour| hour.permille).next();
        let now = hour(1_002).unwrap();
        assert_eq!((now.len(), &now[57..]), (60, &[800, 0, 1_500][..]));
        assert_eq!(hour(1_059).unwrap()[..4], [800, 0, 1_500, 0]);
        assert_eq!(hour(1_060).unwrap()[..4], [0, 1_500, 0, 0]);
        assert_eq!(hour(1_062), None, "nothing was used within the hour");
    }

    #[test]
    fn a_late_sample_counts_in_its_own_minute() {
        let history = History::default();
        for (minute, used) in [(1_000, 50), (990, 70), (940, 90)] {
            record(&history, minute, "a", used);
        }
        let permille = &history.hours(1_000 * MINUTE_MS)[0].permille;
        assert_eq!([permille[49], permille[59], permille.iter().sum()], [700, 500, 1_200]);
    }

    #[test]
    fn excess_quotas_are_ignored_until_others_expire() {
        let history = History::default();
        for number in 0..MAX_QUOTAS + 10 {
            record(&history, 1_000, &number.to_string(), 1);
        }
        assert_eq!(history.hours(1_000 * MINUTE_MS).len(), MAX_QUOTAS);
        record(&history, 1_060, "new", 1);
        assert_eq!(history.hours(1_060 * MINUTE_MS).len(), 1);
    }
}
