//! Human-readable output of `quotum status`: problems first, then the usage of each limit.
//!
//! Each problem starts with its kind and ends with the suggested action.

mod names;

use std::fmt::{Result, Write};
use std::time::Duration;

use serde_json::Value;

use self::names::title;
use crate::ledger::BlockedKind;
use crate::pod::{settings, terminal};
use crate::telemetry::{
    CallerUsage, CallersStatus, Class, ClassQuota, Excess, LearnedLimit, Limit, LimitUsage, Peer, PodStatus,
    QuotaStatus, ShownMode, SlotUsage, WouldRefuse,
};

/// Maximum number of peers listed by name. The rest are only counted.
const MAX_NAMED_PEERS: usize = 12;

/// Amounts from this on are abbreviated.
const MILLION: u64 = 1_000_000;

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

/// Returns the suffix that marks a figure as covering only this pod. Empty if the pod has no peers.
fn this_pod_only(status: &PodStatus) -> String {
    match status.peers.iter().filter(|peer| peer.gone_from_unix_ms.is_none()).count() {
        0 => String::new(),
        peers => format!(" (this pod only, 1 of {})", peers + 1),
    }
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
    for counts in status.would_refuse.iter().filter(|counts| counts.count > 0) {
        show_dry_run(counts, lines)?;
    }

    let only = this_pod_only(status);
    let all_reachable = status.peers.iter().all(|peer| peer.reachable || peer.gone_from_unix_ms.is_some());
    for limit in &status.limits {
        show_limit(limit, &title(limit, &status.limits), all_reachable, &only, lines)?;
        for other in &limit.mismatches {
            let peer = status.peers.iter().find(|peer| peer.replica == other.peer);
            let name = peer.map_or(&other.peer, |peer| &peer.node);
            let theirs = readable_quota(&other.theirs);
            writeln!(lines, "  {name} has another limit: {theirs}. Give all pods the same configuration.")?;
        }
    }

    show_budgets(status, all_pods(&only), lines)?;
    show_caller_slots(status, lines)?;
    for kind in &status.callers {
        show_callers(kind, status.now_unix_ms, &only, lines)?;
    }
    Ok(())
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

fn format_requests(count: u64) -> String {
    format!("{} request{}", grouped(count), if count == 1 { "" } else { "s" })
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

/// Returns the percentage of a limit that is used, rounded down.
pub fn percent(usage: &LimitUsage) -> u64 {
    // The small addition keeps floating-point error from rounding an exact percentage down.
    (usage.used * 100.0 / usage.limit + 1e-9) as u64
}

/// Formats an amount: `20,000`, or in dollars `$1,200.50`. Only amounts below a dollar show fractions of a cent.
/// Others are rounded down, so that a budget never looks spent or untouched when it is not.
pub fn format_amount(amount: f64, unit: &str) -> String {
    match unit {
        "usd" if amount < 1.0 => crate::Usd::from_micros((amount * 1e6).round() as u64).to_string(),
        "usd" => {
            let cents = (amount * 1e6).round() as u64 / 10_000;
            format!("${}.{:02}", grouped(cents / 100), cents % 100)
        }
        _ => grouped(amount as u64),
    }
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
        0 if status.peers.iter().any(|peer| peer.gone_from_unix_ms.is_none()) => {
            "no other pod that it can reach".into()
        }
        0 => "no other pod".into(),
        all if all > MAX_NAMED_PEERS => format!("{} and {} more", named.join(", "), all - MAX_NAMED_PEERS),
        _ => named.join(", "),
    }
}

fn write_problems(status: &PodStatus, lines: &mut String) -> Result {
    write_fleet_problems(status, lines)?;
    write_traffic_problems(status, lines)?;
    write_pod_problems(status, lines)
}

fn write_fleet_problems(status: &PodStatus, lines: &mut String) -> Result {
    for other in &status.duplicate_node {
        writeln!(lines, "duplicate name: replica {other} is also named {}. Give each pod a unique name.", status.node)?;
    }
    for problem in status.sites.iter().filter_map(|site| site.problem.as_ref()) {
        writeln!(lines, "site problem: {}.\n  To fix: {}", problem.why, problem.resolve)?;
    }

    for block in &status.blocked {
        // A pod whose share is reclaimed gets its own line below. It stays here if it may block our share of budgets.
        let may_block_budgets = matches!(block.kind, Some(BlockedKind::NoBudgetShare) | None);
        if status.reclaimed.contains(&block.who) && !may_block_budgets {
            continue;
        }

        // A command ends its line, so that it can be copied.
        let (advice, command) = block.resolve.split_at(block.resolve.find(" run: ").unwrap_or(block.resolve.len()));
        writeln!(lines, "blocked {}: {}; {advice}{}", block.who, block.why, command.replacen(". If ", "\n    If ", 1))?;
    }

    if status.needs_third_pod {
        writeln!(
            lines,
            "two pods: recovery needs three. If one is lost, the other is no majority and gets only half of each limit."
        )?;
    }
    for closed in &status.closed {
        writeln!(lines, "closed: {}.\n  To open it now, {}.", closed.why, closed.resolve)?;
    }
    for unusable in &status.unusable {
        writeln!(lines, "long window: {}.\n  To fix: {}.", unusable.why, unusable.resolve)?;
    }

    for silent in status.silent.iter().filter(|silent| !status.reclaimed.contains(&silent.who)) {
        // The description names the pod, and the advice has its replica id where that is needed.
        writeln!(lines, "unreachable: {}.\n  To fix: {}", silent.why, one_case_per_line(&silent.resolve))?;
    }
    for replica in &status.reclaimed {
        show_reclaimed(status, replica, lines)?;
    }

    for hint in &status.hints {
        writeln!(lines, "hint: {}.\n  Advice: {}.", hint.why, hint.resolve)?;
    }
    for takeover in &status.taken_over {
        writeln!(lines, "taken over: {}.\n  Advice: {}.", takeover.why, takeover.resolve)?;
    }
    Ok(())
}

fn write_traffic_problems(status: &PodStatus, lines: &mut String) -> Result {
    for limit in &status.limits {
        if let Some(excess) = &limit.excess {
            show_excess(limit, excess, lines)?;
        }
    }
    for upstream in &status.upstreams {
        writeln!(lines, "upstream of {upstream}{}", this_pod_only(status))?;
    }
    for upstream in &status.rejecting_upstreams {
        writeln!(lines, "upstream of {}{}.", upstream.describe_rejections(), this_pod_only(status))?;
        writeln!(lines, "  {}", upstream.rejection_advice())?;
    }

    for lookup in &status.failing_lookups {
        writeln!(lines, "DNS lookups of {} are failing{}: {}.", lookup.host, this_pod_only(status), lookup.why)?;
        writeln!(lines, "  Its last addresses are used until they are an hour old. Check your DNS servers.")?;
    }

    for operation in &status.unmetered {
        let requests = format_requests(operation.responses);
        let only = this_pod_only(status);
        writeln!(lines, "no usage reported: {} at {}, for {requests}{only}.", operation.path, operation.deployment)?;
        writeln!(lines, "  Their tokens are unknown, so the limit may be exceeded or underused.")?;
    }

    if let Some(most) = status.held_by_bounds.iter().max_by_key(|caller| caller.requests) {
        let requests = format_requests(status.held_by_bounds.iter().map(|caller| caller.requests).sum());
        let others = match status.held_by_bounds.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };

        writeln!(
            lines,
            "held back by reservations: {requests} of {} {}{others}{}.",
            most.each,
            most.who,
            this_pod_only(status)
        )?;
        writeln!(
            lines,
            "  The token limit was not used up, but requests in flight reserve the most that they can use."
        )?;
        writeln!(
            lines,
            "  To reserve less, write `overruns: repay` in the callers file (in LiteLLM, QUOTUM_OVERRUNS=repay)."
        )?;
    }
    Ok(())
}

