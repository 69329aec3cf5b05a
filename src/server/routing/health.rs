//! Circuit breakers for one upstream: one for connections, one for all callers, and one for each caller that fails.
//!
//! A request can cause its own failure, so one caller's failures affect only that caller (docs/decisions/0058). While
//! a breaker is open, one request at a time probes the upstream, at growing intervals.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use crate::layer::admission::selector::Availability;
use crate::poison::IgnorePoison;

/// The time until the first probe: 20% of the usual connect timeout, and long enough for a proxy in front of the
/// upstream to restart.
const INITIAL_PROBE_DELAY: Duration = Duration::from_secs(1);

/// The longest time between probes, so that a recovered upstream is noticed within half a minute.
const MAX_PROBE_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of failing callers that are tracked. When full, the record that expires first is evicted.
const MAX_CALLERS: usize = 1_024;

/// How long a caller's record outlives its last failure, cooldown and pause.
const RETENTION: Duration = Duration::from_secs(600);

/// When failures open a breaker, and for how long.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Rule {
    /// The breaker opens when the number of failures exceeds this.
    pub(in crate::server) allowed: u32,
    /// The period over which failures are counted. With `None` they must be consecutive.
    pub(in crate::server) window: Option<Duration>,
    /// How long the breaker stays open before the first probe. Defaults to [`INITIAL_PROBE_DELAY`].
    pub(in crate::server) cooldown: Option<Duration>,
}

/// The upstream's total failure count at the time a request was sent. If that request succeeds, it shows that these
/// earlier failures were not an outage, but proves nothing about later ones.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Epoch(u64);

/// One upstream's health, as this pod sees it.
#[derive(Debug, Default)]
pub(in crate::server) struct Health {
    /// While this is false, `state` is empty and requests do not lock it.
    has_state: AtomicBool,
    failures: AtomicU64,
    /// The number of chunks with output that the upstream has sent, to any caller.
    pub(in crate::server) outputs: AtomicU64,
    /// The number of the output that a request has waited for in vain, for so long that the upstream seems hung.
    /// Outputs are numbered from 1, so 0 means that none has been overdue.
    overdue_output: AtomicU64,
    state: Mutex<State>,
}

/// The time for which requests have waited in vain since the upstream's last output. Overlapping waits count once.
#[derive(Clone, Copy, Debug)]
struct Silence {
    outputs: u64,
    length: Duration,
    until: Instant,
}

#[derive(Debug, Default)]
struct State {
    /// Opened by failed connections, for all callers.
    connections: Breaker,
    /// Opened for all callers by the failures in `tally`, if those come from several callers.
    shared: Breaker,
    tally: Tally,
    callers: BTreeMap<u64, Record>,
    /// The latest [`Epoch`] of a request that succeeded.
    worked_after: u64,
    next_sweep: Option<Instant>,
    silence: Option<Silence>,
}

/// The recent failures of one caller.
#[derive(Debug)]
struct Record {
    breaker: Breaker,
    tally: Tally,
    /// Sequence numbers of the caller's first and last failure since its last success.
    streak: Option<(u64, u64)>,
    paused_until: Option<Instant>,
    expires: Instant,
}

#[derive(Debug, Default)]
struct Breaker {
    /// When the next probe is allowed. `None` while the breaker is closed.
    next_probe: Option<Instant>,
    /// The number of probes so far. Each doubles the delay until the next one.
    probes: u32,
}

/// Failures that count towards opening a breaker, by caller.
#[derive(Debug, Default)]
struct Tally {
    counts: BTreeMap<u64, u32>,
    /// The end of [`Rule::window`].
    until: Option<Instant>,
}

impl Health {
    /// Returns how much longer this caller's own pause lasts.
    pub(in crate::server) fn pause_of(&self, caller: u64) -> Option<Duration> {
        left(self.existing()?.callers.get(&caller)?.paused_until, Instant::now())
    }

    /// Returns whether the breakers would allow a request from this caller, without changing their state.
    pub(in crate::server) fn availability(&self, caller: u64) -> Availability {
        self.existing().map_or(Availability::Available, |state| state.availability(caller, Instant::now()))
    }

