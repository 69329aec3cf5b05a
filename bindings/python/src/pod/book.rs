//! The pod's table of open reservations, kept by the owner (the worker that runs the pod's limiter).
//!
//! It selects a deployment for each request and settles by the request's outcome, following section 4 of
//! docs/internals/algorithm.md.
//!
//! Invariant: a reservation that is never settled, for example because its worker died, stays charged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::{Duration, Instant};

use quotum::layer::admission::callers::CallerAdmission;
use quotum::layer::admission::deployment::Deployment;
use quotum::layer::admission::metrics::Metrics;
use quotum::layer::admission::selector::{Granted, Rejection, Selector};
use quotum::layer::parts::{CallerEstimates, Charge, Observation, Owner, Settle};
use quotum::layer::{Observer, Reserve, Tokenizer};
use quotum::ledger::{UsageSnapshot, WindowLength};
use quotum::{Builder, Claim, Handle, Limiter, Slot, Unit};
use serde_json::Value;

use super::context::{Candidate, Payment, ReservationContext, refusal};
use super::direct::Held;
use super::feedback::{Feedback, Head};
use super::message::{
    Cost, Declared, End, Estimate, Limits, OWNER_WORKER, Outcome, Refusal, Reply, Request, StoppedStream, Target,
};
use super::metered::{Admitted, Deployments};
use super::recent::RecentCallers;
use super::slots::SlotTable;
use crate::poison::IgnorePoison;
use crate::process::lock;

/// How long an unsettled reservation is tracked before it is forgotten and left charged. Longer than any request takes.
const RESERVATION_TTL: Duration = Duration::from_secs(3_600);

/// The error for a request whose worker exited while it was queued.
pub(super) const WORKER_EXITED: &str = "the requesting worker has exited";

/// The pod's limiter and its open (not yet settled) reservations.
#[derive(Debug)]
pub(crate) struct Book {
    /// A random nonzero id, by which cached handles detect that the limiter was replaced.
    id: u64,
    /// The limits of all workers' Python `Limiter`s.
    direct: Mutex<Limits>,
    wrapped: Deployments,
    slot_table: SlotTable,
    /// Placeholder for all deployments without limits. It has a private limiter, so peers and metrics never see it.
    unlimited: Arc<Deployment>,
    configured: RwLock<Configured>,
    open: Mutex<OpenReservations>,
    next: AtomicU64,
    late_requests: AtomicU64,
    pub(super) observer: Arc<dyn Observer>,
    /// The same object as `observer`.
    pub(super) metrics: Arc<dyn Metrics>,
    pub(super) estimates: Arc<CallerEstimates>,
    pub(super) recent: RecentCallers,
    /// Per-caller reservations are rejected until this time (Unix ms). It is set when the worker that ran the limiter
    /// died, because that worker may have spent the callers' quota.
    no_callers_before: AtomicU64,
}

/// The unsettled reservations by id, and the numbers of the worker processes that are connected.
#[derive(Debug, Default)]
struct OpenReservations {
    reservations: BTreeMap<u64, Open>,
    workers: BTreeSet<u64>,
}

#[derive(Debug)]
struct Configured {
    limiter: Limiter,
    deployments: BTreeMap<String, (Declared, Arc<Deployment>)>,
    /// The ids that each connected worker has declared.
    by_worker: BTreeMap<u64, BTreeSet<String>>,
}

#[derive(Debug)]
struct Open {
    held: Held,
    /// The deployment and request that were reserved for. Set for a deployment of LiteLLM, or one with a provider.
    context: Option<ReservationContext>,
    /// Set only for the limits of a caller of LiteLLM.
    payment: Option<Arc<Payment>>,
    /// The fleet's usage at reservation time, to compare with the provider's rate limit headers. `None` unless the
    /// provider's limit is learned from them.
    snapshot: Option<UsageSnapshot>,
    worker: u64,
    /// When it is forgotten. Only LiteLLM can lose a reservation, because a Python permit ends when it is dropped.
    expires: Option<Instant>,
}

