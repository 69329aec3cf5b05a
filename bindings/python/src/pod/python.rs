//! The pod as LiteLLM's callback sees it.
//!
//! Knows how Python's requests and outcomes are written. Must not know LiteLLM. The invariant
//! it keeps: a decision that needs no waiting is made in the caller's thread, at once.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyInt, PyTuple};
use quotum::layer::parts::Prompts;
use quotum::layer::{
    AnthropicMessages, Dialect, OpenAiChat, OpenAiCompletions, OpenAiEmbeddings, OpenAiResponses, ReadUsage, Report,
    Tokenizer,
};

use super::book::Book;
use super::message::{self, Ask, Outcome, Payer, Reply, Request};
use super::{LEFT, Seat, Shared, fleet_identity};
use crate::background;
use crate::denied::denied;
use crate::process::lock;
use crate::settings::{self, Passed, Settings};

/// This process's part in its pod.
#[pyclass(name = "Pod", module = "quotum", frozen)]
#[derive(Debug)]
pub(crate) struct Pod {
    shared: Arc<Shared>,
    /// The process that started it.
    started: Mutex<Option<u32>>,
}

#[pymethods]
impl Pod {
    /// Reads the environment; nothing starts.
    #[new]
    fn new() -> PyResult<Self> {
        let settings = Settings::read(&Passed::default()).map_err(PyValueError::new_err)?;
        let identity = fleet_identity(&settings.config);
        Ok(Self { shared: Shared::new(settings, &identity, None), started: Mutex::default() })
    }

    /// Says which deployments there are: a JSON list. The first time, takes a seat.
    fn declare(&self, deployments: &str) -> PyResult<()> {
        let declared = message::declared(deployments).map_err(PyValueError::new_err)?;
        let shared = &self.shared;
        *shared.declared.lock().unwrap_or_else(PoisonError::into_inner) = declared.clone();
        let validate = || {
            let book = settings::builder().and_then(|builder| Book::new(builder, &declared, Arc::new(())));
            book.map(drop).map_err(PyValueError::new_err)
        };
        let mut started = lock(&self.started);
        let pid = std::process::id();
        match *started {
            Some(of) if of == pid => match shared.seat() {
                Seat::Owner(book) => return book.declare(&declared).map_err(PyValueError::new_err),
                Seat::Guest(link) => {
                    // Nobody waits for the owner's answer.
                    validate()?;
                    link.tell(Ask::Declare(declared));
                }
                // It will be declared with all of them once there is an owner.
                Seat::Standing(_) => {}
            },
            Some(of) => {
                return Err(PyRuntimeError::new_err(format!("this pod was started in process {of}, before a fork")));
            }
            None => {
                validate()?;
                let runtime = background::runtime()?;
                // Reading a table takes longer than a request should wait.
                shared
                    .tokenizers()
                    .into_iter()
                    .for_each(|tokenizer| drop(runtime.spawn_blocking(move || tokenizer.load())));
                shared.start(None)?;
                *started = Some(pid);
            }
        }
        Ok(())
    }

