//! The progress of one request, from which its metrics and its usage records are made.
//!
//! Invariants: every request is counted once, when its last owner drops the trace. The attempts of a request do not
//! overlap: each is settled before the next one begins.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, SystemTime};

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use tokio::time::Instant;

use super::pending::Pending;
use super::record::{self, AttemptFields, Record, RequestFields, shortened};
use super::writer::Writer;
use crate::Limiter;
use crate::config::Deployment;
use crate::config::model::callers::MODEL_GROUP;
use crate::config::model::issuers::TEAM;
use crate::layer::parts::{AttemptObserver, Background, Outcome, Owner, Settlement, refusal};
use crate::layer::{Call, Dialect};
use crate::poison::IgnorePoison;
use crate::server::auth::identity::Identity;
use crate::server::upstream::poll::Poller;
use crate::telemetry::{CLIENT_LEFT, Series, Telemetry};

/// The state that the traces of a pod share.
#[derive(Debug)]
pub(in crate::server) struct Recorder {
    /// The random part of the replica id, which makes request ids unique across pods and restarts.
    prefix: String,
    requests: AtomicU64,
    telemetry: Arc<Telemetry>,
    /// Set at startup if usage records are enabled.
    pub(in crate::server) writer: OnceLock<Arc<Writer>>,
    pub(in crate::server) pending: Arc<Pending>,
}

/// One request. The HTTP layer, the request's extensions and the charge of its current attempt own it.
#[derive(Debug)]
pub(in crate::server) struct Trace {
    recorder: Arc<Recorder>,
    number: u64,
    arrived: Instant,
    /// Never contended, because a request does one thing at a time.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    team: Option<Arc<Series>>,
    /// A deployment of the requested model. Its name for the model is the label, because clients choose theirs freely.
    requested: Option<Arc<Deployment>>,
    /// The deployment of the latest attempt.
    served: Option<Served>,
    /// The series of a response that did not come from that attempt.
    unserved: Option<Arc<Series>>,
    /// `None` until the response starts.
    status: Option<u16>,
    /// `None` unless usage records are enabled.
    draft: Option<Box<Draft>>,
    /// Set if the latest attempt asks for a background response.
    poller: Option<Arc<Poller>>,
}

/// A deployment that an attempt was sent to, and the series that the attempt counts in.
#[derive(Debug)]
struct Served {
    deployment: Arc<Deployment>,
    series: Arc<Series>,
}

/// The fields of the next record.
#[derive(Debug, Default)]
struct Draft {
    /// Its id is empty until the caller or the call is known.
    request: Arc<RequestFields>,
    attempts: u32,
    attempt: AttemptFields,
}

impl Recorder {
    pub(in crate::server) fn new(limiter: &Limiter, telemetry: Arc<Telemetry>) -> Arc<Self> {
        let replica = limiter.with_ledger(|ledger, now| ledger.status_without_limits(now)).replica;
        let prefix = format!("{:016x}-", replica.bits() as u64);

        Arc::new(Self {
            prefix,
            requests: AtomicU64::new(0),
            telemetry,
            writer: OnceLock::new(),
            pending: Pending::new(),
        })
    }

    pub(super) fn next_number(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the id of the request with this number.
    pub(super) fn id(&self, number: u64) -> String {
        [&self.prefix, itoa::Buffer::new().format(number)].concat()
    }
}

impl Trace {
    pub(super) fn new(recorder: &Arc<Recorder>) -> Arc<Self> {
        recorder.telemetry.requests().in_flight.inc();
        let state = State { draft: recorder.writer.get().map(|_| Box::default()), ..State::default() };

        Arc::new(Self {
            recorder: Arc::clone(recorder),
            number: recorder.next_number(),
            arrived: Instant::now(),
            state: Mutex::new(state),
        })
    }

    /// Returns the trace of a request to the proxy's router.
    pub(in crate::server) fn of(request: &Parts) -> Option<&Arc<Self>> {
        request.extensions.get()
    }

    pub(super) fn id(&self) -> String {
        self.recorder.id(self.number)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }

    fn series(&self, state: &State, deployment: &str) -> Arc<Series> {
        let model = state.requested.as_ref().map_or("", |requested| &requested.model);
        self.recorder.telemetry.requests().route(model, deployment)
    }

