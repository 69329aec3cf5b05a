//! Moving requests with large bodies from the worker threads to the shared runtime.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use http_body::Body;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::connection::Endpoints;
use super::workers::Threads;

/// Largest body that is handled on a worker thread. Parsing this much ordinary text takes less than a millisecond.
const LARGE: u64 = 256 << 10;

/// Wraps `endpoints` so that requests with a large or unknown body size run on the current (shared) runtime, where
/// they do not block a worker's other connections.
pub(super) fn offload_large(threads: &Threads, endpoints: Endpoints) -> Endpoints {
    if threads.is_empty() {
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

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::io;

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

    #[tokio::test]
    async fn large_body_runs_on_shared_runtime() {
        let threads = Threads::start().unwrap();
        let endpoints = offload_large(
            &threads,
            Endpoints::new(|_, _| {
                Box::pin(async { std::thread::current().name().unwrap_or_default().to_owned().into_response() })
            }),
        );
        let unknown = Body::from_stream(tokio_stream::once(io::Result::Ok(Bytes::new())));
        for (body, is_own) in [(body_of(LARGE), true), (body_of(LARGE + 1), false), (unknown, false)] {
            let response = threads.least_busy().unwrap().runtime.spawn(send(&endpoints, body)).await.unwrap();
            assert_eq!(to_bytes(response.into_body(), 1_000).await.unwrap() == "quotum-proxy", is_own);
        }
    }

    #[tokio::test]
    async fn large_request_is_cancelled_on_disconnect() {
        let (runs, mut running) = mpsc::unbounded_channel();
        let endpoints = offload_large(
            &Threads::start().unwrap(),
            Endpoints::new(move |_, _| {
                let runs = runs.clone();
                Box::pin(async move {
                    runs.send(()).unwrap();
                    pending().await
                })
            }),
        );
        let asked = send(&endpoints, body_of(LARGE + 1));
        assert_eq!(running.recv().await, Some(()));
        drop((asked, endpoints));
        assert_eq!(running.recv().await, None);
    }
}
