//! Changing what is limited while handles and permits are out.
//!
//! Knows how a deployment that changed is followed by its successor. Must not know when a
//! limit switches: the ledger says so. The invariant it keeps: a handle kept from before
//! reserves as its deployment is configured now, and a permit is settled into exactly what
//! it was charged to.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::builder::{Builder, Settled};
use super::error::BuildError;
use super::pause::Pause;
use super::shared::{Core, Deployment, Handle, Handles, Inner, Limiter};
use crate::ledger::{LimitId, MAX_QUOTAS, Quota};
use crate::quota::ClassNo;
use crate::wallet::Counter;

impl Limiter {
    /// Changes the deployments, their quotas and policies, and returns the limiter with the
    /// new ones. It is the same replica: the clock and the seed of `builder` are not used.
    ///
    /// Handles and clones from before stay good: they reserve as their deployment is
    /// configured now, at the price of a few nanoseconds until they are looked up again. A
    /// deployment that is configured no more goes on being limited as it was, for callers that
    /// still have its handle. Permits settle into what they were charged to.
    ///
    /// A policy changes at once. A quota changes at a window start, the first one that
    /// nobody can have touched here: up to one window and 2 s later. Until then the old one
    /// holds, so that in a fleet whose replicas are reconfigured one after another nobody
    /// spends more than the larger limit. A quota of a unit that was not limited starts with
    /// its next window: one per day at the next midnight. A quota that none of its unit follows
    /// ends at once if nothing is still to start, and otherwise with the start of the last of
    /// what is: a deployment that is told to count requests instead of tokens, or prompts and
    /// outputs apart, is never without a limit. [`LimitStatus::switches`] lists what is still to
    /// come, and until when what holds.
    ///
    /// A deployment that is new is limited at once, by this replica's share of the running
    /// window. A replica that joined its fleet in the course of a day has no share of what had
    /// been dealt of that day before, and none at all of a day that comes
    /// [at once](Quota::at_once): nothing until midnight but what peers give it.
    ///
    /// [`LimitStatus::switches`]: crate::ledger::LimitStatus::switches
    ///
    /// # Errors
    /// Says which deployment is wrong and how; nothing has changed.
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
        let deployments = builder.settled()?;
        let mut core = self.inner.lock();
        core.check_room(&deployments)?;
        // What was decided until now was decided by the old limits.
        let mut wake = core.take_served();
        let handles = core.apply(&self.inner, deployments);
        wake.extend(core.take_served());
        drop(core);
        wake.into_iter().for_each(std::task::Waker::wake);
        Ok(Self { inner: Arc::clone(&self.inner), handles: Arc::new(handles) })
    }
}

impl Core {
    /// Says whether there is room for all quotas of these deployments.
    pub(super) fn check_room(&self, deployments: &BTreeMap<String, Settled>) -> Result<(), BuildError> {
        let limits: BTreeMap<&str, &[Quota]> =
            deployments.values().map(|settled| (settled.limit.as_str(), &settled.quotas[..])).collect();
        match self.ledger.limits().places_with(limits) {
            needed if needed > MAX_QUOTAS => Err(BuildError::TooManyQuotas { needed, most: MAX_QUOTAS }),
            _ => Ok(()),
        }
    }

    /// Makes these the deployments, and returns their handles.
    pub(super) fn apply(&mut self, inner: &Arc<Inner>, deployments: BTreeMap<String, Settled>) -> Handles {
        let now = inner.clock.now();
        let mut limits = BTreeMap::<Arc<str>, _>::new();
        for deployment in deployments.values() {
            if !limits.contains_key(deployment.limit.as_str()) {
                let name: Arc<str> = deployment.limit.as_str().into();
                let configured = self.ledger.configure(&name, &deployment.quotas, deployment.policy.mode, now);
                self.ledger.configure_classes(configured.0, &deployment.classes, now);
                self.ledger.configure_guarantees(configured.0, &deployment.guarantees);
                limits.insert(name, configured);
            }
        }
        self.ledger.configure_only(&limits.values().map(|(limit, _)| *limit).collect::<Vec<_>>());
        let mut handles = Handles::default();
        for (id, deployment) in deployments {
            let (name, (limit, counters)) = limits.get_key_value(deployment.limit.as_str()).expect("configured above");
            let name = Arc::clone(name);
            let limit = *limit;
            let counters = Arc::clone(counters);
            // There may be ten thousand, and mostly one name is all that is told of a deployment.
            let id = if *id == *name { Arc::clone(&name) } else { id.into() };
            let inner = Arc::clone(inner);
            let pause = self.pauses.entry(LimitId::of(&name)).or_insert_with(|| Arc::new(Pause::new(&name)));
            let pause = Arc::clone(pause);
            let next = Deployment::new(inner, id.clone(), name, limit, counters, deployment.policy, pause);
            handles.insert(id, self.replace_all(next));
        }
        self.follow();
        self.pauses.retain(|_, pause| Arc::strong_count(pause) > 1);
        handles
    }

