//! Selection of the deployment that admits a request (docs/decisions/0055).
//!
//! A request first tries the deployments in order, then waits at all of them, and is finally rejected. A rejection is
//! counted once, and names the deployment that will have capacity first.

mod response;
mod retry;

use std::time::Duration;

use super::callers::CallerAdmission;
pub use super::candidate::{Availability, Bill, Candidate, Granted, Rejection, Request};
use super::choose::{STEP_WAIT, Step, Steps};
use super::metrics::Metrics;
pub use super::reserve::Model;
use super::reserve::{QuotaWait, Reserver, Target, limit_id};
use super::wait::{self, Obstacle};

/// Rejections that end within this time of one another keep their order, because the clock can tick between them.
const TIE: Duration = Duration::from_millis(20);

/// The selection for one request, over its model and any fallbacks. It can continue after an upstream has failed.
///
/// `L` yields the levels of a model in order of preference, and `I` the candidates of one level.
#[derive(Debug)]
pub struct Selector<'a, C, L, I: Iterator<Item = &'a C>> {
    reserver: Reserver<'a>,
    untried: Option<Untried<'a, C, L, I>>,
    /// The model of the latest reservation.
    model: Model<'a>,
    /// One for each candidate that has rejected the request, by the rank of its model and then earliest first.
    obstacles: Vec<Obstacle<'a, C>>,
    is_sole_option: bool,
    /// Whether a hung candidate is no last resort yet, because a fallback may admit the request.
    defers_hung: bool,
}

/// The untried candidates of one model.
#[derive(Debug)]
struct Untried<'a, C: 'a, L, I: Iterator<Item = &'a C>> {
    model: Model<'a>,
    steps: Steps<L, I>,
}

