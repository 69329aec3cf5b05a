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
            let cut_off =
                (0..self.replicas.len()).filter(|replica| losses.cut_off.contains(&self.replicas[*replica].slot));
            let by_cut_off: i64 = cut_off.map(|replica| self.oracle.charged_by(replica, 0, window)).sum();
            let by_others = (self.oracle.count(0, window).reserved - by_cut_off) as f64 / limit;
            let callers =
                self.reserved.least_peak(&self.plan.callers, Timestamp::from_unix_ms(window * length / 1_000));

            let unrequested = self.unrequested_by_sites(window);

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

            require(losses.cut_off.is_empty() || by_others <= 1.0, "a reclaimed share is not lent", by_others, 1.0);
            require(losses.healed.is_none_or(|at| start < at) || used <= 1.0, "a returned pod is counted", used, 1.0);
            for usable in losses.usable.iter().filter(|usable| usable.starts.contains(&start)) {
                // A fraction above 1 means that each side of a cut has a limit of its own.
                let covered = if usable.deployment > 1.0 { used + unrequested } else { used };
                require(covered >= usable.deployment, "live pods' shares are usable", used, usable.deployment);
                require(callers >= usable.callers, "callers' shares are usable", callers, usable.callers);
            }

            if used > 1.0 {
                self.reach("a cut-off pod exceeded the limit");
            }
        }
    }

    /// Returns the fraction of a limit that the two sides of a cut have left unused while they rejected no request.
    fn unrequested_by_sites(&self, window: u64) -> f64 {
        let Some(sites) = &self.plan.losses.sites else { return 0.0 };
        let limit = self.plan.quotas[0].amount() as f64;

        let unrequested = |is_site_zero: bool| {
            let is_on_side = |replica: &usize| (sites.of_slot[self.replicas[*replica].slot] == 0) == is_site_zero;
            let side = (0..self.replicas.len()).filter(is_on_side);
            if side.clone().any(|replica| self.replicas[replica].rejected_in.contains(&window)) {
                return 0.0;
            }
            let used: i64 = side.map(|replica| self.oracle.charged_by(replica, 0, window)).sum();
            (1.0 - used as f64 / limit).max(0.0)
        };
        unrequested(true) + unrequested(false)
    }
}
