//! `GET /budgets` and `POST /budgets`.
//!
//! Invariant: a client that may not see callers' names in `/status` learns nothing about callers here, not even
//! whether one exists.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{Response, StatusCode};
use axum::routing::get;

use super::account::{Account, Counter};
use super::request::{self, Problem, Target, choices};
use crate::Mode;
use crate::config::model::callers::MODEL;
use crate::envoy::Service;
use crate::layer::parts::refusal;
use crate::pod::admin::{self, AdminPod};
use crate::server::proxy::Proxy;
use crate::telemetry::{AccountUsage, BudgetReport};

/// Maximum body size of a `POST`.
const MAX_BODY: usize = 64 << 10;

/// Maximum number of callers in a list.
const MAX_LISTED: usize = 100;

/// The components that have accounts. They are created after the admin state.
#[derive(Default)]
pub(in crate::server) struct Sources {
    pub(in crate::server) proxy: OnceLock<Arc<Proxy>>,
    pub(in crate::server) envoy: OnceLock<Arc<Service>>,
}

#[derive(Clone)]
struct Endpoint {
    pod: Arc<dyn AdminPod>,
    sources: Arc<Sources>,
}

/// Returns the router for `/budgets`.
pub(in crate::server) fn router(pod: Arc<dyn AdminPod>, sources: Arc<Sources>) -> Router {
    Router::new().route("/budgets", get(show).post(adjust)).with_state(Endpoint { pod, sources })
}

