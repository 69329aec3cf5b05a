//! Human-readable output of `quotum status`: problems first, then the usage of each limit.

mod format;
mod names;
mod problems;

use std::collections::BTreeSet;
use std::fmt::{Result, Write};
use std::time::Duration;

use serde_json::Value;

use self::format::{abbreviated, format_requests, format_time_as, is_in_fleet, readable_quota, this_pod_only};
pub use self::format::{format_amount, format_duration, format_time, grouped, percent};
use self::names::title;
use self::problems::write_problems;
use crate::ledger::BlockedKind;
use crate::pod::{settings, terminal};
use crate::telemetry::{
    CallerUsage, CallersStatus, Class, ClassQuota, LearnedLimit, Limit, Peer, PodStatus, QuotaStatus, ShownMode,
    SlotUsage, WouldRefuse,
};

/// Maximum number of peers listed by name. The rest are only counted.
const MAX_NAMED_PEERS: usize = 12;

/// A limit is listed before the others from this usage on. The admin page's chart highlights the same.
const NEARLY_USED_PERCENT: u128 = 90;

/// Formats a status as text.
pub(super) fn show(status: &PodStatus) -> String {
    let status = escaped(status);
    let mut lines = String::new();
    // Writing to a string cannot fail.
    let _ = write_status(&status, &mut lines);

    names::instead_of_ids(lines.trim_end(), &status)
}

/// Returns the status with all of its text escaped, because callers, peers and upstreams supply much of it.
fn escaped(status: &PodStatus) -> PodStatus {
    fn escape(value: &mut Value) {
        match value {
            Value::String(text) => *text = terminal::line(text),
            Value::Array(values) => {
                for value in values {
                    escape(value);
                }
            }
            Value::Object(fields) => {
                for value in fields.values_mut() {
                    escape(value);
                }
            }
            _ => {}
        }
    }

    let mut value = serde_json::to_value(status).unwrap_or_default();
    escape(&mut value);

    // These fields hold one problem per line, so their line breaks are kept. Each line is printed with a prefix.
    let config_refused = status.config_refused.as_deref().map(terminal::lines);
    let credentials_failing = status.credentials_failing.as_deref().map(terminal::lines);
    PodStatus { config_refused, credentials_failing, ..serde_json::from_value(value).unwrap_or_default() }
}

/// Returns the words that mark a figure as covering the fleet. Like `only`, they are empty if the pod has no peers.
fn all_pods(only: &str) -> &'static str {
    if only.is_empty() { "" } else { " by all pods" }
}

fn write_status(status: &PodStatus, lines: &mut String) -> Result {
    let at = status.addr.as_deref().unwrap_or("alone");
    writeln!(lines, "{} ({at}) {}", status.node, condition(status))?;
    if status.dry_run {
        writeln!(lines, "DRY RUN: {} is set, so no limit rejects a request", settings::DRY_RUN)?;
    }
    if status.addr.is_some() {
        writeln!(lines, "shares its limits with {}", format_peers(status))?;
    }
    if !status.preset.is_empty() {
        writeln!(lines, "runs with {}", crate::pod::preset::describe(&status.preset, &status.preset_exceptions))?;
    }
    for site in &status.sites {
        writeln!(lines, "site {}: {}", site.name, site.summary)?;
    }

    write_problems(status, lines)?;

    let mut would_refuse = Vec::from_iter(status.would_refuse.iter().filter(|counts| counts.count > 0));
    would_refuse.sort_by_key(|counts| std::cmp::Reverse(counts.count));
    for counts in would_refuse {
        show_dry_run(counts, lines)?;
    }

    let only = this_pod_only(status);
    let all_reachable = status.peers.iter().all(|peer| peer.reachable || peer.gone_from_unix_ms.is_some());
    for limit in in_order(&status.limits) {
        show_limit(limit, &title(limit, &status.limits), all_reachable, &only, lines)?;
    }

    show_budgets(status, all_pods(&only), lines)?;
    show_caller_slots(status, lines)?;
    for kind in &status.callers {
        show_callers(kind, status.now_unix_ms, &only, lines)?;
    }
    Ok(())
}

/// Sorts the limits by model, and puts the models first that have a nearly used up limit. A finer order by usage would
/// change every second under `--watch`.
fn in_order(limits: &[Limit]) -> Vec<&Limit> {
    fn model(limit: &Limit) -> &str {
        limit.models.first().unwrap_or(&limit.limit_id)
    }

    let is_nearly_used = |used: u64, limit: u64| u128::from(used) * 100 >= u128::from(limit) * NEARLY_USED_PERCENT;
    let is_tight = |limit: &&Limit| {
        limit.quotas.iter().any(|quota| is_nearly_used(quota.used, quota.limit))
            || limit.slots.is_some_and(|slots| is_nearly_used(slots.fleet_in_flight, slots.limit.into()))
    };
    let tight_models = BTreeSet::from_iter(limits.iter().filter(is_tight).map(model));

    let mut limits = Vec::from_iter(limits);
    limits.sort_by_key(|limit| (!tight_models.contains(model(limit)), model(limit), &limit.limit_id));
    limits
}

