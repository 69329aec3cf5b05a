//! Coordination of a pod's worker processes, which together act as one member of the fleet.
//!
//! One worker, the owner, runs the limiter and holds the pod's quota. The others, its guests, reserve through a Unix
//! socket.
//!
//! Invariant: the owner is the process that has bound the pod's abstract socket name. The kernel grants the name to one
//! process at a time and releases it however that process exits. The next owner therefore knows that the previous one
//! is dead, and can replace it in the fleet under the same node name and address.

pub(crate) mod account;
mod admin;
mod book;
mod context;
mod declared;
pub(crate) mod direct;
mod link;
mod listener;
mod member;
mod message;
pub(crate) mod metered;
mod python;
mod scratch;
pub(crate) mod slots;

use std::collections::BTreeMap;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net as std_unix;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use quotum::Limiter;
use quotum::cluster::{Cluster, ClusterConfig, JoinError, UdpNet};
use quotum::layer::Tokenizer;
use quotum::layer::admission::choose::STEP_WAIT;
use quotum::ledger::{FirstWindow, LimitId};
use quotum::pod::alone;
use quotum::pod::file::FileError;
use quotum::pod::reread::{Files, Reread};
use quotum::telemetry::Telemetry;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::admin::Owner;
use self::book::Book;
use self::direct::{Call, Limits, Target};
use self::link::Link;
use self::message::{Declared, WorkerRequest};
use self::scratch::{Scratch, Server};
use self::slots::{DRAIN_TIMEOUT, ROUND_TRIP, SlotTarget};
use crate::background;
use crate::process::lock;
use crate::settings::{self, Settings};

pub(crate) use self::member::{LEAVE_TIMEOUT, Member, Membership, Remote, not_reserved};
pub(crate) use self::message::{Mode, Refusal, Reply, Request};
pub(crate) use self::python::Pod;

/// How long a request waits while no worker runs the pod's limiter. If that worker dies, another takes over within this
/// time.
const OWNER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Timeout for a reply from the worker that runs the limiter, on top of any time spent waiting for peers. It expires
/// only if that process is paused or the machine is out of memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a busy gossip port is assumed to be held by a worker that is still exiting. After that, it is reported as
/// an error.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Retry delay when a worker could neither start the pod's limiter nor connect to a worker that runs it.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Retry delay after an error that may need an operator.
const ERROR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long leaving the fleet may delay process exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason for rejections after `leave()`.
const LEFT: &str = "this worker no longer uses the pod's limiter, because leave() was called";

/// The worker number of the process that runs the limiter, used for its own requests.
const OWNER_WORKER: u64 = 0;

/// This worker's role in its pod.
#[derive(Clone, Debug)]
enum Role {
    /// This worker neither runs the pod's limiter nor is connected to the worker that does. The string says why.
    Disconnected(Arc<str>),
    Owner(Arc<Book>),
    Guest(Link),
}

/// A worker's state, shared between its background task and the Python threads that call into it.
#[derive(Debug)]
struct Shared {
    role: watch::Sender<Role>,
    declared: Mutex<Vec<Declared>>,
    /// The limits of a Python `Limiter`. If set, `declared` (LiteLLM's deployments) stays empty.
    direct: Option<Mutex<Limits>>,
    /// The slots that this worker holds, by id.
    leases: Mutex<BTreeMap<u64, SlotTarget>>,
    settings: Settings,
    /// A hash of the settings that identify the pod on this machine. Workers with the same value share one limiter.
    identity: u64,
    cluster: Mutex<Option<Arc<Cluster>>>,
    telemetry: Arc<Telemetry>,
    /// The number of other workers connected to this one, if this one runs the limiter.
    workers: AtomicUsize,
    /// The result of this worker's first attempt to run the pod's limiter or connect to it. `join()` waits for it.
    first: watch::Sender<Option<Result<(), Failure>>>,
    /// Set to make this worker leave its pod. The value is how long leaving may take.
    stop: watch::Sender<Option<Duration>>,
    /// Set once this worker has left its pod. The value is whether the other pods acknowledged that in time.
    left: watch::Sender<Option<bool>>,
}

