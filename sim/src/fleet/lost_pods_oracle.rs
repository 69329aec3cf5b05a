//! The check of every window against the promises about lost pods, by what the clients were admitted.

use quotum::Timestamp;

use super::world::World;
use crate::catalogue::EPOCH_MS;

impl World {
    pub(super) fn check_losses(&mut self) {
        let losses = self.plan.losses.clone();
        if losses.usable.is_empty() {
            return;
        }

        let mut running = self.replicas.iter().filter_map(|replica| replica.process.as_ref());
        if losses.sites.is_some() && running.any(|process| process.limiter.status().declared_gone) {
            self.oracle.violated(self.at, "a cut heals without restarts", || "a running pod was declared dead".into());
        }

        let length = self.plan.window();
        let origin = EPOCH_MS * 1_000 + self.plan.phase;
        let limit = self.plan.quotas[0].amount() as f64;
        let windows = origin.div_ceil(length)..(origin + self.at) / length;
        let used: Vec<f64> =
            windows.clone().map(|window| self.oracle.count(0, window).reserved as f64 / limit).collect();

        let summary = format!("all windows, from {} s: {used:.2?}", (windows.start * length - origin) / 1_000_000);
        self.line(None, || summary.clone());

        for (window, used) in windows.zip(used) {
            let start = window * length - origin;
            let callers =
                self.reserved.least_peak(&self.plan.callers, Timestamp::from_unix_ms(window * length / 1_000));

            let mut require = |holds: bool, invariant, got: f64, bound: f64| {
                if !holds {
                    self.oracle.violated(start, invariant, || {
                        format!(
                            "{got:.2} of the limit at {} s, with a bound of {bound:.2}; {summary}",
                            start / 1_000_000
                        )
                    });
                }
            };

            require(losses.healed.is_none_or(|at| start < at) || used <= 1.0, "a returned pod is counted", used, 1.0);
            for usable in losses.usable.iter().filter(|usable| usable.starts.contains(&start)) {
                require(used >= usable.deployment, "live pods' shares are usable", used, usable.deployment);
                require(callers >= usable.callers, "callers' shares are usable", callers, usable.callers);
            }
        }
    }
}
