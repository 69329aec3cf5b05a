//! Validation of `max_parallel_requests`.
//!
//! Invariant: deployments that share a limit end up with the same value.

use std::collections::BTreeMap;

use serde_saphyr::Spanned;

use crate::config::setting::Check;
use crate::config::tree::{Tree, json_of};
use crate::config::{Deployment, Problem};
use crate::pod::terms;

/// Parses the `max_parallel_requests` of a deployment, a per-caller rule or a key, whose path is `field`.
pub(super) fn limit(check: &mut Check<'_>, written: Option<&Spanned<Tree>>, field: &str) -> Option<u32> {
    let written = written?;
    let limit = terms::max_parallel_requests(&json_of(&written.value));
    limit.map_err(|problem| check.problem(written.referenced, path(field), problem.message)).ok()
}

pub(super) fn path(parent: &str) -> String {
    format!("{parent}.max_parallel_requests")
}

/// Gives a deployment's value to all deployments that share its limit, and reports those that set another value.
pub(super) fn share(check: &mut Check<'_>, all: &mut [Deployment]) {
    let mut limits: BTreeMap<String, (u32, String)> = BTreeMap::new();
    for deployment in &*all {
        let Some(own) = deployment.max_parallel_requests else { continue };
        let name = deployment.limit_name();
        let (first, sharer) = limits.entry(name.to_owned()).or_insert_with(|| (own, deployment.id.clone()));
        // Aliases have no field of their own. The deployment that they copy is reported.
        if let Some((place, field)) = check.slot_fields.remove(&deployment.id).filter(|_| own != *first) {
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
