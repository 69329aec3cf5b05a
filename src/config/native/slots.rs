//! Validation of `max_parallel_requests`.
//!
//! Invariant: deployments that share a limit end up with the same value.

use std::collections::BTreeMap;

use crate::config::model::deployment::Deployment;
use crate::config::model::problem::Problem;
use crate::config::yaml::setting::Check;

/// Gives a deployment's value to all deployments that share its limit, and reports those that set another value.
pub(super) fn share(check: &mut Check<'_>, all: &mut [Deployment]) {
    let mut limits: BTreeMap<String, (u32, String)> = BTreeMap::new();
    for deployment in &*all {
        let Some(own) = deployment.max_parallel_requests else { continue };
        let name = deployment.limit_name();
        let (first, sharer) = limits.entry(name.to_owned()).or_insert_with(|| (own, deployment.id.clone()));

        // Aliases have no field of their own. The deployment that they copy is reported.
        if let Some((place, field)) = check.slot_fields.remove(&deployment.id)
            && own != *first
        {
            let message = format!(
                "is {own}, but this deployment shares the limit `{name}` with deployment `{sharer}`, whose \
                 max_parallel_requests is {first}. Use the same value in both"
            );
            check.problems.push(Problem { place, field, message, unreadable: false });
        }
    }

    for deployment in all {
        deployment.max_parallel_requests = limits.get(deployment.limit_name()).map(|(limit, _)| *limit);
    }
}