fn show_budgets(status: &PodStatus, scope: &str, lines: &mut String) -> Result {
    for budget in &status.budgets {
        write!(lines, "\nbudget of {}", budget.name)?;
        if budget.deployments.len() > 1 {
            write!(lines, " (for {})", budget.deployments.join(", "))?;
        }
        writeln!(lines)?;

        for usage in &budget.limits {
            let used = format_amount(usage.used, &usage.unit);
            let resets_in = format_duration(usage.resets_in_ms);
            let mode = if usage.observed { " (dry run)" } else { "" };
            writeln!(
                lines,
                "  {}% of {} used ({used}){scope}, resets in {resets_in}{mode}",
                percent(usage),
                usage.quota
            )?;
        }
        if status.peers.iter().any(|peer| !peer.reachable && peer.gone_from_unix_ms.is_none()) {
            writeln!(lines, "  unreachable pods may hold part of what is left")?;
        }
    }

    if let Some(since) = status.counted_since_unix_ms {
        writeln!(lines, "\nbudgets and long per-caller limits have been counted since {}", format_time(since))?;
    }
    Ok(())
}

fn show_caller_slots(status: &PodStatus, lines: &mut String) -> Result {
    for kind in &status.caller_slots {
        let SlotUsage { limit, fleet_in_flight, fleet_waiting, refused_total, .. } = kind.usage;
        let mode = if kind.observed { ", dry run" } else { "" };
        writeln!(lines, "\nrequests in flight per {} (up to {} each{mode})", kind.each, grouped(limit))?;

        let in_flight = grouped(fleet_in_flight);
        let queued = if fleet_waiting > 0 { format!(", {} queued", grouped(fleet_waiting)) } else { String::new() };
        writeln!(lines, "  {in_flight} in flight in total{queued}; {} rejected by this pod", grouped(refused_total))?;
    }
    Ok(())
}

fn show_dry_run(counts: &WouldRefuse, lines: &mut String) -> Result {
    let owner = if counts.each.is_empty() { counts.deployment.clone() } else { format!("each {}", counts.each) };
    let limit = match counts.limit.as_str() {
        "rate" => "tokens or requests".to_owned(),
        "parallel_requests" => "requests in flight".to_owned(),
        "blocked" => "any request, because it is 0 or has an invalid setting".to_owned(),
        "usd, no price" => "dollars, for lack of a price".to_owned(),
        limit => limit.replacen("usd", "dollars", 1).replace('_', " "),
    };
    let requests = format_requests(counts.count);
    writeln!(lines, "dry run: {requests} would have been rejected by the limit of {owner} on {limit}")?;

    let callers: Vec<String> =
        counts.callers.iter().map(|caller| format!("{} ({})", caller.who, grouped(caller.count))).collect();
    let most = if callers.is_empty() { String::new() } else { format!("; most affected: {}", callers.join(", ")) };
    writeln!(lines, "  counted on this pod since it started{most}")
}

fn show_slots(slots: SlotUsage, has_peers: bool, lines: &mut String) -> Result {
    let limit = grouped(slots.limit);
    let in_flight = grouped(slots.fleet_in_flight);
    let queued = grouped(slots.fleet_waiting);
    write!(lines, "  {in_flight} of {limit} requests in flight, {queued} queued")?;

    if has_peers {
        write!(lines, " (this pod: {} in flight, {} queued)", grouped(slots.in_flight), grouped(slots.waiting))?;
    }
    if slots.uncovered > 0 {
        write!(lines, "; {} on this pod may be over the limit", grouped(slots.uncovered))?;
    }
    writeln!(lines)
}

fn show_callers(kind: &CallersStatus, now_unix_ms: u64, only: &str, lines: &mut String) -> Result {
    let (total, each) =
        if only.is_empty() { ("since this pod started", "") } else { ("since it started", " on this pod") };
    writeln!(lines, "\nper {}{only}: {} {total}", kind.each, format_usage(&kind.total))?;

    let since = format_time_as(now_unix_ms.saturating_sub(kind.busiest_period_ms), "%R UTC");
    for caller in &kind.busiest {
        writeln!(lines, "  {}: {}{each} since {since}", caller.who, format_usage(&caller.asked))?;
    }
    Ok(())
}

