//! Building a limiter: which deployments, with which quotas, applied how.
//!
//! Knows what a valid configuration is. Must not know how a decision is reached. The
//! invariant it keeps: a limiter that exists has no zero quota, no duplicate id, and no
//! limit that two deployments understand differently.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::callers::Registry;
use super::error::BuildError;
use super::policy::Policy;
use super::shared::{Clock, ClockSource, Core, Inner, Limiter};
use super::state::StateFile;
use crate::ledger::{Class, DEFAULT_CLASS, Ledger, MAX_CLASSES, Mode, Quota, ReplicaId, WindowKind};
use crate::quota::Guarantee;

/// Collects deployments; see [`Limiter::builder`].
#[derive(Default)]
pub struct Builder {
    deployments: Vec<(String, Vec<Quota>, Policy)>,
    classes: BTreeMap<String, Vec<Class>>,
    guarantees: BTreeMap<String, BTreeMap<String, f64>>,
    clock: Option<Box<dyn Clock>>,
    seed: Option<u64>,
    node: String,
    state: Option<PathBuf>,
    clock_ahead: Option<Duration>,
}

impl Builder {
    /// Adds a deployment with the default [`Policy`].
    #[must_use]
    pub fn deployment(self, id: impl Into<String>, quotas: impl IntoIterator<Item = Quota>) -> Self {
        self.deployment_with(id, quotas, Policy::default())
    }

    /// Adds a deployment.
    #[must_use]
    pub fn deployment_with(
        mut self,
        id: impl Into<String>,
        quotas: impl IntoIterator<Item = Quota>,
        policy: Policy,
    ) -> Self {
        self.deployments.push((id.into(), quotas.into_iter().collect(), policy));
        self
    }

