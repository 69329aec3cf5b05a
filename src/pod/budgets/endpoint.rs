//! `GET /budgets` and `POST /budgets`.
//!
//! Invariant: a client that may not see callers' names in `/status` learns nothing about callers here, not even
//! whether one exists.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{Response, StatusCode};
use axum::routing::get;

use super::account::Account;
use super::request::{self, Problem, Target};
use crate::layer::parts::refusal;
use crate::pod::admin::{self, AdminPod};
use crate::telemetry::{AccountUsage, BudgetReport};

/// Maximum body size of a `POST`.
const MAX_BODY: usize = 64 << 10;

/// Maximum number of callers in a list.
const MAX_LISTED: usize = 100;

/// The accounts of one kind of pod. Each lookup fails with a message that says what to ask for instead.
pub trait AccountSource: Send + Sync {
    /// Returns up to `max` callers, those closest to a limit first. `labels` restricts them to one kind, and
    /// `with_recent` asks for those too that only their requests have named. It may block.
    fn fullest(&self, labels: Option<&[String]>, with_recent: bool, max: usize) -> Result<Fullest, Problem>;

    /// Returns the caller with these labels and values.
    fn caller(&self, pairs: Vec<(String, String)>) -> Result<Account, Problem>;

    /// Returns all deployments' budgets.
    fn deployments(&self) -> Vec<Account>;

    /// Returns one deployment's budget.
    fn deployment(&self, name: &str) -> Result<Account, Problem>;

    /// Returns a descriptor of Envoy's service.
    fn descriptor(&self, domain: &str, entries: &[(String, String)]) -> Result<Account, Problem>;

    /// Returns advice on finding a caller that this pod does not list or know.
    fn advice(&self) -> Option<&'static str> {
        None
    }

    /// Returns the usage of all deployments' budgets.
    fn deployment_usage(&self) -> Vec<AccountUsage> {
        self.deployments().iter().map(Account::usage).collect()
    }
}

/// The callers that are closest to their limits.
#[derive(Debug)]
pub struct Fullest {
    /// The callers to list.
    pub accounts: Vec<Account>,
    /// The number of further callers.
    pub omitted: usize,
}

#[derive(Clone)]
struct Endpoint {
    pod: Arc<dyn AdminPod>,
    source: Arc<dyn AccountSource>,
}

/// Returns the router for `/budgets`.
pub fn router(pod: Arc<dyn AdminPod>, source: Arc<dyn AccountSource>) -> Router {
    Router::new().route("/budgets", get(show).post(adjust)).with_state(Endpoint { pod, source })
}

async fn show(State(endpoint): State<Endpoint>, request: Request) -> Response<Body> {
    let Endpoint { pod, source } = &endpoint;
    let is_trusted = admin::is_trusted(&**pod, &request);
    let result = match request::lookup(request.uri().query().unwrap_or_default()) {
        Ok(Target::All) if !is_trusted => {
            Ok(BudgetReport { deployments: source.deployment_usage(), callers_hidden: true, ..Default::default() })
        }
        Ok(target) if !is_trusted && !matches!(target, Target::Deployment(_)) => {
            return admin::unauthorized(&**pod, "see the usage of callers");
        }
        Ok(Target::All) => endpoint.list(None, false).await,
        Ok(Target::Rule(labels)) => endpoint.list(Some(labels), false).await,
        Ok(Target::Active(labels)) => endpoint.list(Some(labels), true).await,
        Ok(target) => endpoint.find(&target).await.map(|account| endpoint.report(&target, &account)),
        Err(problem) => Err(problem),
    };

    respond(result)
}

async fn adjust(State(endpoint): State<Endpoint>, request: Request) -> Response<Body> {
    if !admin::is_trusted(&*endpoint.pod, &request) {
        return admin::unauthorized(&*endpoint.pod, "adjust usage");
    }

    // In a task of its own, so that a change is logged even if the client disconnects.
    let adjusted = tokio::spawn(endpoint.adjust(request)).await;
    respond(adjusted.unwrap_or_else(|_| Err(Problem::unavailable("it is shutting down"))))
}

