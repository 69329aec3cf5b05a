//! The rules of docs/internals/failure-rules.md: how much the upstream may count, when a request that fits must be
//! served, and when a pod must be ready.
//!
//! Invariant: the inputs are the config, the operator's actions, the faults and the clients' results. The only inputs
//! from the product are `Limit::held` and `held_ahead`. A commit that loosens a rule must change that page too.

mod input;

use std::ops::Range;

pub(crate) use self::input::{BrokenLink, Cut, File, Fleet, Limit, Pod, Request, Shape};
use self::input::{MINUTE, Time};

/// For this long after a cut has ended, its doubled quota may still be spent.
const RETURN: Time = 5_000_000;

/// A pod can take its share this long before a window begins.
const LEAD: Time = 2_000_000;

/// A new pod has no share of the windows that begin within this time of its start.
const JOIN: Time = 6_000_000;

#[derive(Debug)]
pub(crate) struct Violation {
    pub(crate) at: Time,
    pub(crate) rule: &'static str,
    pub(crate) text: String,
}

/// The usage of a pod from a time on, which no running pod has heard of at `since`.
#[derive(Debug)]
struct Forgotten {
    pod: usize,
    from: Time,
    since: Time,
}

/// The usage of a span of time that concerns one cut.
#[derive(Clone, Copy, Default)]
struct AroundCut {
    before: f64,
    /// The usage on the cut-off side, and on all pods just after its return.
    served: f64,
    /// The part of `served` that the cut-off pods admitted too shortly before the cut to report it.
    unreported: f64,
}

impl Fleet {
    fn running(&self, at: Time) -> impl Iterator<Item = usize> {
        (0..self.pods.len()).filter(move |pod| self.pods[*pod].runs.contains(&at))
    }

    fn is_stopped(&self, at: Time) -> bool {
        self.running(at).next().is_none()
    }

    fn is_cut_off(&self, pod: usize, at: Time) -> bool {
        self.cuts.iter().any(|cut| cut.lasts.contains(&at) && cut.addresses.contains(&self.pods[pod].address))
    }

    /// Returns whether two pods can exchange messages directly.
    fn can_reach(&self, one: usize, other: usize, at: Time) -> bool {
        let ends = [self.pods[one].address, self.pods[other].address];
        let is_between = |link: &BrokenLink| link.addresses.iter().all(|address| ends.contains(address));
        let is_broken = self.broken_links.iter().any(|link| link.lasts.contains(&at) && is_between(link));

        !is_broken && self.is_cut_off(one, at) == self.is_cut_off(other, at)
    }

    /// Returns whether the cut-off pods can take over the whole limit: they are one of two pods, or most of a site.
    fn is_second_fleet(&self, cut: &Cut) -> bool {
        let has_site_majority = |at: Time, site: usize| {
            let of_site = Vec::from_iter(self.running(at).filter(|pod| self.pods[*pod].site == site));
            2 * of_site.iter().filter(|pod| self.is_cut_off(**pod, at)).count() > of_site.len()
        };
        let mut times = self.events().into_iter().filter(|at| cut.lasts.contains(at));
        let has_site = self.has_sites && times.any(|at| self.pods.iter().any(|pod| has_site_majority(at, pod.site)));

        has_site || self.running(cut.lasts.start).count() <= 2
    }

    /// Returns whether a pod has ended in a way that some pod may not have noticed.
    fn is_lost(&self, pod: &Pod) -> bool {
        pod.has_crashed || self.cuts.iter().any(|cut| cut.lasts.contains(&pod.runs.end))
    }

    /// Returns when the others last heard a pod that has ended: at its end, or when it was cut off before that.
    fn last_heard(&self, pod: &Pod) -> Time {
        let is_last_cut = |cut: &&Cut| cut.lasts.contains(&pod.runs.end) && cut.addresses.contains(&pod.address);
        self.cuts.iter().find(is_last_cut).map_or(pod.runs.end, |cut| cut.lasts.start)
    }

    /// Returns the pod whose state directory a pod has started with.
    fn previous(&self, pod: usize) -> Option<usize> {
        (0..pod).rfind(|other| self.pods[*other].address == self.pods[pod].address)
    }

    /// Returns what was in the state file with which a pod started, if it had one.
    fn first_file(&self, pod: usize) -> Option<File> {
        self.previous(pod).map(|previous| self.pods[previous].file)
    }

