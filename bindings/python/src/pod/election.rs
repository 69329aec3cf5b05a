//! A worker's background task, which becomes the pod's owner or connects to it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use quotum::Limiter;
use quotum::cluster::{Cluster, ClusterConfig, JoinError};
use quotum::ledger::FirstWindow;
use quotum::pod::file::FileError;
use quotum::pod::reread::{Files, Reread};
use quotum::pod::{alone, startup};
use quotum::telemetry::Telemetry;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};

use super::admin::{self, Owner};
use super::book::Book;
use super::greeting::{self, Peer};
use super::message::{Call, RETRY_DELAY, Reply, WorkerRequest};
use super::scratch::{Scratch, Worker};
use super::shared::{ERROR_RETRY_DELAY, Failure, LEFT, OWNER_TIMEOUT, Role, Shared};
use super::{link, listener};
use crate::process::lock;
use crate::{background, platform, settings};

/// How long a busy gossip port is assumed to be held by a worker that is still exiting. After that, it is reported as
/// an error.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a connecting worker waits for each of the owner's first replies.
const CONNECT_TIMEOUT: Duration = OWNER_TIMEOUT.saturating_mul(4);

/// How long leaving the fleet may delay process exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Every started limiter, with the id of the process that started it, so that `leave_all` can stop them. Locked only
/// with the GIL held.
static STARTED: Mutex<Vec<(u32, Weak<Shared>)>> = Mutex::new(Vec::new());

/// Makes every limiter of this process leave its pod, and waits for that.
#[pyfunction]
pub(crate) fn leave_all(py: Python<'_>) -> PyResult<()> {
    let started = std::mem::take(&mut *lock(&STARTED));
    let ours = started.iter().filter(|(pid, _)| *pid == std::process::id());
    let leaving: Vec<_> = ours.filter_map(|(_, shared)| Some(shared.upgrade()?.leave(EXIT_TIMEOUT))).collect();

    for left in leaving {
        background::wait(py, left)?;
    }
    Ok(())
}

impl Shared {
    /// Starts the background task that runs the pod's limiter, or connects to the worker that already does.
    pub(super) fn start(self: &Arc<Self>, worker: Worker) -> PyResult<()> {
        background::start_log();
        background::runtime()?.spawn(self.clone().run(worker));

        let mut started = lock(&STARTED);
        started.retain(|(_, shared)| shared.strong_count() > 0);
        started.push((std::process::id(), Arc::downgrade(self)));
        Ok(())
    }

