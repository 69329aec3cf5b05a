//! Validation of deployments and their limits.
//!
//! Invariant: deployment ids are unique, and deployments that share a limit configure it identically.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_saphyr::{Location, Spanned};

use super::{dollars, file};
use crate::config::model::deployment::{
    Deployment, SharedLimits, Timeouts, default_id, no_limit, tokenizer_of, upstream_base,
};
use crate::config::yaml::limits::{self, quotas_and_buckets};
use crate::config::yaml::setting::{Check, name};
use crate::config::yaml::tree::{Tree, json_of, locate};
use crate::config::{Reserve, Tokenizer, Unreported};
use crate::layer::admission::choose::{BURST_WAIT, WAIT};
use crate::layer::parts::{Counting, Profile, is_paired_bucket};
use crate::ledger::WindowKind;
use crate::pod::terms;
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
        let id_at = spanned.value.id.as_ref().map_or(at, |id| id.referenced);
        let limits_at = spanned.value.limits.as_ref().map_or(at, |limits| limits.referenced);
        let mode_at = spanned.value.mode.as_ref().map_or(at, |mode| mode.referenced);
        let weight = check.bounded_integer(spanned.value.weight.as_ref(), &format!("deployments[{i}].weight"), 0);
        let slots_at = spanned.value.max_parallel_requests.as_ref().map(|limit| check.place(limit.referenced));
        let Some(mut deployment) = deployment(check, spanned.value, at, &format!("deployments[{i}]")) else { continue };
        if let Some(first) = ids.insert(deployment.id.clone(), id_at) {
            let first = check.place(first);
            check.problem(
                id_at,
                format!("deployments[{i}].id"),
                format!(
                    "`{}` is already used by the deployment at {first}. Give each deployment a unique id",
                    deployment.id
                ),
            );
        }
        let (limits, mode) = shared.differences(&deployment);
        let dollars = dollars::finish(&mut deployment, &mut budgets);
        check.price_fields.insert(deployment.id.clone(), (check.place(at), format!("deployments[{i}].price")));
        if let Some(place) = slots_at {
            check.slot_fields.insert(deployment.id.clone(), (place, limits::slots_path(&format!("deployments[{i}]"))));
        }
        for (message, at, name) in
            [(limits, limits_at, "limits"), (dollars, limits_at, "limits"), (mode, mode_at, "mode")]
        {
            if let Some(message) = message {
                check.problem(at, format!("deployments[{i}].{name}"), message);
            }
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
        deployment.quotas.extend(buckets.iter().filter(|bucket| *edge <= bucket.lead()));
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
            group.iter().for_each(|index| weights[*index] = written[*index].unwrap_or(1));
            continue;
        }
        let members = || group.iter().map(|index| &all[*index]);
        let slots = |one: &Deployment| one.max_parallel_requests.filter(|_| one.quotas == [no_limit()]).map(f64::from);
        let rates: Option<Vec<f64>> = members().map(slots).collect();
        let rates =
            rates.or_else(|| Unit::ALL.into_iter().find_map(|unit| members().map(|one| rate(one, unit)).collect()));
        let Some(rates) = rates else { continue };
        let max_rate = rates.iter().copied().fold(0.0, f64::max);
        for (index, rate) in group.iter().zip(rates) {
            weights[*index] = (rate / max_rate * f64::from(MAX_DERIVED_WEIGHT)).round().max(1.0) as u32;
        }
    }
    all.iter_mut().zip(weights).for_each(|(deployment, weight)| deployment.weight = weight);
}

/// Returns the rate per second allowed by the deployment's strictest limit on `unit`.
fn rate(deployment: &Deployment, unit: Unit) -> Option<f64> {
    let of_unit = deployment.quotas.iter().filter(|quota| quota.unit() == unit);
    of_unit.map(|quota| quota.amount() as f64 / quota.window().duration().as_secs_f64()).min_by(f64::total_cmp)
}