    /// Returns whether a pod has met one that knows the usage from before its start, by the time `until`.
    fn finds_usage(&self, pod: usize, until: Time) -> bool {
        let runs = &self.pods[pod].runs;
        let knows = |other: usize| {
            self.pods[other].runs.start + self.recovery < runs.start
                || (self.has_state && self.first_file(other) == Some(File::Whole))
        };
        let meets = |other: usize, at: Time| other != pod && self.is_cut_off(other, at) == self.is_cut_off(pod, at);

        let mut times = self.events().into_iter().filter(|at| runs.contains(at) && *at <= until);
        times.any(|at| self.running(at).any(|other| meets(other, at) && knows(other)))
    }

    /// Returns whether a pod starts during a cut, and meets no pod that knows the usage before that cut ends.
    fn is_uninformed(&self, pod: usize, cut: &Cut) -> bool {
        cut.lasts.contains(&self.pods[pod].runs.start) && !self.finds_usage(pod, cut.lasts.end - 1)
    }

    fn has_uninformed_pod(&self, cut: &Cut) -> bool {
        (0..self.pods.len()).any(|pod| self.is_uninformed(pod, cut))
    }

    /// Returns whether the long windows that run at `start` may be closed at `now`, because their usage is lost.
    fn has_lost_usage(&self, start: Time, now: Time) -> bool {
        let started_since = (0..self.pods.len()).filter(|pod| (start..=now).contains(&self.pods[*pod].runs.start));
        let mut impaired = started_since.filter(|pod| self.first_file(*pod).is_some_and(|file| file != File::Whole));
        impaired.any(|pod| !self.finds_usage(pod, now))
    }

    fn events(&self) -> Vec<Time> {
        let periods = self.pods.iter().map(|pod| &pod.runs).chain(self.cuts.iter().map(|cut| &cut.lasts));
        let periods = periods.chain(self.broken_links.iter().map(|link| &link.lasts));
        let mut events = Vec::from_iter(periods.flat_map(|it| [it.start, it.end]).chain(self.actions.clone()));
        events.sort_unstable();
        events.dedup();
        events
    }

    /// Follows from event to event what each pod could have heard, and returns what was lost with the pods that ended.
    fn forgotten(&self, limit: &Limit) -> Vec<Forgotten> {
        let is_stored = !limit.is_callers || limit.length() > MINUTE;
        // `heard[a][b]` is the time up to which pod `a` could have heard of the usage of pod `b`.
        let mut heard = vec![vec![0; self.pods.len()]; self.pods.len()];
        let mut forgotten = Vec::new();

        for period in self.events().windows(2) {
            let since = period[0];
            let until = period[1];
            let running = Vec::from_iter(self.running(since));
            for &pod in running.iter().filter(|pod| self.pods[**pod].runs.start == since) {
                if self.has_state
                    && is_stored
                    && let Some(previous) = self.previous(pod)
                {
                    let stored_until = match self.pods[previous].file {
                        File::Outdated { since } => since - limit.report_time,
                        // A long window whose usage no peer has stays closed, so nothing of it is forgotten.
                        File::Damaged if limit.length() <= MINUTE || self.finds_usage(pod, Time::MAX) => 0,
                        File::Damaged | File::Whole => Time::MAX,
                    };
                    heard[pod] = heard[previous].iter().map(|until| stored_until.min(*until)).collect();
                }
            }

            let follows_loss = self.pods.iter().any(|pod| pod.runs.end == since && self.is_lost(pod));
            for pod in (0..self.pods.len()).filter(|pod| self.pods[*pod].runs.end <= since) {
                let Some(from) = running.iter().map(|other| heard[*other][pod]).max() else { break };
                forgotten.push(Forgotten { pod, from: if follows_loss && !is_stored { 0 } else { from }, since });
            }

            let hands_over = |pod: &usize| self.pods[*pod].runs.end == until && !self.pods[*pod].has_crashed;
            for &pod in &running {
                heard[pod][pod] = if hands_over(&pod) { until } else { until - limit.report_time };
            }
            for (&from, &to) in running.iter().flat_map(|from| running.iter().map(move |to| (from, to))) {
                let has_time = until - since >= limit.report_time || hands_over(&from);
                if has_time && self.is_cut_off(from, since) == self.is_cut_off(to, since) {
                    heard[to] = heard[to].iter().zip(&heard[from]).map(|(own, other)| *own.max(other)).collect();
                }
            }
        }
        forgotten
    }