    /// Sets the authenticated caller.
    pub(in crate::server) fn set_caller(&self, identity: &Identity, request: &Parts) {
        let headers = &request.headers;
        let team = identity.label(TEAM, headers).filter(|team| !team.is_empty());

        let mut state = self.state();
        state.team = team.map(|team| self.recorder.telemetry.requests().team(&shortened(team)));
        if let Some(draft) = &mut state.draft {
            self.fields(draft, request).caller = record::caller(identity, headers);
        }
    }

    /// Returns the fields of the request's records, with those filled in that its head gives.
    fn fields<'a>(&self, draft: &'a mut Draft, request: &Parts) -> &'a mut RequestFields {
        let fields = Arc::make_mut(&mut draft.request);
        if fields.id.is_empty() {
            fields.id = self.id();
            fields.trace_id = record::trace_id(&request.headers);
            fields.path = shortened(request.uri.path().as_bytes()).into();
        }
        fields
    }

    /// Sets the requested model, which may not exist, and its group.
    pub(in crate::server) fn set_model(&self, model: &str, group: Option<&str>) {
        if let Some(draft) = &mut self.state().draft {
            let fields = Arc::make_mut(&mut draft.request);
            fields.model = shortened(model.as_bytes()).into();
            fields.caller.extend(group.map(|group| (MODEL_GROUP.into(), group.into())));
        }
    }

    /// Adds limits in `observe` mode that would have rejected the request, each with its owner and its name.
    pub(in crate::server) fn add_would_refuse(&self, limits: impl FnOnce() -> Vec<(Owner, String)>) {
        let Some(draft) = &mut self.state().draft else { return };

        for (owner, limit) in limits() {
            let text = match owner {
                Owner::Caller(caller) => format!("each {}: {limit}", caller.each),
                Owner::Deployment(id) => format!("deployment {id}: {limit}"),
            };
            if !draft.request.would_refuse.contains(&text) {
                Arc::make_mut(&mut draft.request).would_refuse.push(text);
            }
        }
    }

    /// Sets the parsed request, and one of the deployments of its model.
    pub(in crate::server) fn set_call(
        &self,
        request: &Parts,
        dialect: &dyn Dialect,
        call: &Call,
        requested: &Arc<Deployment>,
    ) {
        let mut state = self.state();
        state.requested = Some(Arc::clone(requested));

        if let Some(draft) = &mut state.draft {
            // Parsing the body again is the slow part, and most requests do not need it.
            let may_stream = || memchr::memmem::find(&call.body, b"\"stream\"").is_some();
            let fields = self.fields(draft, request);
            fields.max_tokens = call.cap.filter(|cap| *cap > 0);
            fields.prompt_bytes = Some(call.prompt);
            fields.is_stream = dialect.always_streams() || call.hide_usage || (may_stream() && call.streams());
        }
    }

    /// Starts an attempt that is about to be sent. `wait` is how long the request has been queued so far.
    pub(in crate::server) fn begin_attempt(&self, to: &Arc<Deployment>, fallback: Option<&str>, wait: Duration) {
        let mut state = self.state();
        state.served = Some(Served { deployment: Arc::clone(to), series: self.series(&state, &to.id) });

        if let Some(draft) = &mut state.draft {
            draft.attempts += 1;
            draft.attempt = AttemptFields {
                number: draft.attempts,
                deployment: Some(to.id.clone()),
                fallback: fallback.map(|model| shortened(model.as_bytes()).into()),
                wait,
                sent: Some(self.arrived.elapsed()),
                ..AttemptFields::default()
            };
        }
    }

    pub(in crate::server) fn set_poller(&self, poller: Poller) {
        self.state().poller = Some(Arc::new(poller));
    }

    /// Sets the status of the current attempt, with the upstream's headers if it responded.
    pub(in crate::server) fn set_upstream_status(&self, status: StatusCode, headers: Option<&HeaderMap>) {
        if let Some(draft) = &mut self.state().draft {
            draft.attempt.status = status.as_u16();
            draft.attempt.first_byte = headers.map(|_| self.arrived.elapsed());
            draft.attempt.upstream_request_id = headers.and_then(record::upstream_request_id);
        }
    }

    /// Sets the response that the client gets, and writes a record for a limit's rejection or a known caller's
    /// `failure`.
    pub(super) fn set_response(&self, status: StatusCode, headers: &HeaderMap, failure: Option<Outcome>) {
        let text = |name| headers.get(name).map(HeaderValue::as_bytes).and_then(|bytes| str::from_utf8(bytes).ok());
        let deployment = text(refusal::DEPLOYMENT);
        // An upstream's rejection is marked `upstream`, even if that upstream is another quotum.
        let is_refused = text(refusal::REFUSED_BY) == Some("quotum");

        let mut state = self.state();
        state.status = Some(status.as_u16());

        // A response that did not come from the latest attempt must not count in that attempt's series.
        if is_refused || state.served.as_ref().is_none_or(|served| deployment != Some(&served.deployment.id)) {
            state.unserved = Some(self.series(&state, deployment.unwrap_or_default()));
        }

        let has_call = state.requested.is_some();
        let Some(draft) = state.draft.as_mut() else { return };
        let outcome = if let Some(failure) = failure
            && !draft.request.caller.is_empty()
        {
            failure
        } else if is_refused && has_call {
            Outcome::Refused
        } else {
            return;
        };

        draft.attempt = AttemptFields {
            deployment: deployment.map(str::to_owned),
            status: status.as_u16(),
            refused_by: text(refusal::LIMIT).map(str::to_owned),
            wait: Duration::from_millis(text(refusal::WAIT_MS).and_then(|ms| ms.parse().ok()).unwrap_or(0)),
            ..AttemptFields::default()
        };
        let write = self.record(draft);
        write(Settlement { outcome, ..Settlement::default() });
    }

    /// Returns the function that writes the record of the latest attempt.
    fn record(&self, draft: &mut Draft) -> impl FnOnce(Settlement) + use<> {
        let target = self.recorder.writer.get().cloned().map(|writer| (writer, Arc::clone(&draft.request)));
        let attempt = std::mem::take(&mut draft.attempt);
        let duration = self.arrived.elapsed();

        move |settlement| {
            if let Some((writer, request)) = target {
                writer.send(Record { request, attempt, settlement, time: SystemTime::now(), duration });
            }
        }
    }

    /// Ends the latest attempt. Returns the function that adds its settlement to the metrics and the records.
    fn end_attempt(&self, is_abandoned: bool) -> impl FnOnce(Settlement) + use<> {
        let mut state = self.state();
        if is_abandoned {
            state.status = Some(CLIENT_LEFT);
            if let Some(draft) = &mut state.draft {
                draft.attempt.status = CLIENT_LEFT;
            }
        }

        let route = state.served.as_ref().map(|served| Arc::clone(&served.series));
        let team = state.team.clone();
        let write = state.draft.as_mut().map(|draft| self.record(draft));

        move |settlement: Settlement| {
            for series in route.iter().chain(&team) {
                series.add_tokens(settlement.tokens);
            }
            if let Some((team, cost)) = team.zip(settlement.cost) {
                team.add_cost(cost.total);
            }
            if let Some(write) = write {
                write(settlement);
            }
        }
    }
}