    /// Makes this what handles of the deployment reserve for, those of its classes of callers among them.
    fn replace_all(&mut self, mut next: Deployment) -> Handle {
        let classes = self.ledger.limits()[next.limit].classes.configured();
        let classes: Vec<(ClassNo, Arc<str>)> = classes.map(|(class, name, _)| (class, Arc::clone(name))).collect();
        let mut handles = Vec::new();
        for (class, name) in classes {
            let limits = self.ledger.limits();
            let crowd = limits[next.limit].classes.crowd(class).cloned();
            let [light, heavy] = [class, class.heavy()].map(|class| {
                let counters = limits.counters_of(next.limit, class);
                Deployment { class, ..next.charging(counters) }
            });
            let heavy = self.replace(heavy);
            let crowd = crowd.map(|crowd| (crowd, heavy));
            match class == next.class {
                true => next.crowd = crowd,
                false => handles.push((name, self.replace(Deployment { crowd, ..light }))),
            }
        }
        next.classes = handles.into();
        self.replace(next)
    }

    /// Makes this the successor of what had the same id and class, unless nothing has changed.
    fn replace(&mut self, next: Deployment) -> Handle {
        let place = (Arc::clone(&next.id), next.class);
        let before = self.known.get(&place).and_then(Weak::upgrade);
        if let Some(deployment) = before.as_ref().filter(|before| before.is_same(&next)) {
            return Handle { deployment: Arc::clone(deployment) };
        }
        let handle = Handle { deployment: Arc::new(next) };
        if let Some(before) = before {
            before.retire(handle.clone());
        }
        self.known.insert(place, Arc::downgrade(&handle.deployment));
        handle
    }

    /// Gives every deployment whose limit is checked against other quotas now a successor.
    pub(super) fn follow(&mut self) {
        let ledger = &self.ledger;
        self.known.retain(|_, known| {
            let Some(deployment) = known.upgrade() else { return false };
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
    /// The same deployment, charged to other quotas.
    pub(super) fn charging(&self, counters: Arc<[Counter]>) -> Self {
        let inner = Arc::clone(&self.inner);
        let pause = Arc::clone(&self.pause);
        let same =
            Self::new(inner, self.id.clone(), self.name.clone(), self.limit, counters, self.policy.clone(), pause);
        Self { class: self.class, classes: Arc::clone(&self.classes), crowd: self.crowd.clone(), ..same }
    }

    /// Says whether handles of this deployment do what those of `next` would.
    fn is_same(&self, next: &Self) -> bool {
        let same_classes = self.classes.iter().map(|(name, of)| (name, Arc::as_ptr(&of.deployment)));
        self.limit == next.limit
            && Arc::ptr_eq(&self.counters, &next.counters)
            && self.policy == next.policy
            && self.of_heavy() == next.of_heavy()
            && same_classes.eq(next.classes.iter().map(|(name, of)| (name, Arc::as_ptr(&of.deployment))))
    }

    /// Returns which deployment reserves for callers that ask for far more than the others.
    fn of_heavy(&self) -> Option<*const Self> {
        self.crowd.as_ref().map(|(_, heavy)| Arc::as_ptr(&heavy.deployment))
    }

    /// From now on `next` decides. A request that is about to take from the old wallets still may:
    /// nothing of what is new is in force yet.
    fn retire(&self, next: Handle) {
        let _ = self.successor.set(next);
        // No window has that much left: every take goes out of line.
        self.hot_reach_ms.store(u64::MAX, Ordering::Release);
    }
}
