//! Reconfiguration of a limiter while its handles and permits are in use.
//!
//! A changed deployment gets a successor, to which its old handles forward. The ledger decides when new quotas take
//! effect.
//!
//! Invariants: an old handle reserves under the current configuration, and a permit is settled against exactly the
//! counters that it was charged to.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::builder::{Builder, ValidDeployment};
use super::error::BuildError;
use super::pause::Pause;
use super::shared::{Core, Deployment, Handle, Handles, Inner, Limiter};
use crate::ledger::{LimitId, MAX_QUOTAS, Quota};
use crate::quota::ClassNo;
use crate::wallet::Counter;

impl Limiter {
    /// Replaces the deployments, quotas and policies, and returns a limiter with the new configuration. It is still the
    /// same replica, so the clock, seed and preset of `builder` are ignored.
    ///
    /// Existing handles and clones stay valid and follow the new configuration, at a cost of a few nanoseconds per call
    /// until you look them up again. The handles of a removed deployment keep enforcing its old limit. Permits are
    /// settled against the quotas that they were charged to.
    ///
    /// Changes take effect as follows.
    ///
    /// - A changed policy or `max_parallel_requests` applies immediately. Requests in flight keep their slots.
    /// - A changed quota applies from the first window that this replica cannot have used yet, which starts up to one
    ///   window plus 2 s later. The old quota is enforced until then, so a rolling reconfiguration of the fleet never
    ///   exceeds the larger of the two limits.
    /// - An added day, or other fixed window of over a minute, applies at once and counts from zero. Any other added quota
    ///   starts with its next window.
    /// - A removed quota with no replacement in the same unit ends when the last pending quota starts, or immediately
    ///   if none is pending. A deployment that switches from tokens to requests, for example, is therefore never
    ///   unlimited.
    /// - A new deployment is limited immediately.
    /// - A changed amount of a window of over a minute applies in the running window. A lower one does so once every
    ///   replica has it.
    ///
    /// With [`LostPods::Keep`](crate::ledger::LostPods::Keep), added and changed days wait for midnight. A new deployment
    /// then lacks the quota of a day that was released before the replicas joined.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if the configuration is invalid.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use quotum::{Claim, Limiter, Quota};
    ///
    /// let limiter = Limiter::builder().deployment("gpt", [Quota::tokens(1_000).per_minute()]).build()?;
    /// let limiter = limiter.reconfigure(Limiter::builder()
    ///     .deployment("gpt", [Quota::tokens(2_000).per_minute()])
    ///     .deployment("claude", [Quota::tokens(500).per_minute()]))?;
    /// limiter.handle("claude")?.try_acquire(Claim::tokens(500))?.settle(500);
    /// assert_eq!(limiter.status().limits[0].switches[0].to, Quota::tokens(2_000).per_minute());
    /// # Ok(())
    /// # }
    /// ```
    pub fn reconfigure(&self, builder: Builder) -> Result<Self, BuildError> {
        let deployments = builder.validate(self.is_dry_run())?;
        let mut core = self.inner.lock();
        core.check_capacity(&deployments)?;

        // Deliver pending decisions first, because they were made under the old limits.
        let mut wake = core.take_served();
        let handles = core.apply(&self.inner, deployments);
        wake.extend(core.take_served());
        drop(core);

        for waker in wake {
            waker.wake();
        }
        Ok(Self { inner: Arc::clone(&self.inner), handles: Arc::new(handles) })
    }
}

impl Core {
    /// Checks that the quotas of these deployments fit within `MAX_QUOTAS`.
    pub(super) fn check_capacity(&self, deployments: &BTreeMap<String, ValidDeployment>) -> Result<(), BuildError> {
        let limits: BTreeMap<&str, &[Quota]> =
            deployments.values().map(|settled| (settled.limit.as_str(), &settled.quotas[..])).collect();
        let needed = self.ledger.limits().quota_count_with(limits);
        if needed > MAX_QUOTAS { Err(BuildError::TooManyQuotas { needed, most: MAX_QUOTAS }) } else { Ok(()) }
    }

    /// Installs `deployments` as the current configuration and returns their handles.
    pub(super) fn apply(&mut self, inner: &Arc<Inner>, deployments: BTreeMap<String, ValidDeployment>) -> Handles {
        let now = inner.clock.now();
        let longest_wait = deployments.values().map(|deployment| deployment.policy.wait).max();
        self.longest_wait = longest_wait.unwrap_or(super::policy::WAIT);

        let mut limits = BTreeMap::<Arc<str>, _>::new();
        for deployment in deployments.values() {
            if !limits.contains_key(deployment.limit.as_str()) {
                let name: Arc<str> = deployment.limit.as_str().into();
                let (limit, counters) = self.ledger.configure(&name, &deployment.quotas, deployment.policy.mode, now);
                self.ledger.configure_classes(limit, &deployment.classes, now);
                self.ledger.configure_guarantees(limit, &deployment.guarantees);
                limits.insert(name, (limit, counters));
            }
        }
        self.ledger.configure_only(&limits.values().map(|(limit, _)| *limit).collect::<Vec<_>>());

        self.configure_slots(&deployments, now);

        let mut handles = Handles::default();
        for (id, deployment) in deployments {
            let (name, (limit, counters)) = limits.get_key_value(deployment.limit.as_str()).expect("configured above");
            let name = Arc::clone(name);
            let limit = *limit;
            let counters = Arc::clone(counters);
            // Share the string if the id equals the limit name. It usually does, and there may be 10,000 deployments.
            let id = if *id == *name { Arc::clone(&name) } else { id.into() };
            let inner = Arc::clone(inner);

            let pause = self.pauses.entry(LimitId::of(&name)).or_insert_with(|| Arc::new(Pause::new(&name)));
            let pause = Arc::clone(pause);
            self.ledger.watch_permits(limit, Arc::clone(&pause.open_permits));
            #[cfg(feature = "tower")]
            pause.schedule.set(self.ledger.limits().schedule(limit, now));

            let next = Deployment::new(inner, id.clone(), name, limit, counters, deployment.policy, pause);
            let next = Deployment { slots: deployment.slots, ..next };
            handles.insert(id, self.replace_all(next));
        }

        self.follow_switches();
        self.pauses.retain(|_, pause| Arc::strong_count(pause) > 1);
        handles
    }