    /// Reserves at the first of these deployments with room: `(id, deployment, until)`,
    /// awaited; a request that leaves after `until` (Unix time) has to be reserved again.
    /// `priority`: the class of who asks, among those that share a limit; `caller`: who it is in that class. `waits`: whether it
    /// waits for answers to end if none has room. Raises Denied.
    #[pyo3(signature = (levels, api, body, priority = None, caller = None, waits = false))]
    #[expect(clippy::too_many_arguments, reason = "Python's")]
    fn reserve<'py>(
        &self,
        py: Python<'py>,
        levels: Vec<Vec<String>>,
        api: &str,
        body: &str,
        priority: Option<String>,
        caller: Option<String>,
        waits: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.asked(py, levels, api, body, move |request| {
            Ask::Reserve(Request { class: priority, caller, waits, ..request })
        })
    }

    /// Reserves in the limits of who asks, a JSON list, or in none of them: the number of the reservation, awaited.
    /// `deployments` are those that may serve the request. Raises Denied.
    #[pyo3(signature = (payers, api, body, deployments = None))]
    fn pay<'py>(
        &self,
        py: Python<'py>,
        payers: &str,
        api: &str,
        body: &str,
        deployments: Option<Vec<String>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let payers: Vec<Payer> =
            serde_json::from_str(payers).map_err(|error| PyValueError::new_err(error.to_string()))?;
        self.asked(py, Vec::from_iter(deployments), api, body, move |request| Ask::Pay { request, payers })
    }

    /// Returns which of these deployments have room, awaited. Raises Denied if none has, unless the request `waits`.
    #[pyo3(signature = (levels, api, body, priority = None, caller = None, waits = false))]
    #[expect(clippy::too_many_arguments, reason = "Python's")]
    fn room<'py>(
        &self,
        py: Python<'py>,
        levels: Vec<Vec<String>>,
        api: &str,
        body: &str,
        priority: Option<String>,
        caller: Option<String>,
        waits: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.asked(py, levels, api, body, move |request| {
            Ask::Room(Request { class: priority, caller, waits, ..request })
        })
    }

    /// Settles a reservation with what was used.
    #[pyo3(signature = (id, prompt, completion, total, cached = 0))]
    fn used(&self, id: u64, prompt: u64, completion: u64, total: u64, cached: u64) {
        self.settle(id, Outcome::Used { prompt, cached, completion, total });
    }

    /// Settles a reservation with the `usage` of an answer, in the form of any provider. Returns whether that says anything; if
    /// not, the reservation stays open.
    fn answered(&self, id: u64, answer: &str) -> bool {
        let Some((prompt, cached, completion, total)) = Self::usage(answer) else { return false };
        self.used(id, prompt, completion, total, cached);
        true
    }

    /// Returns the prompt, cached, completion and total tokens in a response's `usage`, in the form of any provider.
    #[staticmethod]
    fn usage(response: &str) -> Option<(u64, u64, u64, u64)> {
        let Report::Told(tally) = OpenAiChat.report(response.as_bytes()) else { return None };
        let usage = tally.usage().filter(|usage| usage.total > 0)?;
        Some((usage.prompt, usage.cached, usage.completion, usage.total))
    }

    /// Settles a reservation whose response has `choices` but no usage.
    fn unreported(&self, id: u64, response: &str) {
        self.settle(id, Outcome::UnreportedText { bytes: OpenAiChat.text_bytes(response.as_bytes()) });
    }

    /// Settles a reservation otherwise: `unreported`, `rejected`, `failed`, `unsent` or `abandoned`.
    fn ended(&self, id: u64, how: &str) -> PyResult<()> {
        let outcome = match how {
            "unreported" => Outcome::Unreported,
            "rejected" => Outcome::Rejected,
            "failed" => Outcome::Failed,
            "unsent" => Outcome::Unsent,
            "abandoned" => Outcome::Abandoned,
            _ => return Err(PyValueError::new_err(format!("{how:?} is no outcome"))),
        };
        self.settle(id, outcome);
        Ok(())
    }

    /// Says what an answer's headers say of the provider's limits, before it is settled. `refusal`: the text of a refusal for want of
    /// room.
    #[pyo3(signature = (id, headers, refusal = None))]
    fn told(&self, id: u64, headers: BTreeMap<String, String>, refusal: Option<String>) {
        match self.shared.seat() {
            Seat::Owner(book) => book.told(id, &headers, refusal.as_deref()),
            Seat::Guest(link) => link.tell(Ask::Told { id, headers, refusal }),
            Seat::Standing(_) => {}
        }
    }

    /// Charges a reservation where its request arrives that leaves only now, after `until`,
    /// and cannot be held back any more.
    fn late(&self, id: u64) -> PyResult<()> {
        match self.shared.seat() {
            Seat::Owner(book) => drop(background::runtime()?.spawn(async move { book.late(id).await })),
            Seat::Guest(link) => link.tell(Ask::Late { id }),
            // As with a settlement.
            Seat::Standing(_) => {}
        }
        Ok(())
    }

    /// Returns this pod's standing as JSON, whichever worker owns it.
    fn status(&self, py: Python<'_>) -> PyResult<String> {
        self.text(py, Ask::Status)
    }

    /// Returns this pod's metrics as OpenMetrics text, whichever worker owns it.
    fn metrics(&self, py: Python<'_>) -> PyResult<String> {
        self.text(py, Ask::Metrics)
    }

    /// Hands the rights over to peers, if this worker owns them, and gives the seat up.
    #[pyo3(signature = (timeout = 5.0))]
    fn leave(&self, py: Python<'_>, timeout: f64) -> PyResult<()> {
        if *lock(&self.started) == Some(std::process::id()) {
            background::wait(py, self.shared.leave(Duration::try_from_secs_f64(timeout).unwrap_or_default()))?;
            self.shared.stand(LEFT);
        }
        Ok(())
    }

    /// What this worker is in its pod: `owner`, `guest` or `standing`.
    #[getter]
    fn seat(&self) -> &'static str {
        match self.shared.seat() {
            Seat::Owner(_) => "owner",
            Seat::Guest(_) => "guest",
            Seat::Standing(_) => "standing",
        }
    }
}