    /// Like [`Health::availability`], for a request that will be sent if allowed. It becomes the probe of any open
    /// breakers.
    pub(in crate::server) fn enter(&self, caller: u64) -> Availability {
        let Some(mut state) = self.existing() else { return Availability::Available };
        let state = &mut *state;
        let now = Instant::now();
        let availability = state.availability(caller, now);
        if availability != Availability::Available {
            return availability;
        }

        state.connections.probe(now);
        // A caller whose own breaker is open must not use up the probe of the shared breaker.
        let own = state.callers.get_mut(&caller).map(|record| &mut record.breaker);
        own.filter(|own| own.is_open()).unwrap_or(&mut state.shared).probe(now);

        // A probe of a hung upstream costs its request, and stays open to show a recovery. So they are rare.
        if self.is_hung() {
            let own = state.callers.get_mut(&caller).map(|record| &mut record.breaker);
            for breaker in own.into_iter().chain([&mut state.shared]).filter(|breaker| breaker.is_open()) {
                breaker.open(now, MAX_PROBE_DELAY);
            }
        }
        availability
    }

    /// Records a request that ends now without output, and returns the upstream's [`Silence`] after this many `outputs`.
    pub(in crate::server) fn extend_silence(&self, outputs: u64, sent: Instant) -> Duration {
        let mut state = self.create();
        let now = Instant::now();

        // An earlier silence continues only if there has been no output since. Only the part of this wait after it is
        // added, but this request's own wait may be longer than the sum.
        let earlier = state.silence.filter(|silence| silence.outputs == outputs);
        let extended = earlier.map_or(Duration::ZERO, |earlier| earlier.length + (now - earlier.until.max(sent)));
        let length = extended.max(now - sent);
        state.silence = Some(Silence { outputs, length, until: now });
        length
    }

    /// Marks the upstream as hung until it has sent more than this many `outputs`.
    pub(in crate::server) fn set_hung(&self, outputs: u64) {
        self.overdue_output.store(outputs + 1, Ordering::Relaxed);
    }

    pub(in crate::server) fn is_hung(&self) -> bool {
        self.overdue_output.load(Ordering::Relaxed) > self.outputs.load(Ordering::Relaxed)
    }

    /// Returns the value that [`Health::succeeded`] needs for a request that is about to be sent.
    pub(in crate::server) fn epoch(&self) -> Epoch {
        Epoch(self.failures.load(Ordering::Relaxed))
    }

    /// Records a connection failure. Concurrent failures count once, and a probe was already counted in
    /// [`Health::enter`].
    pub(in crate::server) fn unreachable(&self) {
        let mut state = self.create();
        if !state.connections.is_open() {
            // `probes` outlasts a successful connection, so the delay keeps growing until the upstream responds.
            let delay = (INITIAL_PROBE_DELAY * (1 << state.connections.probes)).min(MAX_PROBE_DELAY);
            state.connections.open(Instant::now(), delay);
        }
    }

    /// Records a refused connection. The delay between probes does not grow, because such a probe costs its request
    /// only a round trip, and a queue may be waiting for the server's restart.
    pub(in crate::server) fn connection_refused(&self) {
        self.create().connections = Breaker { next_probe: Some(Instant::now() + INITIAL_PROBE_DELAY), probes: 0 };
    }

    /// Records a successful connection, which closes the connection breaker. Only a response resets its backoff,
    /// because an upstream may accept connections and close them immediately.
    pub(in crate::server) fn connected(&self) {
        if let Some(mut state) = self.existing() {
            state.connections.next_probe = None;
        }
    }

    /// Records a response of any status.
    pub(in crate::server) fn responded(&self) {
        if let Some(mut state) = self.existing() {
            state.connections = Breaker::default();
        }
    }