fn write_pod_problems(status: &PodStatus, lines: &mut String) -> Result {
    for problem in status.credentials_failing.iter().flat_map(|problems| problems.lines()) {
        writeln!(lines, "credential refresh failed: {problem}")?;
    }
    for problem in status.issuers.iter().filter_map(|issuer| issuer.problem()) {
        writeln!(lines, "{problem}")?;
    }

    if let Some(log) = &status.usage_log {
        if let Some(problem) = &log.failing {
            writeln!(lines, "usage not saved: {problem}.")?;
        }
        if log.damaged_blocks > 0 {
            let blocks = log.damaged_blocks;
            writeln!(lines, "usage.log was damaged at startup (blocks skipped: {blocks}). Check the disk.")?;
        }
    }

    if let Some(refused) = &status.config_refused {
        for problem in refused.lines() {
            writeln!(lines, "config rejected: {problem}")?;
        }
        writeln!(lines, "  The last valid version, if there is one, stays in effect.")?;
        writeln!(lines, "  Fix the file, and the pod reloads it. The log and `quotum check-config` have the details.")?;
    }

    if let Some(fallback) = &status.discovery_fallback {
        let since = format_time(fallback.since_unix_ms);
        writeln!(
            lines,
            "discovery is degraded since {since}: {}; {}; {}",
            fallback.why, fallback.meanwhile, fallback.resolve
        )?;
    }
    Ok(())
}