impl Pod {
    fn asked<'py>(
        &self,
        py: Python<'py>,
        levels: Vec<Vec<String>>,
        api: &str,
        body: &str,
        ask: impl FnOnce(Request) -> Ask + Send + 'static,
    ) -> PyResult<Bound<'py, PyAny>> {
        let shared = self.shared.clone();
        let dialect = dialect(api);
        let body = bytes::Bytes::copy_from_slice(body.as_bytes());
        let mut asking: Pin<Box<dyn Future<Output = PyResult<Answer>> + Send>> = Box::pin(async move {
            let reply = match request(levels, &dialect, body, shared.tokenizers()).await {
                Ok(request) => shared.ask(ask(request)).await,
                Err(why) => Reply::Wrong(why),
            };
            answer(&shared, reply)
        });
        let runtime = background::runtime()?;
        let _entered = runtime.enter();
        match asking.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => background::ready(py, answer),
            Poll::Pending => background::awaitable(py, asking),
        }
    }

    fn settle(&self, id: u64, outcome: Outcome) {
        settle(&self.shared, id, outcome);
    }

    fn text(&self, py: Python<'_>, ask: Ask) -> PyResult<String> {
        let shared = self.shared.clone();
        match background::wait(py, async move { shared.ask(ask).await })? {
            Reply::Text(text) => Ok(text),
            Reply::Refused(refusal) => Err(PyRuntimeError::new_err(refusal.message)),
            other => Err(PyRuntimeError::new_err(format!("{other:?} is no answer to that"))),
        }
    }
}

fn settle(shared: &Shared, id: u64, outcome: Outcome) {
    match shared.seat() {
        Seat::Owner(book) => book.settle(id, outcome),
        Seat::Guest(link) => link.tell(Ask::Settle { id, outcome }),
        // The owner is gone, and what was reserved there stays charged.
        Seat::Standing(_) => {}
    }
}

/// What a reply is in Python.
#[derive(IntoPyObject)]
enum Answer {
    Granted(Granted),
    Paid(Paid),
    Room(Vec<String>),
}

/// A reservation on its way to who asked for it: `(id, deployment, until)`. Dropped before it is
/// one of Python's objects, because nobody waits for it any more, it gives itself back.
struct Granted {
    shared: Arc<Shared>,
    /// Zero: there is none, or somebody has it.
    id: u64,
    deployment: String,
    until: f64,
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
        let object = (self.id, self.deployment.as_str(), self.until).into_pyobject(py)?;
        self.id = 0;
        Ok(object)
    }
}

/// A reservation in a caller's limits on its way to who asked for it.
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

fn answer(shared: &Arc<Shared>, reply: Reply) -> PyResult<Answer> {
    match reply {
        Reply::Granted { id, deployment, until } => {
            Ok(Answer::Granted(Granted { shared: shared.clone(), id, deployment, until }))
        }
        Reply::Paid { id } => {
            let granted = Granted { shared: shared.clone(), id, deployment: String::new(), until: f64::MAX };
            Ok(Answer::Paid(Paid(granted)))
        }
        Reply::Room(room) => Ok(Answer::Room(room)),
        Reply::Refused(refusal) => Err(denied(refusal)),
        Reply::Wrong(why) => Err(PyRuntimeError::new_err(why)),
        other => Err(PyRuntimeError::new_err(format!("{other:?} is no answer to that"))),
    }
}

fn dialect(api: &str) -> Arc<dyn Dialect> {
    match api {
        "completions" => Arc::new(OpenAiCompletions),
        "embeddings" => Arc::new(OpenAiEmbeddings),
        "responses" => Arc::new(OpenAiResponses),
        "messages" => Arc::new(AnthropicMessages),
        _ => Arc::new(OpenAiChat),
    }
}

/// Returns what a request asks for. What is no request of its API counts with all its bytes:
/// LiteLLM will refuse it, or knows more than this reading.
///
/// # Errors
/// If it is no JSON: then nobody knows which cap it names.
async fn request(
    levels: Vec<Vec<String>>,
    dialect: &Arc<dyn Dialect>,
    body: bytes::Bytes,
    wanted: Vec<Tokenizer>,
) -> Result<Request, String> {
    let (prompts, cap, choices) = match dialect.read(body.clone()) {
        Ok((call, prompt)) => (Prompts::count(dialect, (&call, prompt), wanted).await, call.cap, call.choices),
        Err(_) => {
            let cap = cap(&body).map_err(|error| format!("the request is no JSON: {error}"))?;
            (Prompts::found([body.len() as u64; 3]), cap, 1)
        }
    };
    Ok(Request { levels, prompts, cap, choices, ..Request::default() })
}

/// Returns the largest cap that a request of no known shape names, for all choices.
fn cap(body: &[u8]) -> serde_json::Result<Option<u64>> {
    let body: serde_json::Value = serde_json::from_slice(body)?;
    let caps = ["max_tokens", "max_completion_tokens", "max_output_tokens"];
    let cap = caps.iter().filter_map(|name| body[*name].as_u64()).max();
    Ok(cap.map(|cap| cap.saturating_mul(body["n"].as_u64().unwrap_or(1))))
}