    /// Returns until when the quota that a cut has doubled may be spent. A refill that both sides got lasts a window.
    fn doubled_until(&self, limit: &Limit, cut: &Cut) -> Time {
        let returned = cut.lasts.end + RETURN + self.skew;
        let Shape::Bucket { length, slice, .. } = limit.shape else { return returned };

        let has_refill = cut.lasts.start / slice != returned / slice || self.has_uninformed_pod(cut);
        if has_refill { returned + length } else { returned }
    }

    /// Returns how much a cut may have doubled of the quota of a span, of which `allowed` has been released.
    fn doubled(&self, limit: &Limit, index: usize, span: Range<Time>, allowed: f64, usage: AroundCut) -> f64 {
        let cut = &self.cuts[index];
        let until = self.doubled_until(limit, cut).max(cut.lasts.end + self.recovery);
        let overlaps = cut.lasts.start <= span.end && span.start < until;
        if limit.is_callers {
            return if overlaps && !limit.is_callers_long_window() { allowed } else { 0.0 };
        }

        // A window that is divided while a pod is down, or has just started, has larger shares.
        let begins_in_cut = matches!(limit.shape, Shape::Window { .. }) && cut.lasts.start <= span.start;
        let has_share = |pod: &usize| !begins_in_cut || self.pods[*pod].runs.start + JOIN + self.skew < span.start;
        let ends = self.pods.iter().map(|pod| pod.runs.end).filter(|end| cut.lasts.contains(end));
        let fewest =
            ends.chain([cut.lasts.start]).map(|at| self.running(at).filter(has_share).count()).min().unwrap_or(0);
        let share = if self.is_second_fleet(cut) { 1.0 } else { cut.addresses.len() as f64 / fewest.max(1) as f64 };

        let amount = limit.amounts(cut.lasts.start, span.end).fold(0.0, f64::max);
        let released = amount * limit.released(span.start, span.end);
        let since_cut = amount * limit.released_after(cut.lasts.start, &span);
        let has_expired = limit.has_expired(cut.lasts.start + self.skew, &span);
        let at_cut = limit.held[index] as f64 + usage.unreported;
        let held = if has_expired { 0.0 } else { at_cut + share * since_cut };
        let is_next = matches!(limit.shape, Shape::Window { length, .. }
            if (cut.lasts.start - self.skew..cut.lasts.start + length).contains(&span.start));
        let held_ahead = if is_next { limit.held_ahead[index] as f64 } else { 0.0 };
        let owned = held.max(held_ahead).max(share * released);

        // A surplus may not show if pods without the preset have run in the window, because its usage is unknown.
        let above_lowered_limit = (usage.before - allowed).max(0.0);
        if self.whole_limit_from > Some(span.start) {
            return if overlaps { owned + above_lowered_limit } else { 0.0 };
        }

        // A pod that does not know the usage takes its share even if nothing is left.
        if usage.served > 0.0 && self.has_uninformed_pod(cut) {
            return owned.min(usage.served) + above_lowered_limit;
        }
        let left = if limit.shape == Shape::InFlight { released } else { released - usage.before };
        owned.min(left).min(usage.served).max(0.0)
    }

    /// Applies `doubled` to the cuts in their order. A bucket does not repay what an earlier cut has doubled.
    fn doubled_by_each_cut(&self, limit: &Limit, span: &Range<Time>, allowed: f64, around: &[AroundCut]) -> Vec<f64> {
        let mut doubled = Vec::new();
        for (index, mut usage) in around.iter().copied().enumerate() {
            if matches!(limit.shape, Shape::Bucket { .. }) {
                let has_ended = |earlier: &usize| self.cuts[*earlier].lasts.end <= self.cuts[index].lasts.start;
                let unpaid: f64 = (0..index).filter(has_ended).map(|earlier| doubled[earlier]).sum();
                usage.before = (usage.before - unpaid).max(0.0);
            }
            doubled.push(self.doubled(limit, index, span.clone(), allowed, usage));
        }
        doubled
    }

    /// Returns whether pods without the preset may have divided a window twice: the last to stop, just before it began,
    /// and those that restarted in it with `first_window: admit`.
    fn is_divided_twice(&self, limit: &Limit, start: Time) -> bool {
        let is_stored = self.has_state && !limit.is_callers && matches!(limit.shape, Shape::Window { .. });
        let just_before = start.saturating_sub(LEAD + self.skew)..start + self.skew;
        let ends_fleet = |pod: &Pod| just_before.contains(&pod.runs.end) && self.is_stopped(pod.runs.end);

        is_stored && self.whole_limit_from > Some(start) && self.pods.iter().any(ends_fleet)
    }

