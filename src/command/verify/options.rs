//! Flags of `quotum verify`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::http::{HeaderMap, HeaderName, Uri};
use clap::{Args, ValueEnum, value_parser};
use quotum::config::scalar;
use quotum::layer::parts::{Counting, Profile};

pub(crate) const HELP: &str = "\
First give the gateway a model whose only upstream is http://127.0.0.1:4010/v1, with a token limit and no fallback.
Then, for example:
  quotum verify --url http://127.0.0.1:4001,http://127.0.0.1:4002 --model test --limit 100000

For the workloads and the verdict, run `quotum help verifying`.

Exit codes: 0 the limit holds; 1 it is exceeded, or traffic that fits is turned away; 2 no verdict; 64 invalid flags;
130 or 143 interrupted.";

/// Options of `quotum verify`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Base URL of the gateway, or comma-separated URLs of its replicas. For Anthropic's API, end it in /messages.
    #[arg(long, required = true, value_delimiter = ',', value_parser = chat_url)]
    pub(super) url: Vec<String>,
    /// The gateway's model whose upstream is this command's stub.
    #[arg(long)]
    pub(super) model: String,
    /// That model's limit in tokens per window, for all replicas together.
    #[arg(long, value_parser = |text: &str| scalar::amount(text, 5_000..=5_000_000))]
    pub(super) limit: u64,
    /// Length of the limit's window.
    #[arg(long, default_value = "60s", value_parser = window)]
    pub(super) window: Duration,
    /// The kind of window to judge by.
    #[arg(long, value_enum, default_value_t = Kind::Auto)]
    pub(super) kind: Kind,
    /// Capacity of a token bucket, if it differs from the limit.
    #[arg(long, value_parser = |text: &str| scalar::amount(text, 1..=u64::MAX))]
    pub(super) burst: Option<u64>,
    /// Count tokens as this provider does, instead of as input plus output.
    #[arg(long, default_value = "none", value_parser = Profile::all().each_ref().map(|profile| profile.name))]
    pub(super) provider: String,
    /// The comma-separated HTTP statuses with which the gateway rejects a request at its limit.
    #[arg(long, value_name = "STATUS", default_value = "429,403,503", value_delimiter = ',', value_parser = value_parser!(u16).range(400..600))]
    pub(super) reject_status: Vec<u16>,
    /// The percentage of either error that still passes.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(..100))]
    pub(super) tolerance: u8,
    /// Run only these comma-separated workloads.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) workload: Vec<Shape>,
    /// Replay a CSV file of arrival times, input tokens and output tokens instead.
    #[arg(long, conflicts_with = "workload")]
    pub(super) trace: Option<PathBuf>,
    /// The title or number of the trace's column of arrival times.
    #[arg(long, value_name = "COLUMN", requires = "trace")]
    pub(super) time_column: Option<String>,
    /// The title or number of the trace's column of input tokens.
    #[arg(long, value_name = "COLUMN", requires = "trace")]
    pub(super) input_column: Option<String>,
    /// The title or number of the trace's column of output tokens.
    #[arg(long, value_name = "COLUMN", requires = "trace")]
    pub(super) output_column: Option<String>,
    /// A header for every request, such as 'authorization: Bearer KEY'. Can be repeated.
    #[arg(long)]
    header: Vec<String>,
    /// Address of the stub upstream, which the gateway must be able to reach.
    #[arg(long, default_value = "127.0.0.1:4010")]
    pub(super) listen: SocketAddr,
    /// Write an SVG chart of usage against the limit to this file.
    #[arg(long)]
    pub(super) chart: Option<PathBuf>,
    /// Print the result as one JSON object instead of a table.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    Auto,
    Fixed,
    Sliding,
    Bucket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Shape {
    Steady,
    Fits,
    Burst,
    Large,
    Slow,
    Stream,
    Job,
}

impl Options {
    pub(super) fn window_ms(&self) -> u64 {
        self.window.as_secs() * 1_000
    }

    pub(super) fn counting(&self) -> Counting {
        let profile = Profile::named(&self.provider).unwrap_or(Profile::none());
        Counting {
            output: profile.output_weight([&*self.model]).unwrap_or(profile.counting.output),
            ..profile.counting
        }
    }

    /// Parses `--header`. The error does not quote it, because it may have a key.
    pub(super) fn headers(&self) -> Result<HeaderMap> {
        let header = |text: &String| {
            let (name, value) = text.split_once(':')?;
            Some((name.trim().parse::<HeaderName>().ok()?, value.trim().parse().ok()?))
        };
        self.header.iter().map(header).collect::<Option<_>>().context("write --header as 'NAME: VALUE'")
    }
}

fn chat_url(text: &str) -> Result<String> {
    let text = text.trim();
    let url: Uri = if text.contains("://") { text.parse() } else { format!("http://{text}").parse() }?;
    let (scheme, host) = url.scheme_str().zip(url.authority()).context("it has no host")?;
    ensure!(matches!(scheme, "http" | "https"), "only http and https are supported");
    ensure!(!host.as_str().contains('@'), "send credentials with --header");

    let base = Some(url.path().trim_end_matches('/')).filter(|path| !path.is_empty()).unwrap_or("/v1");
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();

    // The requests are also valid in Anthropic's API.
    let is_endpoint = base.ends_with("/chat/completions") || base.ends_with("/messages");
    let endpoint = if is_endpoint { "" } else { "/chat/completions" };
    Ok(format!("{scheme}://{host}{base}{endpoint}{query}"))
}

fn window(text: &str) -> Result<Duration, String> {
    let window = scalar::duration(text)?;
    if window.subsec_nanos() != 0 || !(1..=3_600).contains(&window.as_secs()) {
        return Err("use whole seconds between 1s and 1h".into());
    }
    Ok(window)
}