impl Endpoint {
    async fn adjust(self, request: Request) -> Result<BudgetReport, Problem> {
        let (head, body) = request.into_parts();
        let body = axum::body::to_bytes(body, MAX_BODY).await;
        let body = body.map_err(|_| Problem::invalid("The body is incomplete, or larger than 64 KiB."))?;
        let (target, adjustment) = request::adjustment(head.uri.query().unwrap_or_default(), &body)?;

        // A pod that is not ready may lack the usage that the change is computed from.
        if let Some(why) = admin::unready(&*self.pod) {
            return Err(Problem::unavailable(&format!("it is {why}")));
        }

        let account = self.find(&target).await?;
        if !account.has_limits() {
            let advice = self.source.advice().unwrap_or_default();
            return Err(Problem::unknown(format!(
                "Nothing was changed, because no such caller has been seen. {advice}"
            )));
        }

        let adjusted = account.adjust(&adjustment).await?;

        let name = match &target {
            // A descriptor's value may be a credential.
            Target::Descriptor { domain, entries } => {
                let keys: Vec<&str> = entries.iter().map(|(key, _)| key.as_str()).collect();
                format!("domain {domain}: {}", keys.join(", "))
            }
            Target::Deployment(_) => format!("deployment {}", account.name()),
            _ => account.name().to_owned(),
        };
        let from = head.extensions.get::<ConnectInfo<std::net::SocketAddr>>().map(|from| from.ip().to_canonical());
        tracing::info!(
            event = "usage_adjusted",
            account = name,
            unit = adjusted.unit,
            window = adjusted.window,
            before = adjusted.before,
            change = adjusted.change,
            debt_cleared = (adjusted.debt_cleared > 0.0).then_some(adjusted.debt_cleared),
            confirmed = adjusted.confirmed,
            from = from.map(tracing::field::display),
            "an operator adjusted usage"
        );

        Ok(BudgetReport { adjusted: Some(adjusted), ..self.report(&target, &account) })
    }

    /// Lists the fullest callers of all kinds and the deployments' budgets, or the callers of one kind.
    async fn list(&self, labels: Option<Vec<String>>, with_recent: bool) -> Result<BudgetReport, Problem> {
        let deployments = if labels.is_none() { self.source.deployment_usage() } else { Vec::new() };

        // There can be 100,000 keys, and health probes must not wait for them.
        let source = Arc::clone(&self.source);
        let listed = tokio::task::spawn_blocking(move || source.fullest(labels.as_deref(), with_recent, MAX_LISTED));
        let Fullest { mut accounts, omitted } =
            listed.await.map_err(|_| Problem::unavailable("it is shutting down"))??;

        Account::learn_limits(&mut accounts).await;
        Account::refresh(&accounts).await;
        accounts.sort_by_cached_key(|account| Reverse(account.fullness()));

        let callers = accounts.iter().map(|account| account.usage_with_rejections(self.pod.telemetry())).collect();
        let advice = self.source.advice().map(str::to_owned);
        Ok(BudgetReport { deployments, callers, callers_omitted: omitted, advice, ..BudgetReport::default() })
    }

    /// Returns the one account that a request names, with fleet-wide usage.
    async fn find(&self, target: &Target) -> Result<Account, Problem> {
        let mut account = match target {
            Target::All | Target::Rule(_) | Target::Active(_) => {
                Err(Problem::invalid("No target is named. Send `each` with `value`, or `deployment`."))
            }
            Target::Caller(pairs) => self.source.caller(pairs.clone()),
            Target::Deployment(name) => self.source.deployment(name),
            Target::Descriptor { domain, entries } => self.source.descriptor(domain, entries),
        }?;

        Account::learn_limits(std::slice::from_mut(&mut account)).await;
        Account::refresh(std::slice::from_ref(&account)).await;
        account.drop_unlearned_limits()?;
        Ok(account)
    }

    fn report(&self, target: &Target, account: &Account) -> BudgetReport {
        let usage = account.usage_with_rejections(self.pod.telemetry());
        let advice = self.source.advice().filter(|_| !usage.is_known).map(str::to_owned);
        match target {
            Target::Deployment(_) => BudgetReport { deployments: vec![usage], ..BudgetReport::default() },
            _ => BudgetReport { callers: vec![usage], advice, ..BudgetReport::default() },
        }
    }
}

fn respond(result: Result<BudgetReport, Problem>) -> Response<Body> {
    match result {
        Ok(report) => {
            let is_pending = report.adjusted.as_ref().is_some_and(|adjusted| !adjusted.confirmed);
            let body = serde_json::to_string_pretty(&report).expect("all map keys are strings");
            let status = if is_pending { StatusCode::ACCEPTED } else { StatusCode::OK };
            admin::text(status, "application/json", body + "\n")
        }
        Err(Problem { status, message }) => refusal::invalid(status, &message, None, None),
    }
}