impl State {
    /// Returns the series that the latest attempt counts in.
    fn attempt_series(&self) -> impl Iterator<Item = &Arc<Series>> {
        self.served.iter().map(|served| &served.series).chain(&self.team)
    }
}

impl AttemptObserver for Trace {
    fn first_token(&self) {
        let time = self.arrived.elapsed();
        let mut state = self.state();

        for series in state.attempt_series() {
            series.observe_first_token(time);
        }

        if let Some(draft) = &mut state.draft {
            draft.attempt.first_token = Some(time);
        }
    }

    fn settled(&self, settlement: Settlement) {
        let report = self.end_attempt(settlement.is_abandoned);
        report(settlement);
    }

    fn deferred(&self, background: Background) {
        let report = self.end_attempt(background.settlement().is_abandoned);
        let poller = self.state().poller.take();
        self.recorder.pending.insert(background, poller, report);
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let state = self.state();
        let served = state.served.as_ref().map(|served| &served.series);
        let route = state.unserved.as_ref().or(served).cloned().unwrap_or_else(|| self.series(&state, ""));

        // Rejections take no time, and would hide how slow the other requests are.
        let duration = (served.is_some() && state.unserved.is_none()).then(|| self.arrived.elapsed());
        for series in [&route].into_iter().chain(&state.team) {
            if let Some(duration) = duration {
                series.observe_duration(duration);
            }
            series.count(state.status.unwrap_or(CLIENT_LEFT));
        }

        self.recorder.telemetry.requests().in_flight.dec();
    }
}
