//! Python's `Pod`, the native interface of the LiteLLM callback.
//!
//! Invariant: a decision that needs no waiting is made immediately on the calling thread.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyInt, PyTuple};
use quotum::layer::parts::Overruns;
use quotum::ledger::LimitId;
use quotum::pod::environment;
use quotum::pod::terms::{PARALLEL_ADVICE, ParallelLimit, max_parallel_requests};
use serde_json::Value;

use super::answer::{self, Answer, Tokens};
use super::body::{Body, BodyArgument};
use super::book::Book;
use super::declared;
use super::lease::Lease;
use super::member::not_reserved;
use super::message::{End, OWNER_WORKER, Outcome, Payer, Reply, Request, Unreserved, WorkerRequest};
use super::message::{SlotTarget, StoppedStream, Target};
use super::report::Report as RequestReport;
use super::scratch::Worker;
use super::shared::{LEFT, Role, Shared};
use crate::background::{self, Pending};
use crate::denied::denied;
use crate::poison::IgnorePoison;
use crate::process::lock;
use crate::settings::{self, JoinArguments, Settings};
use crate::slot::{AnySlot, HeldSlot};

/// This worker's handle to its pod's limiter.
#[pyclass(name = "Pod", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Pod {
    shared: Arc<Shared>,
    /// The id of the process in which the background task was started, to detect use after a fork.
    started: Mutex<Option<u32>>,
    /// Whether LiteLLM's own `max_parallel_requests` applies to the whole fleet.
    #[pyo3(get)]
    shares_parallel: bool,
}

#[pymethods]
impl Pod {
    #[classattr]
    const MAX_AMOUNT: u64 = quotum::Quota::MAX_AMOUNT;
    #[classattr]
    const MAX_PARALLEL_REQUESTS: u32 = quotum::MAX_PARALLEL_REQUESTS;

    /// Reads settings from the environment. Starts no background work. `repays_overruns` applies to the whole pod while
    /// this worker runs its limiter. Its default is the preset's. `preset` overrides `QUOTUM_PRESET`.
    #[new]
    #[pyo3(signature = (repays_overruns = None, preset = None))]
    fn new(repays_overruns: Option<bool>, preset: Option<String>) -> PyResult<Self> {
        let arguments = JoinArguments { preset, ..JoinArguments::default() };
        let mut settings = Settings::read(&arguments).map_err(PyValueError::new_err)?;
        settings.overruns = Some(match repays_overruns {
            Some(true) => Overruns::Repay,
            Some(false) => Overruns::Prevent,
            None => settings.preset.into(),
        });

        let identity = LimitId::of(&settings.fleet_identity()).bits();
        let shares_parallel =
            quotum::pod::settings::parallel(&environment).map_err(|error| PyValueError::new_err(error.to_string()))?;
        Ok(Self { shared: Shared::new(settings, identity, None), started: Mutex::default(), shares_parallel })
    }

    /// Whether `QUOTUM_DRY_RUN` is set.
    #[getter]
    fn is_dry_run(&self) -> bool {
        self.shared.settings.is_dry_run
    }

    /// Whether the pod has no seeds, and so shares its limits with no other.
    #[getter]
    fn is_alone(&self) -> bool {
        self.shared.settings.is_alone()
    }