pub(in crate::config) fn deployment(
    check: &mut Check<'_>,
    mut written: file::Deployment,
    at: Location,
    field: &str,
) -> Option<Deployment> {
    let failing = super::failover::failover_settings(check, &mut written, field);
    let dollars = dollars::of_deployment(check, &mut written, field);
    let path = format!("{field}.model");
    let model = check.required(written.model, at, &path, "the model name that callers use, such as gpt-4o");
    let model = model.map(|model| check.written(model, path));
    let model = check.parsed(model, name);
    let path = format!("{field}.upstream");
    let upstream_at = written.upstream.as_ref().map_or(at, |upstream| upstream.referenced);
    let upstream =
        check.required(written.upstream, at, &path, "the API's base URL, such as https://example.invalid/v1");
    let upstream = upstream.map(|upstream| check.written(upstream, path));
    let upstream = check.parsed(upstream, upstream_base);
    let upstream_model = written.upstream_model.map(|model| check.written(model, format!("{field}.upstream_model")));
    let upstream_model = check.parsed(upstream_model, name);
    let id = written.id.map(|id| check.written(id, format!("{field}.id")));
    let id = check.parsed(id, name);
    let limit_id = written.limit_id.map(|id| check.written(id, format!("{field}.limit_id")));
    let limit_id = check.parsed(limit_id, name);
    let has_api_key = written.api_key.is_some();
    let access = upstream.as_ref().map(|base| super::auth::access(check, written.auth, has_api_key, base, field));
    let api_key = written.api_key.and_then(|key| super::auth::secret(check, &key, format!("{field}.api_key")));
    let access = access.map(|access| super::auth::with_headers(check, access, written.headers, field));
    let tls = check.upstream_tls(written.tls, upstream.as_ref(), field);
    let timeouts = timeouts(check, written.timeouts, field);
    let profiles = Profile::all().each_ref().map(|profile| (profile.name, profile));
    let profile = check.choice(written.provider, &format!("{field}.provider"), &profiles);
    let max_parallel_requests = limits::slots(check, written.max_parallel_requests.as_ref(), field);
    let (mut quotas, paired_buckets) = match written.unlimited.filter(|unlimited| unlimited.value) {
        Some(unlimited) => {
            if written.limits.is_some() {
                check.problem(
                    unlimited.referenced,
                    format!("{field}.unlimited"),
                    "contradicts `limits`. Remove one of them",
                );
            }
            (vec![no_limit()], Vec::new())
        }
        None if written.max_parallel_requests.is_some()
            && written.limits.as_ref().is_none_or(|it| it.value.is_empty()) =>
        {
            (vec![no_limit()], Vec::new())
        }
        None => quotas_and_buckets(check, written.limits, at, field, profile),
    };
    if quotas.is_empty() && !dollars.budgets.is_empty() {
        quotas.push(no_limit());
    }
    let classes = super::classes::classes(check, written.classes, written.class_from, at, field);
    if max_parallel_requests.is_some() && !classes.weights.is_empty() && quotas == [no_limit()] {
        check.warnings.push(format!(
            "{}: {field}.classes has no effect, because classes do not divide max_parallel_requests. Add `limits`, or \
             set max_parallel_requests in the callers file.",
            check.place(at)
        ));
    } else if max_parallel_requests.is_some() && !classes.weights.is_empty() {
        check.warnings.push(format!(
            "{}: {field}.classes do not order the queue for max_parallel_requests, so one class can take all slots. \
             To prevent that, also set max_parallel_requests in the callers file.",
            check.place(at)
        ));
    }
    let mode_at = written.mode.as_ref().map(|mode| mode.referenced);
    let mode = mode(check, written.mode, field);
    let bucket = quotas.iter().any(|quota| matches!(quota.kind(), WindowKind::Bucket { .. }));
    if let Some(at) = mode_at.filter(|_| bucket && matches!(mode, Mode::Sum { .. })) {
        let message = "`sum` cannot be used with `bucket` limits, because it does not carry unused quota over. Use strict \
             or elastic mode, or another kind of window";
        check.problem(at, format!("{field}.mode"), message);
    }
    let ms = Duration::from_millis;
    let edge_at = written.edge.as_ref().map(|edge| edge.referenced);
    let mut edge = check.duration(written.edge, &format!("{field}.edge"), ms(50), (ms(0), ms(2_000)));
    if let Some(lead) = quotas.iter().map(|quota| quota.lead()).min()
        && edge > lead
    {
        if let Some(at) = edge_at {
            let message = format!("must be at most {lead:?}, a quarter of the shortest window");
            check.problem(at, format!("{field}.edge"), message);
        }
        edge = lead;
    }
    // `sum` cannot have buckets.
    if !matches!(mode, Mode::Sum { .. }) {
        quotas.extend(paired_buckets);
    }
    let has_explicit_wait = written.wait.is_some();
    let wait = check.duration(written.wait, &format!("{field}.wait"), WAIT, (ms(0), ms(60_000)));
    let default_burst_wait = if has_explicit_wait { wait } else { BURST_WAIT };
    let burst_wait = check
        .duration(written.burst_wait, &format!("{field}.burst_wait"), default_burst_wait, (ms(0), ms(60_000)))
        .max(wait);
    let reserves = [("auto", Reserve::Auto), ("bound", Reserve::Bound), ("learned", Reserve::Learned)];
    let reserve = check.choice(written.reserve, &format!("{field}.reserve"), &reserves);
    let tokenizer_at = written.tokenizer.as_ref().map(|tokenizer| tokenizer.referenced);
    let tokenizer = check.choice(
        written.tokenizer,
        &format!("{field}.tokenizer"),
        &[
            ("auto", None),
            ("o200k", Some(Tokenizer::O200k)),
            ("cl100k", Some(Tokenizer::Cl100k)),
            ("bytes", Some(Tokenizer::Bytes)),
        ],
    );
    if let Some(at) = tokenizer_at.filter(|_| tokenizer.is_some_and(|named| named != Tokenizer::Bytes))
        && !Tokenizer::IS_BUILT_IN
    {
        let message = "this build of quotum has no tokenizer. Use `bytes`, or build with the `tokenizer` feature";
        check.problem(at, format!("{field}.tokenizer"), message);
    }
    let charges = [("reserved", Unreported::Reserved), ("counted", Unreported::Counted)];
    let unreported = check.choice(written.unreported, &format!("{field}.unreported"), &charges);
    let is_cancellable =
        check.choice(written.abandoned, &format!("{field}.abandoned"), &[("reserved", false), ("prompt", true)]);
    let stream_options =
        check.choice(written.stream_options, &format!("{field}.stream_options"), &[("auto", true), ("never", false)]);
    let default_max_tokens = written.default_max_tokens.map_or(4_096, |tokens| {
        if !(1..=MAX_TOKENS).contains(&tokens.value) {
            let message = format!("{} is out of range; it must lie between 1 and {MAX_TOKENS}", tokens.value);
            check.problem(tokens.referenced, format!("{field}.default_max_tokens"), message);
        }
        tokens.value.unsigned_abs()
    });
    let has_cache_weight = written.weights.cached_input.is_some();
    let cached_input = written.weights.cached_input.and_then(|weight| {
        let portion = Portion::new(weight.value);
        if portion.is_err() && weight.value != 1.0 {
            let message = format!(
                "{} is not a weight. Write a number from 0 (cached tokens are free) to 1 (they count in full), \
                 such as 0.1",
                weight.value
            );
            check.problem(weight.referenced, format!("{field}.weights.cached_input"), message);
        }
        portion.ok()
    });
    let output = check.bounded_integer(written.weights.output.as_ref(), &format!("{field}.weights.output"), 1);
    let output = output.or_else(|| profile.output_weight(upstream_model.as_deref().or(model.as_deref())));
    let counting = Counting { output: output.unwrap_or(profile.counting.output), ..profile.counting };
    const ENDPOINTS: [&str; 5] = ["/chat/completions", "/completions", "/embeddings", "/responses", "/messages"];
    if let Some(end) = upstream.as_ref().and_then(|base| ENDPOINTS.iter().find(|end| base.path().ends_with(**end))) {
        let message = format!("must be a base URL, not the URL of one endpoint. Remove `{end}` from the end");
        check.problem(upstream_at, format!("{field}.upstream"), message);
    }
    let order = check.bounded_integer(written.order.as_ref(), &format!("{field}.order"), -1_000_000).unwrap_or(1);
    let model = model?;
    let upstream = upstream?;
    let tokenizer = tokenizer.unwrap_or_else(|| tokenizer_of(upstream_model.as_deref().unwrap_or(&model), &upstream));
    Some(Deployment {
        id: id.unwrap_or_else(|| default_id(&model, upstream_model.as_deref().unwrap_or(&model), &upstream)),
        model,
        upstream_model,
        access: access?,
        upstream,
        api_key,
        timeouts,
        tls,
        quotas,
        max_parallel_requests,
        limit_id,
        classes,
        mode,
        wait,
        burst_wait,
        edge,
        reserve,
        tokenizer,
        default_max_tokens,
        unreported,
        is_cancellable,
        cached_input: if has_cache_weight { cached_input } else { profile.cached_input },
        counting,
        is_output_weight_assumed: output.is_none() && profile.weighs_by_model(),
        provider: profile,
        stream_options,
        weight: 1,
        order,
        failing,
        dollars,
    })
}

fn mode(check: &mut Check<'_>, written: Option<Spanned<Tree>>, field: &str) -> Mode {
    let Some(written) = written else { return Mode::Strict };
    terms::mode(&json_of(&written.value), false).unwrap_or_else(|problems| {
        for problem in problems {
            check.problem(locate(&written, &problem.path), problem.field_in(&format!("{field}.mode")), problem.message);
        }
        Mode::Strict
    })
}

fn timeouts(check: &mut Check<'_>, written: file::Timeouts, field: &str) -> Timeouts {
    let defaults = Timeouts::default();
    let range = (Duration::from_millis(1), Duration::from_secs(86_400));
    Timeouts {
        connect: check.duration(written.connect, &format!("{field}.timeouts.connect"), defaults.connect, range),
        first_byte: check.duration(
            written.first_byte,
            &format!("{field}.timeouts.first_byte"),
            defaults.first_byte,
            range,
        ),
        idle: check.duration(written.idle, &format!("{field}.timeouts.idle"), defaults.idle, range),
        keep_alive: check.duration(
            written.keep_alive,
            &format!("{field}.timeouts.keep_alive"),
            defaults.keep_alive,
            range,
        ),
    }
}
