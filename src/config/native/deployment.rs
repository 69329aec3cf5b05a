//! Validation of deployments and their limits.
//!
//! Invariant: deployment ids are unique, and deployments that share a limit configure it identically.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::http::Uri;
use serde_saphyr::{Location, Spanned};

use super::{auth, dollars, file};
use crate::config::Tokenizer;
use crate::config::model::deployment::{Deployment, SharedLimits, default_id, no_limit, tokenizer_of, upstream_base};
use crate::config::model::provider::ENDPOINTS;
use crate::config::yaml::limits::{self, quotas_and_buckets};
use crate::config::yaml::section::Section;
use crate::config::yaml::setting::{Check, name};
use crate::config::yaml::tree::{json_of, locate};
use crate::layer::parts::{Counting, Profile, is_paired_bucket};
use crate::ledger::WindowKind;
use crate::pod::{settings, terms};
use crate::{Mode, Portion, Quota, Unit};

/// Upper bound for `default_max_tokens`, far above any model's maximum.
const MAX_TOKENS: i64 = i32::MAX as i64;

/// The routing weight of the deployment with the largest limit, when weights are derived from limits.
const MAX_DERIVED_WEIGHT: u32 = 100;

/// Returns the deployments, and the explicit routing weight of each, if any.
pub(super) fn deployments(
    check: &mut Check<'_>,
    written: Vec<Spanned<file::Deployment>>,
) -> (Vec<Deployment>, Vec<Option<u32>>) {
    let mut ids: BTreeMap<String, Location> = BTreeMap::new();
    let mut shared = SharedLimits::default();
    let mut budgets = BTreeMap::new();
    let mut all = Vec::new();
    let mut weights = Vec::new();

    for (i, spanned) in written.into_iter().enumerate() {
        let at = spanned.referenced;
        let path = format!("deployments[{i}]");
        let id_at = spanned.value.id.as_ref().map_or(at, |id| id.referenced);
        let has_fixed_id = spanned.value.id.is_some() || spanned.value.budget_id.is_some();
        let limits_at = spanned.value.limits.as_ref().map_or(at, |limits| limits.referenced);
        let mode_at = spanned.value.mode.as_ref().map_or(at, |mode| mode.referenced);
        let weight = check.bounded_integer(spanned.value.weight.as_ref(), &format!("{path}.weight"), 0);
        let slots_at = spanned.value.max_parallel_requests.as_ref().map(|limit| check.place(limit.referenced));

        let Some(mut deployment) = deployment(&mut Section { check, path: &path, at }, spanned.value) else { continue };
        if let Some(first) = ids.insert(deployment.id.clone(), id_at) {
            let first = check.place(first);
            check.problem(
                id_at,
                format!("{path}.id"),
                format!(
                    "`{}` is already used by the deployment at {first}. Give each deployment a unique id",
                    deployment.id
                ),
            );
        }

        if !has_fixed_id && let Some(message) = dollars::lacks_id(&deployment) {
            check.problem(at, &path, message);
        }

        let (limits_conflict, mode_conflict) = shared.differences(&deployment);
        let budget_conflict = dollars::finish(&mut deployment, &mut budgets);
        check.price_fields.insert(deployment.id.clone(), (check.place(at), format!("{path}.price")));
        if let Some(place) = slots_at {
            check.slot_fields.insert(deployment.id.clone(), (place, limits::slots_path(&path)));
        }

        if let Some(message) = limits_conflict {
            check.problem(limits_at, format!("{path}.limits"), message);
        }
        if let Some(message) = budget_conflict {
            check.problem(limits_at, format!("{path}.limits"), message);
        }
        if let Some(message) = mode_conflict {
            check.problem(mode_at, format!("{path}.mode"), message);
        }

        all.push(deployment);
        weights.push(weight);
    }

    (all, weights)
}

/// Adds a paired bucket (a token bucket that the provider enforces alongside a per-minute limit) to every deployment
/// that shares the limit, even those without a `provider`. If any of them has an `edge` that is too long for the
/// bucket, removes it from all.
pub(super) fn share_paired_buckets(all: &mut [Deployment]) {
    let limit = |deployment: &Deployment| deployment.limit_name().to_owned();
    let mut limits: BTreeMap<String, (BTreeSet<Quota>, Duration)> = BTreeMap::new();
    for deployment in &*all {
        let (buckets, edge) = limits.entry(limit(deployment)).or_default();
        let quotas = deployment.quotas.iter().copied();
        buckets.extend(quotas.clone().filter(|quota| is_paired_bucket(*quota, quotas.clone())));
        *edge = deployment.edge.max(*edge);
    }

    for deployment in all {
        let Some((buckets, edge)) = limits.get(&limit(deployment)) else { continue };
        deployment.quotas.retain(|quota| !buckets.contains(quota));
        deployment.quotas.extend(buckets.iter().filter(|bucket| *edge <= bucket.max_edge()));
    }
}