    /// Rule 1: in each window, and in each interval of a bucket, `used <= allowed + forgotten + doubled`.
    pub(crate) fn check_usage(&self, limit: &Limit) -> Result<(), Violation> {
        let may_exceed = self.whole_limit_from.is_some();
        // With either preset, a budget depends on one copy of its usage.
        let may_forget = may_exceed || limit.is_callers_long_window();
        let forgotten = if may_forget { self.forgotten(limit) } else { Vec::new() };
        let cuts = if may_exceed { &self.cuts[..] } else { &[] };
        let is_bucket = matches!(limit.shape, Shape::Bucket { .. });

        let served = Vec::from_iter(limit.requests.iter().filter(|request| request.used > Some(0)));
        let forgotten_since = Vec::from_iter(served.iter().map(|request| {
            let covering = forgotten.iter().filter(|it| it.pod == request.pod && it.from <= request.decided);
            covering.map(|it| it.since).min().unwrap_or(Time::MAX)
        }));

        // For each cut, the time in which each pod's usage counts as served.
        let served_during = Vec::from_iter(cuts.iter().map(|cut| {
            let until = self.doubled_until(limit, cut);
            Vec::from_iter((0..self.pods.len()).map(|pod| {
                let is_apart = cut.addresses.contains(&self.pods[pod].address) || self.is_uninformed(pod, cut);
                if is_apart { cut.lasts.start - limit.report_time..until } else { cut.lasts.end..until }
            }))
        }));

        for (index, last) in served.iter().enumerate() {
            let mut used = 0.0;
            let mut around = vec![AroundCut::default(); cuts.len()];

            // Each step back adds a request, so that a bucket's intervals are all checked.
            for (request, forgotten_since) in served[..=index].iter().zip(&forgotten_since).rev() {
                let start = match limit.shape {
                    Shape::Window { length, .. } if request.clock / length != last.clock / length => continue,
                    Shape::Window { length, .. } => last.clock - last.clock % length,
                    Shape::InFlight if request.ended <= last.decided => continue,
                    _ => request.decided,
                };
                if *forgotten_since <= last.decided {
                    continue;
                }

                let counted = request.used.unwrap_or(0).min(request.reserved) as f64;
                used += counted;
                for ((cut, usage), served_during) in cuts.iter().zip(&mut around).zip(&served_during) {
                    let began = cut.lasts.start - limit.report_time;
                    if served_during[request.pod].contains(&request.decided) {
                        usage.served += counted;
                        usage.unreported += if request.decided < cut.lasts.start { counted } else { 0.0 };
                    } else if request.decided < began {
                        usage.before += counted;
                    }
                }

                let span = start..last.decided + self.skew;
                let amount =
                    limit.amounts(if is_bucket { start } else { last.decided }, last.decided).fold(0.0, f64::max);
                let allowed = amount * limit.released(span.start, span.end);
                if used <= allowed {
                    continue;
                }

                let mut doubled = self.doubled_by_each_cut(limit, &span, allowed, &around);
                doubled.extend(self.is_divided_twice(limit, start).then_some(allowed));
                if used > allowed + doubled.iter().sum::<f64>() + 0.5 {
                    let seconds = last.decided.saturating_sub(start) / 1_000_000;
                    let text = format!("{used} used in {seconds} s, {allowed:.0} allowed, {doubled:.0?} doubled");
                    return Err(Violation { at: last.decided, rule: "usage stays within its bound", text });
                }
            }
        }
        Ok(())
    }

