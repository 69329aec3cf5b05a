//! Worker threads for the proxy's connections, each with its own single-threaded runtime (docs/decisions/0051).
//!
//! A request that stays on one thread causes no cross-thread wake-ups, but it blocks that thread's other connections
//! while it runs. Invariant: a thread keeps running as long as it has a connection.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Maximum number of threads. Each has its own connections to every upstream, and a pod without a CPU limit sees all
/// cores of its node.
const MAX_THREADS: usize = 16;

/// The worker threads of a port. If there are none, connections are served on the runtime that accepts them.
#[derive(Clone, Debug, Default)]
pub(in crate::server) struct Threads(Arc<[Arc<Thread>]>);

/// One worker thread. Each of its connections holds a reference, and the thread exits when the last one is dropped.
#[derive(Debug)]
pub(in crate::server) struct Thread {
    pub(in crate::server) runtime: Handle,
    _runs: oneshot::Sender<()>,
}

impl Threads {
    /// Starts as many threads as the current runtime has workers, up to the maximum.
    pub(in crate::server) fn start() -> io::Result<Self> {
        let count = Handle::current().metrics().num_workers().min(MAX_THREADS);
        (0..count).map(|_| Thread::start().map(Arc::new)).collect::<io::Result<_>>().map(Self)
    }

    /// Returns the thread with the fewest connections.
    pub(in crate::server) fn least_busy(&self) -> Option<Arc<Thread>> {
        self.0.iter().min_by_key(|thread| Arc::strong_count(thread)).cloned()
    }

    /// Returns whether connections are served on the runtime that accepts them.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Thread {
    fn start() -> io::Result<Self> {
        let (runs, ended) = oneshot::channel();
        let (give, given) = oneshot::channel::<tokio::runtime::Runtime>();
        // Spawn the thread first. If spawning failed after the runtime was built, the runtime would be dropped inside a
        // task, which panics.
        std::thread::Builder::new()
            .name("quotum-proxy".into())
            .spawn(|| given.blocking_recv().and_then(|runtime| runtime.block_on(ended)))?;

        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.spawn(crate::limiter::WakeBatch);
        let thread = Self { runtime: runtime.handle().clone(), _runs: runs };
        // Cannot fail: the thread is waiting to receive the runtime.
        let _ = give.send(runtime);
        Ok(thread)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn connection_goes_to_least_busy_thread() {
        let threads = Threads::start().unwrap();
        let mut taken: Vec<_> = (0..6).map(|_| threads.least_busy().unwrap()).collect();
        assert!(taken.iter().all(|thread| taken.iter().filter(|other| Arc::ptr_eq(thread, other)).count() == 2));
        let freed = Arc::as_ptr(&taken.remove(4));
        assert_eq!(Arc::as_ptr(&threads.least_busy().unwrap()), freed);
    }

    #[tokio::test]
    async fn thread_exits_with_its_last_connection() {
        let thread = Threads::start().unwrap().least_busy().unwrap();
        assert_eq!(thread.runtime.spawn(async { 1 }).await.unwrap(), 1);
        let endless = thread.runtime.spawn(pending::<()>());
        drop(thread);
        assert!(endless.await.unwrap_err().is_cancelled());
    }
}