/// Fills in missing routing weights for each group of deployments with the same model and order. If any member has an
/// explicit weight, the others get 1. Otherwise weights are proportional to the limits, so that all fill up evenly.
pub(in crate::config) fn fill_weights(all: &mut [Deployment], written: &[Option<u32>]) {
    let mut groups: BTreeMap<(&str, i32), Vec<usize>> = BTreeMap::new();
    for (index, deployment) in all.iter().enumerate() {
        groups.entry((&deployment.model, deployment.order)).or_default().push(index);
    }

    let mut weights = vec![1; all.len()];
    for group in groups.into_values() {
        if group.iter().any(|index| written[*index].is_some()) {
            for index in group {
                weights[index] = written[index].unwrap_or(1);
            }
            continue;
        }

        let members = Vec::from_iter(group.iter().map(|index| &all[*index]));
        let Some(rates) = comparable_rates(&members) else { continue };

        let max_rate = rates.iter().copied().fold(0.0, f64::max);
        for (index, rate) in group.iter().zip(rates) {
            weights[*index] = (rate / max_rate * f64::from(MAX_DERIVED_WEIGHT)).round().max(1.0) as u32;
        }
    }

    for (deployment, weight) in all.iter_mut().zip(weights) {
        deployment.weight = weight;
    }
}

/// Returns the size of each member's limit in a measure that all of them have: slots if they have no other limit, or
/// else the rate of the first unit that all of them limit.
fn comparable_rates(members: &[&Deployment]) -> Option<Vec<f64>> {
    let slots = |member: &&Deployment| {
        if member.quotas == [no_limit()] { member.max_parallel_requests.map(f64::from) } else { None }
    };
    let rates_in = |unit| members.iter().map(|member| rate(member, unit)).collect();

    let all_slots: Option<Vec<f64>> = members.iter().map(slots).collect();
    all_slots.or_else(|| Unit::ALL.into_iter().find_map(rates_in))
}

/// Returns the rate per second allowed by the deployment's strictest limit on `unit`.
fn rate(deployment: &Deployment, unit: Unit) -> Option<f64> {
    let of_unit = deployment.quotas.iter().filter(|quota| quota.unit() == unit);
    of_unit.map(|quota| quota.amount() as f64 / quota.window().duration().as_secs_f64()).min_by(f64::total_cmp)
}

/// Reads one deployment. Errors are reported in the order in which the fields are read.
fn deployment(section: &mut Section<'_, '_>, mut written: file::Deployment) -> Option<Deployment> {
    let mut deployment = Deployment::new(String::new(), String::new(), Uri::default());
    deployment.failing = super::failover::failover_settings(section, &mut written);
    deployment.dollars = dollars::of_deployment(section.check, &mut written, section.path);

    let model = section.required("model", written.model.take(), "the model name that callers use, such as gpt-4o");
    let model = section.get("model", model, name);
    let upstream_at = section.locate(&written.upstream);
    let hint = "the API's base URL, such as https://example.invalid/v1";
    let upstream = section.required("upstream", written.upstream.take(), hint);
    let upstream = section.get("upstream", upstream, upstream_base);
    deployment.upstream_model = section.get("upstream_model", written.upstream_model.take(), name);
    let id = section.get("id", written.id.take(), name);
    deployment.limit_id = section.get("limit_id", written.limit_id.take(), name);

    read_connection(section, &mut written, &mut deployment, upstream.as_ref());

    let profiles = Profile::all().each_ref().map(|profile| (profile.name, profile));
    deployment.written_counting.has_provider = written.provider.is_some();
    deployment.provider = section.choice("provider", written.provider.take(), &profiles);
    let paired_buckets = read_limits(section, &mut written, &mut deployment);
    read_policy(section, &mut written, &mut deployment);
    // `sum` cannot have buckets.
    if !matches!(deployment.mode, Mode::Sum { .. }) {
        deployment.quotas.extend(paired_buckets);
    }

    let tokenizer = read_metering(section, &mut written, &mut deployment);
    read_weights(section, written.weights, &mut deployment, model.as_deref());

    if let Some(base) = &upstream
        && let Some(end) = ENDPOINTS.iter().find(|end| base.path().ends_with(**end))
    {
        let message = format!("must be a base URL, not the URL of one endpoint. Remove `{end}` from the end");
        section.problem("upstream", upstream_at, message);
    }

    deployment.order = section.integer("order", written.order, -1_000_000..=1_000_000).unwrap_or(deployment.order);

    // A missing model or upstream ends the reading only here, so that the errors of all other fields are reported too.
    deployment.model = model?;
    deployment.upstream = upstream?;

    let upstream_model = deployment.upstream_model.as_deref().unwrap_or(&deployment.model);
    deployment.base_model = deployment.dollars.names.first().cloned();
    let base_model = deployment.base_model.as_deref();
    deployment.tokenizer = tokenizer.unwrap_or_else(|| tokenizer_of(base_model, upstream_model, &deployment.upstream));
    deployment.id = id.unwrap_or_else(|| default_id(&deployment.model, upstream_model, &deployment.upstream));
    super::wildcards::apply(&mut deployment);
    Some(deployment)
}