impl Book {
    /// Creates a limiter for LiteLLM's deployments, with no reservations yet.
    ///
    /// # Errors
    /// If a deployment's limits are invalid. The message names the deployment.
    pub(crate) fn new(builder: Builder, declared: &[Declared], observer: Arc<dyn Metrics>) -> Result<Self, String> {
        let builder = declared.iter().try_fold(builder, |builder, one| one.add_to(builder))?;
        let limiter = builder.build().map_err(|error| error.to_string())?.with_fleet_figures();

        // Joining the fleet takes into account only the caller windows that are registered by then, and the real
        // per-caller limits arrive later, with requests. So register a placeholder with a one-minute window now.
        let minute = [quotum::Quota::requests(1).per_minute()];
        limiter.callers("key", minute).map_err(|error| error.to_string())?;

        let book = Self::empty(limiter, observer)?;
        book.declare(declared, OWNER_WORKER)?;
        Ok(book)
    }

    /// Creates a limiter with the limits of a Python `Limiter`, with no reservations yet.
    ///
    /// # Errors
    /// If a limit is invalid, or the builder's state directory cannot be opened.
    pub(super) fn direct(builder: Builder, limits: Limits, observer: Arc<dyn Metrics>) -> Result<Self, String> {
        let book = Self::empty(limits.build(builder)?, observer)?;

        // A forked job ends with `os._exit`, which runs no hook.
        if crate::platform::process(std::process::id()).is_some_and(|own| own.is_fork) {
            book.limiter().with_ledger(|ledger, _| ledger.expect_sudden_exit());
        }

        book.declare_direct(limits)?;
        Ok(book)
    }

    fn empty(limiter: Limiter, observer: Arc<dyn Metrics>) -> Result<Self, String> {
        let default_reserve = Reserve::default_for(limiter.preset().unwrap_or_default());
        let served = Configured { limiter, deployments: BTreeMap::new(), by_worker: BTreeMap::new() };

        // Start reservation ids at a random value, so that ids issued by a worker that ran the limiter earlier match no
        // reservation here. The lowest bit is set, because id 0 means that there is no reservation.
        let first = getrandom::u64().map_err(|error| error.to_string())? >> 12;
        let all_open = OpenReservations { workers: BTreeSet::from([OWNER_WORKER]), ..OpenReservations::default() };
        let open = Mutex::new(all_open);
        let next = AtomicU64::new(first | 1);

        Ok(Self {
            id: first | 1,
            direct: Mutex::default(),
            wrapped: Deployments::default(),
            slot_table: SlotTable::new(first),
            unlimited: Arc::new(unlimited(serde_json::json!({ "reserve": default_reserve }))?),
            configured: RwLock::new(served),
            open,
            next,
            late_requests: AtomicU64::new(0),
            observer: observer.clone(),
            metrics: observer,
            estimates: Arc::default(),
            recent: RecentCallers::default(),
            no_callers_before: AtomicU64::new(0),
        })
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn slot_table(&self) -> &SlotTable {
        &self.slot_table
    }

    /// Adds or updates the limits that a worker's Python `Limiter` was created with.
    pub(super) fn declare_direct(&self, mut limits: Limits) -> Result<(), String> {
        let mut served = self.configured.write().ignore_poison();
        let mut declared = lock(&self.direct);

        // Keep the deployments that were declared earlier, because other workers may still use them.
        for (id, deployment) in &declared.deployments {
            limits.deployments.entry(id.clone()).or_insert_with(|| deployment.clone());
        }

        limits.register(&served.limiter)?;
        served.limiter =
            served.limiter.reconfigure(limits.add_to(Limiter::builder())?).map_err(|error| error.to_string())?;

        self.wrapped.reconfigure(&served.limiter);
        *declared = limits;
        Ok(())
    }

    /// Saves the unspent quota to the state directory and unlocks it, so that the next worker to run the limiter can
    /// continue from there.
    pub(super) fn close(&self) {
        self.limiter().with_ledger(|ledger, _| ledger.close_state());
    }

    pub(crate) fn limiter(&self) -> Limiter {
        self.configured.read().ignore_poison().limiter.clone()
    }

    fn all_open(&self) -> MutexGuard<'_, OpenReservations> {
        self.open.lock().ignore_poison()
    }

    /// Registers a connected worker, which allows it to reserve.
    pub(crate) fn add_worker(&self, worker: u64) {
        self.all_open().workers.insert(worker);
    }