    /// Returns the part of a limit that a request may count on, or `None` if nothing is promised to it.
    pub(crate) fn promised_part(&self, limit: &Limit, request: &Request) -> Option<f64> {
        let now = request.decided;
        let last_event = self.events().into_iter().rfind(|event| *event <= now).unwrap_or(0);
        let calm_from = last_event + self.recovery + self.skew;
        if request.sent < calm_from || limit.amounts(now, now).next().is_none() {
            return None;
        }

        // An address stays a member if it is in a static list, if its last pod was lost, or if a new fleet has seen it.
        let fleet_start = self.running(now).map(|pod| self.pods[pod].runs.start).min().unwrap_or(0);
        let waits = self.whole_limit_from.is_none_or(|from| fleet_start < from);
        let was_seen = |pod: &Pod| waits && (pod.runs.end..pod.runs.end + self.listed_for).contains(&fleet_start);
        let missing_since = |address| match self.pods.iter().rfind(|it| it.address == address && it.runs.start <= now) {
            Some(pod) if now < pod.runs.end => None,
            Some(pod) => (self.is_lost(pod) || address < self.listed || was_seen(pod)).then(|| self.last_heard(pod)),
            None => (address < self.listed).then_some(0),
        };
        let missing = Vec::from_iter((0..self.pods.len()).filter_map(missing_since));
        let members = self.running(now).count() + missing.len();
        let is_reachable = |pod: &usize| self.can_reach(*pod, request.pod, now);
        let reachable = self.running(now).filter(is_reachable).count();

        // A pod that started after the first loss has never reached all others, and may own nothing.
        let periods = self.cuts.iter().map(|cut| &cut.lasts).chain(self.broken_links.iter().map(|link| &link.lasts));
        let cut_starts = periods.filter(|lasts| lasts.contains(&now)).map(|lasts| lasts.start);
        let first_loss = missing.into_iter().chain(cut_starts).min().unwrap_or(Time::MAX);
        let has_met_all = |pod: &usize| self.pods[*pod].runs.start + limit.report_time < first_loss;
        let owners = self.running(now).filter(is_reachable).filter(has_met_all).count();

        let start = self.span_start(limit, request);
        if limit.length() > MINUTE && !limit.is_callers && self.has_lost_usage(start, now) {
            return None;
        }

        let has_lenders = !limit.replacing.contains(&self.pods[request.pod].runs.start) || now >= limit.replacing.end;
        // A caller's minute moves through one pod, which can be at either end of a broken link.
        let broken_link = self.broken_links.iter().find(|link| link.lasts.contains(&now));
        if broken_link.is_some() && limit.is_callers && !limit.is_callers_long_window() {
            return None;
        }

        // The pod at the other end keeps its quota, because the others still hear it.
        let lacks_link = broken_link.is_some_and(|link| link.addresses.contains(&self.pods[request.pod].address));
        // Only the oldest of the pods that started in a short window takes it over, and it can be at either end.
        let is_unfinished = limit.length() <= MINUTE && broken_link.is_some_and(|link| self.interrupts_takeover(link));
        let is_hindered = lacks_link || is_unfinished;
        let may_take_over = !is_hindered && (2 * reachable > members || (members == 2 && owners == 1));
        if may_take_over && has_lenders && self.whole_limit_from.is_some_and(|from| from <= start) {
            return Some(if limit.is_callers_long_window() { owners as f64 / members as f64 } else { 1.0 });
        }

        // A pod that starts in a minority cannot learn which requests are running.
        if limit.shape == Shape::InFlight && !has_met_all(&request.pod) && 2 * reachable <= members {
            return None;
        }

        // A pod that started after a failure may have no share of its own.
        if !has_lenders && !has_met_all(&request.pod) {
            return None;
        }

        // Without a takeover, only the shares of windows that began in calm can be counted on.
        let owned = match members - owners {
            // Two pods hold a caller's limit.
            absent if limit.is_callers => 1.0 - absent as f64 / 2.0,
            _ => owners as f64 / members as f64,
        };
        let began = start.min(request.sent - limit.other_window);
        (began >= calm_from && owned > 0.0).then_some(owned)
    }

    /// Returns when each pod was lost, and when the cuts and broken links that last at `now` began.
    fn losses(&self, now: Time) -> Vec<Time> {
        let periods = self.cuts.iter().map(|cut| &cut.lasts).chain(self.broken_links.iter().map(|link| &link.lasts));
        let starts = periods.filter(|lasts| lasts.contains(&now)).map(|lasts| lasts.start);
        let ends = self.pods.iter().filter(|pod| self.is_lost(pod)).map(|pod| pod.runs.end);
        starts.chain(ends).collect()
    }

    /// Returns whether a link breaks so soon after another event that the takeover for that event may be unfinished.
    fn interrupts_takeover(&self, link: &BrokenLink) -> bool {
        let previous = self.events().into_iter().rfind(|event| *event < link.lasts.start);
        previous.is_some_and(|event| link.lasts.start < event + self.recovery + self.skew)
    }

    /// Returns the earliest time whose usage can have been charged to the quota that a request needs.
    fn span_start(&self, limit: &Limit, request: &Request) -> Time {
        let sent = request.sent - self.skew - limit.report_time;
        match limit.shape {
            Shape::Window { length, .. } => sent - sent % length,
            _ => sent - limit.length(),
        }
    }