fn read_connection(
    section: &mut Section<'_, '_>,
    written: &mut file::Deployment,
    deployment: &mut Deployment,
    base: Option<&Uri>,
) {
    let check = &mut *section.check;
    let path = section.path;
    let access = base.map(|base| auth::access(check, written.auth.take(), written.api_key.is_some(), base, path));
    deployment.api_key = written.api_key.take().and_then(|key| auth::secret(check, &key, format!("{path}.api_key")));
    if let Some(access) = access {
        deployment.access = auth::with_headers(check, access, written.headers.take(), path);
    }
    deployment.tls = check.upstream_tls(written.tls.take(), base, path);

    let range = (Duration::from_millis(1), Duration::from_secs(86_400));
    deployment.timeouts.is_keep_alive_written = written.timeouts.keep_alive.is_some();
    for (name, text, timeout) in [
        ("timeouts.connect", written.timeouts.connect.take(), &mut deployment.timeouts.connect),
        ("timeouts.first_byte", written.timeouts.first_byte.take(), &mut deployment.timeouts.first_byte),
        ("timeouts.idle", written.timeouts.idle.take(), &mut deployment.timeouts.idle),
        ("timeouts.keep_alive", written.timeouts.keep_alive.take(), &mut deployment.timeouts.keep_alive),
    ] {
        *timeout = section.duration(name, text, range).unwrap_or(*timeout);
    }
}

/// Reads the limits and classes. Returns the token buckets that the provider enforces alongside the limits.
fn read_limits(
    section: &mut Section<'_, '_>,
    written: &mut file::Deployment,
    deployment: &mut Deployment,
) -> Vec<Quota> {
    let at = section.at;
    let field = section.path;
    deployment.max_parallel_requests = limits::slots(section.check, written.max_parallel_requests.as_ref(), field);

    let mut paired_buckets = Vec::new();
    deployment.quotas = vec![no_limit()];
    let has_limits = written.limits.as_ref().is_some_and(|limits| !limits.value.is_empty());
    if let Some(unlimited) = written.unlimited.take()
        && unlimited.value
    {
        if written.limits.is_some() {
            section.problem("unlimited", unlimited.referenced, "contradicts `limits`. Remove one of them");
        }
    } else if has_limits || written.max_parallel_requests.is_none() {
        // This also reports missing `limits`, which only `max_parallel_requests` makes optional.
        (deployment.quotas, paired_buckets) =
            quotas_and_buckets(section.check, written.limits.take(), at, field, deployment.provider);
    }
    // A deployment whose limits are all in dollars still needs the placeholder quota.
    if deployment.quotas.is_empty() && !deployment.dollars.budgets.is_empty() {
        deployment.quotas.push(no_limit());
    }

    deployment.classes =
        super::classes::classes(section.check, written.classes.take(), written.class_from.take(), at, field);
    let has_both = deployment.max_parallel_requests.is_some() && !deployment.classes.weights.is_empty();
    if has_both && deployment.quotas == [no_limit()] {
        section.check.warnings.push(format!(
            "{}: {field}.classes has no effect, because classes do not divide max_parallel_requests. Add `limits`, or \
             set max_parallel_requests in the callers file.",
            section.check.place(at)
        ));
    } else if has_both {
        section.check.warnings.push(format!(
            "{}: {field}.classes do not order the queue for max_parallel_requests, so one class can take all slots. \
             To prevent that, also set max_parallel_requests in the callers file.",
            section.check.place(at)
        ));
    }

    paired_buckets
}

