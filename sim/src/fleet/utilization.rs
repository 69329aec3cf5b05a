//! The check that every window reaches a minimum utilization of the limit.

use super::world::World;
use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::scenario::Since;

impl World {
    /// Checks the plan's minimum utilization at the end of a run. Returns the utilization of the worst window.
    pub(super) fn check_utilization(&mut self) -> Option<f64> {
        let promise = self.plan.utilization?;

        let cluster = self.kubernetes.as_ref();
        let is_rolling_out = cluster.is_some_and(|cluster| cluster.is_rolling_out());
        let from = match promise.since {
            Since::Time(at) => at,
            Since::Absence { margin } => {
                let listed_at = cluster.and_then(|cluster| cluster.dead_listed_at()).unwrap_or(self.plan.end);
                listed_at + self.plan.settings.absent_for.as_micros() as Micros + margin
            }
        };

        let length = self.plan.window();
        let origin = EPOCH_MS * 1_000 + self.plan.phase;
        let limit = self.plan.quotas[0].amount() as f64;
        let whole_windows = origin.div_ceil(length)..(origin + self.at) / length;
        let start_and_usage = |window| (window * length - origin, self.oracle.count(0, window).reserved as f64 / limit);
        let windows: Vec<(Micros, f64)> = whole_windows.map(start_and_usage).collect();

        let checked = windows.iter().filter(|(start, _)| *start >= from);
        let worst = checked.min_by(|(_, used), (_, other)| used.total_cmp(other)).copied();

        let percentages: Vec<String> = windows.iter().map(|(_, used)| format!("{:.0}", used * 100.0)).collect();
        let summary = format!("all windows, in percent: {}", percentages.join(" "));
        self.line(None, || summary.clone());

        let seconds = |at: Micros| at as f64 / 1e6;
        match worst {
            None => self.oracle.violated(self.at, "every window is used", || {
                format!("no whole window starts after {:.1} s, so nothing was checked", seconds(from))
            }),
            Some((start, used)) if used < promise.min => self.oracle.violated(start, "every window is used", || {
                format!(
                    "the window at {:.1} s used {:.0}% of the limit, and {:.0}% is promised from {:.1} s on; {summary}",
                    seconds(start),
                    used * 100.0,
                    promise.min * 100.0,
                    seconds(from)
                )
            }),
            Some(_) => {}
        }

        if is_rolling_out {
            self.oracle.violated(self.at, "a rollout finishes", || "old pods remain at the end of the run".to_owned());
        }
        worst.map(|(_, used)| used)
    }
}