    /// Replaces a worker's deployments. One that it no longer has is removed, unless another worker still has it.
    ///
    /// # Errors
    /// If a deployment's limits are invalid. The message names the deployment, and nothing is changed.
    pub(crate) fn declare(&self, declared: &[Declared], worker: u64) -> Result<(), String> {
        let mut served = self.configured.write().ignore_poison();

        // Keep the known deployments, except those that only this worker has declared.
        let mut all: BTreeMap<&str, &Declared> =
            served.deployments.values().map(|(known, _)| (known.id.as_str(), known)).collect();
        all.retain(|id, _| {
            let workers = served.by_worker.iter().filter(|(_, ids)| ids.contains(*id));
            workers.map(|(number, _)| *number).ne([worker])
        });
        all.extend(declared.iter().map(|one| (one.id.as_str(), one)));

        let builder = all.values().try_fold(Limiter::builder(), |builder, one| one.add_to(builder))?;
        let limiter = served.limiter.reconfigure(builder).map_err(|error| error.to_string())?;

        let mut deployments = BTreeMap::new();
        for (id, declared) in all {
            let handle = limiter.handle(id).map_err(|error| error.to_string())?;
            let previous = served.deployments.get(id).map(|(_, previous)| &**previous);
            let deployment = declared.deployment(handle, previous)?;
            deployments.insert(id.to_owned(), (declared.clone(), Arc::new(deployment)));
        }

        served.limiter = limiter;
        served.deployments = deployments;
        served.by_worker.insert(worker, declared.iter().map(|one| one.id.clone()).collect());
        Ok(())
    }

    pub(super) fn deployment(&self, id: &str) -> Option<Arc<Deployment>> {
        let served = self.configured.read().ignore_poison();
        served.deployments.get(id).map(|(_, deployment)| deployment.clone())
    }

    /// Returns whether a deployment has `reserve: bound`, by its declaration or by the preset.
    pub(super) fn reserves_bound(&self, id: &str) -> bool {
        let served = self.configured.read().ignore_poison();
        let terms = served.deployments.get(id).and_then(|(declared, _)| declared.read_terms().ok());
        terms.unwrap_or_default().with_preset(served.limiter.preset().unwrap_or_default()).reserve()
            == Some(Reserve::Bound)
    }

    /// Returns the id and the value of each declared deployment that sets `reserve`.
    pub(super) fn written_reserves(&self) -> Vec<(String, Reserve)> {
        let served = self.configured.read().ignore_poison();
        served
            .deployments
            .values()
            .filter_map(|(declared, _)| Some((declared.id.clone(), declared.read_terms().ok()?.reserve()?)))
            .collect()
    }

    /// Returns the names under which clients ask for these deployments, without repetitions.
    pub(super) fn model_names(&self, ids: &[String]) -> Vec<String> {
        let served = self.configured.read().ignore_poison();
        let declared = ids.iter().filter_map(|id| served.deployments.get(id));
        let names = declared.map(|(declared, _)| declared.model_name.clone()).filter(|name| !name.is_empty());
        Vec::from_iter(BTreeSet::from_iter(names))
    }

