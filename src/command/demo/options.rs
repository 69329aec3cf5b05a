//! Flags of `quotum demo` and their validation.

use std::time::Duration;

use clap::{Args, ValueEnum};

use quotum::Quota;
use quotum::config::scalar;

/// Mean number of tokens that a request actually uses: 100 for the prompt and 150 for the output.
pub(super) const MEAN_TOKENS: f64 = 250.0;

/// The smallest limit: a few requests of the workload must fit into one pod's share.
const MIN_LIMIT: u64 = 2_000;

/// Maximum number of requests in a run. That many take about 100 MB of memory, and two cores could not serve more
/// within a minute with 1 s windows.
const MAX_REQUESTS: f64 = 1e6;

/// Options of `quotum demo`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Number of pods.
    #[arg(long, visible_alias = "pods", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=32))]
    pub(crate) replicas: u32,
    /// Token limit per window, for all pods together.
    #[arg(long, default_value_t = 60_000, value_parser = |text: &str| scalar::amount(text, 0..=u64::MAX))]
    pub(crate) limit: u64,
    /// Length of a window.
    #[arg(long, default_value = "5s", value_parser = window)]
    pub(crate) window: Duration,
    /// Number of complete windows to measure in each run.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) windows: u32,
    /// Offered load as a multiple of the limit, in tokens actually used.
    #[arg(long, default_value_t = 5.0)]
    pub(crate) overload: f64,
    /// Which requests use streaming.
    #[arg(long, value_enum, default_value_t = Stream::Mix)]
    pub(crate) stream: Stream,
    /// Print the result as one JSON object instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Which requests stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Stream {
    /// Half of them.
    Mix,
    /// All of them.
    All,
    /// None of them.
    None,
}

/// Whether the pods of a run coordinate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Each pod enforces the full limit on its own, like an ordinary per-pod limiter.
    Isolated,
    /// The pods form a cluster and share one limit.
    Strict,
}

impl Options {
    /// Returns how long before the first measured window the load starts.
    ///
    /// Half a window is enough to exhaust the preceding window, as a steady load would. Otherwise requests would still
    /// be admitted just before the window boundary, and those are also charged to the first measured window.
    pub(super) fn lead_in(&self) -> Duration {
        self.window / 2
    }

    /// Returns the expected number of requests in this many windows.
    pub(super) fn requests_in(&self, windows: f64) -> f64 {
        self.overload * self.limit as f64 / MEAN_TOKENS * windows
    }

    /// Validates the options before any process is started.
    pub(super) fn check(&self) -> Result<(), String> {
        let Self { limit, overload, .. } = *self;
        if !(MIN_LIMIT..=Quota::MAX_AMOUNT).contains(&limit) {
            return Err(format!("out of range: --limit is between {MIN_LIMIT} and {} tokens", Quota::MAX_AMOUNT));
        }
        if !(overload > 0.0 && overload <= 100.0) {
            return Err("out of range: --overload is above 0 and at most 100".into());
        }

        // The load starts half a window early.
        let requests = self.requests_in(f64::from(self.windows) + 0.5);
        if requests > MAX_REQUESTS {
            return Err(format!(
                "these options would send {requests:.0} requests in a run, and {MAX_REQUESTS:.0} are the most \
                 allowed. Lower --limit, --overload or --windows."
            ));
        }
        if self.requests_in(1.0) < 1.0 {
            return Err(format!(
                "these options would send less than one request of {MEAN_TOKENS} tokens per window. Raise \
                 --limit or --overload."
            ));
        }

        Ok(())
    }
}

impl Mode {
    /// Returns the name used in the table and in progress messages.
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Isolated => "per-pod limits",
            Self::Strict => "with quotum",
        }
    }

    /// Returns the name used in the JSON output.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Isolated => "isolated",
            Self::Strict => "strict",
        }
    }
}

fn window(text: &str) -> Result<Duration, String> {
    let window = scalar::duration(text)?;
    if window < Duration::from_secs(1) || window > Duration::from_secs(3_600) {
        return Err("the window must be between 1s and 1h".into());
    }
    Ok(window)
}
