//! Metrics of client requests, by model and deployment and by team, and of their usage records.
//!
//! Invariant: the number of series is bounded, whatever clients send.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::recent::{BUCKETS, Minute, Recent, RecentTraffic};
use super::scraped::{Labels, labels};
use crate::Usd;
use crate::layer::parts::TokenCounts;
use crate::poison::IgnorePoison;

/// The status of a request whose client disconnected before the end of the response, as in nginx.
pub const CLIENT_LEFT: u16 = 499;

/// Maximum number of teams with their own series: this many that the callers file lists, and this many others.
const MAX_TEAMS: usize = 100;

/// Maximum number of pairs of a model and a deployment. Clients can name fallbacks, and so combine any two.
const MAX_ROUTES: usize = 2_000;

/// The label value of the teams and models beyond those limits.
const OVERFLOW: &str = "(other)";

/// Teams get half as many buckets, because there are more of them.
const TEAM_BUCKETS: [f64; 8] = [0.25, 0.5, 1.0, 3.0, 10.0, 30.0, 120.0, 600.0];

type Histograms = Family<Labels, Histogram, fn() -> Histogram>;
type Dollars = Counter<f64, AtomicU64>;

/// The request metrics of a pod.
#[derive(Debug)]
pub struct RequestMetrics {
    by_route: Arc<Families>,
    by_team: Arc<Families>,
    routes: RwLock<Routes>,
    teams: RwLock<Teams>,
    started: Instant,
    recent: Mutex<BTreeMap<String, Arc<Recent>>>,
    /// Client requests whose response has not ended.
    pub in_flight: Gauge,
    /// The state of the output of usage records.
    pub records: RecordMetrics,
}

/// The metrics of the writer of usage records. Clones share their values.
#[derive(Clone, Debug, Default)]
pub struct RecordMetrics {
    pub written: Counter,
    /// Records that did not fit in the queue.
    pub dropped: Counter,
    /// 1 while the output cannot be opened or written.
    pub failing: Gauge,
}

/// The metrics that are broken down by one set of labels.
#[derive(Debug)]
struct Families {
    requests: Family<Labels, Counter>,
    tokens: Family<Labels, Counter>,
    cost: Family<Labels, Dollars>,
    duration: Histograms,
    first_token: Histograms,
}

#[derive(Debug, Default)]
struct Routes {
    /// By model, then by deployment.
    series: BTreeMap<String, BTreeMap<String, Arc<Series>>>,
    count: usize,
}

#[derive(Debug, Default)]
struct Teams {
    series: BTreeMap<String, Arc<Series>>,
    /// The teams that the callers file names.
    listed: BTreeSet<String>,
    /// How many teams have series, of those that were listed at their first request.
    listed_count: usize,
    /// The same for those that were not.
    unlisted_count: usize,
}

/// The series of one team, or of one model at one deployment. Each is created on first use and then cached, because a
/// lookup by labels allocates.
#[derive(Debug)]
pub struct Series {
    families: Arc<Families>,
    labels: Labels,
    /// `None` for a team.
    recent: Option<Arc<Recent>>,
    statuses: Mutex<Vec<(u16, Counter)>>,
    tokens: OnceLock<[Counter; 4]>,
    cost: OnceLock<Dollars>,
    duration: OnceLock<Histogram>,
    first_token: OnceLock<Histogram>,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self {
            by_route: Families::new(|| Histogram::new(BUCKETS)),
            by_team: Families::new(|| Histogram::new(TEAM_BUCKETS)),
            routes: RwLock::default(),
            teams: RwLock::default(),
            started: Instant::now(),
            recent: Mutex::default(),
            in_flight: Gauge::default(),
            records: RecordMetrics::default(),
        }
    }
}

impl RequestMetrics {
    /// Returns the series of a model at a deployment. Both names must come from the configuration, or be empty.
    pub fn route(&self, model: &str, deployment: &str) -> Arc<Series> {
        {
            let routes = self.routes.read().ignore_poison();
            if let Some(series) =
                routes.series.get(routes.label(model, deployment)).and_then(|deployments| deployments.get(deployment))
            {
                return Arc::clone(series);
            }
        }

        let routes = &mut *self.routes.write().ignore_poison();
        let model = routes.label(model, deployment);
        let series = routes.series.entry(model.to_owned()).or_default().entry(deployment.to_owned());
        Arc::clone(series.or_insert_with(|| {
            routes.count += 1;
            Series::new(
                &self.by_route,
                &[("model", model), ("deployment", deployment)],
                Some(self.recent_of(deployment)),
            )
        }))
    }