    /// Returns whether the pod of `request` can have heard that the response to `earlier` has ended.
    fn has_heard_of_end(&self, limit: &Limit, earlier: &Request, request: &Request) -> bool {
        let pod = &self.pods[earlier.pod];
        let reported = earlier.ended + limit.report_time;
        let cut = self.cuts.iter().find(|cut| cut.lasts.start <= reported && earlier.ended < cut.lasts.end);
        let reported = cut.map_or(reported, |cut| cut.lasts.end + self.recovery);

        // A stored total includes open reservations, and after a restart of all pods the largest total counts.
        let ends = || self.pods.iter().map(|pod| pod.runs.end);
        let is_stored = self.has_state && !limit.is_callers && self.whole_limit_from.is_some();
        let stays_reserved = is_stored
            && ends().any(|end| (earlier.decided..reported).contains(&end))
            && ends().any(|end| (reported..request.sent).contains(&end) && self.is_stopped(end));

        reported <= request.sent && reported < pod.runs.end && !stays_reserved
    }

    /// Rule 2: a request that fits into 90% of its promised part, or 70% with classes, is served at its second try.
    pub(crate) fn check_rejection(&self, limit: &Limit, request: &Request, part: f64) -> Result<(), Violation> {
        let start = self.span_start(limit, request);
        let amount = limit.amounts(start.max(request.sent - MINUTE), request.decided).fold(f64::MAX, f64::min);
        let usable = amount * part * if limit.has_classes { 0.7 } else { 0.9 };
        let (released, refill) = match limit.shape {
            Shape::Bucket { length, saves, .. } => (saves, 1.0 / length as f64),
            _ => (limit.released(start, request.sent - self.skew), 0.0),
        };

        // The sum includes the request itself, and the rejected ones that waited beside it.
        let mut others = Vec::from_iter(limit.requests.iter().filter(|other| other.sent <= request.decided));
        others.retain(|other| other.used.is_some() || other.ended >= request.sent);
        others.sort_by_key(|other| std::cmp::Reverse(other.ended));

        // Usage that a lost pod has not confirmed fills the share of its own pod, and also shrinks the other shares.
        let losses = self.losses(request.decided);
        let is_unconfirmed = |other: &Request| {
            let until_confirmed = other.decided..(other.decided + limit.report_time).min(request.sent);
            limit.is_callers_long_window() && part < 1.0 && losses.iter().any(|at| until_confirmed.contains(at))
        };

        let mut used = 0.0;
        for other in others {
            // A bucket may still be repaying the debt of an earlier time.
            let earlier = start.saturating_sub(other.ended + self.skew + limit.report_time);
            if earlier > 0 && refill == 0.0 {
                break;
            }
            let charged = match other.used {
                Some(usage) if self.has_heard_of_end(limit, other, request) => usage,
                usage => other.reserved.max(usage.unwrap_or(0)),
            };
            used += charged as f64 * if is_unconfirmed(other) { 2.0 } else { 1.0 };
            if used > usable * (released + refill * earlier as f64) {
                return Ok(());
            }
        }
        let text = format!("{used} fit into {part:.2} of {amount}, but {request:?} was rejected");
        Err(Violation { at: request.decided, rule: "a request that fits is served", text })
    }

    /// By default, a new pod is ready after `patience` and the recovery time. After that, it is never unready for longer
    /// than the recovery time. A pod that is cut off from all others in its first seconds may wait for the cut to end,
    /// for up to 5 minutes.
    pub(crate) fn check_readiness(&self) -> Result<(), Violation> {
        for (number, pod) in self.pods.iter().enumerate() {
            let start = pod.runs.start;
            let is_alone = |at| !self.running(at).any(|other| other != number && self.can_reach(number, other, at));
            let is_early = |cut: &&Cut| cut.lasts.start < start + self.recovery && start < cut.lasts.end;
            let cut = self.cuts.iter().filter(is_early).find(|cut| is_alone(cut.lasts.start.max(start)));
            let joined = (start + self.patience).max(cut.map_or(0, |cut| cut.lasts.end.min(start + 5 * MINUTE)));

            for unready in &pod.unready {
                let due = self.recovery + joined.max(unready.start);
                if unready.end > due {
                    let text = format!("pod {number} was unready for {} ms", (unready.end - unready.start) / 1_000);
                    return Err(Violation { at: due, rule: "a pod is ready", text });
                }
            }
        }
        Ok(())
    }
}
