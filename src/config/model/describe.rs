//! The summary of a deployment that `check-config` prints.

use super::deployment::{Deployment, FailoverSettings};

/// Returns a one-line summary of a deployment. It never includes an API key or the URL's query.
pub(in crate::config) fn describe_deployment(deployment: &Deployment) -> String {
    let Deployment { id, model, upstream, upstream_model, access, api_key, .. } = deployment;
    let host = upstream.authority().map_or("", |authority| authority.as_str());
    let address = format!("{}://{host}{}", upstream.scheme_str().unwrap_or_default(), upstream.path());
    let provider = access.provider.as_ref().map(|provider| format!(" ({provider})")).unwrap_or_default();
    let name = upstream_model.as_ref().map(|name| format!(" as {name}")).unwrap_or_default();

    let limits = deployment.describe_limits();
    let price = deployment.dollars.describe_price();

    let key = match (&access.token, &access.aws, api_key) {
        (Some(source), ..) => format!(", {source}"),
        (None, Some(_), _) => ", AWS access keys".to_owned(),
        (None, None, Some(_)) => String::new(),
        (None, None, None) if access.takes_any_key => ", the caller's credential of any provider".to_owned(),
        (None, None, None) if access.is_passthrough => ", the caller's credential".to_owned(),
        (None, None, None) => ", no API key".to_owned(),
    };

    let output = deployment.counting.output;
    let weight = if deployment.is_output_weight_assumed {
        format!(", output tokens count {output}x (assumed for an unknown model; set `weights.output`)")
    } else if output != 1 || deployment.provider.weighs_by_model() {
        format!(", output tokens count {output}x")
    } else {
        String::new()
    };

    let failover = failover(&deployment.failing);
    let guarantees = deployment.classes.guarantees();
    let guarantees: String = guarantees.map(|(class, percent)| format!(", {percent}% guaranteed to {class}")).collect();
    format!("  {model}: {address}{provider}{name}{key}, {limits}{guarantees}{weight}{price}{failover} [{id}]")
}

impl Deployment {
    /// Returns the deployment's rate limits, slots and budgets, separated by commas.
    pub(crate) fn describe_limits(&self) -> String {
        let quotas = self.quotas.iter().filter(|quota| quota.amount() < crate::Quota::MAX_AMOUNT);
        let mut limits: Vec<String> = quotas.map(ToString::to_string).collect();
        let of_pod = self.pod_slots.as_ref().map(|slots| format!("max_parallel_requests {} on each pod", slots.limit));
        limits.extend(self.max_parallel_requests.map(describe_slots).or(of_pod));
        limits.extend(self.dollars.describe_budgets(&self.id));
        if limits.is_empty() { "no limit".to_owned() } else { limits.join(", ") }
    }
}

pub(in crate::config) fn describe_slots(limit: u32) -> String {
    format!("max_parallel_requests {limit} across all pods")
}

/// Returns the retry, cooldown and fallback settings that are not the default.
fn failover(settings: &FailoverSettings) -> String {
    let FailoverSettings { retries, retries_after, allowed, cooldown, fallbacks, session_affinity } = settings;
    let mut parts = Vec::from_iter((*retries > 0).then(|| format!(", retries {retries}")));
    parts.extend(retries_after.iter().map(|(status, retries)| format!(", retries after {status}: {retries}")));
    parts.extend(allowed.map(|allowed| format!(", allowed failures {allowed}")));
    parts.extend(cooldown.map(|cooldown| format!(", cooldown {cooldown:?}")));
    parts.extend((!fallbacks.is_empty()).then(|| format!(", falls back to {}", fallbacks.join(" then "))));
    parts.extend(session_affinity.then(|| ", session affinity".to_owned()));
    parts.concat()
}
