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
pub struct OffloadPermits(Arc<Semaphore>);

impl Default for OffloadPermits {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(*WIDTH)))
    }
}

/// Runs a job on a blocking thread. `bytes` is the body size, which selects the lane. Returns `None` if the runtime is
/// shutting down.
pub async fn offload<T: Send + 'static>(
    bytes: usize,
    turns: Option<OffloadPermits>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let turn = match turns {
        Some(OffloadPermits(turns)) => Some(turns.acquire_owned().await.ok()?),
        None => None,
    };
    let lane_permit = LANES[usize::from(bytes > LARGE)].acquire().await.ok()?;

    // The job owns the permits, because it keeps running if this future is dropped.
    let done = tokio::task::spawn_blocking(move || {
        let _until_done = (turn, lane_permit);
        job()
    });
    done.await.ok()
}