impl<'a, C, L, I> Selector<'a, C, L, I>
where
    C: Candidate,
    L: Iterator<Item: IntoIterator<IntoIter = I>>,
    I: ExactSizeIterator<Item = &'a C>,
{
    /// Creates a selector. Decision and wait times are recorded in `metrics`.
    pub fn new(levels: L, request: Request<'a>, metrics: Option<&'a dyn Metrics>) -> Self {
        let model = Model { name: &request.call.model, rank: 0 };
        let reserver = Reserver {
            request,
            bill: None,
            callers: None,
            metrics: metrics.unwrap_or(&()),
            stopwatch: Default::default(),
            was_queued: false.into(),
            is_waived: false,
        };
        Self {
            reserver,
            untried: Some(Untried { model, steps: Steps::new(levels) }),
            model,
            obstacles: Vec::new(),
            is_sole_option: false,
            defers_hung: false,
        }
    }

    /// Declares that there is one candidate and no fallback, so that [`Selector::next`] does all the waiting.
    pub fn sole_option(self, is_sole_option: bool) -> Self {
        Self { is_sole_option, ..self }
    }

    /// Declares whether the model has fallbacks. Hung candidates are then left for [`Selector::try_hung`].
    #[cfg(feature = "server")]
    pub(crate) fn with_fallbacks(self, has_fallbacks: bool) -> Self {
        Self { defers_hung: has_fallbacks, ..self }
    }

    /// Makes each reservation include the budgets of the candidate and the caller.
    pub fn with_budgets(mut self, bill: Bill<'a>) -> Self {
        self.reserver.bill = Some(bill);
        self
    }

    /// Makes each reservation include the caller's limits. `callers` has those reservations after each success.
    pub fn with_callers(mut self, callers: &'a CallerAdmission<'a>) -> Self {
        self.reserver.callers = Some(callers);
        self.reserver.stopwatch.set_caller_deadline(callers.deadline);
        self.waived(callers.is_waived).after_burst(callers.waited)
    }

    /// Declares whether an observed rate limit of the caller would have rejected the request. It then takes no quota
    /// from observed deployments.
    pub fn waived(mut self, is_waived: bool) -> Self {
        self.reserver.is_waived |= is_waived;
        self
    }

    /// Continues a request that has `waited` for refunds, which does not count against `wait`.
    pub fn after_burst(mut self, waited: Duration) -> Self {
        self.reserver.stopwatch.add_burst(waited);
        self
    }

    /// Continues a request that has `waited` with another selector. It keeps its deadline and its place in the queues.
    pub fn after(mut self, waited: Duration, was_queued: bool) -> Self {
        self.reserver.stopwatch.add(waited);
        self.reserver.was_queued = was_queued.into();
        self
    }

    /// Makes [`Selector::next`] try the candidates of a fallback, or those of a model once more.
    pub fn switch_to(&mut self, model: Model<'a>, levels: L) {
        self.untried = Some(Untried { model, steps: Steps::new(levels) });
    }

    /// Gives up the candidates of all models before this rank.
    pub fn skip_to(&mut self, rank: usize) {
        self.untried.take_if(|untried| untried.model.rank < rank);
        self.obstacles.retain(|obstacle| obstacle.target.model.rank >= rank);
    }

    /// Returns the model of the latest reservation.
    pub fn model(&self) -> Model<'a> {
        self.model
    }

    /// Returns how long the request has waited so far.
    pub fn waited(&self) -> Duration {
        self.reserver.stopwatch.waited()
    }

    /// Returns the part of [`Selector::waited`] that does not count against `wait`.
    pub fn time_in_burst(&self) -> Duration {
        self.reserver.stopwatch.time_in_burst()
    }

    /// Returns whether the request has waited for more than a transfer from peers.
    pub fn was_queued(&self) -> bool {
        self.reserver.was_queued()
    }

    /// Reserves at the next candidate that has capacity. Returns `None` if no remaining candidate does.
    pub async fn next(&mut self) -> Option<Granted<'a, C>> {
        let model = self.untried.as_ref()?.model;
        while let Some(step) = self.untried.as_mut()?.steps.next() {
            // A request queues here only if it has no other option. Otherwise it tries all candidates first.
            let (candidate, wait) = match step {
                Step::Probe(candidate) => (candidate, QuotaWait::None),
                Step::Wait(candidate) if self.is_sole_option => (candidate, QuotaWait::Queue),
                Step::Wait(candidate) => (candidate, QuotaWait::Peers),
            };
            // A deployment that lacks the request's API is skipped, and leaves no rejection.
            if self.reserver.bill.is_some_and(|bill| !candidate.serves(bill.path)) {
                continue;
            }

            match self.try_at(candidate, model, wait, |_| false).await {
                Ok(granted) => return Some(granted),
                Err(index) => {
                    // Peers may have the quota, so a later step can wait briefly at this candidate.
                    if let Rejection::Denied(_, _, denied) = &self.obstacles[index].rejection {
                        self.untried.as_mut()?.steps.record_rejection(step, denied);
                    }
                }
            }
        }

        // Boxed, so that these rare paths do not enlarge the future of every request.
        match Box::pin(self.last_resort(model)).await {
            None if self.is_sole_option => Box::pin(self.wait()).await,
            granted => granted,
        }
    }

    /// Waits at all candidates that have rejected the request, for as long as one is expected to serve it in time.
    ///
    /// # Cancel safety
    /// Dropping the future removes the request from every queue.
    pub async fn wait(&mut self) -> Option<Granted<'a, C>> {
        // A long wait outdates the rejections of all other candidates, so they get a second round.
        for is_first_round in [true, false] {
            let clock = &self.obstacles.first()?.target.candidate.deployment().handle;
            let begun = clock.now();
            self.share_slot_queues();
            // `last` is the index of the candidate that admitted the request, or that was the last to reject it.
            let (last, granted) = wait::wait(&self.reserver, &mut self.obstacles).await;
            if granted.is_some() {
                let model = self.obstacles.remove(last).target.model;
                self.record_success(model);
                return granted;
            }

            self.obstacles[last].is_final = true;
            // A wait of up to `STEP_WAIT` is only a round trip to peers, after which the rejections still hold.
            if !is_first_round || clock.now().since(begun) <= STEP_WAIT {
                break;
            }
            for (index, obstacle) in self.obstacles.iter_mut().enumerate() {
                obstacle.is_stale = index != last;
            }
        }

        // The wait has changed the obstacles' ends, so they are put in order again.
        self.stop_stopwatch();
        for obstacle in std::mem::take(&mut self.obstacles) {
            self.insert(obstacle);
        }
        if self.reported().is_some() {
            return None;
        }
        // Only candidates in cooldown are left, and a cooldown is never the final rejection.
        let model = self.obstacles.first()?.target.model;
        self.last_resort(model).await
    }

    /// Uses a candidate that was passed over as hung, now that no fallback has admitted the request.
    #[cfg(feature = "server")]
    pub(crate) async fn try_hung(&mut self) -> Option<Granted<'a, C>> {
        // A candidate that was skipped still has its cooldown as its obstacle.
        let cooling = self.obstacles.iter().find(|obstacle| matches!(obstacle.rejection, Rejection::Cooldown))?;
        let model = cooling.target.model;
        if !self.defers_hung {
            return None;
        }
        self.defers_hung = false;

        match self.last_resort(model).await {
            // The last resort has rejected the request for another reason, which may end in time.
            None if self.obstacles.iter().any(|obstacle| obstacle.is_last_resort) => self.wait().await,
            granted => granted,
        }
    }

    /// Reserves at one candidate whatever its circuit breakers say, waiting only for quota from peers.
    pub async fn again(&mut self, candidate: &'a C) -> Option<Granted<'a, C>> {
        self.try_at(candidate, self.model, QuotaWait::Peers, is_not_paused).await.ok()
    }

    /// Lets the request wait again for a candidate whose upstream was not ready. The time that the attempt `took` counts
    /// against `wait`, so that attempts at several such upstreams come to an end.
    #[cfg(feature = "server")]
    pub(crate) fn keep_waiting(&mut self, candidate: &'a C, why: Rejection<'a>, took: Duration) {
        self.reserver.stopwatch.add(took);
        // The candidate is kept only if it is expected to be ready within what is left of `wait`.
        if why.ends_in() < self.reserver.stopwatch.left(super::wait_time::MaxWaits::at(candidate.deployment()), false) {
            self.insert(Obstacle::new(Target { candidate, model: self.model, handle: None }, why, QuotaWait::None));
        }
    }

    /// Returns what [`Selector::rejection`] would, without counting it.
    pub fn peek_rejection(&self) -> Option<&Rejection<'a>> {
        Some(&self.obstacles[self.reported()?].rejection)
    }

    /// Returns the rejection that expires first, or `None` if there was none. A rejection by a deployment's limit is
    /// counted in the metrics.
    pub fn rejection(&mut self) -> Option<(&'a C, Rejection<'a>)> {
        let index = self.reported()?;
        let Obstacle { target: Target { candidate, .. }, mut rejection, .. } = self.obstacles.drain(..).nth(index)?;
        // The tries have counted nothing. `attribute` and `attribute_slot` count rejections that silent peers caused.
        match &mut rejection {
            Rejection::Denied(handle, _, denied) => {
                handle.count_refusal(denied);
                retry::correct(denied, candidate.deployment(), handle, &self.reserver);
            }
            Rejection::NoSlot(slots, denied) => {
                slots.count_rejection();
                candidate.deployment().handle.attribute_slot(denied);
            }
            Rejection::Budget(blocked) => blocked.attribute(&candidate.deployment().handle),
            _ => {}
        }
        Some((candidate, rejection))
    }

    /// Returns the index of the rejection that the client gets. It is one of the requested model's, unless its budgets
    /// are spent and a fallback is only full.
    fn reported(&self) -> Option<usize> {
        let rejections = self.obstacles.iter().map(|obstacle| &obstacle.rejection).enumerate();
        let rejections = rejections.filter(|(_, rejection)| !matches!(rejection, Rejection::Cooldown));
        // The obstacles are sorted by model, so this is the first one that is not for a budget, or else the first one.
        rejections.min_by_key(|(_, rejection)| rejection.is_out_of_budget()).map(|(index, _)| index)
    }

    /// Uses one upstream of a model that is in cooldown, if no healthy one will have capacity later.
    async fn last_resort(&mut self, model: Model<'a>) -> Option<Granted<'a, C>> {
        let is_of_model = |obstacle: &Obstacle<'a, C>| obstacle.target.model.rank == model.rank;
        let is_cooling =
            |obstacle: &Obstacle<'a, C>| is_of_model(obstacle) && matches!(obstacle.rejection, Rejection::Cooldown);
        let mut cooling =
            self.obstacles.iter().filter(|obstacle| is_cooling(obstacle)).map(|obstacle| obstacle.target.candidate);
        let candidate = cooling.find(|candidate| !(self.defers_hung && candidate.is_hung()))?;

        // A candidate that is only full or paused is better than one in cooldown, so the request waits for it. One
        // that is unreachable or out of budget is not expected to serve later.
        if let Some(soonest) = self.obstacles.iter().find(|obstacle| is_of_model(obstacle) && !is_cooling(obstacle))
            && !matches!(soonest.rejection, Rejection::Unreachable(_))
            && !soonest.rejection.is_out_of_budget()
        {
            return None;
        }

        // Only one of the model's candidates in cooldown is tried, so the request gives up the others.
        self.obstacles.retain(|obstacle| !is_cooling(obstacle));
        self.try_at(candidate, model, QuotaWait::Peers, is_not_paused).await.ok()
    }

    /// Tries once to reserve at a candidate. A rejection is stored in `self.obstacles`, and the error is its index.
    ///
    /// `tolerates` says in which states an unavailable upstream is used anyway. A try that tolerates a cooldown is a
    /// last resort.
    async fn try_at(
        &mut self,
        candidate: &'a C,
        model: Model<'a>,
        wait: QuotaWait,
        tolerates: fn(Availability) -> bool,
    ) -> Result<Granted<'a, C>, usize> {
        let is_same = |obstacle: &Obstacle<'a, C>| {
            std::ptr::eq(obstacle.target.candidate, candidate) && obstacle.target.model.rank == model.rank
        };
        // The new try replaces the candidate's earlier obstacle, but keeps its handle, which stands for the request's
        // class. Choosing one again would count twice towards being a heavy hitter.
        let handle =
            self.obstacles.iter().position(is_same).and_then(|index| self.obstacles.remove(index).target.handle);
        let mut target = Target { candidate, model, handle };

        let decision = self.reserver.reserve(&mut target, wait, None, &mut None, tolerates).await;
        self.stop_stopwatch();

        let is_last_resort = tolerates(Availability::Cooldown);
        let obstacle = |rejection| Obstacle { is_last_resort, ..Obstacle::new(target, rejection, wait) };
        let granted = decision.map_err(|rejection| self.insert(obstacle(rejection)))?;
        self.record_success(model);
        Ok(granted)
    }

    /// Inserts an obstacle by the rank of its model and then by its end, and returns its index.
    fn insert(&mut self, obstacle: Obstacle<'a, C>) -> usize {
        let place = (obstacle.target.model.rank, obstacle.end.plus(TIE));
        let later = self.obstacles.iter().position(|other| (other.target.model.rank, other.end) > place);
        let index = later.unwrap_or(self.obstacles.len());
        self.obstacles.insert(index, obstacle);
        index
    }

    /// Deployments with one `limit_id` share their slots, so only the first of them queues for one.
    fn share_slot_queues(&mut self) {
        let mut limits = std::collections::BTreeSet::new();
        for obstacle in self.obstacles.iter_mut().filter(|obstacle| matches!(obstacle.rejection, Rejection::NoSlot(..)))
        {
            let is_first = limits.insert(limit_id(obstacle.target.candidate));
            obstacle.is_final |= !is_first;
        }
    }

    /// Ends the wait of an admitted request. The other candidates matter again only after the upstream has responded,
    /// when their rejections are stale.
    fn record_success(&mut self, model: Model<'a>) {
        self.stop_stopwatch();
        self.model = model;
        for obstacle in &mut self.obstacles {
            obstacle.is_stale = true;
        }
    }

    fn stop_stopwatch(&mut self) {
        if let Some(waited) = self.reserver.stopwatch.stop() {
            self.reserver.metrics.waited(waited);
        }
    }
}

fn is_not_paused(availability: Availability) -> bool {
    !matches!(availability, Availability::Paused(_))
}

#[cfg(all(test, feature = "server"))]
mod tests;