    /// Lets classes of callers share a deployment's limit by weight: `[("prod", 7), ("dev", 3), ("batch", 0)]`. A caller
    /// reserves with the handle of its class, [`Handle::class`](crate::Handle::class), and who has none is in `default`, which has
    /// weight 1 unless it is named here.
    ///
    /// Each window reserves a share for a class: its weighted part, but at most 1.25 times its highest demand in a
    /// window of the last five to ten minutes. The unused part is lent to the others as the window passes. So a class
    /// that was idle has no reserved share unless it has a [`guarantee`](Self::guarantee). A class of weight 0 has what
    /// the others leave. Deployments that share a limit share its classes, so they are named for one of them.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use quotum::{Claim, Limiter, Quota};
    ///
    /// let limiter = Limiter::builder()
    ///     .deployment("gpt", [Quota::tokens(100_000).per_minute()])
    ///     .classes("gpt", [("prod", 9), ("batch", 1)])
    ///     .build()?;
    /// let batch = limiter.handle("gpt")?.class("batch").expect("it was named above");
    /// batch.try_acquire(Claim::tokens(500))?.settle(470);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn classes<N: AsRef<str>>(
        mut self,
        deployment: impl Into<String>,
        classes: impl IntoIterator<Item = (N, u32)>,
    ) -> Self {
        let classes = classes.into_iter().map(|(name, weight)| Class { name: name.as_ref().into(), weight });
        self.classes.entry(deployment.into()).or_default().extend(classes);
        self
    }

    /// Guarantees one of a deployment's [classes](Self::classes) a fixed share of each quota, from 0 to 100 percent.
    /// The guarantees of a limit may add up to at most 100.
    ///
    /// The share does not depend on the class's traffic and is never lent, so it is lost in a window in which the class
    /// does not use it. Every reservation in a limit with a guarantee takes the limiter's lock.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use quotum::{Claim, Limiter, Quota};
    ///
    /// let limiter = Limiter::builder()
    ///     .deployment("gpt", [Quota::tokens(100_000).per_minute()])
    ///     .classes("gpt", [("interactive", 9), ("batch", 1)])
    ///     .guarantee("gpt", "interactive", 50.0)
    ///     .build()?;
    /// let batch = limiter.handle("gpt")?.class("batch").expect("it was named above");
    /// assert!(batch.try_acquire(Claim::tokens(50_001)).is_err());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn guarantee(mut self, deployment: impl Into<String>, class: impl Into<String>, percent: f64) -> Self {
        self.guarantees.entry(deployment.into()).or_default().insert(class.into(), percent);
        self
    }

    /// Uses this clock instead of the system's.
    #[must_use]
    pub fn clock(mut self, clock: impl Clock) -> Self {
        self.clock = Some(Box::new(clock));
        self
    }

    /// Says by how much this machine's clock may be ahead of the upstreams'. That long after a window's start a request must
    /// fit into the window before, too, or waits: an upstream that is behind counts it there. At most, and without this, each
    /// deployment's [`Policy::edge`]; zero guards the ends of windows alone.
    #[must_use]
    pub const fn clock_ahead(mut self, most: Duration) -> Self {
        self.clock_ahead = Some(most);
        self
    }

    /// Names the node this limiter runs on, for [`Status::node`](crate::Status). A cluster that is
    /// joined brings its own name.
    #[must_use]
    pub fn node(mut self, node: impl Into<String>) -> Self {
        self.node = node.into();
        self
    }

    /// Uses this seed instead of the system's entropy, for reproducible runs.
    #[must_use]
    pub const fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Keeps in this directory what is left of the running windows, for the process that runs here
    /// next: however this one ends, that one goes on with it and takes no other share of these
    /// windows. A crash loses an eighth of what is left at most.
    ///
    /// It must outlive the process and not be another one's, and is best in memory (`tmpfs`): it is
    /// written some tens of times for each window that is used. After a restart of the machine it is
    /// void. Kept are limits in [`Mode::Strict`] and [`Mode::Elastic`], but for buckets, which are full
    /// again within seconds.
    #[must_use]
    pub fn state_dir(mut self, folder: impl Into<PathBuf>) -> Self {
        self.state = Some(folder.into());
        self
    }

    /// Builds the limiter: alone, until a cluster joins it to others.
    ///
    /// # Errors
    /// Says which deployment is wrong and how; nothing is built.
    pub fn build(mut self) -> Result<Limiter, BuildError> {
        let clock = self.clock.take();
        let seed = self.seed;
        let node = std::mem::take(&mut self.node);
        let state = self.state.take();
        let clock_ahead = self.clock_ahead;
        let deployments = self.settled()?;
        let clock = clock.map_or(ClockSource::System, ClockSource::Injected);
        let now = clock.now();
        let seed = match seed {
            Some(seed) => seed,
            None => getrandom::u64().map_err(|_| BuildError::NoEntropy)?,
        };
        let mut ledger = Ledger::new(ReplicaId::new(now, u128::from(seed)), &node, seed, now);
        if let Some(folder) = state {
            let (file, saved, boot) = StateFile::open(&folder, now)?;
            ledger.keep(saved, boot, Box::new(file), now);
        }
        let core = Core {
            ledger,
            waiters: BTreeMap::new(),
            known: BTreeMap::new(),
            pauses: BTreeMap::new(),
            driver: None,
            parked: false,
        };
        core.check_room(&deployments)?;
        let clock_ahead_ms = clock_ahead.map_or(u64::MAX, |most| most.as_millis().try_into().unwrap_or(u64::MAX));
        let inner = Arc::new(Inner { clock, clock_ahead_ms, core: Mutex::new(core), callers: Registry::default() });
        let handles = Arc::new(inner.lock().apply(&inner, deployments));
        Ok(Limiter { inner, handles })
    }

    /// Checks everything, before anything is built or changed.
    pub(super) fn settled(self) -> Result<BTreeMap<String, Settled>, BuildError> {
        let mut deployments = BTreeMap::new();
        let mut limits: BTreeMap<String, (String, Vec<Quota>, Mode)> = BTreeMap::new();
        for (id, mut quotas, policy) in self.deployments {
            quotas.sort_unstable();
            check(&id, &quotas, &policy)?;
            let limit = policy.limit_id.clone().unwrap_or_else(|| id.clone());
            let known = limits.entry(limit.clone());
            let (first, theirs, mode) = known.or_insert_with(|| (id.clone(), quotas.clone(), policy.mode));
            if *theirs != quotas {
                return Err(BuildError::SharedLimit { limit, first: first.clone(), second: id });
            }
            if *mode != policy.mode {
                let modes = (*mode, policy.mode);
                return Err(BuildError::SharedMode { limit, first: first.clone(), second: id, modes });
            }
            let settled = Settled { limit, quotas, policy, classes: Vec::new(), guarantees: Vec::new() };
            if deployments.insert(id.clone(), settled).is_some() {
                return Err(BuildError::DuplicateDeployment(id));
            }
        }
        for (id, classes) in self.classes {
            let wrong = |why| BuildError::Classes { deployment: id.clone(), why };
            check_classes(&classes).map_err(wrong)?;
            let limit = deployments.get(&id).map(|settled: &Settled| settled.limit.clone());
            let limit = limit.ok_or_else(|| wrong("no deployment has this id".into()))?;
            for (other, settled) in deployments.iter_mut().filter(|(_, settled)| settled.limit == limit) {
                if !settled.classes.is_empty() && settled.classes != classes {
                    return Err(wrong(format!("it shares its limit with {other:?}, which has other classes")));
                }
                settled.classes.clone_from(&classes);
            }
        }
        for (id, percents) in self.guarantees {
            let wrong = |why| BuildError::Classes { deployment: id.clone(), why };
            let own = deployments.get(&id).ok_or_else(|| wrong("no deployment has this id".into()))?;
            let (limit, guarantees) = (own.limit.clone(), guarantees(percents, &own.classes).map_err(wrong)?);
            for (other, settled) in deployments.iter_mut().filter(|(_, settled)| settled.limit == limit) {
                if !settled.guarantees.is_empty() && settled.guarantees != guarantees {
                    return Err(wrong(format!("it shares its limit with {other:?}, which has other guarantees")));
                }
                settled.guarantees.clone_from(&guarantees);
            }
        }
        Ok(deployments)
    }
}

