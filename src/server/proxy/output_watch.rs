//! Detection of hung upstreams (docs/decisions/0097).
//!
//! Invariant: a response with a successful status counts as a success only from its first output, or from its end.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use crate::config::Deployment;
use crate::layer::parts::{LateUsage, Prompts};
use crate::server::routing::backend::Backend;
use crate::server::routing::first_outputs::FirstOutputs;
use crate::server::routing::health::{Epoch, Health, Rule};
use crate::server::routing::weighted::Route;
use crate::server::upstream::outcome::Outcomes;
use crate::server::upstream::rejection::PeekedBody;
use crate::telemetry::UpstreamOutcome;

/// The silence after which a deployment without any history counts as hung. Many clients give up after 30 s.
const LONG_SILENCE: Duration = Duration::from_secs(25);

/// The shortest silence that is a hang. A history of quick chats says little about a job's documents.
const MIN_HANG: Duration = Duration::from_secs(10);

/// Follows one attempt from the moment it is sent, and records how it has ended when it is dropped.
pub(in crate::server) struct OutputWatch {
    health: Arc<Health>,
    outcomes: Arc<Outcomes>,
    deployment: Arc<Deployment>,
    caller: u64,
    epoch: Epoch,
    /// How a failure counts towards a cooldown.
    rule: Option<Rule>,
    /// The upstream's count of output chunks, to all callers, when the attempt was sent.
    outputs_before: u64,
    first_outputs: Arc<FirstOutputs>,
    /// Whether the request asks for a stream.
    is_stream: bool,
    /// Counting tokens is quick, and says nothing about the time that generating takes.
    generates: bool,
    sent: Instant,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Silent,
    HasOutput,
    /// The attempt has failed, and that has been recorded.
    Failed,
}

impl OutputWatch {
    pub(super) fn new(
        route: &Route<Backend>,
        outcomes: &Arc<Outcomes>,
        caller: u64,
        rule: Option<Rule>,
        prompts: &Prompts,
    ) -> Self {
        Self {
            health: Arc::clone(&route.health),
            outcomes: Arc::clone(outcomes),
            deployment: Arc::clone(&route.to.configured),
            caller,
            epoch: route.health.epoch(),
            rule,
            outputs_before: route.health.outputs.load(Relaxed),
            first_outputs: Arc::clone(&route.to.first_outputs),
            is_stream: prompts.is_stream,
            generates: !prompts.are_only_counted(),
            sent: Instant::now(),
            progress: Progress::Silent,
        }
    }

    /// Returns whether the silence so far counts against the upstream, and marks that as hung if it is unusually long.
    /// If the upstream has served others meanwhile, this request was only slow.
    pub(super) fn judge_silence(&self) -> bool {
        if self.health.outputs.load(Relaxed) != self.outputs_before {
            return false;
        }

        // This request's own wait is overdue if it is unusual for the deployment. `silence` also includes the waits of
        // earlier requests since the upstream's last output.
        let slowest = self.first_outputs.slowest(self.is_stream);
        let is_overdue = self.sent.elapsed() > slowest.unwrap_or(LONG_SILENCE);
        let silence = self.health.extend_silence(self.outputs_before, self.sent);
        if is_overdue && silence >= MIN_HANG {
            self.health.set_hung(self.outputs_before);
        }

        // A stalled server never replaces its history, so one slow response must not excuse it forever.
        is_overdue || slowest.is_none_or(|slowest| silence > slowest.max(LONG_SILENCE))
    }

    /// Ends the watch of an attempt whose error is recorded elsewhere.
    pub(super) fn dismiss(&mut self) {
        self.progress = Progress::Failed;
    }

    /// Continues the watch in the response's body. An empty body may never be polled, so it succeeds at once.
    pub(super) fn over(mut self, body: LateUsage<PeekedBody>) -> Watched {
        if body.is_end_stream() {
            self.record_output();
        }
        Watched { body, watch: self, streamed: 0 }
    }

    /// Records a chunk of output, or the end of the response. The first one makes the attempt a success.
    fn record_output(&mut self) {
        if self.progress == Progress::Silent {
            self.progress = Progress::HasOutput;
            self.health.succeeded(self.caller, self.epoch);
            if self.generates {
                self.first_outputs.record(self.is_stream, self.sent.elapsed());
            }
        }
        // Every chunk is counted, so that silent requests can see that the upstream is serving others.
        if self.progress == Progress::HasOutput {
            self.health.outputs.fetch_add(1, Relaxed);
        }
    }

    /// Records a response that broke off. That counts towards a cooldown only if it had no output yet.
    fn record_cut(&mut self) {
        if self.progress == Progress::Silent {
            self.health.failed(self.caller, self.rule, None);
        }
        // The body may report the cut more than once, but it counts once.
        if self.progress != Progress::Failed {
            self.progress = Progress::Failed;
            self.outcomes.record(&self.deployment.id, UpstreamOutcome::Cut, None, None);
        }
    }
}

impl Drop for OutputWatch {
    fn drop(&mut self) {
        match self.progress {
            Progress::HasOutput => self.outcomes.record(&self.deployment.id, UpstreamOutcome::Ok, None, None),
            // The client has left.
            Progress::Silent if self.judge_silence() => {
                self.health.failed(self.caller, self.rule, None);
                self.outcomes.record_abandoned(&self.deployment.id);
            }
            Progress::Silent | Progress::Failed => {}
        }
    }
}

/// A response body that reports its progress to an [`OutputWatch`].
pub(super) struct Watched {
    body: LateUsage<PeekedBody>,
    watch: OutputWatch,
    streamed: u64,
}

impl Body for Watched {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Self { body, watch, streamed } = self.get_mut();
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));

        // Pings, opening events and white space keep a connection alive, but are no output.
        let has_output = match body.stream_progress() {
            Some(progress) => {
                let has_advanced = *streamed < progress;
                *streamed = progress;
                has_advanced
            }
            // The response is no stream, so anything but white space is output.
            None => frame.iter().flatten().filter_map(Frame::data_ref).any(|data| !data.trim_ascii_start().is_empty()),
        };

        // A client may leave at the error event, before the body fails.
        if body.is_cut() || matches!(frame, Some(Err(_))) {
            watch.record_cut();
        } else if has_output || frame.is_none() || body.is_end_stream() {
            watch.record_output();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