    /// Installs `next` as the current version of its deployment, including the handles for each of its classes.
    fn replace_all(&mut self, mut next: Deployment) -> Handle {
        let classes = self.ledger.limits()[next.limit].classes.configured();
        let classes: Vec<(ClassNo, Arc<str>)> = classes.map(|(class, name, _)| (class, Arc::clone(name))).collect();

        let mut handles = Vec::new();
        for (class, name) in classes {
            let limits = self.ledger.limits();
            let heavy_hitters = limits[next.limit].classes.heavy_hitters(class).cloned();
            let [light, heavy] = [class, class.heavy()].map(|class| {
                let counters = limits.counters_of(next.limit, class);
                Deployment { class, ..next.charging(counters) }
            });
            let heavy = self.replace(heavy);
            let heavy_hitters = heavy_hitters.map(|heavy_hitters| (heavy_hitters, heavy));

            // The default class has no separate handle, because the deployment's own handle serves it.
            if class == next.class {
                next.heavy_hitters = heavy_hitters;
            } else {
                handles.push((name, self.replace(Deployment { heavy_hitters, ..light })));
            }
        }

        next.classes = handles.into();
        self.replace(next)
    }

    /// Makes `next` the successor of the deployment with the same id and class. Reuses the existing one if nothing
    /// changed.
    fn replace(&mut self, next: Deployment) -> Handle {
        let key = (Arc::clone(&next.id), next.class);
        let before = self.known.get(&key).and_then(Weak::upgrade);
        if let Some(deployment) = before.as_ref().filter(|before| before.is_same(&next)) {
            return Handle { deployment: Arc::clone(deployment) };
        }

        let handle = Handle { deployment: Arc::new(next) };
        if let Some(before) = before {
            before.retire(handle.clone());
        }
        self.known.insert(key, Arc::downgrade(&handle.deployment));
        handle
    }

    /// Creates a successor for each deployment whose limit has switched to different quotas.
    pub(super) fn follow_switches(&mut self) {
        let ledger = &self.ledger;
        self.known.retain(|_, known| {
            let Some(deployment) = known.upgrade() else { return false };
            #[cfg(feature = "tower")]
            deployment.pause.schedule.set(ledger.limits().schedule(deployment.limit, ledger.fleet().time.now));

            let counters = ledger.limits().counters_of(deployment.limit, deployment.class);
            if !Arc::ptr_eq(&deployment.counters, &counters) {
                let next = Handle { deployment: Arc::new(deployment.charging(counters)) };
                *known = Arc::downgrade(&next.deployment);
                deployment.retire(next);
            }
            true
        });
    }
}

impl Deployment {
    /// Returns a copy of this deployment that charges `counters`.
    pub(super) fn charging(&self, counters: Arc<[Counter]>) -> Self {
        let inner = Arc::clone(&self.inner);
        let pause = Arc::clone(&self.pause);
        let same =
            Self::new(inner, self.id.clone(), self.name.clone(), self.limit, counters, self.policy.clone(), pause);
        Self {
            class: self.class,
            slots: self.slots.clone(),
            classes: Arc::clone(&self.classes),
            heavy_hitters: self.heavy_hitters.clone(),
            ..same
        }
    }

    /// Returns whether this deployment's handles behave the same as those of `next`.
    fn is_same(&self, next: &Self) -> bool {
        let same_classes = self.classes.iter().map(|(name, of)| (name, Arc::as_ptr(&of.deployment)));
        self.limit == next.limit
            && Arc::ptr_eq(&self.counters, &next.counters)
            && self.policy == next.policy
            && self.slots == next.slots
            && self.heavy_hitter_deployment() == next.heavy_hitter_deployment()
            && same_classes.eq(next.classes.iter().map(|(name, of)| (name, Arc::as_ptr(&of.deployment))))
    }

    /// Returns the address of the deployment that serves this class's heavy hitters, for comparison.
    fn heavy_hitter_deployment(&self) -> Option<*const Self> {
        self.heavy_hitters.as_ref().map(|(_, heavy)| Arc::as_ptr(&heavy.deployment))
    }

    /// Forwards future requests to `next`. A concurrent request may still take from the old wallets, which is safe
    /// because the new quotas are not in effect yet.
    fn retire(&self, next: Handle) {
        let _ = self.successor.set(next);
        // No window has this much time left, so every reservation leaves the fast path.
        self.fast_path_margin_ms.store(u64::MAX, Ordering::Release);
    }
}