    /// Records a response that does not count as an upstream failure.
    pub(in crate::server) fn succeeded(&self, caller: u64, Epoch(sent_after): Epoch) {
        let Some(mut state) = self.existing() else { return };
        let now = Instant::now();
        state.worked_after = state.worked_after.max(sent_after);

        // A success closes the shared breaker and this caller's own, but not those of other callers.
        let was_open = state.shared.is_open();
        state.shared = Breaker::default();
        // Failures that are counted over a window outlast a success, unless they have already opened the breaker.
        if was_open || !state.tally.outlasts_success(now) {
            state.tally = Tally::default();
        }

        if let Some(record) = state.callers.get_mut(&caller) {
            record.breaker = Breaker::default();
            record.streak = None;
            if !record.tally.outlasts_success(now) {
                record.tally = Tally::default();
                if left(record.paused_until, now).is_none() {
                    state.callers.remove(&caller);
                }
            }
        }

        // Expired records are removed at intervals, so that not every success scans them all.
        if left(state.next_sweep, now).is_none() {
            state.callers.retain(|_, record| record.expires > now);
            state.next_sweep = Some(now + MAX_PROBE_DELAY);
        }
        // With no failures left to track, requests can skip the lock again.
        if state.callers.is_empty() && state.tally.counts.is_empty() && !state.connections.is_open() {
            self.has_state.store(false, Ordering::Relaxed);
        }
    }

    /// Records a failure that the request itself may have caused. It counts towards cooldown if there is a `rule`, and
    /// `pause` suspends this caller's requests for that long.
    ///
    /// Returns a pause for all callers if a second caller is also paused. It lasts as long as the two pauses overlap.
    pub(in crate::server) fn failed(
        &self,
        caller: u64,
        rule: Option<Rule>,
        pause: Option<Duration>,
    ) -> Option<Duration> {
        let mut state = self.create();
        let now = Instant::now();
        // Failures are numbered, so that a later success can show which of them were no outage.
        let number = self.failures.fetch_add(1, Ordering::Relaxed) + 1;
        state.count_for_caller(caller, number, rule, pause, now);
        if let Some(rule) = rule {
            state.count_for_all(caller, rule, now);
        }

        let pause = pause?;
        if !state.is_evidence(caller, now) {
            return None;
        }
        let others = state.callers.iter().filter(|(other, _)| **other != caller && state.is_evidence(**other, now));
        others.filter_map(|(_, other)| left(other.paused_until, now)).max().map(|other| other.min(pause))
    }

    /// Like [`Health::failed`], for a failure that says nothing about other callers.
    pub(in crate::server) fn failed_alone(&self, caller: u64, rule: Option<Rule>, pause: Option<Duration>) {
        // Sequence numbers only decide whether a failure is evidence for other callers, so this one needs none.
        self.create().count_for_caller(caller, 0, rule, pause, Instant::now());
    }

    /// Locks the state, unless it is empty.
    fn existing(&self) -> Option<MutexGuard<'_, State>> {
        self.has_state.load(Ordering::Relaxed).then(|| self.state.lock().ignore_poison())
    }

    /// Locks the state in order to add to it.
    fn create(&self) -> MutexGuard<'_, State> {
        let state = self.state.lock().ignore_poison();
        self.has_state.store(true, Ordering::Relaxed);
        state
    }
}

impl State {
    fn availability(&self, caller: u64, now: Instant) -> Availability {
        let own = self.callers.get(&caller).and_then(|record| record.breaker.next_probe);
        match left(self.connections.next_probe, now) {
            Some(left) => Availability::Unreachable(left),
            None if left(self.shared.next_probe.max(own), now).is_some() => Availability::Cooldown,
            None => Availability::Available,
        }
    }

    /// Returns a caller's record, and creates it if needed. That may evict the record of another caller.
    fn record(&mut self, caller: u64, now: Instant) -> &mut Record {
        if self.callers.len() >= MAX_CALLERS && !self.callers.contains_key(&caller) {
            let oldest = self.callers.iter().min_by_key(|(_, record)| record.expires).map(|(caller, _)| *caller);
            if let Some(oldest) = oldest {
                self.callers.remove(&oldest);
            }
        }

        self.callers.entry(caller).or_insert(Record {
            breaker: Breaker::default(),
            tally: Tally::default(),
            streak: None,
            paused_until: None,
            expires: now,
        })
    }