    /// The name of the preset.
    #[getter]
    fn preset(&self) -> &'static str {
        self.shared.settings.preset.name()
    }

    /// Chooses a deployment's limit on requests in flight from a JSON list of three values: those of
    /// `model_info.quotum`, `litellm_params` and the router. Returns the fleet-wide limit, and a warning if LiteLLM's
    /// value stays per process.
    fn parallel_limit(&self, values: &str) -> PyResult<(Option<u32>, Option<String>)> {
        let [own, params, default]: [Value; 3] =
            serde_json::from_str(values).map_err(|error| PyValueError::new_err(error.to_string()))?;
        let own = (!own.is_null()).then(|| max_parallel_requests(&own)).transpose();
        let own = own.map_err(|problem| PyValueError::new_err(format!("max_parallel_requests: {problem}")))?;

        match ParallelLimit::choose(own, &params, &default, self.shares_parallel) {
            Ok(ParallelLimit::PerProcess(setting)) => Ok((
                None,
                Some(format!("LiteLLM counts {} separately in each process. {PARALLEL_ADVICE}", setting.field())),
            )),
            Ok(limit) => Ok((limit.enforced(), None)),
            Err((setting, problem)) => Err(PyValueError::new_err(format!("{}: {problem}", setting.field()))),
        }
    }

    /// Returns an awaitable of a slot of one caller, or raises `Denied`. A higher `limit` than the maximum is lowered.
    fn caller_slot<'py>(
        &self,
        py: Python<'py>,
        each: String,
        values: Vec<String>,
        limit: u64,
    ) -> PyResult<Bound<'py, PyAny>> {
        let limit = limit.min(quotum::MAX_PARALLEL_REQUESTS.into()) as u32;
        let shared = self.shared.clone();
        decide(
            py,
            Box::pin(async move {
                let lease = shared.slot(SlotTarget::Caller { each, limit, values }, None).await;
                lease.map(|lease| HeldSlot::from(AnySlot::Pod(lease))).map_err(|reply| not_reserved(*reply))
            }),
        )
    }

    /// Raises `ValueError` unless the deployments in a JSON list are valid together.
    #[staticmethod]
    fn check(deployments: &str) -> PyResult<()> {
        let declared = declared::parse(deployments).map_err(PyValueError::new_err)?;
        let builder = declared.iter().try_fold(quotum::Limiter::builder(), |builder, one| one.add_to(builder));
        let builder = builder.map_err(PyValueError::new_err)?;
        builder.build().map(drop).map_err(|error| PyValueError::new_err(error.to_string()))
    }

    /// Describes how the tokens of each deployment in a JSON list are counted, or gives `None` if that is not inferred.
    #[staticmethod]
    fn inferred_counting(deployments: &str) -> PyResult<Vec<Option<String>>> {
        let declared = declared::parse(deployments).map_err(PyValueError::new_err)?;
        let described = declared.iter().map(|one| Ok(one.inferred(&one.read_terms()?)?.map(|it| it.to_string())));
        described.collect::<Result<_, String>>().map_err(PyValueError::new_err)
    }

    /// Raises `ValueError` unless each deployment in a JSON list has a valid `model_info.quotum`. It needs no limit.
    #[staticmethod]
    fn check_terms(deployments: &str) -> PyResult<()> {
        let declared = declared::parse(deployments).map_err(PyValueError::new_err)?;
        declared.iter().try_for_each(|one| one.read_terms().map(drop)).map_err(PyValueError::new_err)
    }

    /// Replaces the status's hints with those in a JSON list.
    fn set_hints(&self, hints: &str) -> PyResult<()> {
        let hints = serde_json::from_str(hints).map_err(|error| PyValueError::new_err(error.to_string()))?;
        *self.shared.hints.lock().ignore_poison() = hints;
        Ok(())
    }

    /// Sets the deployments and their limits, given as a JSON list. The first call also starts the pod's limiter, or
    /// connects to the worker that already runs it.
    fn declare(&self, deployments: &str) -> PyResult<()> {
        let declared = declared::parse(deployments).map_err(PyValueError::new_err)?;
        let shared = &self.shared;
        *shared.declared.lock().ignore_poison() = declared.clone();

        let validate = || {
            let book = settings::builder().and_then(|builder| Book::new(builder, &declared, Arc::new(())));
            book.map(drop).map_err(PyValueError::new_err)
        };

        let mut started = lock(&self.started);
        let pid = std::process::id();
        match *started {
            Some(of) if of == pid => match shared.role() {
                Role::Owner(book) => return book.declare(&declared, OWNER_WORKER).map_err(PyValueError::new_err),
                Role::Guest(link) => {
                    // Validate here, because the reply from the worker that runs the limiter is not awaited.
                    validate()?;
                    link.send(WorkerRequest::Declare(declared));
                }
                // The background task sends the stored deployments when it connects.
                Role::Disconnected(_) => {}
            },
            Some(of) => {
                return Err(PyRuntimeError::new_err(format!(
                    "this Pod was started in process {of} and cannot be used after a fork. Create it in each worker"
                )));
            }
            None => {
                validate()?;
                // Loading a vocabulary is too slow for the request path. It happens with the GIL held, because a process
                // that was forked meanwhile would wait for it forever.
                for one in &declared {
                    one.tokenizer.load();
                }
                shared.start(Worker::default())?;
                *started = Some(pid);
            }
        }
        Ok(())
    }

    /// Reserves at the first of these deployments that has capacity. Returns an awaitable of `(id, deployment, until)`,
    /// or raises `Denied`. A request that is not sent by `until` (Unix time) must be reserved again. If the deployment
    /// limits requests in flight, the tuple has the request's slot as a fourth item.
    ///
    /// `priority` is the caller's class, and `caller` identifies it within that class. With `waits`, the request queues
    /// for refunds from in-flight requests if no deployment has capacity. Meanwhile it does not hold `paid`, a result
    /// of `pay`, and after a rejection that reservation may be empty. With `is_probe`, an empty list replaces `Denied`.
    /// A request that queues again passes the seconds that it has `waited` here, and `waited_for_caller` in `pay`.
    /// `payments` are all the results of `pay` that the request holds.
    #[pyo3(signature = (
        levels, api, body, priority = None, caller = None, waits = false, paid = None, is_probe = false, waited = 0.0,
        waited_for_caller = 0.0, payments = Vec::new()
    ))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn reserve<'py>(
        &self,
        py: Python<'py>,
        levels: Vec<Vec<String>>,
        api: &str,
        body: BodyArgument,
        priority: Option<String>,
        caller: Option<String>,
        waits: bool,
        paid: Option<u64>,
        is_probe: bool,
        waited: f64,
        waited_for_caller: f64,
        payments: Vec<u64>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let waited = Duration::try_from_secs_f64(waited).unwrap_or_default();
        let waited_for_caller = Duration::try_from_secs_f64(waited_for_caller).unwrap_or_default();
        self.submit(py, levels, api, body, move |request| {
            let request = Request { waits, waited, waited_for_caller, ..request };
            WorkerRequest::Reserve(Request {
                class: priority.clone(),
                caller: caller.clone(),
                paid,
                payments: payments.clone(),
                is_probe,
                ..request
            })
        })
    }

    /// Reserves against all of the per-caller limits in `payers` (a JSON list), or none. Returns an awaitable of the
    /// reservation id, or raises `Denied`. `deployments` are those that may serve the request.
    /// `undeclared_waits` is a JSON object with the waits of those that have no limits, and `undeclared` one with
    /// their models and all their settings. The rest is as in `reserve`.
    #[pyo3(signature = (
        payers, api, body, deployments = None, undeclared_waits = "{}", waits = false, is_probe = false, waited = 0.0,
        undeclared = "{}"
    ))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn pay<'py>(
        &self,
        py: Python<'py>,
        payers: &str,
        api: &str,
        body: BodyArgument,
        deployments: Option<Vec<String>>,
        undeclared_waits: &str,
        waits: bool,
        is_probe: bool,
        waited: f64,
        undeclared: &str,
    ) -> PyResult<Bound<'py, PyAny>> {
        let payers: Vec<Payer> =
            serde_json::from_str(payers).map_err(|error| PyValueError::new_err(error.to_string()))?;
        let undeclared_waits =
            serde_json::from_str(undeclared_waits).map_err(|error| PyValueError::new_err(error.to_string()))?;
        let undeclared = serde_json::from_str(undeclared).map_err(|error| PyValueError::new_err(error.to_string()))?;
        let waited = Duration::try_from_secs_f64(waited).unwrap_or_default();

        let shared = self.shared.clone();
        let api = api.to_owned();
        let body = Body::from(body);
        let levels = Vec::from_iter(deployments);
        let decision = async move {
            // A caller's limit reserves the prompt's upper bound, so it always needs the count.
            let counted = body.measure(api, shared.tokenizers(&levels)).await.map_err(PyRuntimeError::new_err)?;
            let request = Request { levels, undeclared_waits, undeclared, waits, is_probe, waited, ..counted };
            reply_value(&shared, shared.request(WorkerRequest::Pay { request, payers }).await)
        };
        decide(py, Box::pin(decision))
    }

    /// Returns an awaitable of the deployments that have capacity. Raises `Denied` if there are none, unless `waits` is
    /// set.
    #[pyo3(signature = (levels, api, body, priority = None, caller = None, waits = false))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
    fn room<'py>(
        &self,
        py: Python<'py>,
        levels: Vec<Vec<String>>,
        api: &str,
        body: BodyArgument,
        priority: Option<String>,
        caller: Option<String>,
        waits: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.submit(py, levels, api, body, move |request| {
            WorkerRequest::Room(Request { class: priority.clone(), caller: caller.clone(), waits, ..request })
        })
    }

    /// Like `reserve`, for a synchronous call.
    fn reserve_blocking(
        &self,
        py: Python<'_>,
        levels: Vec<Vec<String>>,
        api: &str,
        body: BodyArgument,
        waits: bool,
    ) -> PyResult<ReplyValue> {
        let ask = move |request| WorkerRequest::Reserve(Request { waits, ..request });
        background::wait(py, self.decision(levels, api, body, ask))?
    }

    /// Like `room`, for a synchronous call.
    fn room_blocking(
        &self,
        py: Python<'_>,
        names: Vec<String>,
        api: &str,
        body: BodyArgument,
        waits: bool,
    ) -> PyResult<ReplyValue> {
        let ask = move |request| WorkerRequest::Room(Request { waits, ..request });
        background::wait(py, self.decision(vec![names], api, body, ask))?
    }

    /// Returns what the fleet has left in each unit, for each deployment and then for each payer. Without an owner, it
    /// returns nothing.
    fn remaining<'py>(&self, py: Python<'py>, deployments: Vec<String>, payers: &str) -> PyResult<Bound<'py, PyAny>> {
        let payers: Vec<Payer> =
            serde_json::from_str(payers).map_err(|error| PyValueError::new_err(error.to_string()))?;
        let of_deployments = deployments.into_iter().map(|id| Ok(Target::Deployment(id, None)));
        let targets: Result<_, String> = of_deployments.chain(payers.into_iter().map(Payer::target)).collect();
        decide(py, self.remaining_of(targets.map_err(PyValueError::new_err)?))
    }

    /// Charges prompt, cached, completion and total tokens that had no reservation. `payers` is a JSON list.
    fn charge(&self, deployment: Option<String>, payers: &str, tokens: [u64; 4]) -> PyResult<()> {
        let payers = serde_json::from_str(payers).map_err(|error| PyValueError::new_err(error.to_string()))?;
        let usage = Unreserved { deployment, payers, tokens };

        match self.shared.role() {
            Role::Owner(book) => book.charge(&usage),
            Role::Guest(link) => link.send(WorkerRequest::Charge(usage)),
            Role::Disconnected(why) => tracing::warn!("{} tokens were not charged: {why}", tokens[3]),
        }
        Ok(())
    }

    /// Records an event of a request, given as JSON, in the pod's metrics.
    fn report(&self, report: &str) -> PyResult<()> {
        let report: RequestReport =
            serde_json::from_str(report).map_err(|error| PyValueError::new_err(error.to_string()))?;

        match self.shared.role() {
            Role::Owner(_) => report.record(&self.shared.telemetry),
            Role::Guest(link) => link.send(WorkerRequest::Report(report)),
            Role::Disconnected(_) => {}
        }
        Ok(())
    }

    /// Settles a reservation with the actual usage.
    #[pyo3(signature = (id, prompt, completion, total, cached = 0))]
    fn used(&self, id: u64, prompt: u64, completion: u64, total: u64, cached: u64) {
        self.settle(id, Outcome::Used { prompt, cached, completion, total });
    }

    /// Returns the prompt, cached, completion and total tokens in usage objects of any provider, as they are written.
    #[staticmethod]
    fn usage(reports: Vec<Bound<'_, PyAny>>) -> PyResult<Option<Tokens>> {
        Ok(answer::tally_of(&reports)?.usage().filter(|usage| usage.total > 0).map(answer::tokens))
    }

    /// Settles a reservation with all that an answer has reported.
    fn answered(&self, id: u64, answer: &Answer) {
        self.settle(id, answer.outcome());
    }

    /// Settles a reservation with some counts of an answer.
    fn incomplete(&self, id: u64, prompt: Option<u64>, cached: u64, output: Option<u64>, text_bytes: u64) {
        self.settle(id, Outcome::Incomplete { prompt, cached, output, text_bytes });
    }

    /// Settles a caller's reservation for a stream that has ended early. `prompt` must be a report, never a guess.
    fn stopped(&self, id: u64, text_bytes: u64, prompt: Option<u64>) {
        let stream = StoppedStream { text_bytes, prompt };
        match self.shared.role() {
            Role::Owner(book) => book.settle_stopped(id, stream),
            Role::Guest(link) => link.send(WorkerRequest::SettleStopped { id, stream }),
            Role::Disconnected(_) => {}
        }
    }

    /// Settles a reservation without usage. `how` is `unreported`, `rejected`, `failed`, `unsent` or `abandoned`.
    fn ended(&self, id: u64, how: &str) -> PyResult<()> {
        let outcome = match how {
            "unreported" => Outcome::Unreported,
            "rejected" => Outcome::Rejected,
            "failed" => Outcome::Failed,
            "unsent" => Outcome::Unsent,
            "abandoned" => Outcome::Abandoned,
            _ => return Err(PyValueError::new_err(format!("unknown outcome {how:?}"))),
        };
        self.settle(id, outcome);
        Ok(())
    }

    /// Reports a response's rate limit headers. Call it before settling. `refusal` is the error text if the provider
    /// rate-limited the request.
    #[pyo3(signature = (id, headers, refusal = None))]
    fn told(&self, id: u64, headers: BTreeMap<String, String>, refusal: Option<String>) {
        match self.shared.role() {
            Role::Owner(book) => book.learn_from_headers(id, &headers, refusal.as_deref()),
            Role::Guest(link) => link.send(WorkerRequest::Told { id, headers, refusal, status: None }),
            Role::Disconnected(_) => {}
        }
    }

    /// Moves the reservations of a request that is being sent to the current windows. `id` is one that has missed the
    /// deadline that `reserve` returned, or 0. `paid` are those from `pay`.
    #[pyo3(signature = (id, paid = Vec::new()))]
    fn late(&self, id: u64, paid: Vec<u64>) {
        self.shared.move_late(id, paid);
    }

    /// Returns the pod's status as JSON. Works in any worker.
    fn status(&self, py: Python<'_>) -> PyResult<String> {
        self.text(py, WorkerRequest::Status)
    }

    /// Returns the pod's metrics as OpenMetrics text. Works in any worker.
    fn metrics(&self, py: Python<'_>) -> PyResult<String> {
        self.text(py, WorkerRequest::Metrics)
    }

    /// Leaves the pod. If this worker runs the pod's limiter, it transfers unused quota to the other pods.
    #[pyo3(signature = (timeout = 5.0))]
    fn leave(&self, py: Python<'_>, timeout: f64) -> PyResult<()> {
        if *lock(&self.started) == Some(std::process::id()) {
            background::wait(py, self.shared.leave(Duration::try_from_secs_f64(timeout).unwrap_or_default()))?;
            self.shared.set_disconnected(LEFT);
        }
        Ok(())
    }

    /// This worker's role: `owner` (runs the pod's limiter), `guest` (connected to the owner) or `standing` (not
    /// connected).
    #[getter]
    fn seat(&self) -> &'static str {
        match self.shared.role() {
            Role::Owner(_) => "owner",
            Role::Guest(_) => "guest",
            Role::Disconnected(_) => "standing",
        }
    }
}