/// Every started limiter, with the id of the process that started it, so that `leave_all` can stop them. Locked only
/// with the GIL held.
static STARTED: Mutex<Vec<(u32, Weak<Shared>)>> = Mutex::new(Vec::new());

/// Makes every limiter of this process leave its pod, and waits for that.
#[pyfunction]
pub(crate) fn leave_all(py: Python<'_>) -> PyResult<()> {
    let started = std::mem::take(&mut *lock(&STARTED));
    let ours = started.iter().filter(|(pid, _)| *pid == std::process::id());
    let leaving: Vec<_> = ours.filter_map(|(_, shared)| Some(shared.upgrade()?.leave(EXIT_TIMEOUT))).collect();
    leaving.into_iter().try_for_each(|left| background::wait(py, left).map(drop))
}

impl Shared {
    fn new(settings: Settings, identity: &str, direct: Option<Limits>) -> Arc<Self> {
        Arc::new(Self {
            role: watch::Sender::new(Role::Disconnected("the worker is still starting".into())),
            declared: Mutex::default(),
            direct: direct.map(Mutex::new),
            leases: Mutex::default(),
            settings,
            identity: LimitId::of(identity).bits(),
            cluster: Mutex::default(),
            telemetry: Arc::default(),
            workers: AtomicUsize::new(0),
            first: watch::Sender::new(None),
            stop: watch::Sender::new(None),
            left: watch::Sender::new(None),
        })
    }

    /// Starts the background task that runs the pod's limiter, or connects to the worker that already does.
    fn start(self: &Arc<Self>, server: Option<Server>) -> PyResult<()> {
        background::start_log();
        background::runtime()?.spawn(self.clone().run(server));
        let mut started = lock(&STARTED);
        started.retain(|(_, shared)| shared.strong_count() > 0);
        started.push((std::process::id(), Arc::downgrade(self)));
        Ok(())
    }

    fn request_stop(&self, within: Duration) {
        self.stop.send_modify(|stop| *stop = stop.or(Some(within)));
    }

    /// Starts to leave the pod. The future returns whether the other pods acknowledged that in time.
    fn leave(&self, within: Duration) -> impl Future<Output = bool> + use<> {
        self.request_stop(within);
        let drains = matches!(self.role(), Role::Owner(book) if !book.slot_table().of_guests().is_empty());
        let within = within.saturating_add(if drains { DRAIN_TIMEOUT } else { Duration::ZERO });
        let mut left = self.left.subscribe();
        async move {
            let left = timeout(within.saturating_add(OWNER_TIMEOUT), left.wait_for(Option::is_some)).await;
            matches!(left, Ok(Ok(left)) if *left == Some(true))
        }
    }