fn format_usage(usage: &CallerUsage) -> String {
    let requests = format_requests(usage.requests);
    let tokens = abbreviated(usage.tokens);
    let others = match usage.rejected() - usage.refused {
        0 => String::new(),
        others => format!(" ({} by other limits)", grouped(others)),
    };
    format!("{requests}, {tokens} tokens, {} rejected{others}", grouped(usage.rejected()))
}

fn condition(status: &PodStatus) -> String {
    if status.declared_gone {
        return "was declared dead and gets no share of the limits. Restart it.".into();
    }
    if status.leaving {
        return "is shutting down".into();
    }
    if !status.ready {
        if status.blocked.iter().any(|block| block.kind == Some(BlockedKind::ClockOffset)) {
            return "is not ready: its clock differs from those of most other pods".into();
        }
        // A problem of an unknown kind may be the cause. It has its own line.
        if status.blocked.iter().any(|block| block.kind.is_none()) {
            return "is not ready".into();
        }
        return "is not ready: waiting for the first exchange with its peers".into();
    }

    if status.has_share || status.takes_over {
        return "is ready".into();
    }
    match status.joined_at_unix_ms {
        Some(at) => format!("is ready, but only has a share of windows that start at or after {}", format_time(at)),
        None => "is ready, but has no share of the limits yet".into(),
    }
}

fn format_peers(status: &PodStatus) -> String {
    let mut live: Vec<&Peer> =
        status.peers.iter().filter(|peer| peer.reachable && peer.gone_from_unix_ms.is_none()).collect();
    live.sort_by(|one, other| one.node.cmp(&other.node));

    let named: Vec<String> =
        live.iter().take(MAX_NAMED_PEERS).map(|peer| format!("{} ({})", peer.node, peer.addr)).collect();
    match live.len() {
        0 if status.peers.iter().any(is_in_fleet) => "no other pod that it can reach".into(),
        0 => "no other pod".into(),
        all if all > MAX_NAMED_PEERS => format!("{} and {} more", named.join(", "), all - MAX_NAMED_PEERS),
        _ => named.join(", "),
    }
}

/// Writes one limit's section. `only` is the result of `this_pod_only`, so it is empty if the pod has no peers.
fn show_limit(limit: &Limit, title: &str, all_reachable: bool, only: &str, lines: &mut String) -> Result {
    let refused: u64 = limit.refused.values().sum();
    let refused =
        if refused > 0 { format!(": {} rejected by this pod", format_requests(refused)) } else { String::new() };
    let paused = limit
        .upstream_paused_ms
        .map(|left| format!("; the upstream asked to pause for another {}", format_duration(left)));

    let mode = match limit.mode {
        ShownMode::Strict => "",
        ShownMode::Observe => " (dry run: its own limits count requests but reject none)",
        ShownMode::Elastic { .. } => " (elastic mode)",
        ShownMode::Sum { .. } => " (sum mode)",
        ShownMode::Other(_) => " (in a mode unknown to this version of quotum)",
    };
    writeln!(lines, "\n{title}{mode}{refused}{}", paused.unwrap_or_default())?;

    if let Some(slots) = limit.slots {
        show_slots(slots, !only.is_empty(), lines)?;
    }
    // A window and the bucket that is paired with it are one configured limit, so they share a line.
    for quota in limit.quotas.iter().filter(|quota| !limit.quotas.iter().any(|window| is_pair(window, quota))) {
        // This placeholder stands in for the quota of a deployment that is unlimited, or has only a budget or slots.
        if quota.limit < crate::Quota::MAX_AMOUNT {
            let bucket = limit.quotas.iter().find(|bucket| is_pair(quota, bucket));
            show_quota(quota, bucket, all_reachable, all_pods(only), lines)?;
        } else if limit.slots.is_none() {
            writeln!(lines, "  no limit on tokens or requests")?;
        }
    }

    if let Some(percent) = limit.underused_percent {
        let advice = "Consider `reserve: learned` or a lower `max_tokens`.";
        writeln!(lines, "  reservations filled the limit, but only {percent}% was used. {advice}")?;
    }
    if let Some(count) = limit.unexpected_429s.map(grouped) {
        let advice = "Check that the limit's `amount` is no more than the account has.";
        writeln!(lines, "  the upstream keeps sending 429s below this limit ({count} to this pod). {advice}")?;
    }
    for learned in &limit.learned {
        let LearnedLimit { unit, limit, used_by_others } = learned;
        let others = if *used_by_others > 0 {
            format!(", of which clients outside this fleet use {}", grouped(*used_by_others))
        } else {
            String::new()
        };
        writeln!(lines, "  the upstream reports a limit of {} {unit} per minute{others}", grouped(*limit))?;
    }

    for class in &limit.classes {
        show_class(class, only, lines)?;
    }
    for switch in &limit.switches {
        let from = readable_quota(switch.from.as_deref().unwrap_or("no limit"));
        let to = readable_quota(&switch.to);
        writeln!(lines, "  changes from {from} to {to} at {}", format_time(switch.at_unix_ms))?;
    }
    Ok(())
}

