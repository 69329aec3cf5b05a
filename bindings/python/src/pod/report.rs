//! What LiteLLM's hooks report for the request metrics, which are those of quotum's proxy.

use std::time::Duration;

use quotum::Usd;
use quotum::layer::parts::TokenCounts;
use quotum::telemetry::{Telemetry, UpstreamOutcome};
use serde::{Deserialize, Serialize};

/// The status that LiteLLM gives to an upstream's timeout.
const TIMEOUT: u16 = 408;

/// One event of a request. The model and the deployment come from the config, or are empty.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    model: String,
    deployment: String,
    team: Option<String>,
    #[serde(flatten)]
    event: Event,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
enum Event {
    /// A client's request has ended. It has a duration only if it was forwarded.
    Ended { status: u16, seconds: Option<f64> },
    /// An attempt has succeeded.
    Served { input: u64, cached_input: u64, output: u64, usd: Option<f64> },
    /// An attempt has failed. It has no status if the upstream was unreachable.
    Failed { status: Option<u16> },
    /// A dry run has let an attempt through to a deployment with a limit of 0 or an invalid setting.
    Blocked,
}

impl Report {
    pub(super) fn record(&self, telemetry: &Telemetry) {
        let route = telemetry.requests().route(&self.model, &self.deployment);
        let team = self.team.as_deref().map(|team| telemetry.requests().team(team));
        let all_series = [&route].into_iter().chain(&team);

        match self.event {
            Event::Ended { status, seconds } => {
                let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
                for series in all_series {
                    series.count(status);
                    if let Some(duration) = duration {
                        series.observe_duration(duration);
                    }
                }
            }
            Event::Served { input, cached_input, output, usd } => {
                for series in all_series {
                    series.add_tokens(TokenCounts { input, cached_input, cache_write: 0, output });
                }
                if let Some((team, cost)) = team.zip(usd.and_then(Usd::from_dollars)) {
                    team.add_cost(cost);
                }
                telemetry.answered(&self.deployment, UpstreamOutcome::Ok.name());
            }
            Event::Failed { status } => {
                let outcome = match status {
                    None => UpstreamOutcome::Unreachable,
                    Some(TIMEOUT) => UpstreamOutcome::Timeout,
                    Some(status) => UpstreamOutcome::of(status),
                };
                telemetry.answered(&self.deployment, outcome.name());
            }
            Event::Blocked => telemetry.dry_run().count_deployment(&self.deployment, "blocked"),
        }
    }
}