    /// Returns the series of a team, or the shared series of all teams beyond the limit.
    pub fn team(&self, team: &str) -> Arc<Series> {
        {
            let teams = self.teams.read().ignore_poison();
            if let Some(series) = teams.series.get(team).or_else(|| teams.series.get(teams.label(team))) {
                return Arc::clone(series);
            }
        }

        let teams = &mut *self.teams.write().ignore_poison();
        let team = teams.label(team);
        Arc::clone(teams.series.entry(team.to_owned()).or_insert_with(|| {
            if team != OVERFLOW {
                let count =
                    if teams.listed.contains(team) { &mut teams.listed_count } else { &mut teams.unlisted_count };
                *count += 1;
            }
            Series::new(&self.by_team, &[("team", team)], None)
        }))
    }

    /// Sets the teams that the callers file names, so that teams from headers and tokens cannot displace them. If
    /// all of them fit, their counters start at zero, because `increase()` cannot see a series' first sample.
    pub fn set_listed_teams(&self, listed: BTreeSet<String>) {
        self.teams.write().ignore_poison().listed.clone_from(&listed);
        if listed.len() > MAX_TEAMS {
            return;
        }

        for team in &listed {
            let series = self.team(team);
            series.add_tokens(TokenCounts::default());
            series.add_cost(Usd::default());
            for status in ["200", "429"] {
                series.counter(&self.by_team.requests, ("status", status));
            }
        }
    }

    /// Returns the requests of the last minutes, for each deployment that had any.
    pub fn recent(&self) -> Vec<RecentTraffic> {
        let all = self.recent.lock().ignore_poison().clone();
        let now = Instant::now();
        all.iter().filter_map(|(deployment, recent)| recent.read(deployment, now)).collect()
    }

    pub(super) fn count_upstream_error(&self, deployment: &str) {
        self.recent_of(deployment).update(Instant::now(), |minute| minute.upstream_errors += 1);
    }

    fn recent_of(&self, deployment: &str) -> Arc<Recent> {
        let mut all = self.recent.lock().ignore_poison();
        Arc::clone(all.entry(deployment.to_owned()).or_insert_with(|| Recent::new(self.started).into()))
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        self.by_route.register(registry, "", "by model and deployment");
        self.by_team.register(registry, "team_", "by team");
        registry.register("team_cost_usd", "Cost of requests with a known price, by team", self.by_team.cost.clone());
        registry.register("active_requests", "Client requests whose response has not ended", self.in_flight.clone());

        let RecordMetrics { written, dropped, failing } = self.records.clone();
        registry.register("usage_records_written", "Usage records written to proxy.usage_log", written);
        registry.register("usage_records_dropped", "Usage records lost because the queue was full", dropped);
        registry.register("usage_records_failing", "1 while usage records cannot be written", failing);
    }
}

impl Routes {
    /// Returns the `model` label of a pair.
    fn label<'a>(&self, model: &'a str, deployment: &str) -> &'a str {
        let is_known = || self.series.get(model).is_some_and(|deployments| deployments.contains_key(deployment));
        if self.count < MAX_ROUTES || is_known() { model } else { OVERFLOW }
    }
}

impl Teams {
    /// Returns the `team` label of a team.
    fn label<'a>(&self, team: &'a str) -> &'a str {
        let count = if self.listed.contains(team) { self.listed_count } else { self.unlisted_count };
        if count < MAX_TEAMS || self.series.contains_key(team) { team } else { OVERFLOW }
    }
}

impl Families {
    fn new(histogram: fn() -> Histogram) -> Arc<Self> {
        Arc::new(Self {
            requests: Family::default(),
            tokens: Family::default(),
            cost: Family::default(),
            duration: Family::new_with_constructor(histogram),
            first_token: Family::new_with_constructor(histogram),
        })
    }

    fn register(&self, registry: &mut Registry, prefix: &str, by: &str) {
        let help = format!("Client requests and their final status, {by}");
        registry.register(format!("{prefix}requests"), help, self.requests.clone());
        let help = format!("Tokens that upstreams reported, or that were charged without a report, {by}");
        registry.register(format!("{prefix}tokens"), help, self.tokens.clone());
        let help = format!("Time from the arrival of a forwarded request to the end of its response, {by}");
        registry.register(format!("{prefix}request_duration_seconds"), help, self.duration.clone());
        let help = format!("Time from the arrival of a streaming request to its first generated text, {by}");
        registry.register(format!("{prefix}time_to_first_token_seconds"), help, self.first_token.clone());
    }
}

impl Series {
    fn new(families: &Arc<Families>, pairs: &[(&str, &str)], recent: Option<Arc<Recent>>) -> Arc<Self> {
        Arc::new(Self {
            families: Arc::clone(families),
            labels: labels(pairs),
            recent,
            statuses: Mutex::default(),
            tokens: OnceLock::new(),
            cost: OnceLock::new(),
            duration: OnceLock::new(),
            first_token: OnceLock::new(),
        })
    }

