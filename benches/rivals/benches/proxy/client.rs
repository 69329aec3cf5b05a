//! Load generator: requests over HTTP/1.1 with keep-alive, each in its own task.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use hyper::StatusCode;
use quotum_bench::{Callers, Failure};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::chat::Request;

/// How long the outstanding responses may take to end.
const FINISH_WITHIN: Duration = Duration::from_secs(60);

struct Exchange {
    request: Arc<Request>,
    body: Vec<u8>,
    latency: Duration,
}

/// Requests in flight.
#[derive(Default)]
pub(crate) struct Batch(JoinSet<Result<Exchange, Failure>>);

impl Batch {
    /// Starts a request. The receiver completes when the response body begins or the request fails.
    pub(crate) fn send(&mut self, callers: &Arc<Callers>, request: &Arc<Request>) -> oneshot::Receiver<()> {
        let (started, receiver) = oneshot::channel();
        self.0.spawn(exchange(callers.clone(), request.clone(), started));
        receiver
    }

    /// Waits for all responses and checks them. Returns each one's time to the first body chunk, which is a complete
    /// non-streaming response or the first event of a stream.
    pub(crate) async fn finish(self) -> Result<Vec<Duration>, Failure> {
        let exchanges = timeout(FINISH_WITHIN, self.0.join_all()).await;
        let exchanges = exchanges.map_err(|_| format!("responses did not end within {FINISH_WITHIN:?}"))?;
        // Check only after all have ended, so that parsing does not delay other requests.
        let check = |exchange: Result<Exchange, Failure>| {
            let Exchange { request, body, latency } = exchange?;
            request.check(&body).map(|()| latency)
        };
        exchanges.into_iter().map(check).collect()
    }
}

async fn exchange(
    callers: Arc<Callers>,
    request: Arc<Request>,
    started: oneshot::Sender<()>,
) -> Result<Exchange, Failure> {
    let sent = Instant::now();
    let mut begun = callers.send(&request.ask).await?;
    let (status, response) = (begun.response.status(), begun.response.body_mut());
    let mut frame = response.frame().await;
    let latency = sent.elapsed();
    // Only the memory case waits for this signal.
    let _ = started.send(());
    let mut body = Vec::new();
    while let Some(next) = frame {
        body.extend_from_slice(&next?.into_data().unwrap_or_default());
        frame = response.frame().await;
    }
    if status != StatusCode::OK {
        return Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into());
    }
    callers.reuse(begun);
    Ok(Exchange { request, body, latency })
}