impl Pod {
    fn submit<'py>(
        &self,
        py: Python<'py>,
        levels: Vec<Vec<String>>,
        api: &str,
        body: BodyArgument,
        ask: impl Fn(Request) -> WorkerRequest + Send + Sync + 'static,
    ) -> PyResult<Bound<'py, PyAny>> {
        decide(py, self.decision(levels, api, body, ask))
    }

    /// Returns a future that measures the body and sends the request that `ask` builds to the owner.
    fn decision(
        &self,
        levels: Vec<Vec<String>>,
        api: &str,
        body: BodyArgument,
        ask: impl Fn(Request) -> WorkerRequest + Send + Sync + 'static,
    ) -> Pending<ReplyValue> {
        let shared = self.shared.clone();
        let api = api.to_owned();
        let body = Body::from(body);

        Box::pin(async move {
            let tokenizers = shared.tokenizers(&levels);
            if body.may_skip_count(&tokenizers) {
                let sizes = body.measure(api.clone(), Vec::new()).await.map_err(PyRuntimeError::new_err)?;
                match shared.request(ask(Request { levels: levels.clone(), is_uncounted: true, ..sizes })).await {
                    Reply::NeedsCount => {}
                    reply => return reply_value(&shared, reply),
                }
            }

            let counted = body.measure(api, tokenizers).await.map_err(PyRuntimeError::new_err)?;
            reply_value(&shared, shared.request(ask(Request { levels, ..counted })).await)
        })
    }

    fn remaining_of(&self, targets: Vec<Target>) -> Pending<Vec<BTreeMap<String, u64>>> {
        let shared = self.shared.clone();
        Box::pin(async move {
            // A response must not wait for a new worker to take over the limiter.
            if !matches!(shared.role(), Role::Disconnected(_))
                && let Reply::Remaining(all) = shared.request(WorkerRequest::Remaining(targets)).await
            {
                return Ok(all);
            }
            Ok(Vec::new())
        })
    }

    fn settle(&self, id: u64, outcome: Outcome) {
        settle(&self.shared, id, outcome);
    }

    fn text(&self, py: Python<'_>, ask: WorkerRequest) -> PyResult<String> {
        let shared = self.shared.clone();
        match background::wait(py, async move { shared.request(ask).await })? {
            Reply::Text(text) => Ok(text),
            Reply::Refused(refusal) => Err(PyRuntimeError::new_err(refusal.message)),
            other => Err(PyRuntimeError::new_err(format!(
                "unexpected reply from the worker that runs this pod's limiter: {other:?}"
            ))),
        }
    }
}