    /// Runs the pod's limiter, or connects to the worker that does and tries to take over when that one exits. Returns
    /// when this worker leaves.
    async fn run(self: Arc<Self>, worker: Worker) {
        // A temporary state directory passes the unspent quota to the next owner if no directory is configured.
        let wants_scratch = (self.direct.is_some() || self.settings.takes_over()) && self.settings.state_dir.is_none();
        let scratch = wants_scratch.then(|| Scratch::open(self.identity, &worker)).flatten();
        let state_dir = self.settings.state_dir.as_deref().or(scratch.as_ref().map(Scratch::path));

        let mut history = History::default();
        let mut logged = String::new();
        let mut in_time = true;
        while self.stop.borrow().is_none() {
            // This is the election: the one worker that can bind the pod's socket name becomes the owner.
            let outcome = match listen(&self.name()) {
                Ok((listener, _claim)) => {
                    self.run_as_owner(listener, state_dir, &mut history).await.map(|left| in_time = left)
                }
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

    /// Runs a future. Returns `None` if a stop is requested before it completes.
    async fn until_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut stop = self.stop.subscribe();
        tokio::select! {
            biased;
            _ = stop.wait_for(Option::is_some) => None,
            value = future => Some(value),
        }
    }

    pub(super) fn set_disconnected(&self, why: &str) {
        self.role.send_replace(Role::Disconnected(why.into()));
    }

    fn set_role(&self, role: Role) {
        self.switch_owner(role);
        self.report_first(Ok(()));
    }

    /// Records the result of an attempt to run the pod's limiter or connect to it, if this was the first attempt.
    /// Returns whether it was.
    fn report_first(&self, result: Result<(), Failure>) -> bool {
        self.first.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(result);
            }
            is_first
        })
    }

    /// Returns the name of the pod's socket.
    fn name(&self) -> String {
        format!("quotum-{}-{:016x}", rustix::process::getuid().as_raw(), self.identity)
    }

    fn open_book(&self, state_dir: Option<&Path>) -> Result<Book, String> {
        let mut builder = settings::builder()?;
        if let Some(state_dir) = state_dir {
            builder = builder.state_dir(state_dir);
        }
        let builder = builder.preset(self.settings.preset).node(&self.settings.config.node);

        match &self.direct {
            Some(limits) => Book::direct(builder, lock(limits).clone(), self.telemetry.clone()),
            None => Book::new(builder, &self.declared(), self.telemetry.clone())
                .inspect(|book| book.estimates.set_overruns(self.settings.overruns.unwrap_or_default())),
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
        // spent. A takeover accepts that such usage is spent again.
        let is_unknown = history.has_met_owner && state_dir.is_none() && !self.settings.takes_over();

        // If the port is busy, `admin::serve` retries and reports it.
        let admin_port = match self.settings.admin {
            Some(at) => TcpListener::bind(at).await.ok(),
            None => None,
        };

        if let Some(lost_pods) = self.settings.lost_pods {
            book.limiter().set_lost_pods(lost_pods);
        }
        self.settings.choices().log_warnings(self.settings.preset);
        quotum::pod::variables::log_unknown();

        if self.settings.is_alone() {
            alone::apply_first_window(&book.limiter(), self.settings.config.first_window);
            if !history.has_met_owner {
                // `Limiter.join` logs which processes on this machine share its limits.
                if self.direct.is_some() {
                    alone::warn_if_replicated();
                } else {
                    alone::log_unshared();
                }
                // A scratch directory ends with the last worker.
                let has_state = self.settings.state_dir.is_some();
                alone::log_ignored_wait(&book.limiter(), self.settings.config.first_window, has_state);
            }
            if is_unknown {
                book.forfeit();
            }
        } else {
            let mut config = self.settings.config.clone();
            if is_unknown {
                // The previous owner may have spent this pod's share of the running windows.
                config.first_window = FirstWindow::Wait;
            }
            let limiter = book.limiter();
            let key_file = self.settings.key_file.clone();
            if self.direct.is_none() {
                // LiteLLM may load a model with a daily limit from its database after the pod has joined.
                limiter.with_ledger(|ledger, _| ledger.expect_daily_limits());
            }

            let joined =
                self.until_stopped(join(&limiter, config, admin_port.as_ref(), key_file, &self.telemetry)).await;
            *lock(&self.cluster) = joined.transpose().map_err(|error| {
                // Unlock the state directory, so that the next attempt can open it.
                book.close();
                let why = settings::explain(&error);
                match error {
                    JoinError::Bind { .. } | JoinError::Randomness(_) => history.blocked(Failure::System(why)),
                    _ => RoleError::Persistent(Failure::Setting(why)),
                }
            })?;
        }

        if history.has_met_owner {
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
            () = self.serve(&listener, admin_port, &book) => {}
        }

        let cluster = lock(&self.cluster).take();
        let within = self.stop.borrow().unwrap_or_default();
        let in_time = match cluster {
            Some(cluster) => timeout(within, cluster.leave()).await.is_ok(),
            None => {
                // Without its timers, the limiter would never decide on its queued requests.
                book.limiter().with_ledger(|ledger, now| ledger.detach(now));
                true
            }
        };

        book.close();
        Ok(in_time)
    }

    /// Serves limiter requests from this worker and the others, and the admin endpoints, for as long as it is polled.
    async fn serve(self: &Arc<Self>, listener: &UnixListener, admin_port: Option<TcpListener>, book: &Arc<Book>) {
        self.set_role(Role::Owner(book.clone()));
        let admin = async {
            if let Some(at) = self.settings.admin {
                admin::serve(at, admin_port, Owner::new(self, book)).await;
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
        let stream = platform::connect(&self.name()).and_then(|stream| {
            stream.set_nonblocking(true)?;
            UnixStream::from_std(stream)
        });
        let mut stream = stream.map_err(|error| {
            RoleError::Transient(format!("cannot connect to the worker that runs the limiter: {error}"))
        })?;

        if !listener::is_same_user(&stream) {
            let why =
                "another user's process has bound this pod's local socket name. Stop that process, or set QUOTUM_NODE";
            return Err(RoleError::Persistent(Failure::System(why.to_owned())));
        }

        let not_responding = || RoleError::Transient("the worker that runs the limiter is not responding".to_owned());
        match self.until_stopped(timeout(CONNECT_TIMEOUT, greeting::greet_owner(&mut stream))).await {
            None => return Ok(()),
            Some(Ok(Ok(Peer::SameVersion))) => {}
            Some(Ok(Ok(Peer::OtherVersion(mismatch)))) => {
                history.has_met_owner = true;
                return Err(RoleError::Persistent(Failure::Setting(mismatch.message)));
            }
            Some(_) => return Err(not_responding()),
        }

        let (link, gone) = link::open(stream);
        let declare = match &self.direct {
            Some(limits) => WorkerRequest::Direct(Call::Declare(lock(limits).clone())),
            None => WorkerRequest::Declare(self.declared()),
        };
        match self.until_stopped(timeout(CONNECT_TIMEOUT, link.request(declare))).await {
            None => return Ok(()),
            Some(Ok(Some(Reply::Done))) => {}
            Some(Ok(Some(Reply::Wrong(why)))) => return Err(RoleError::Persistent(Failure::Setting(why))),
            Some(_) => return Err(not_responding()),
        }

        *history = History { has_met_owner: true, blocked_since: None };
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
    /// Whether this worker has met an owner of any version. If it becomes the owner, it then succeeds that one.
    has_met_owner: bool,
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

/// Listens under a name, which stays taken until both results are dropped.
fn listen(name: &str) -> io::Result<(UnixListener, impl Send + use<>)> {
    let (listener, claim) = platform::listen(name)?;
    listener.set_nonblocking(true)?;
    Ok((UnixListener::from_std(listener)?, claim))
}

/// Joins a fleet, and keeps reloading the gossip key file for as long as the returned `Cluster` exists.
async fn join(
    limiter: &Limiter,
    config: ClusterConfig,
    admin_port: Option<&TcpListener>,
    key_file: Option<PathBuf>,
    telemetry: &Telemetry,
) -> Result<Arc<Cluster>, JoinError> {
    let cluster = Arc::new(startup::join(limiter, config, admin_port).await?);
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
