//! Offloading of parsing and tokenizing to blocking threads, so that a large request does not delay other connections.

use std::sync::{Arc, LazyLock};

use tokio::sync::Semaphore;

/// Bodies above this size are parsed on a blocking thread. Ordinary text of this size takes less than a millisecond.
pub const LARGE: usize = 256 << 10;

/// Maximum concurrent jobs in each of the two `LANES` (small and large bodies): half the number of processors, rounded
/// up.
static WIDTH: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |all| all.get().div_ceil(2)));

/// Separate lanes for small and large bodies, so that a small body never waits for a large one.
static LANES: LazyLock<[Semaphore; 2]> = LazyLock::new(|| [*WIDTH; 2].map(Semaphore::new));

/// Per-caller semaphore that admits only as many of a caller's jobs as one lane can run. The rest of its backlog waits
/// behind other callers.
#[derive(Clone, Debug)]
pub struct OffloadPermits {
    own: Arc<Semaphore>,
    of_team: Option<&'static Semaphore>,
}

impl Default for OffloadPermits {
    fn default() -> Self {
        Self { own: Arc::new(Semaphore::new(*WIDTH)), of_team: None }
    }
}

impl OffloadPermits {
    /// Also limits the jobs of the caller's whole team, whose many keys would otherwise fill the queue.
    #[cfg(feature = "server")]
    pub(crate) fn in_team(self, hash: u64) -> Self {
        // Teams whose hashes collide only take turns with each other.
        static TEAMS: LazyLock<Vec<Semaphore>> = LazyLock::new(|| (0..1_024).map(|_| Semaphore::new(*WIDTH)).collect());
        Self { of_team: Some(&TEAMS[hash as usize % TEAMS.len()]), ..self }
    }
}

/// Runs a job on a blocking thread. `bytes` is the body size, which selects the lane. Returns `None` if the runtime is
/// shutting down.
pub async fn offload<T: Send + 'static>(
    bytes: usize,
    turns: Option<OffloadPermits>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let of_team = turns.as_ref().and_then(|turns| turns.of_team);
    let turn = match turns {
        Some(turns) => Some(turns.own.acquire_owned().await.ok()?),
        None => None,
    };
    let team_turn = match of_team {
        Some(turns) => Some(turns.acquire().await.ok()?),
        None => None,
    };
    let lane_permit = LANES[usize::from(bytes > LARGE)].acquire().await.ok()?;
    let done = tokio::task::spawn_blocking(move || {
        let _until_done = (turn, team_turn, lane_permit);
        job()
    });
    done.await.ok()
}

#[cfg(all(test, feature = "server"))]
#[tokio::test]
async fn a_teams_backlog_waits_behind_another_team() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    static STARTED: AtomicUsize = AtomicUsize::new(0);
    let lane = LANES[0].acquire_many(*WIDTH as u32).await.unwrap();
    let job = |team| {
        Box::pin(offload(0, Some(OffloadPermits::default().in_team(team)), || STARTED.fetch_add(1, Ordering::Relaxed)))
    };
    let mut jobs: Vec<_> = std::iter::repeat_n(1, 4 * *WIDTH).chain([2]).map(job).collect();
    assert!(
        jobs.iter_mut().all(|job| futures_util::FutureExt::now_or_never(tokio::task::unconstrained(job)).is_none())
    );
    drop(lane);
    // The rest of the backlog is never polled again, so it would block the lane if it had queued there.
    let other = jobs.pop().unwrap();
    let served = futures_util::future::join_all(jobs.drain(..*WIDTH).chain([other]));
    assert!(tokio::time::timeout(std::time::Duration::from_secs(60), served).await.is_ok());
    assert_eq!(STARTED.load(Ordering::Relaxed), *WIDTH + 1);
}