/// Returns an asyncio future for a decision, which is already complete unless the decision has to wait.
fn decide<T>(py: Python<'_>, mut pending: Pending<T>) -> PyResult<Bound<'_, PyAny>>
where
    T: for<'a> IntoPyObject<'a> + Send + 'static,
{
    let runtime = background::runtime()?;
    let _entered = runtime.enter();
    match pending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => background::ready(py, value),
        Poll::Pending => background::awaitable(py, pending),
    }
}

fn settle(shared: &Shared, id: u64, outcome: Outcome) {
    match shared.role() {
        Role::Owner(book) => book.settle(id, End::Outcome(outcome)),
        Role::Guest(link) => link.send(WorkerRequest::Settle { id, end: End::Outcome(outcome) }),
        // The worker that ran the limiter is gone, so the reservation stays charged.
        Role::Disconnected(_) => {}
    }
}

/// A successful reply, converted for Python.
#[derive(IntoPyObject)]
enum ReplyValue {
    Granted(Granted),
    Paid(Paid),
    Room(Vec<String>),
}

/// A reservation in transit to Python as `(id, deployment, until)`. It is refunded if it is dropped before the
/// conversion, which happens when the awaiting task was cancelled.
struct Granted {
    shared: Arc<Shared>,
    /// The reservation to refund on drop. Zero if there is none, or if Python has received it and will settle it.
    id: u64,
    deployment: String,
    until: f64,
    slot: Option<Lease>,
}