    /// Runs a future. Returns `None` if a stop is requested before it completes.
    async fn until_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut stop = self.stop.subscribe();
        tokio::select! {
            biased;
            _ = stop.wait_for(Option::is_some) => None,
            value = future => Some(value),
        }
    }

    fn role(&self) -> Role {
        self.role.borrow().clone()
    }

    fn declared(&self) -> Vec<Declared> {
        self.declared.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the tokenizer of each declared deployment whose id is wanted.
    fn tokenizers(&self, is_wanted: impl Fn(&String) -> bool) -> Vec<Tokenizer> {
        let declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        declared.iter().filter(|one| is_wanted(&one.id)).map(|one| one.tokenizer).collect()
    }

    /// Sends a request to the worker that runs the pod's limiter, which may be this one. Waits briefly if no worker
    /// runs it yet.
    async fn request(self: &Arc<Self>, ask: WorkerRequest) -> Reply {
        let deadline = Instant::now() + OWNER_TIMEOUT;
        let mut seats = self.role.subscribe();
        loop {
            let seat = seats.borrow_and_update().clone();
            let why = match seat {
                Role::Owner(book) => return self.check_limited(self.handle_request(&book, ask, OWNER_WORKER).await),
                Role::Guest(link) => match timeout(self.reply_timeout(&ask), link.request(ask.clone())).await {
                    Ok(Some(reply)) => return self.check_limited(reply),
                    Ok(None) => "the worker that ran the limiter has exited".into(),
                    Err(_) => {
                        return Reply::Refused(Refusal::owner_unreachable(
                            "the worker that runs the limiter is not responding",
                        ));
                    }
                },
                Role::Disconnected(why) => why,
            };
            if *why == *LEFT || !matches!(timeout_at(deadline, seats.changed()).await, Ok(Ok(()))) {
                return Reply::Refused(Refusal::owner_unreachable(&why));
            }
        }
    }

    /// Returns the reply timeout for a request, allowing for a wait at each candidate deployment.
    fn reply_timeout(&self, ask: &WorkerRequest) -> Duration {
        if let WorkerRequest::AcquireSlot { wait: Some(wait), .. } = ask {
            return REPLY_TIMEOUT.saturating_add(*wait);
        }
        if let Some(limits) = &self.direct {
            return REPLY_TIMEOUT.saturating_add(lock(limits).longest_wait());
        }
        let (WorkerRequest::Reserve(request) | WorkerRequest::Room(request)) = ask else { return REPLY_TIMEOUT };
        let declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        let waits = declared.iter().map(|one| one.burst_wait);
        let longest = if request.waits { waits.max().unwrap_or_default() } else { Duration::ZERO };
        let has_slots = declared.iter().any(|one| one.max_parallel_requests.is_some());
        let step = if has_slots { STEP_WAIT + ROUND_TRIP } else { STEP_WAIT };
        let fetches = step * request.levels.iter().flatten().count() as u32;
        (REPLY_TIMEOUT + fetches).saturating_add(longest)
    }

    /// Turns a "this deployment has no limit" reply (id 0) into an error if this worker has declared limits for the
    /// deployment. The worker that runs the limiter must have rejected those limits, and the request must not pass
    /// unlimited.
    fn check_limited(&self, reply: Reply) -> Reply {
        let Reply::Granted { id: 0, deployment, .. } = &reply else { return reply };
        let declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        if !declared.iter().any(|one| one.id == *deployment) {
            return reply;
        }
        Reply::Wrong(format!("the worker that runs this pod's limiter could not take in the limits of {deployment:?}"))
    }

    /// Handles a worker's request in the owner, the one worker process that runs the pod's limiter.
    async fn handle_request(self: &Arc<Self>, book: &Arc<Book>, ask: WorkerRequest, worker: u64) -> Reply {
        let slots = book.slot_table();
        let needs_slot = || match &ask {
            WorkerRequest::Reserve(_) | WorkerRequest::Direct(Call::Meter(_)) => {
                !book.limiter().slot_limits().is_empty()
            }
            other => matches!(other, WorkerRequest::AcquireSlot { .. }),
        };
        slots.opened(needs_slot).await;
        match ask {
            WorkerRequest::Reserve(request) => book.reserve(request, worker).await,
            WorkerRequest::Pay { request, payers } => book.reserve_for_callers(request, payers, worker).await,
            WorkerRequest::Room(request) => book.with_capacity_for(request).await,
            WorkerRequest::Settle { id, outcome } => {
                book.settle(id, outcome);
                Reply::Done
            }
            WorkerRequest::Told { id, headers, refusal } => {
                book.learn_from_headers(id, &headers, refusal.as_deref());
                Reply::Done
            }
            WorkerRequest::Late { id } => {
                book.renew_late(id).await;
                Reply::Done
            }
            WorkerRequest::Declare(declared) => match book.declare(&declared) {
                Ok(()) => Reply::Done,
                Err(why) => Reply::Wrong(why),
            },
            WorkerRequest::AcquireSlot { target, wait } => {
                match target.acquire(&book.limiter(), &slots.callers, wait).await {
                    Ok(slot) => Reply::Slot { id: slots.hold(slot, worker) },
                    Err(reply) => *reply,
                }
            }
            WorkerRequest::ReleaseSlot { id } => {
                slots.release(id);
                Reply::Done
            }
            WorkerRequest::ReclaimSlot { id, target } => {
                slots.reclaim(&book.limiter(), id, &target, worker);
                Reply::Done
            }
            // The listener handles it.
            WorkerRequest::Cancel => Reply::Done,
            WorkerRequest::Metrics => Reply::Text(Owner::new(self, book).metrics()),
            WorkerRequest::Status => Reply::Text(Owner::new(self, book).status()),
            WorkerRequest::Ready => Reply::Ready(book.limiter().status().ready),
            WorkerRequest::Direct(Call::Declare(limits)) => {
                book.declare_direct(limits).map_or_else(Reply::Wrong, |()| Reply::Done)
            }
            WorkerRequest::Direct(Call::Reserve { target, cost, waits }) => {
                match matches!(target, Target::Caller(..)).then(|| book.callers_blocked()).flatten() {
                    Some(refusal) => Reply::Refused(refusal),
                    None => book.permits().reserve(book.limiter(), target, cost, waits, worker).await,
                }
            }
            WorkerRequest::Direct(Call::Meter(estimate)) => {
                book.permits().meter(book.limiter(), estimate, self.telemetry.clone(), slots, worker).await
            }
            WorkerRequest::Direct(Call::End { id, end }) => {
                book.permits().end(id, end);
                Reply::Done
            }
            WorkerRequest::Direct(Call::Standings(target)) => direct::standings(&book.limiter(), target),
        }
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_disconnected(&self, why: &str) {
        self.role.send_replace(Role::Disconnected(why.into()));
    }

    fn set_role(&self, seat: Role) {
        self.switch_owner(seat);
        self.report_first(Ok(()));
    }

    /// Records the result of an attempt to run the pod's limiter or connect to it, if this was the first attempt.
    /// Returns whether it was.
    fn report_first(&self, result: Result<(), Failure>) -> bool {
        self.first.send_if_modified(|first| first.is_none() && first.replace(result).is_none())
    }

    /// Returns the name of the pod's socket.
    fn name(&self) -> String {
        format!("quotum-{}-{:016x}", rustix::process::getuid().as_raw(), self.identity)
    }

    /// Runs the pod's limiter, or connects to the worker that does and tries to take over when that one exits. Returns
    /// when this worker leaves.
    async fn run(self: Arc<Self>, server: Option<Server>) {
        let wants_scratch = self.direct.is_some() && self.settings.state_dir.is_none();
        let scratch = wants_scratch.then(|| Scratch::open(self.identity, server.as_ref())).flatten();
        let state_dir = self.settings.state_dir.as_deref().or(scratch.as_ref().map(Scratch::path));
        let mut history = History::default();
        let mut logged = String::new();
        let mut in_time = true;
        while self.stop.borrow().is_none() {
            let outcome = match listen(&self.name()) {
                Ok(listener) => self.run_as_owner(listener, state_dir, &mut history).await.map(|left| in_time = left),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => self.run_as_guest(&mut history).await,
                Err(error) => {
                    Err(RoleError::Persistent(Failure::System(format!("cannot bind the pod's local socket: {error}"))))
                }
            };
            let pause = match outcome {
                Ok(()) => continue,
                Err(RoleError::Transient(why)) => {
                    self.set_disconnected(&why);
                    RETRY_DELAY
                }
                Err(RoleError::Persistent(failure)) => {
                    let why = failure.message().to_owned();
                    self.set_disconnected(&why);
                    // `join()` raises the first failure, so it need not be logged.
                    let is_raised = self.report_first(Err(failure)) && self.direct.is_some();
                    if !is_raised && logged != why {
                        eprintln!("quotum: {why}");
                        logged = why;
                    }
                    ERROR_RETRY_DELAY
                }
            };
            self.until_stopped(sleep(pause)).await;
        }
        // A limiter that has left a fleet stays in place, because it rejects requests by itself and can still report
        // its quota status. In all other cases, disconnect.
        if self.settings.is_alone() || !matches!(self.role(), Role::Owner(_)) {
            self.set_disconnected(LEFT);
        }
        drop(scratch);
        self.left.send_replace(Some(in_time));
    }

    fn open_book(&self, state_dir: Option<&Path>) -> Result<Book, String> {
        let builder = state_dir.into_iter().fold(settings::builder()?, quotum::Builder::state_dir);
        let builder = builder.node(&self.settings.config.node);
        match &self.direct {
            Some(limits) => Book::direct(builder, lock(limits).clone(), self.telemetry.clone()),
            None => Book::new(builder, &self.declared(), self.telemetry.clone()),
        }
    }

    /// Runs the pod's limiter until this worker leaves. Returns whether the other pods acknowledged the leave in time.
    ///
    /// Closing `listener` lets another worker take over, so it is closed last, after the gossip port and the state
    /// directory.
    async fn run_as_owner(
        self: &Arc<Self>,
        listener: UnixListener,
        state_dir: Option<&Path>,
        history: &mut History,
    ) -> Result<bool, RoleError> {
        let book = Arc::new(self.open_book(state_dir).map_err(|why| history.blocked(Failure::Setting(why)))?);
        // When taking over from another worker without saved state, there is no record of how much quota that worker
        // spent.
        let is_unknown = history.was_guest && state_dir.is_none();
        if self.settings.is_alone() {
            if is_unknown {
                book.forfeit();
            }
        } else {
            let mut config = self.settings.config.clone();
            if is_unknown {
                config.first_window = FirstWindow::Wait;
            }
            let joined = self
                .until_stopped(join(&book.limiter(), config, self.settings.key_file.clone(), &self.telemetry))
                .await;
            *lock(&self.cluster) = joined.transpose().map_err(|error| {
                book.close();
                let why = settings::explain(&error);
                match error {
                    JoinError::Bind { .. } | JoinError::Randomness(_) => history.blocked(Failure::System(why)),
                    _ => RoleError::Persistent(Failure::Setting(why)),
                }
            })?;
        }
        if history.was_guest {
            book.slot_table().expect_reclaims();
        }
        let stopped = async {
            self.until_stopped(std::future::pending::<()>()).await;
            // Without peers, no slot is granted until the next owner has the other workers' slots back.
            if self.cluster().is_some() {
                book.slot_table().drain().await;
            }
        };
        tokio::select! {
            biased;
            () = stopped => {}
            () = self.serve(&listener, &book) => {}
        }
        let cluster = lock(&self.cluster).take();
        let within = self.stop.borrow().unwrap_or_default();
        let in_time = match cluster {
            Some(cluster) => timeout(within, cluster.leave()).await.is_ok(),
            None => true,
        };
        book.close();
        Ok(in_time)
    }

    /// Serves limiter requests from this worker and the others, and the admin endpoints, for as long as it is polled.
    async fn serve(self: &Arc<Self>, listener: &UnixListener, book: &Arc<Book>) {
        self.set_role(Role::Owner(book.clone()));
        let admin = async {
            if let Some(at) = self.settings.admin {
                admin::serve(at, Owner::new(self, book)).await;
            }
        };
        let drive = async {
            if self.settings.is_alone() {
                alone::drive(book.limiter()).await;
            }
        };
        tokio::join!(listener::serve(listener, self.clone(), book.clone()), admin, drive);
    }

    /// Connects to the worker that runs the limiter, so that requests are forwarded to it. Returns when that worker
    /// exits or this one leaves.
    async fn run_as_guest(self: &Arc<Self>, history: &mut History) -> Result<(), RoleError> {
        // Connecting to a local socket blocks only if the owner's accept queue is full.
        let stream = std_unix::SocketAddr::from_abstract_name(self.name()).and_then(|address| {
            let stream = std_unix::UnixStream::connect_addr(&address)?;
            stream.set_nonblocking(true)?;
            UnixStream::from_std(stream)
        });
        let stream = stream.map_err(|error| {
            RoleError::Transient(format!("cannot connect to the worker that runs the limiter: {error}"))
        })?;
        if !listener::is_same_user(&stream) {
            let why =
                "another user's process has bound this pod's local socket name. Stop that process, or set QUOTUM_NODE";
            return Err(RoleError::Persistent(Failure::System(why.to_owned())));
        }
        let (link, gone) = link::open(stream);
        let declare = match &self.direct {
            Some(limits) => WorkerRequest::Direct(Call::Declare(lock(limits).clone())),
            None => WorkerRequest::Declare(self.declared()),
        };
        match self.until_stopped(timeout(OWNER_TIMEOUT * 4, link.request(declare))).await {
            None => return Ok(()),
            Some(Ok(Some(Reply::Done))) => {}
            Some(Ok(Some(Reply::Wrong(why)))) => return Err(RoleError::Persistent(Failure::Setting(why))),
            Some(_) => {
                return Err(RoleError::Transient("the worker that runs the limiter is not responding".to_owned()));
            }
        }
        *history = History { was_guest: true, blocked_since: None };
        self.set_role(Role::Guest(link.clone()));
        if self.until_stopped(gone).await.is_none() {
            // Flush before leaving: requests are handled in order, so a reply to this one shows that all earlier
            // settlements have arrived.
            let _ = timeout(PORT_RELEASE_TIMEOUT, link.request(WorkerRequest::Ready)).await;
        }
        self.set_disconnected("the worker that ran the limiter has exited");
        Ok(())
    }
}

/// The results of this worker's earlier attempts to run the pod's limiter or connect to it.
#[derive(Debug, Default)]
struct History {
    was_guest: bool,
    /// When this worker first failed to open the gossip port or the state directory.
    blocked_since: Option<Instant>,
}

impl History {
    /// Classifies a failure to open the gossip port or the state directory. It is transient at first, because the
    /// kernel may still be closing the files of a worker that exited.
    fn blocked(&mut self, failure: Failure) -> RoleError {
        if self.blocked_since.get_or_insert_with(Instant::now).elapsed() < PORT_RELEASE_TIMEOUT {
            return RoleError::Transient(failure.message().to_owned());
        }
        RoleError::Persistent(failure)
    }
}

/// The reason why a worker could neither run the pod's limiter nor connect to the worker that does.
#[derive(Debug)]
enum RoleError {
    /// Expected to resolve by itself.
    Transient(String),
    /// Unlikely to resolve until an operator acts.
    Persistent(Failure),
}

#[derive(Clone, Debug)]
enum Failure {
    Setting(String),
    System(String),
}

impl Failure {
    fn message(&self) -> &str {
        let (Self::Setting(why) | Self::System(why)) = self;
        why
    }
}

/// Returns the pod's identity. A different cluster name, node name or address means a different pod.
fn fleet_identity(config: &ClusterConfig) -> String {
    let ClusterConfig { cluster, node, listen, advertise, .. } = config;
    format!("{cluster}\0{node}\0{listen}\0{advertise:?}")
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = std_unix::UnixListener::bind_addr(&std_unix::SocketAddr::from_abstract_name(name)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Joins a fleet, and keeps reloading the gossip key file for as long as the returned `Cluster` exists.
async fn join(
    limiter: &Limiter,
    config: ClusterConfig,
    key_file: Option<PathBuf>,
    telemetry: &Telemetry,
) -> Result<Arc<Cluster>, JoinError> {
    let cluster = Arc::new(Cluster::join(limiter, config, UdpNet).await?);
    if let Some(path) = key_file {
        let files = Files::new(vec![Reread::key_file(path, &cluster)], report);
        files.report_to(telemetry);
        let joined = Arc::downgrade(&cluster);
        tokio::spawn(files.watch(move || joined.strong_count() > 0));
    }
    Ok(cluster)
}

fn report(what: &'static str, applied: Result<(), FileError>) {
    if let Err(error) = applied {
        eprintln!("quotum: the changed {what} cannot be used: {error}. The previous version stays in effect");
    }
}
