//! A pod: one replica, however many workers it has.
//!
//! Knows who owns the pod's rights and how the other workers reach the owner. Must not know
//! Python or LiteLLM. The invariant it keeps: the owner is the process that holds the pod's name among
//! the machine's abstract sockets. The system gives it to one process at a time and takes it
//! back when that process ends, however it ends; so the next one to get the name knows that the owner
//! before is dead, and joins the fleet at its exclusive slot.

mod admin;
mod asked;
mod book;
mod declared;
pub(crate) mod direct;
mod door;
mod link;
mod member;
mod message;
pub(crate) mod metered;
mod python;
mod scratch;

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
use quotum::ledger::{FirstWindow, LimitId};
use quotum::pod::alone;
use quotum::pod::choose::STEP_WAIT;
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
use self::message::{Ask, Declared};
use self::scratch::{Scratch, Server};
use crate::background;
use crate::process::lock;
use crate::settings::{self, Settings};

pub(crate) use self::member::{LEAVE_WITHIN, Member, Membership, Remote, not_reserved};
pub(crate) use self::message::{Mode, Refusal, Reply, Request};
pub(crate) use self::python::Pod;

/// How long a request waits for an owner: one that dies is followed within this.
const OWNER_WITHIN: Duration = Duration::from_millis(1_500);

/// How long an owner that lives may take to answer, beside what its limits may wait for
/// peers: none does, but one that is stopped, or a machine that has no memory left.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// For how long whatever keeps the gossip port from the owner is taken for what the system
/// still closes of the owner before, and not for another program.
const PORT_WITHIN: Duration = Duration::from_secs(1);

/// How soon a worker looks again when neither owning nor reaching the owner worked.
const AGAIN: Duration = Duration::from_millis(25);

/// How soon it looks again when something is wrong that waiting may not mend.
const AGAIN_WRONG: Duration = Duration::from_secs(1);

/// How long leaving may delay the end of a process.
const EXIT_WITHIN: Duration = Duration::from_secs(5);

/// The reason for refusals after `leave()`.
const LEFT: &str = "this worker has left its pod";

/// The worker number of the owner's own requests.
const OWN: u64 = 0;

/// Where this process stands in its pod.
#[derive(Clone, Debug)]
enum Seat {
    /// Neither owner nor linked to one, and why.
    Standing(Arc<str>),
    Owner(Arc<Book>),
    Guest(Link),
}

/// What the pod's task and its callers share.
#[derive(Debug)]
struct Shared {
    seat: watch::Sender<Seat>,
    declared: Mutex<Vec<Declared>>,
    /// The limits of a `Limiter`. With them `declared`, which is LiteLLM's, stays empty.
    direct: Option<Mutex<Limits>>,
    settings: Settings,
    /// A hash of what identifies the pod on this machine.
    identity: u64,
    cluster: Mutex<Option<Arc<Cluster>>>,
    telemetry: Arc<Telemetry>,
    /// How many other workers reach the owner, if this is it.
    workers: AtomicUsize,
    /// The result of the first attempt to take a seat.
    first: watch::Sender<Option<Result<(), Failure>>>,
    /// Set to make this worker leave, with the time that it may take.
    stop: watch::Sender<Option<Duration>>,
    /// Set when it has left: whether the peers responded in time.
    left: watch::Sender<Option<bool>>,
}

/// The workers that were started, each with its process. Locked only by a thread that holds the interpreter.
static STARTED: Mutex<Vec<(u32, Weak<Shared>)>> = Mutex::new(Vec::new());

/// Makes every limiter of this process leave its pod, and waits for that.
#[pyfunction]
pub(crate) fn leave_all(py: Python<'_>) -> PyResult<()> {
    let started = std::mem::take(&mut *lock(&STARTED));
    let ours = started.iter().filter(|(pid, _)| *pid == std::process::id());
    let leaving: Vec<_> = ours.filter_map(|(_, shared)| Some(shared.upgrade()?.leave(EXIT_WITHIN))).collect();
    leaving.into_iter().try_for_each(|left| background::wait(py, left).map(drop))
}