async fn show(State(Endpoint { pod, sources }): State<Endpoint>, request: Request) -> Response<Body> {
    let is_trusted = admin::is_trusted(&*pod, &request);
    let result = match request::lookup(request.uri().query().unwrap_or_default()) {
        Ok(Target::All) if !is_trusted => {
            Ok(BudgetReport { deployments: sources.deployment_usage(), callers_hidden: true, ..Default::default() })
        }
        Ok(target) if !is_trusted && !matches!(target, Target::Deployment(_)) => {
            return admin::unauthorized(&*pod, "see the usage of callers");
        }
        Ok(Target::All) => sources.list(None, false).await,
        Ok(Target::Rule(labels)) => sources.list(Some(labels), false).await,
        Ok(Target::Active(labels)) => sources.list(Some(labels), true).await,
        Ok(target) => sources.find(&target).await.map(|account| report(&target, &account)),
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
    respond(adjusted.unwrap_or_else(|_| Err(unavailable("it is shutting down"))))
}

impl Endpoint {
    async fn adjust(self, request: Request) -> Result<BudgetReport, Problem> {
        let (head, body) = request.into_parts();
        let body = axum::body::to_bytes(body, MAX_BODY).await;
        let body = body.map_err(|_| Problem::invalid("The body is incomplete, or larger than 64 KiB."))?;
        let (target, adjustment) = request::adjustment(head.uri.query().unwrap_or_default(), &body)?;

        // A pod that is not ready may lack the usage that the change is computed from.
        if let Some(why) = admin::unready(&*self.pod) {
            return Err(unavailable(&format!("it is {why}")));
        }

        let account = self.sources.find(&target).await?;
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

        Ok(BudgetReport { adjusted: Some(adjusted), ..report(&target, &account) })
    }
}

impl Sources {
    /// Returns the usage of all deployments' budgets.
    pub(in crate::server) fn deployment_usage(&self) -> Vec<AccountUsage> {
        self.deployments().iter().map(Account::usage).collect()
    }

    fn deployments(&self) -> Vec<Account> {
        let Some(proxy) = self.proxy.get() else { return Vec::new() };
        let models = proxy.models();

        let mut members: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        let mut enforced = BTreeSet::new();
        let deployments = models.all().map(|backend| &backend.configured);
        // An alias is a copy of its deployment.
        for deployment in deployments.filter(|deployment| deployment.access.alias_of.is_none()) {
            for budget in &deployment.dollars.budgets {
                members.entry(&budget.id).or_default().push(deployment.id.clone());
                if deployment.mode != Mode::Observe {
                    enforced.insert(budget.id.as_str());
                }
            }
        }

        let accounts = proxy.deployment_budgets().into_iter().map(|(name, account)| {
            let deployments = members.remove(name.as_str()).unwrap_or_default();
            let is_observed = !enforced.contains(name.as_str());
            let shown = AccountUsage { name, deployments, ..AccountUsage::default() };
            Account::new(shown, [Counter { caller: account.0, is_usd: true, is_observed }])
        });
        accounts.collect()
    }

    /// Lists the fullest named callers of all rules and the deployments' budgets, or the callers of one rule.
    async fn list(&self, labels: Option<Vec<String>>, with_recent: bool) -> Result<BudgetReport, Problem> {
        let deployments = if labels.is_none() { self.deployment_usage() } else { Vec::new() };
        let callers = Arc::clone(&self.proxy()?.callers);

        // There can be 100,000 keys, and health probes must not wait for them.
        let listed =
            tokio::task::spawn_blocking(move || callers.fullest(labels.as_deref(), with_recent, MAX_LISTED)).await;
        let (mut accounts, callers_omitted) = listed.map_err(|_| unavailable("it is shutting down"))??;

        Account::refresh(&accounts).await;
        accounts.sort_by_cached_key(|account| std::cmp::Reverse(account.fullness()));

        let callers = accounts.iter().map(Account::usage).collect();
        Ok(BudgetReport { deployments, callers, callers_omitted, ..BudgetReport::default() })
    }

    /// Returns the one account that a request names, with fleet-wide usage.
    async fn find(&self, target: &Target) -> Result<Account, Problem> {
        let account = match target {
            Target::All | Target::Rule(_) | Target::Active(_) => {
                Err(Problem::invalid("No target is named. Send `each` with `value`, or `deployment`."))
            }
            Target::Caller(pairs) => self.caller(pairs.clone()),
            Target::Deployment(name) => self.deployment(name),
            Target::Descriptor { domain, entries } => self.descriptor(domain, entries),
        }?;

        Account::refresh(std::slice::from_ref(&account)).await;
        Ok(account)
    }

    fn proxy(&self) -> Result<&Proxy, Problem> {
        self.proxy.get().map(Arc::as_ref).ok_or_else(|| Problem::unknown("This process has no per-caller limits."))
    }

    /// Returns the account with these labels and values. A model is first replaced by the name it is charged under.
    fn caller(&self, mut pairs: Vec<(String, String)>) -> Result<Account, Problem> {
        let proxy = self.proxy()?;
        if self.envoy.get().is_some() && proxy.callers.count() == 0 {
            return Err(Problem::invalid("This pod limits Envoy's descriptors. Name the descriptor's domain too."));
        }

        let models = proxy.models();
        for (_, model) in pairs.iter_mut().filter(|(label, _)| label == MODEL) {
            let Some(backend) = models.get(model).and_then(|routes| routes.all().next()) else {
                // A wildcard's requests are charged to the upstream's name, which it may not accept itself.
                if models.all().any(|backend| backend.configured.access.wildcard.is_some()) {
                    continue;
                }
                return Err(Problem::unknown(format!("There is no such model. {}", choices(models.names()))));
            };
            *model = backend.configured.charged_model(model).into_owned();
        }

        proxy.callers.account(pairs)
    }

    /// Returns the budget with this id, or else the only budget of the deployment or model with this name.
    fn deployment(&self, name: &str) -> Result<Account, Problem> {
        let mut all = self.deployments();
        if let Some(at) = all.iter().position(|account| account.name() == name) {
            return Ok(all.swap_remove(at));
        }

        let known = choices(all.iter().map(Account::name));
        // A deployment's id is generated unless it is configured, so its model is accepted too.
        let models = self.proxy()?.models();
        let deployments = || models.all().map(|backend| &backend.configured);
        let mut ids: Vec<&String> = deployments().map(|deployment| &deployment.id).filter(|id| *id == name).collect();
        if ids.is_empty() {
            ids.extend(deployments().filter(|deployment| deployment.model == name).map(|deployment| &deployment.id));
        }

        all.retain(|account| account.deployments().iter().any(|id| ids.contains(&id)));
        if all.len() > 1 {
            let choices = choices(all.iter().map(Account::name));
            return Err(Problem::invalid(format!("Several budgets apply to it. {choices}")));
        }

        all.pop().ok_or_else(|| {
            Problem::unknown(format!("No budget_id, deployment or model with this name has a budget. {known}"))
        })
    }

    fn descriptor(&self, domain: &str, entries: &[(String, String)]) -> Result<Account, Problem> {
        let service = self.envoy.get();
        let service = service.ok_or_else(|| Problem::unknown("This pod does not run Envoy's rate limit service."))?;

        let domains = service.domains();
        if !domains.iter().any(|known| known == domain) {
            return Err(Problem::unknown(format!("There is no such domain. {}", choices(domains))));
        }

        let caller = service.account(domain, entries).ok_or_else(|| {
            Problem::unknown(format!(
                "No rule of domain {domain} counts this descriptor. Name all of its entries, in the order that Envoy \
                 sends them. Limits that a request carries itself are not supported here."
            ))
        })?;

        let pairs: Vec<String> = entries.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let (each, value) = entries.iter().cloned().unzip();
        let shown = AccountUsage { name: pairs.join(" "), each, value, ..AccountUsage::default() };
        Ok(Account::new(shown, [Counter { caller, is_usd: false, is_observed: false }]))
    }
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sources")
    }
}

fn report(target: &Target, account: &Account) -> BudgetReport {
    match target {
        Target::Deployment(_) => BudgetReport { deployments: vec![account.usage()], ..BudgetReport::default() },
        _ => BudgetReport { callers: vec![account.usage()], ..BudgetReport::default() },
    }
}

fn unavailable(why: &str) -> Problem {
    let message = format!("This pod cannot handle the request, because {why}. Use another pod.");
    Problem { status: StatusCode::SERVICE_UNAVAILABLE, message }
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