/// A deployment that was checked.
pub(super) struct Settled {
    /// The name of its limit.
    pub(super) limit: String,
    pub(super) quotas: Vec<Quota>,
    pub(super) policy: Policy,
    pub(super) classes: Vec<Class>,
    pub(super) guarantees: Vec<Guarantee>,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("deployments", &self.deployments).finish_non_exhaustive()
    }
}

/// Says what is wrong with the classes of a limit.
fn check_classes(classes: &[Class]) -> Result<(), String> {
    let own = classes.iter().filter(|class| *class.name != *DEFAULT_CLASS).count();
    let twice = classes
        .iter()
        .enumerate()
        .find(|(place, class)| classes[..*place].iter().any(|other| other.name == class.name));
    if let Some((_, class)) = twice {
        return Err(format!("the class {:?} is named twice", class.name));
    }
    if own > MAX_CLASSES {
        return Err(format!("it has {own} classes, and may have {MAX_CLASSES} besides `default`"));
    }
    if classes.iter().any(|class| class.name.is_empty()) {
        return Err("a class has no name".into());
    }
    Ok(())
}

/// Checks the guaranteed percentages of a limit's classes.
fn guarantees(percents: BTreeMap<String, f64>, classes: &[Class]) -> Result<Vec<Guarantee>, String> {
    let mut guarantees = Vec::new();
    for (name, percent) in percents {
        if classes.is_empty() || name != DEFAULT_CLASS && classes.iter().all(|class| *class.name != name) {
            return Err(format!("{name:?} has a guarantee but is not a class. Add it to the classes"));
        }
        let millionths = Guarantee::millionths_of(percent)
            .ok_or_else(|| format!("the guarantee of {name:?} is {percent}%. Use a percentage from 0 to 100"))?;
        guarantees.push(Guarantee { class: name.into(), millionths });
    }
    Guarantee::check_sum(guarantees.iter().map(|guarantee| guarantee.millionths))?;
    Ok(guarantees)
}

fn check(id: &str, quotas: &[Quota], policy: &Policy) -> Result<(), BuildError> {
    if quotas.is_empty() {
        return Err(BuildError::NoQuota(id.to_owned()));
    }
    if let Some(twice) = quotas.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(BuildError::DuplicateQuota { deployment: id.to_owned(), quota: twice[0] });
    }
    for quota in quotas {
        let bucket = matches!(quota.kind(), WindowKind::Bucket { .. });
        if bucket && matches!(policy.mode, Mode::Sum { .. }) {
            return Err(BuildError::SumOfBucket { deployment: id.to_owned(), quota: *quota });
        }
        if policy.edge > quota.lead() {
            return Err(BuildError::Edge { deployment: id.to_owned(), edge: policy.edge, most: quota.lead() });
        }
    }
    Ok(())
}