    /// Returns whether a caller's failures are evidence of an upstream problem. They are not if it keeps failing, or is
    /// blocked, while the upstream has served other callers.
    fn is_evidence(&self, caller: u64, now: Instant) -> bool {
        self.callers.get(&caller).is_some_and(|record| {
            let is_blocked = record.breaker.is_open() || left(record.paused_until, now).is_some();
            // `first <= worked_after` means that a request succeeded that was sent after this caller's first failure.
            !record.streak.is_some_and(|(first, last)| first <= self.worked_after && (last > first || is_blocked))
        })
    }

    /// Applies the failure with this sequence number to its caller's own breaker and pause.
    fn count_for_caller(
        &mut self,
        caller: u64,
        number: u64,
        rule: Option<Rule>,
        pause: Option<Duration>,
        now: Instant,
    ) {
        let record = self.record(caller, now);
        record.streak = Some((record.streak.map_or(number, |(first, _)| first), number));
        record.paused_until = record.paused_until.max(pause.map(|pause| now + pause));
        if let Some(rule) = rule
            && record.tally.add(caller, rule, now) > rule.allowed
        {
            // The count starts again for the next cooldown.
            record.tally = Tally::default();
            record.breaker.open(now, rule.cooldown.unwrap_or(INITIAL_PROBE_DELAY));
        }

        let ends = [record.paused_until, record.breaker.next_probe, record.tally.until];
        record.expires = ends.into_iter().flatten().fold(now, Instant::max) + RETENTION;
    }

    /// Counts a failure towards the shared breaker.
    fn count_for_all(&mut self, caller: u64, rule: Rule, now: Instant) {
        // The tally is put back below, unless the breaker opens for a whole cooldown, which resets the count.
        let mut tally = std::mem::take(&mut self.tally);
        tally.add(caller, rule, now);
        tally.counts.retain(|caller, _| self.is_evidence(*caller, now));

        // `worst` is the number of failures of the caller that has the most.
        let total = tally.total();
        let worst = tally.counts.values().copied().max().unwrap_or(0);

        let cooldown = rule.cooldown.unwrap_or(INITIAL_PROBE_DELAY);
        // With `total == worst`, all failures are one caller's, and that alone never opens the shared breaker.
        if total <= rule.allowed || total == worst {
            self.tally = tally;
        } else if worst > 1 && total - worst == 1 {
            // The second caller's single failure may be a coincidence, so open only briefly and let a probe decide.
            if !self.shared.is_open() {
                self.shared.open(now, cooldown.min(INITIAL_PROBE_DELAY));
            }
            self.tally = tally;
        } else {
            self.shared.open(now, cooldown);
        }
    }
}

impl Breaker {
    fn is_open(&self) -> bool {
        self.next_probe.is_some()
    }

    /// Opens the breaker for at least `length`.
    fn open(&mut self, now: Instant, length: Duration) {
        // A cooldown of zero turns the breaker off.
        if !length.is_zero() {
            self.next_probe = self.next_probe.max(Some(now + length));
        }
    }

    /// If the breaker is open, records that a probe was admitted and doubles the delay until the next one.
    fn probe(&mut self, now: Instant) {
        if self.is_open() {
            // The cap keeps the shift from overflowing.
            self.probes = (self.probes + 1).min(16);
            self.next_probe = Some(now + (INITIAL_PROBE_DELAY * (1 << self.probes)).min(MAX_PROBE_DELAY));
        }
    }
}

impl Tally {
    /// Counts a failure, and returns the total.
    fn add(&mut self, caller: u64, rule: Rule, now: Instant) -> u32 {
        if let Some(window) = rule.window
            && left(self.until, now).is_none()
        {
            *self = Self { counts: BTreeMap::new(), until: Some(now + window) };
        }
        let count = self.counts.entry(caller).or_default();
        *count = count.saturating_add(1);
        self.total()
    }

    fn total(&self) -> u32 {
        self.counts.values().copied().fold(0, u32::saturating_add)
    }

    /// Returns whether the failures are counted over a window that still runs. Otherwise a success resets them.
    fn outlasts_success(&self, now: Instant) -> bool {
        left(self.until, now).is_some()
    }
}

/// Returns the time remaining until `until`, or `None` if it has passed.
fn left(until: Option<Instant>, now: Instant) -> Option<Duration> {
    until?.checked_duration_since(now).filter(|left| !left.is_zero())
}

#[cfg(test)]
mod tests;