    /// Returns the deployments that may serve a request, grouped by priority level.
    pub(super) fn candidates<'a>(&self, request: &'a Request) -> Vec<Vec<Candidate<'a>>> {
        let served = self.configured.read().ignore_poison();
        let candidate = |id: &'a String| {
            let deployment = served.deployments.get(id).map_or(&self.unlimited, |(_, deployment)| deployment);
            Candidate { id, deployment: Arc::clone(deployment) }
        };
        request.levels.iter().map(|level| level.iter().map(&candidate).collect()).collect()
    }

    /// Returns whether a request's prompt has not been tokenized, although its count can change what is reserved.
    pub(super) fn needs_count(&self, request: &Request) -> bool {
        let needs =
            |candidate: &Candidate<'_>| candidate.deployment.meter.tokenizer_for(&request.call()) != Tokenizer::Bytes;
        request.is_uncounted && self.candidates(request).iter().flatten().any(needs)
    }

    /// Marks all of this pod's currently spendable quota as used. The worker that ran the limiter before died without
    /// saving its state, and may have spent it.
    ///
    /// It also blocks per-caller reservations for the rest of the minute.
    pub(crate) fn forfeit(&self) {
        let served = self.configured.read().ignore_poison();

        for handle in served.limiter.deployments().filter_map(|id| served.limiter.handle(id).ok()) {
            // An observed limit guarantees nothing, and would only count rejections that no client caused.
            while handle.policy().mode != quotum::Mode::Observe && charge_spendable(&handle) {}
        }

        let running = WindowLength::MINUTE.window_at(served.limiter.now());
        self.no_callers_before.store(running.end().unix_ms(), Ordering::Relaxed);
    }

    /// Reserves at the first deployment that admits the request. If none does, `refuse` makes the reply.
    pub(super) async fn select(
        &self,
        request: &Request,
        callers: Option<&CallerAdmission<'_>>,
        worker: u64,
        refuse: impl FnOnce(Option<(&Candidate<'_>, Rejection<'_>)>) -> Reply,
    ) -> Reply {
        let levels = self.candidates(request);
        let call = request.call();
        let is_sole_option = request.waits && levels.iter().flatten().count() == 1;
        let mut selector = Selector::new(levels.iter(), request.for_selector(&call), None).sole_option(is_sole_option);
        if let Some(callers) = callers {
            selector = selector.with_callers(callers);
        }
        let is_waived = self.is_waived(request);
        selector = selector.waived(is_waived);
        selector = selector.after_burst(request.waited_for_caller).after(request.waited, !request.waited.is_zero());

        let granted = match selector.next().await {
            None if request.waits => selector.wait().await,
            granted => granted,
        };

        if is_waived || granted.as_ref().is_some_and(|granted| granted.permit.exceeded().is_some()) {
            self.waive(request);
        }

        match granted {
            Some(granted) => self.granted(granted, request, worker),
            None if request.is_probe => Reply::Room(Vec::new()),
            None => refuse(selector.rejection()),
        }
    }

    /// Stores a reservation at a deployment, and returns the reply to its worker.
    fn granted(&self, granted: Granted<'_, Candidate<'_>>, request: &Request, worker: u64) -> Reply {
        let deployment = granted.candidate.id.to_owned();
        if Arc::ptr_eq(&granted.candidate.deployment, &self.unlimited) {
            // Id 0 means that the deployment has no limit, so the worker has nothing to settle.
            return Reply::Granted { id: 0, deployment, until: f64::MAX, slot: None };
        }

        let asked = ReservationContext::new(&granted, request);
        let until = asked.until(granted.permit.reserved_at());
        if granted.slot.as_ref().is_some_and(Slot::is_over_limit) {
            self.metrics.would_refuse(&Owner::Deployment(deployment.as_str().into()), None);
        }
        match self.insert_charge(asked.charge(granted.permit, &self.observer), Some(asked), None, worker) {
            Some(id) => {
                let slot = granted.slot.map(|slot| self.slot_table.hold(slot, worker));
                Reply::Granted { id, deployment, until, slot }
            }
            None => Reply::Wrong(WORKER_EXITED.to_owned()),
        }
    }

    /// Returns the rejection for all per-caller reservations, if they are blocked. [`Book::forfeit`] blocks them for
    /// the rest of the minute in which a crashed worker's usage was lost.
    pub(super) fn callers_blocked(&self) -> Option<Refusal> {
        let until = self.no_callers_before.load(Ordering::Relaxed);
        if until == 0 || self.limiter().is_dry_run() {
            return None;
        }

        let barred = until.saturating_sub(self.limiter().now().unix_ms());
        let why = "caller usage for this minute is unknown, because the worker that ran this pod's limiter has died";
        (barred > 0).then(|| Refusal::blocked(why, Duration::from_millis(barred)))
    }

    /// Returns the deployments that would admit the request now. If there are none, rejects it unless it may be queued.
    pub(crate) async fn with_capacity_for(&self, request: Request) -> Reply {
        let levels = self.candidates(&request);
        let call = request.call();
        let mut selector = Selector::new(levels.iter(), request.for_selector(&call), None);

        let mut room = Vec::new();
        for level in &levels {
            for candidate in level {
                // This only tests for capacity: the permit is dropped immediately, which refunds it.
                // An observed limit always has room, and would count the test as a rejection.
                let is_observed = candidate.deployment.handle.policy().mode == quotum::Mode::Observe;
                if is_observed || selector.again(candidate).await.is_some() {
                    room.push(candidate.id.to_owned());
                }
            }
        }

        let is_full = room.is_empty() && levels.iter().any(|level| !level.is_empty());
        if is_full && !request.waits { refusal(&request, selector.rejection()) } else { Reply::Room(room) }
    }

    /// Reserves an amount for a Python `Limiter`.
    pub(super) async fn reserve_cost(&self, target: Target, cost: Cost, waits: bool, worker: u64) -> Reply {
        if let Some(refusal) = self.callers_blocked()
            && matches!(target, Target::Caller(..))
        {
            return Reply::Refused(refusal);
        }

        let decision = match target.find(&self.limiter()) {
            Ok(source) if waits => source.acquire(cost).await,
            Ok(source) => source.try_acquire(cost),
            Err(why) => return Reply::Wrong(why),
        };

        let reserved = |held| self.reserved(Admitted { held, until: None, slot: None, feedback: None }, worker);
        decision.map_or_else(|refusal| Reply::Refused(*refusal), reserved)
    }

    /// Reserves for a request of a client from `Limiter.wrap`.
    pub(super) async fn meter(&self, estimate: Estimate, worker: u64) -> Reply {
        match self.wrapped.reserve(&self.limiter(), estimate, self.observer.clone()).await {
            Ok(admitted) => self.reserved(admitted, worker),
            Err(reply) => *reply,
        }
    }

    /// Adapts to the response that a wrapped client has received.
    pub(super) fn adapt(&self, id: u64, head: &Head) {
        let feedback = |open: &Open| Some(Feedback { asked: open.context.clone()?, snapshot: open.snapshot });
        let Some(found) = self.all_open().reservations.get(&id).and_then(feedback) else { return };
        found.adapt(head);
    }

    /// Stores a reservation of a Python `Limiter` and its slot, and returns the reply to its worker.
    fn reserved(&self, Admitted { mut held, until, slot, feedback }: Admitted, worker: u64) -> Reply {
        // The worker may send its request as soon as it has the reply.
        held.start();
        let waited = held.waited();

        let (context, snapshot) = match feedback {
            Some(feedback) => (Some(feedback.asked), feedback.snapshot),
            None => (None, None),
        };
        match self.insert(Open { held, context, payment: None, snapshot, worker, expires: None }) {
            Some(id) => {
                let slot = slot.map(|slot| self.slot_table.hold(slot, worker));
                Reply::Reserved { id, waited, until, slot }
            }
            None => Reply::Wrong(WORKER_EXITED.to_owned()),
        }
    }

    /// Calls `change` on an open reservation in a caller's limits, and postpones its expiry.
    pub(super) fn with_payment<T>(&self, id: u64, change: impl FnOnce(&mut Charge) -> T) -> Option<(Arc<Payment>, T)> {
        let mut all = self.all_open();
        let Open { held: Held::Request(charge), payment: Some(payment), expires, .. } =
            all.reservations.get_mut(&id)?
        else {
            return None;
        };
        *expires = Some(Instant::now() + RESERVATION_TTL);
        Some((Arc::clone(payment), change(charge)))
    }

    /// Stores a reservation of LiteLLM, which expires unless it is settled. Returns `None` if its worker has exited.
    pub(super) fn insert_charge(
        &self,
        charge: Charge,
        context: Option<ReservationContext>,
        payment: Option<Arc<Payment>>,
        worker: u64,
    ) -> Option<u64> {
        let snapshot = context.as_ref().and_then(|asked| asked.deployment.profile.mark(&asked.handle));
        let expires = Some(Instant::now() + RESERVATION_TTL);
        self.insert(Open { held: Held::Request(Box::new(charge)), context, payment, snapshot, worker, expires })
    }

    /// Stores a reservation until it is settled, and returns its id. If the worker exited while the request was queued,
    /// drops the reservation and returns `None`.
    fn insert(&self, new: Open) -> Option<u64> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();

        let mut open = self.all_open();
        if !open.workers.contains(&new.worker) {
            return None;
        }

        // Ids increase, so the first entries are the oldest. Expired ones are forgotten and stay charged.
        while let Some(oldest) = open.reservations.first_entry()
            && oldest.get().expires.is_some_and(|at| at < now)
        {
            oldest.remove().held.end(End::Keep);
        }

        open.reservations.insert(id, new);
        Some(id)
    }

    /// Moves the reservations of a request that is being sent, and can no longer be stopped, to the current windows.
    /// `id` is at a deployment and has missed its deadline, or is 0. Those in `paid` are in its caller's limits.
    pub(crate) fn move_late(&self, id: u64, paid: &[u64]) {
        let mut open = self.all_open();
        let mut is_late = open.reservations.contains_key(&id);

        for id in paid.iter().chain([&id]) {
            if let Some(reservation) = open.reservations.get_mut(id) {
                is_late |= reservation.held.move_to_current_windows();
            }
        }

        if is_late {
            self.late_requests.fetch_add(1, Ordering::Relaxed);
            self.metrics.late();
        }
    }

    fn is_wildcard(&self, id: &str) -> bool {
        let served = self.configured.read().ignore_poison();
        let Some((declared, _)) = served.deployments.get(id) else { return false };
        declared.model_ids.iter().any(|model| model.contains('*'))
    }

    /// Learns the provider's current limits from a response's rate limit headers.
    pub(crate) fn learn_from_headers(&self, id: u64, headers: &BTreeMap<String, String>, refusal: Option<&str>) {
        let found = self.all_open().reservations.get(&id).and_then(|open| Some((open.context.clone()?, open.snapshot)));
        let Some((asked, mark)) = found else { return };
        // Some responses, such as that to a token count, do not describe the limits of ordinary requests.
        if !asked.prompts.shows_limits(refusal.is_none()) {
            return;
        }
        // A response from behind a wildcard describes one of many models, so it must not lower their shared limit.
        if self.is_wildcard(asked.handle.deployment()) {
            return;
        }

        let headers = headers.iter().filter_map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)));
        let headers = headers.collect();
        let profile = asked.deployment.profile;
        let shortage = profile.learn_from(asked.caller, &asked.handle, mark, (&headers, refusal), asked.estimate());
        // An unconfirmed shortage rests on one caller's 429s, which must not pause the deployment for all callers.
        if let Some(shortage) = shortage
            && shortage.unconfirmed.is_none()
        {
            asked.handle.pause(shortage.until);
        }
    }

    /// Settles a reservation. Does nothing if the id is unknown: it is already settled, or was issued by a worker that
    /// ran the limiter earlier.
    pub(crate) fn settle(&self, id: u64, end: End) {
        let open = self.all_open().reservations.remove(&id);
        if let Some(open) = open {
            open.held.end(end);
        }
    }

    /// Settles a caller's reservation for a stream that has ended early.
    pub(super) fn settle_stopped(&self, id: u64, stream: StoppedStream) {
        let Some(mut open) = self.all_open().reservations.remove(&id) else { return };

        // The charge is estimated from the text so far. With `reserve: bound`, the usage counts as unreported.
        let outcome = match (&mut open.held, &open.payment) {
            (Held::Request(charge), Some(payment)) if !payment.is_strict => {
                *charge.observation() = Observation::of_unfinished_stream(stream.text_bytes, stream.prompt);
                Outcome::Failed
            }
            _ => Outcome::Unreported,
        };

        open.held.end(End::Outcome(outcome));
    }

    /// Unregisters a disconnected worker. Its open reservations stay charged, and its queued requests reserve nothing.
    pub(crate) fn abandon(&self, worker: u64) {
        self.configured.write().ignore_poison().by_worker.remove(&worker);

        let mut open = self.all_open();
        open.workers.remove(&worker);
        let of_worker = open.reservations.iter().filter(|(_, open)| open.worker == worker);
        let gone: Vec<u64> = of_worker.map(|(id, _)| *id).collect();
        let gone: Vec<Open> = gone.iter().filter_map(|id| open.reservations.remove(id)).collect();
        drop(open);

        for open in gone {
            open.held.end(End::Keep);
        }
    }

    /// Returns how many requests were sent too late for the window in which they were reserved.
    pub(crate) fn late_count(&self) -> u64 {
        self.late_requests.load(Ordering::Relaxed)
    }

    /// Returns how many reservations are open.
    pub(crate) fn open(&self) -> usize {
        self.all_open().reservations.len()
    }
}