/// Reads how the limits are enforced, and how long a request waits.
fn read_policy(section: &mut Section<'_, '_>, written: &mut file::Deployment, deployment: &mut Deployment) {
    if let Some(mode) = &written.mode {
        deployment.mode = terms::mode(&json_of(&mode.value), false).unwrap_or_else(|problems| {
            for problem in problems {
                section.problem(&problem.field_in("mode"), locate(mode, &problem.path), problem.message);
            }
            deployment.mode
        });
    }

    let has_bucket = deployment.quotas.iter().any(|quota| matches!(quota.kind(), WindowKind::Bucket { .. }));
    if has_bucket && matches!(deployment.mode, Mode::Sum { .. }) {
        let message = "`sum` cannot be used with `bucket` limits, because it does not carry unused quota over. Use \
             strict or elastic mode, or another kind of window";
        section.problem("mode", section.locate(&written.mode), message);
    }

    let up_to = |seconds| (Duration::ZERO, Duration::from_secs(seconds));
    deployment.edge = section.duration("edge", written.edge.clone(), up_to(2)).unwrap_or(deployment.edge);
    let max_edge = deployment.quotas.iter().map(|quota| quota.max_edge()).min();
    // A written `edge` that is too long is an error. The default is only shortened.
    if let Some(lead) = max_edge
        && deployment.edge > lead
    {
        if let Some(edge) = &written.edge {
            let message = format!("must be at most {lead:?}, a quarter of the shortest window");
            section.problem("edge", edge.referenced, message);
        }
        deployment.edge = lead;
    }

    if let Some(wait) = section.duration("wait", written.wait.take(), up_to(600)) {
        deployment.wait = wait;
        // A written `wait` also applies in a burst, unless `burst_wait` is longer.
        deployment.burst_wait = wait;
        deployment.has_default_wait = false;
    }
    let burst_wait = section.duration("burst_wait", written.burst_wait.take(), up_to(600));
    deployment.burst_wait = burst_wait.unwrap_or(deployment.burst_wait).max(deployment.wait);
}

/// Reads how much is reserved and charged. Returns the tokenizer, if one is named.
fn read_metering(
    section: &mut Section<'_, '_>,
    written: &mut file::Deployment,
    deployment: &mut Deployment,
) -> Option<Tokenizer> {
    let field = section.path_of("reserve");
    deployment.written_reserve = section.check.written_choice(written.reserve.take(), &field, &settings::RESERVE);
    let tokenizer = section.choice("tokenizer", written.tokenizer.clone(), &settings::TOKENIZER);
    if tokenizer.is_some_and(|named| named != Tokenizer::Bytes) && !Tokenizer::IS_BUILT_IN {
        let message = "this build of quotum has no tokenizer. Use `bytes`, or build with the `tokenizer` feature";
        section.problem("tokenizer", section.locate(&written.tokenizer), message);
    }

    deployment.unreported = section.choice("unreported", written.unreported.take(), &settings::UNREPORTED);
    deployment.is_cancellable =
        section.choice("abandoned", written.abandoned.take(), &[("reserved", false), ("prompt", true)]);
    deployment.stream_options =
        section.choice("stream_options", written.stream_options.take(), &[("auto", true), ("never", false)]);

    let max_tokens = section.integer("default_max_tokens", written.default_max_tokens.take(), 1..=MAX_TOKENS);
    deployment.default_max_tokens = max_tokens.unwrap_or(deployment.default_max_tokens);
    tokenizer
}

fn read_weights(
    section: &mut Section<'_, '_>,
    written: file::Weights,
    deployment: &mut Deployment,
    model: Option<&str>,
) {
    deployment.written_counting.has_cached_weight = written.cached_input.is_some();
    deployment.cached_input = deployment.provider.cached_input;
    if let Some(Spanned { value, referenced, .. }) = written.cached_input {
        deployment.cached_input = Portion::new(value).ok();
        // A weight of 1 is valid, and is stored as `None`.
        if deployment.cached_input.is_none() && value != 1.0 {
            let message = format!(
                "{value} is not a weight. Write a number from 0 (cached tokens are free) to 1 (they count in full), \
                 such as 0.1"
            );
            section.problem("weights.cached_input", referenced, message);
        }
    }

    let output = section.integer("weights.output", written.output, 1..=1_000_000);
    deployment.written_counting.output_weight = output;
    let names =
        deployment.dollars.names.iter().map(String::as_str).chain(deployment.upstream_model.as_deref().or(model));
    let output = output.or_else(|| deployment.provider.output_weight(names));
    deployment.counting =
        Counting { output: output.unwrap_or(deployment.provider.counting.output), ..deployment.provider.counting };
    deployment.is_output_weight_assumed = output.is_none() && deployment.provider.weighs_by_model();
}
