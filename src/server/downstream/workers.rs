//! Worker threads for the proxy's connections, each with its own single-threaded runtime (docs/decisions/0051).
//!
//! A request that stays on one thread causes no cross-thread wake-ups, but it blocks that thread's other connections
//! while it runs. Invariant: a thread keeps running as long as it has a connection.

use std::io;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::IntoResponse;
use http_body::Body;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::connection::Endpoints;

/// Maximum number of threads. Each has its own connections to every upstream, and a pod without a CPU limit sees all
/// cores of its node.
const MAX_THREADS: usize = 16;

/// Largest body that is handled on a worker thread. Parsing this much ordinary text takes less than a millisecond.
const LARGE: u64 = 256 << 10;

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

    /// Wraps `endpoints` so that requests with a large or unknown body size run on the current (shared) runtime, where
    /// they do not block a worker's other connections.
    pub(in crate::server) fn offload_large(&self, endpoints: Endpoints) -> Endpoints {
        if self.0.is_empty() {
            return endpoints;
        }
        let shared = Handle::current();
        Endpoints::new(move |request, from| {
            if request.body().size_hint().upper().is_some_and(|bytes| bytes <= LARGE) {
                return endpoints.call(request, from);
            }
            // Dropping the set aborts the task, so the request is cancelled when the caller disconnects.
            let mut task = JoinSet::new();
            task.spawn_on(endpoints.call(request, from), &shared);
            Box::pin(async move {
                let response = task.join_next().await.and_then(Result::ok);
                response.unwrap_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())
            })
        })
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

    use axum::body::{Body, Bytes, to_bytes};
    use axum::extract::Request;
    use tokio::sync::mpsc;

    use super::*;

    fn send(endpoints: &Endpoints, body: Body) -> impl Future<Output = axum::response::Response> + use<> {
        endpoints.call(Request::new(body), ([127, 0, 0, 1], 1).into())
    }

    fn body_of(bytes: u64) -> Body {
        vec![0; bytes as usize].into()
    }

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

    #[tokio::test]
    async fn large_body_runs_on_shared_runtime() {
        let threads = Threads::start().unwrap();
        let endpoints = threads.offload_large(Endpoints::new(|_, _| {
            Box::pin(async { std::thread::current().name().unwrap_or_default().to_owned().into_response() })
        }));
        let unknown = Body::from_stream(tokio_stream::once(io::Result::Ok(Bytes::new())));
        for (body, is_own) in [(body_of(LARGE), true), (body_of(LARGE + 1), false), (unknown, false)] {
            let response = threads.least_busy().unwrap().runtime.spawn(send(&endpoints, body)).await.unwrap();
            assert_eq!(to_bytes(response.into_body(), 1_000).await.unwrap() == "quotum-proxy", is_own);
        }
    }

    #[tokio::test]
    async fn large_request_is_cancelled_on_disconnect() {
        let (runs, mut running) = mpsc::unbounded_channel();
        let endpoints = Threads::start().unwrap().offload_large(Endpoints::new(move |_, _| {
            let runs = runs.clone();
            Box::pin(async move {
                runs.send(()).unwrap();
                pending().await
            })
        }));
        let asked = send(&endpoints, body_of(LARGE + 1));
        assert_eq!(running.recv().await, Some(()));
        drop((asked, endpoints));
        assert_eq!(running.recv().await, None);
    }
}