impl Drop for Granted {
    fn drop(&mut self) {
        if self.id != 0 {
            settle(&self.shared, self.id, Outcome::Unsent);
        }
    }
}

impl<'py> IntoPyObject<'py> for Granted {
    type Target = PyTuple;
    type Output = Bound<'py, PyTuple>;
    type Error = PyErr;

    fn into_pyobject(mut self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let deployment = self.deployment.as_str();
        let object = match self.slot.take() {
            Some(lease) => (self.id, deployment, self.until, HeldSlot::from(AnySlot::Pod(lease))).into_pyobject(py)?,
            None => (self.id, deployment, self.until).into_pyobject(py)?,
        };
        self.id = 0;
        Ok(object)
    }
}

/// A per-caller reservation that has not been handed to Python yet. Dropping it refunds it.
struct Paid(Granted);

impl<'py> IntoPyObject<'py> for Paid {
    type Target = PyInt;
    type Output = Bound<'py, PyInt>;
    type Error = PyErr;

    fn into_pyobject(mut self, py: Python<'py>) -> PyResult<Bound<'py, PyInt>> {
        let object = self.0.id.into_pyobject(py)?;
        self.0.id = 0;
        Ok(object)
    }
}

fn reply_value(shared: &Arc<Shared>, reply: Reply) -> PyResult<ReplyValue> {
    match reply {
        Reply::Granted { id, deployment, until, slot } => {
            let slot = slot.map(|id| Lease::new(shared, id, SlotTarget::Deployment(deployment.clone())));
            Ok(ReplyValue::Granted(Granted { shared: shared.clone(), id, deployment, until, slot }))
        }
        Reply::Paid { id } => {
            let granted =
                Granted { shared: shared.clone(), id, deployment: String::new(), until: f64::MAX, slot: None };
            Ok(ReplyValue::Paid(Paid(granted)))
        }
        Reply::Room(room) => Ok(ReplyValue::Room(room)),
        Reply::Refused(refusal) => Err(denied(refusal)),
        Reply::Wrong(why) => Err(PyRuntimeError::new_err(why)),
        other => Err(PyRuntimeError::new_err(format!(
            "unexpected reply from the worker that runs this pod's limiter: {other:?}"
        ))),
    }
}