/// Marks what this pod can spend of each quota as used, and returns whether there was any. `spendable` can be too high
/// near a window's end and too low before the window's first use, so call this until it returns false.
fn charge_spendable(handle: &Handle) -> bool {
    let mut charged = false;
    for standing in handle.standings() {
        let nothing = Claim::tokens(0).with(Unit::Requests, 0);
        let mut amount = standing.spendable;
        while amount > 0 {
            match handle.probe(nothing.with(standing.quota.unit(), amount)) {
                Ok(mut permit) => {
                    // A started permit stays charged when it is dropped.
                    permit.start();
                    charged = true;
                    break;
                }
                Err(_) => amount /= 2,
            }
        }
    }
    charged
}

/// Returns a deployment that admits every request.
pub(super) fn unlimited(terms: Value) -> Result<Deployment, String> {
    let declared =
        Declared { id: "unlimited".into(), rpm: Some(quotum::Quota::MAX_AMOUNT), terms, ..Declared::default() };
    let limiter = declared.add_to(Limiter::builder())?.build().map_err(|error| error.to_string())?;
    // This lets requests wait here for their caller's refunds. None waits for its quota, so it needs no timer.
    limiter.with_ledger(|ledger, _| ledger.drive());
    declared.deployment(limiter.handle(&declared.id).map_err(|error| error.to_string())?, None)
}

