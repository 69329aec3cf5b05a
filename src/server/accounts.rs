//! The accounts that `/budgets` shows in `quotum serve`: those of the proxy, and of Envoy's service.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use super::proxy::Proxy;
use crate::Mode;
use crate::config::model::callers::MODEL;
use crate::envoy::Service;
use crate::pod::budgets::account::{Account, Counter};
use crate::pod::budgets::endpoint::{AccountSource, Fullest};
use crate::pod::budgets::request::{Problem, choices};
use crate::telemetry::AccountUsage;

/// The components that have accounts. They are created after the admin state.
#[derive(Default)]
pub(super) struct Sources {
    pub(super) proxy: OnceLock<Arc<Proxy>>,
    pub(super) envoy: OnceLock<Arc<Service>>,
}

impl Sources {
    fn proxy(&self) -> Result<&Proxy, Problem> {
        self.proxy.get().map(Arc::as_ref).ok_or_else(|| Problem::unknown("This process has no per-caller limits."))
    }
}

impl AccountSource for Sources {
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

    fn fullest(&self, labels: Option<&[String]>, with_recent: bool, max: usize) -> Result<Fullest, Problem> {
        let (accounts, omitted) = self.proxy()?.callers.fullest(labels, with_recent, max)?;
        Ok(Fullest { accounts, omitted })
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