    fn counter(&self, family: &Family<Labels, Counter>, label: (&str, &str)) -> Counter {
        family.get_or_create(&[self.labels.clone(), labels(&[label])].concat()).clone()
    }

    fn update_recent(&self, change: impl FnOnce(&mut Minute)) {
        if let Some(recent) = &self.recent {
            recent.update(Instant::now(), change);
        }
    }

    /// Counts a request that has ended with this status.
    pub fn count(&self, status: u16) {
        self.update_recent(|minute| {
            minute.requests += 1;
            minute.rejected += u64::from(status == 429);
            minute.invalid += u64::from((400..500).contains(&status) && status != 429);
            minute.failed += u64::from(status >= 500);
        });

        let statuses = self.statuses.lock().ignore_poison();
        if let Some((_, counter)) = statuses.iter().find(|(known, _)| *known == status) {
            counter.inc();
            return;
        }
        drop(statuses);

        // Not under the lock, because creating a series waits for a scrape in progress.
        let counter = self.counter(&self.families.requests, ("status", &status.to_string()));
        counter.inc();
        self.statuses.lock().ignore_poison().push((status, counter));
    }

    /// Adds the tokens of an attempt.
    pub fn add_tokens(&self, tokens: TokenCounts) {
        let types = ["input", "cached_input", "cache_write", "output"];
        let counters =
            self.tokens.get_or_init(|| types.map(|kind| self.counter(&self.families.tokens, ("type", kind))));
        let amounts = [tokens.input, tokens.cached_input, tokens.cache_write, tokens.output];
        for (counter, amount) in counters.iter().zip(amounts) {
            counter.inc_by(amount);
        }
    }

    /// Adds the cost of an attempt. It is exported only for teams.
    pub fn add_cost(&self, cost: Usd) {
        self.cost.get_or_init(|| self.families.cost.get_or_create(&self.labels).clone()).inc_by(cost.dollars());
    }

    /// Records the duration of a request.
    pub fn observe_duration(&self, time: Duration) {
        self.update_recent(|minute| minute.observe(time));
        self.observe(&self.duration, &self.families.duration, time);
    }

    /// Records a stream's time to first token.
    pub fn observe_first_token(&self, time: Duration) {
        self.observe(&self.first_token, &self.families.first_token, time);
    }

    fn observe(&self, cached: &OnceLock<Histogram>, family: &Histograms, time: Duration) {
        cached.get_or_init(|| family.get_or_create(&self.labels).clone()).observe(time.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(metrics: &RequestMetrics, name: &str) -> Vec<String> {
        let (mut registry, mut text) = (Registry::default(), String::new());
        metrics.register(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text.lines().filter(|line| line.starts_with(name)).map(str::to_owned).collect()
    }

    #[test]
    fn unlisted_teams_overflow_without_displacing_listed_ones() {
        let metrics = RequestMetrics::default();
        metrics.set_listed_teams((0..150).map(|i| format!("listed-{i}")).collect());
        for kind in ["header", "listed", "header"] {
            (0..150).for_each(|i| metrics.team(&format!("{kind}-{i}")).count(200));
        }
        let samples = samples(&metrics, "team_requests_total");
        assert_eq!(samples.len(), 2 * MAX_TEAMS + 1);
        for (team, count) in [("header-99", 2), ("listed-99", 1), (OVERFLOW, 150)] {
            assert!(samples.contains(&format!(r#"team_requests_total{{team="{team}",status="200"}} {count}"#)));
        }
    }

    #[test]
    fn pairs_of_model_and_deployment_are_bounded() {
        let metrics = RequestMetrics::default();
        (0..2_500).for_each(|i| metrics.route(&(i / 50).to_string(), &(i % 50).to_string()).count(200));
        metrics.route("0", "0").count(200);
        let samples = samples(&metrics, "requests_total");
        assert_eq!(samples.len(), MAX_ROUTES + 50);
        assert!(samples.contains(&r#"requests_total{model="0",deployment="0",status="200"} 2"#.to_owned()));
        assert!(samples.contains(&r#"requests_total{model="(other)",deployment="0",status="200"} 10"#.to_owned()));
    }

    #[test]
    fn known_series_are_updated_without_allocating() {
        let metrics = RequestMetrics::default();
        let request = || {
            for series in [metrics.route("m", "a"), metrics.team("search")] {
                series.count(200);
                series.add_tokens(TokenCounts::default());
                series.observe_duration(Duration::from_secs(1));
            }
        };
        request();
        assert_eq!(allocation_counter::measure(request).count_total, 0);
    }
}