fn show_class(class: &Class, only: &str, lines: &mut String) -> Result {
    write!(lines, "  {} (weight {}):", class.name, class.weight)?;

    for quota in &class.quotas {
        let ClassQuota { unit, used, stake, lent_percent, guaranteed } = quota;
        write!(lines, " {} {} used{}", abbreviated(*used), unit.replace('_', " "), all_pods(only))?;
        if *stake > 0 {
            write!(lines, " (class share {}, {lent_percent}% of it lent to other classes)", abbreviated(*stake))?;
        }
        if *guaranteed > 0 {
            write!(lines, ", {} guaranteed", abbreviated(*guaranteed))?;
        }
        write!(lines, ";")?;
    }

    let scope = if only.is_empty() { " by this pod" } else { only };
    writeln!(lines, " {} queued, {} rejected{scope}", class.waiting, grouped(class.refused_total))
}

fn show_bucket(quota: &QuotaStatus, refill: u64, all_reachable: bool, lines: &mut String) -> Result {
    let period = match quota.window_ms {
        1_000 => "a second".to_owned(),
        60_000 => "a minute".to_owned(),
        3_600_000 => "an hour".to_owned(),
        86_400_000 => "a day".to_owned(),
        ms => readable_quota(&format!("per {:?}", Duration::from_millis(ms))),
    };
    let unit = quota.unit.replace('_', " ");
    let available = grouped(quota.remaining);
    write!(lines, "  {} {unit} {period}, at most {} at once. ", grouped(refill), grouped(quota.limit))?;

    if quota.margin_unreachable > 0 {
        let state = if all_reachable { "held back" } else { "held by unreachable pods" };
        writeln!(lines, "{available} available now, {} {state}.", grouped(quota.margin_unreachable))
    } else if quota.used > 0 {
        writeln!(lines, "{available} available now, all of it in {}.", format_duration(quota.resets_in_ms))
    } else {
        writeln!(lines, "None used.")
    }
}

/// Returns whether a bucket refills at the rate of a window, as the one that is added to each of Azure's limits does.
fn is_pair(window: &QuotaStatus, bucket: &QuotaStatus) -> bool {
    let has_same_rate = bucket.refill == Some(window.limit) && bucket.window_ms == window.window_ms;
    window.refill.is_none() && bucket.unit == window.unit && has_same_rate
}

/// Writes a quota's line. `bucket` is the bucket that is paired with it.
fn show_quota(
    quota: &QuotaStatus,
    bucket: Option<&QuotaStatus>,
    all_reachable: bool,
    scope: &str,
    lines: &mut String,
) -> Result {
    if let Some(refill) = quota.refill {
        return show_bucket(quota, refill, all_reachable, lines);
    }

    let percent = u128::from(quota.used) * 100 / u128::from(quota.limit.max(1));
    let limit = abbreviated(quota.limit);
    let unit = quota.unit.replace('_', " ");
    write!(lines, "  {percent}% of {limit} {unit} used, resets in {}", format_duration(quota.resets_in_ms))?;
    write!(lines, " ({}", readable_quota(&quota.quota))?;
    if quota.vested < quota.limit {
        write!(lines, "; {} released so far", abbreviated(quota.vested))?;
    }

    // If all peers are reachable, this margin is only recent usage that they have not reported yet.
    let held = quota.margin_unreachable.saturating_sub(quota.limit.saturating_sub(quota.vested));
    let held = quota.unusable.unwrap_or(if all_reachable { 0 } else { held });
    if held > 0 {
        let state = if quota.unusable.is_some() { "unusable" } else { "held by unreachable pods" };
        write!(lines, "; {} {state}", abbreviated(held))?;
    }

    // `vested` is the part of the limit that has been released so far. `remaining` includes the unreleased rest.
    let later = quota.limit.saturating_sub(quota.vested).min(quota.remaining);
    let left = (quota.remaining - later).saturating_sub(held);
    let later = if later > 0 { format!(", and {} to be released", abbreviated(later)) } else { String::new() };
    write!(lines, "): {} used{scope}, {} left{later}", abbreviated(quota.used), abbreviated(left))?;

    if let Some(bucket) = bucket.filter(|bucket| bucket.remaining < left) {
        write!(lines, ", {} available now", abbreviated(bucket.remaining))?;
    }
    writeln!(lines)
}

#[cfg(test)]
mod tests;