impl Shared {
    fn new(settings: Settings, identity: &str, direct: Option<Limits>) -> Arc<Self> {
        Arc::new(Self {
            seat: watch::Sender::new(Seat::Standing("it has just started".into())),
            declared: Mutex::default(),
            direct: direct.map(Mutex::new),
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

    /// Starts the task that takes a seat.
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

    /// Starts to leave. The future returns whether the peers responded in time.
    fn leave(&self, within: Duration) -> impl Future<Output = bool> + use<> {
        self.request_stop(within);
        let mut left = self.left.subscribe();
        async move {
            let left = timeout(within.saturating_add(OWNER_WITHIN), left.wait_for(Option::is_some)).await;
            matches!(left, Ok(Ok(left)) if *left == Some(true))
        }
    }

    /// Runs a future. Returns `None` if this worker is to leave before it is ready.
    async fn until_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut stop = self.stop.subscribe();
        tokio::select! {
            biased;
            _ = stop.wait_for(Option::is_some) => None,
            value = future => Some(value),
        }
    }

    fn seat(&self) -> Seat {
        self.seat.borrow().clone()
    }

    fn declared(&self) -> Vec<Declared> {
        self.declared.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns what the prompts of any deployment are counted with.
    fn tokenizers(&self) -> Vec<Tokenizer> {
        self.declared.lock().unwrap_or_else(PoisonError::into_inner).iter().map(|one| one.tokenizer).collect()
    }

    /// Asks the owner; waits a moment for one.
    async fn ask(self: &Arc<Self>, ask: Ask) -> Reply {
        let deadline = Instant::now() + OWNER_WITHIN;
        let mut seats = self.seat.subscribe();
        loop {
            let seat = seats.borrow_and_update().clone();
            let why = match seat {
                Seat::Owner(book) => return self.known(self.answer(&book, ask, OWN).await),
                Seat::Guest(link) => match timeout(self.patience(&ask), link.ask(ask.clone())).await {
                    Ok(Some(reply)) => return self.known(reply),
                    Ok(None) => "the worker that owns them is gone".into(),
                    Err(_) => return Reply::Refused(Refusal::unowned("the worker that owns them does not answer")),
                },
                Seat::Standing(why) => why,
            };
            if *why == *LEFT || !matches!(timeout_at(deadline, seats.changed()).await, Ok(Ok(()))) {
                return Reply::Refused(Refusal::unowned(&why));
            }
        }
    }

    /// Returns how long an answer is waited for: a decision may wait at each of its deployments.
    fn patience(&self, ask: &Ask) -> Duration {
        if let Some(limits) = &self.direct {
            return ANSWER_WITHIN.saturating_add(lock(limits).longest_wait());
        }
        let (Ask::Reserve(request) | Ask::Room(request)) = ask else { return ANSWER_WITHIN };
        let declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        let waits = declared.iter().map(|one| one.burst_wait);
        let longest = if request.waits { waits.max().unwrap_or_default() } else { Duration::ZERO };
        let fetches = STEP_WAIT * request.levels.iter().flatten().count() as u32;
        (ANSWER_WITHIN + fetches).saturating_add(longest)
    }

    /// Lets no request pass for a deployment that has limits here, and none at the owner: what
    /// it was told of them it could not take.
    fn known(&self, reply: Reply) -> Reply {
        let Reply::Granted { id: 0, deployment, .. } = &reply else { return reply };
        let declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        if !declared.iter().any(|one| one.id == *deployment) {
            return reply;
        }
        Reply::Wrong(format!("the worker that owns this pod's rights could not take in the limits of {deployment:?}"))
    }

    /// Answers as the owner.
    async fn answer(self: &Arc<Self>, book: &Arc<Book>, ask: Ask, worker: u64) -> Reply {
        match ask {
            Ask::Reserve(request) => book.reserve(request, worker).await,
            Ask::Pay { request, payers } => book.pay(request, payers, worker).await,
            Ask::Room(request) => book.room(request).await,
            Ask::Settle { id, outcome } => {
                book.settle(id, outcome);
                Reply::Done
            }
            Ask::Told { id, headers, refusal } => {
                book.told(id, &headers, refusal.as_deref());
                Reply::Done
            }
            Ask::Late { id } => {
                book.late(id).await;
                Reply::Done
            }
            Ask::Declare(declared) => match book.declare(&declared) {
                Ok(()) => Reply::Done,
                Err(why) => Reply::Wrong(why),
            },
            Ask::Metrics => Reply::Text(Owner::new(self, book).metrics()),
            Ask::Status => Reply::Text(Owner::new(self, book).status()),
            Ask::Ready => Reply::Ready(book.limiter().status().ready),
            Ask::Direct(Call::Declare(limits)) => {
                book.declare_direct(limits).map_or_else(Reply::Wrong, |()| Reply::Done)
            }
            Ask::Direct(Call::Reserve { target, claim, waits }) => {
                match matches!(target, Target::Caller(..)).then(|| book.callers_barred()).flatten() {
                    Some(refusal) => Reply::Refused(refusal),
                    None => book.permits().reserve(book.limiter(), target, claim.into(), waits, worker).await,
                }
            }
            Ask::Direct(Call::Meter(estimate)) => {
                book.permits().meter(book.limiter(), estimate, self.telemetry.clone(), worker).await
            }
            Ask::Direct(Call::End { id, end }) => {
                book.permits().end(id, end);
                Reply::Done
            }
            Ask::Direct(Call::Standings(target)) => direct::standings(&book.limiter(), target),
        }
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn stand(&self, why: &str) {
        self.seat.send_replace(Seat::Standing(why.into()));
    }

    fn sit(&self, seat: Seat) {
        self.seat.send_replace(seat);
        self.report_first(Ok(()));
    }

    /// Records the result of the first attempt to take a seat. Returns whether this was the first.
    fn report_first(&self, result: Result<(), Failure>) -> bool {
        self.first.send_if_modified(|first| first.is_none() && first.replace(result).is_none())
    }

    /// Returns the name of the pod's socket.
    fn name(&self) -> String {
        format!("quotum-{}-{:016x}", rustix::process::getuid().as_raw(), self.identity)
    }

    /// Takes and loses seats until this worker leaves.
    async fn run(self: Arc<Self>, server: Option<Server>) {
        let wants_scratch = self.direct.is_some() && self.settings.state_dir.is_none();
        let scratch = wants_scratch.then(|| Scratch::open(self.identity, server.as_ref())).flatten();
        let state_dir = self.settings.state_dir.as_deref().or(scratch.as_ref().map(Scratch::path));
        let mut history = History::default();
        let mut logged = String::new();
        let mut in_time = true;
        while self.stop.borrow().is_none() {
            let outcome = match listen(&self.name()) {
                Ok(listener) => self.own(listener, state_dir, &mut history).await.map(|left| in_time = left),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => self.visit(&mut history).await,
                Err(error) => Err(Trouble::Lasting(Failure::System(format!("the pod's local socket: {error}")))),
            };
            let pause = match outcome {
                Ok(()) => continue,
                Err(Trouble::Passing(why)) => {
                    self.stand(&why);
                    AGAIN
                }
                Err(Trouble::Lasting(failure)) => {
                    let why = failure.message().to_owned();
                    self.stand(&why);
                    // `join()` raises the first one.
                    let is_raised = self.report_first(Err(failure)) && self.direct.is_some();
                    if !is_raised && logged != why {
                        eprintln!("quotum: {why}");
                        logged = why;
                    }
                    AGAIN_WRONG
                }
            };
            self.until_stopped(sleep(pause)).await;
        }
        // A replica that has left its fleet refuses by itself, and can still report its standings.
        if self.settings.is_alone() || !matches!(self.seat(), Seat::Owner(_)) {
            self.stand(LEFT);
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

    /// Owns the pod's rights until this worker leaves. Returns whether the peers responded in time.
    ///
    /// The listener holds the pod's name, so it is closed last: after the gossip port and the state directory.
    async fn own(
        self: &Arc<Self>,
        listener: UnixListener,
        state_dir: Option<&Path>,
        history: &mut History,
    ) -> Result<bool, Trouble> {
        let book = Arc::new(self.open_book(state_dir).map_err(|why| history.blocked(Failure::Setting(why)))?);
        // Without saved state, nothing here shows what the previous owner has spent.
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
                    _ => Trouble::Lasting(Failure::Setting(why)),
                }
            })?;
        }
        self.until_stopped(self.serve(&listener, &book)).await;
        let cluster = lock(&self.cluster).take();
        let within = self.stop.borrow().unwrap_or_default();
        let in_time = match cluster {
            Some(cluster) => timeout(within, cluster.leave()).await.is_ok(),
            None => true,
        };
        book.close();
        Ok(in_time)
    }

    /// Serves this worker, the others and the admin endpoints, for as long as it is polled.
    async fn serve(self: &Arc<Self>, listener: &UnixListener, book: &Arc<Book>) {
        self.sit(Seat::Owner(book.clone()));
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
        tokio::join!(door::serve(listener, self.clone(), book.clone()), admin, drive);
    }

    /// Reserves through the owner. Returns when it is gone, or this worker leaves.
    async fn visit(self: &Arc<Self>, history: &mut History) -> Result<(), Trouble> {
        // Connecting to a local socket does not wait, but for an owner whose queue is full.
        let stream = std_unix::SocketAddr::from_abstract_name(self.name()).and_then(|address| {
            let stream = std_unix::UnixStream::connect_addr(&address)?;
            stream.set_nonblocking(true)?;
            UnixStream::from_std(stream)
        });
        let stream = stream.map_err(|error| Trouble::Passing(format!("the worker that owns them: {error}")))?;
        if !door::is_ours(&stream) {
            let why = "another user's process has the name of this pod's local socket; end it, or set QUOTUM_NODE";
            return Err(Trouble::Lasting(Failure::System(why.to_owned())));
        }
        let (link, gone) = link::open(stream);
        let declare = match &self.direct {
            Some(limits) => Ask::Direct(Call::Declare(lock(limits).clone())),
            None => Ask::Declare(self.declared()),
        };
        match self.until_stopped(timeout(OWNER_WITHIN * 4, link.ask(declare))).await {
            None => return Ok(()),
            Some(Ok(Some(Reply::Done))) => {}
            Some(Ok(Some(Reply::Wrong(why)))) => return Err(Trouble::Lasting(Failure::Setting(why))),
            Some(_) => return Err(Trouble::Passing("the worker that owns them does not answer".to_owned())),
        }
        *history = History { was_guest: true, blocked_since: None };
        self.sit(Seat::Guest(link.clone()));
        if self.until_stopped(gone).await.is_none() {
            // Requests are handled in order, so the reply shows that all settlements have arrived.
            let _ = timeout(PORT_WITHIN, link.ask(Ask::Ready)).await;
        }
        self.stand("the worker that owned them is gone");
        Ok(())
    }
}

/// Earlier attempts of this worker to take a seat.
#[derive(Debug, Default)]
struct History {
    was_guest: bool,
    /// Since when it could not open the gossip port or the state directory.
    blocked_since: Option<Instant>,
}

impl History {
    /// Treats a failure as passing while the system may still be closing the previous owner's files.
    fn blocked(&mut self, failure: Failure) -> Trouble {
        if self.blocked_since.get_or_insert_with(Instant::now).elapsed() < PORT_WITHIN {
            return Trouble::Passing(failure.message().to_owned());
        }
        Trouble::Lasting(failure)
    }
}

/// Why a seat was not taken.
#[derive(Debug)]
enum Trouble {
    /// It is expected to pass by itself.
    Passing(String),
    /// It needs an operator.
    Lasting(Failure),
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

/// Returns what identifies a pod: another fleet, node or address is another pod.
fn fleet_identity(config: &ClusterConfig) -> String {
    let ClusterConfig { cluster, node, listen, advertise, .. } = config;
    format!("{cluster}\0{node}\0{listen}\0{advertise:?}")
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = std_unix::UnixListener::bind_addr(&std_unix::SocketAddr::from_abstract_name(name)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Joins a fleet, and rereads the key file for as long as the replica takes part.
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
        eprintln!("quotum: the {what} changed and cannot be used, the old one is in force: {error}");
    }
}