#[cfg(test)]
mod late_tests;

#[cfg(test)]
mod tests {
    use quotum::Portion;
    use quotum::ledger::WindowKind;
    use serde_json::json;

    use super::*;

    fn declared(terms: Value) -> Declared {
        // With so low a rate, each slice (time step) of a token bucket lasts two hours, so none ends during the test.
        let amount = Some(100);
        Declared {
            id: "gpt".into(),
            tpm: amount,
            rpm: amount,
            itpm: amount,
            otpm: amount,
            terms,
            ..Declared::default()
        }
    }

    #[test]
    fn provider_profile_sets_window_kinds() {
        let of = |provider: &str| declared(json!({ "provider": provider }));
        let kinds = |declared: Declared| -> Vec<WindowKind> {
            declared
                .quotas(&declared.read_terms().unwrap())
                .expect("the quotas are valid")
                .into_iter()
                .map(|quota| quota.kind())
                .collect()
        };
        assert!(kinds(of("openai")).iter().all(|kind| matches!(kind, WindowKind::Bucket { .. })));
        let azure = kinds(of("azure"));
        assert_eq!((&azure[..4], &azure[4..]), (&kinds(declared(Value::Null))[..], &kinds(of("openai"))[..]));
        let bedrock = of("bedrock");
        assert_eq!(bedrock.read_terms().unwrap().metering(Default::default()).cached_input, Some(Portion::ZERO));
        let unknown =
            Book::new(Limiter::builder(), &[of("acme")], Arc::new(())).map(drop).expect_err("the provider is unknown");
        assert!(unknown.contains("deployment \"gpt\": provider: `acme` is not one of: none, openai,"), "{unknown}");
    }

    #[test]
    fn forfeit_charges_all_quota_for_every_window_kind() {
        let bucket = json!({ "kind": "bucket", "burst": 100_000 });
        let elastic = json!({ "kind": "bucket", "burst": 100_000, "mode": { "elastic": { "beta": 0.1 } } });
        let sliding = json!({ "kind": "sliding" });
        for terms in [bucket, elastic, sliding, Value::Null] {
            let book =
                Book::new(Limiter::builder(), &[declared(terms.clone())], Arc::new(())).expect("the limits are valid");
            book.forfeit();
            let handle = book.limiter().handle("gpt").expect("it was declared");
            // Skip quotas whose window has ended since `forfeit`, because the next window may be spent normally.
            let standings = handle.standings().into_iter();
            let left: Vec<_> = standings.filter(|standing| standing.used > 0).collect();
            assert!(left.len() == 4 || terms["burst"].is_null(), "{left:?}");
            assert!(left.iter().all(|standing| standing.spendable == 0), "{left:?}");
            assert!(left.iter().all(|standing| standing.used >= standing.limit), "{left:?}");
        }
    }
}