fn show_reclaimed(status: &PodStatus, replica: &str, lines: &mut String) -> Result {
    let name = status.peers.iter().find(|peer| peer.replica == replica).map_or(replica, |peer| &peer.node);
    let Some(problem) = status.silent.iter().chain(&status.blocked).find(|problem| problem.who == replica) else {
        return writeln!(lines, "reclaimed: {name} is silent, so the other pods use its share.");
    };
    let subject = if problem.why.starts_with(name) { String::new() } else { format!("{name}: ") };
    writeln!(lines, "reclaimed: {subject}{}.\n  To fix: {}", problem.why, one_case_per_line(&problem.resolve))
}

/// Starts a line at each condition in a problem's advice. A command gets no full stop, so that it can be copied.
fn one_case_per_line(advice: &str) -> String {
    let cases = advice.split(". If ").map(|case| format!("{case}{}", if case.contains(" run: ") { "" } else { "." }));
    Vec::from_iter(cases).join("\n    If ")
}

fn show_excess(limit: &Limit, excess: &Excess, lines: &mut String) -> Result {
    let kind = if limit.mode == ShownMode::Observe { "over the limit in a dry run" } else { "over the limit" };
    let quota = readable_quota(&excess.quota);
    let amount = abbreviated(excess.amount);
    let percent = if excess.percent == 0 { "under 1".to_owned() } else { grouped(excess.percent) };
    let from = format_time(excess.at_unix_ms);
    writeln!(lines, "{kind}: {} exceeded {quota} by {amount} ({percent}%) in the window from {from}.", limit.limit_id)?;
    writeln!(lines, "  {}", excess.resolve)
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
    for quota in &limit.quotas {
        // This placeholder stands in for the quota of a deployment that is unlimited, or has only a budget or slots.
        if quota.limit < crate::Quota::MAX_AMOUNT {
            show_quota(quota, all_reachable, all_pods(only), lines)?;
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

fn show_quota(quota: &QuotaStatus, all_reachable: bool, scope: &str, lines: &mut String) -> Result {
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
    writeln!(lines, ")")?;

    // `vested` is the part of the limit that has been released so far. `remaining` includes the unreleased rest.
    let later = quota.limit.saturating_sub(quota.vested).min(quota.remaining);
    let left = abbreviated((quota.remaining - later).saturating_sub(held));
    let later = if later > 0 { format!(", and {} to be released", abbreviated(later)) } else { String::new() };
    writeln!(lines, "    {} used{scope}, {left} left{later}", abbreviated(quota.used))
}

/// Rewrites a quota's description: `100000000 tokens per 2592000s` becomes `100M tokens per 30d`.
///
/// An amount below a million stays as it is configured, without commas, because scripts match that form.
fn readable_quota(quota: &str) -> String {
    let seconds = |word: &str| word.strip_suffix('s')?.parse::<u64>().ok();
    let words = quota.split(' ').map(|word| match (word.parse::<u64>(), seconds(word)) {
        (Ok(amount), _) if amount >= MILLION => abbreviated(amount),
        (_, Some(86_400)) => "day".to_owned(),
        (_, Some(3_600)) => "hour".to_owned(),
        (_, Some(seconds @ 61..)) => {
            let unit = [(86_400, 'd'), (3_600, 'h'), (60, 'm')].into_iter().find(|(unit, _)| seconds % unit == 0);
            unit.map_or_else(|| word.to_owned(), |(unit, name)| format!("{}{name}", seconds / unit))
        }
        _ => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Returns a number with commas, or from a million on with up to three digits, rounded down: 83.3M.
fn abbreviated(number: u64) -> String {
    let units = [(MILLION * MILLION, 'T'), (1_000 * MILLION, 'B'), (MILLION, 'M')];
    let Some((unit, name)) = units.into_iter().find(|(unit, _)| number >= *unit) else { return grouped(number) };
    let step = 10u64.pow(number.ilog10() - 2);
    format!("{}{name}", (number / step * step) as f64 / unit as f64)
}

/// Returns a number with commas: 100,000.
pub fn grouped(number: impl Into<u128>) -> String {
    let digits = number.into().to_string();
    let parts: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|part| std::str::from_utf8(part).unwrap_or("")).collect();
    parts.join(",")
}

/// Formats a duration in milliseconds, with a decimal only below 10 s.
pub fn format_duration(ms: u64) -> String {
    let seconds = Duration::from_millis(ms).as_secs();
    match seconds {
        0..10 => format!("{}.{} s", seconds, ms % 1_000 / 100),
        10..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", (seconds + 1_800) / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a Unix time in milliseconds as UTC.
pub fn format_time(unix_ms: u64) -> String {
    format_time_as(unix_ms, "%F %T UTC")
}

fn format_time_as(unix_ms: u64, format: &str) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| "an unknown time".into(), |at| at.strftime(format).to_string())
}

#[cfg(test)]
mod tests;
