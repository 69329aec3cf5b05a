//! The problems in `quotum status`, worst first. One cause gets one entry, however many limits it affects.
//!
//! Each entry starts with its kind and ends with the suggested action.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::{Result, Write};

use super::format::{
    abbreviated, format_duration, format_requests, format_time, grouped, readable_quota, this_pod_only,
};
use crate::ledger::BlockedKind;
use crate::membership::listing::{by_cause, some_of};
use crate::telemetry::{FailingUpstream, PodStatus, ShownMode, Trouble};

/// An upstream's last failure is shown with its age from this many milliseconds on, because it may have recovered.
const OLD_FAILURE_MS: u64 = 60_000;

pub(super) fn write_problems(status: &PodStatus, lines: &mut String) -> Result {
    // Requests are rejected or fail.
    write_blocked(status, lines)?;
    write_spent_budgets(status, lines)?;
    write_upstreams(status, lines)?;
    write_credentials(status, lines)?;

    // The limits in effect are not the intended ones, or are exceeded.
    write_rejected_config(status, lines)?;
    write_mismatches(status, lines)?;
    write_fleet_mistakes(status, lines)?;
    write_excesses(status, lines)?;

    // Quota or a safeguard is missing.
    write_unavailable_quota(status, lines)?;
    write_usage_log(status, lines)?;
    write_reclaimed(status, lines)?;
    write_lookups(status, lines)?;

    // The setup works, but could work better.
    write_estimates(status, lines)?;
    write_hints(status, lines)
}

fn write_blocked(status: &PodStatus, lines: &mut String) -> Result {
    for block in &status.blocked {
        // A pod whose share is reclaimed has its own entry. It stays here if it may block our share of budgets.
        let may_block_budgets = matches!(block.kind, Some(BlockedKind::NoBudgetShare) | None);
        if status.reclaimed.contains(&block.who) && !may_block_budgets {
            continue;
        }

        // A command ends its line, so that it can be copied.
        let (advice, command) = block.resolve.split_at(block.resolve.find(" run: ").unwrap_or(block.resolve.len()));
        writeln!(lines, "blocked {}: {}; {advice}{}", block.who, block.why, command.replacen(". If ", "\n    If ", 1))?;
    }

    for closed in &status.closed {
        writeln!(lines, "closed: {}.\n  To open it now, {}.", closed.why, closed.resolve)?;
    }
    Ok(())
}

fn write_spent_budgets(status: &PodStatus, lines: &mut String) -> Result {
    for budget in &status.budgets {
        let spent = budget.limits.iter().filter(|usage| !usage.observed && usage.used - usage.reserved >= usage.limit);
        let Some(last) = spent.max_by_key(|usage| usage.resets_in_ms) else { continue };

        let resets_in = format_duration(last.resets_in_ms);
        writeln!(lines, "budget used up: {} has spent its {}, which resets in {resets_in}.", budget.name, last.quota)?;
    }
    Ok(())
}

fn write_upstreams(status: &PodStatus, lines: &mut String) -> Result {
    let only = this_pod_only(status);
    let write_others = |group: &[&FailingUpstream], lines: &mut String| match &group[1..] {
        [] => Ok(()),
        others => writeln!(lines, "  The same applies to {}.", some_of(others.iter().map(|it| &*it.deployment))),
    };

    let mut failing = Vec::from_iter(&status.upstreams);
    failing.sort_by_key(|upstream| Reverse(upstream.last_unix_ms));
    for group in by_cause(failing, |upstream| (&upstream.outcome, &upstream.why, upstream.status)) {
        let age = status.now_unix_ms.saturating_sub(group[0].last_unix_ms);
        let age = if age < OLD_FAILURE_MS { String::new() } else { format!(", {} ago", format_duration(age)) };
        writeln!(lines, "upstream of {}{age}{only}", group[0])?;
        write_others(&group, lines)?;
    }

    for group in by_cause(&status.rejecting_upstreams, |upstream| upstream.status) {
        writeln!(lines, "upstream of {}{only}.", group[0].describe_rejections())?;
        write_others(&group, lines)?;
        writeln!(lines, "  {}", group[0].rejection_advice())?;
    }
    Ok(())
}

fn write_credentials(status: &PodStatus, lines: &mut String) -> Result {
    for problem in status.credentials_failing.iter().flat_map(|problems| problems.lines()) {
        writeln!(lines, "credential refresh failed: {problem}")?;
    }
    for problem in status.issuers.iter().filter_map(|issuer| issuer.problem()) {
        writeln!(lines, "{problem}")?;
    }
    Ok(())
}

fn write_rejected_config(status: &PodStatus, lines: &mut String) -> Result {
    if let Some(refused) = &status.config_refused {
        for problem in refused.lines() {
            writeln!(lines, "config rejected: {problem}")?;
        }
        writeln!(lines, "  The last valid version, if there is one, stays in effect.")?;
        writeln!(lines, "  Fix the file, and the pod reloads it. The log and `quotum check-config` have the details.")?;
    }
    Ok(())
}

/// Writes one line for all peers whose limits differ from this pod's in the same way.
fn write_mismatches(status: &PodStatus, lines: &mut String) -> Result {
    // For each peer, the id of each limit that differs, with the peer's quota.
    let mut differences = BTreeMap::<&str, Vec<(&str, &str)>>::new();
    for limit in &status.limits {
        for other in &limit.mismatches {
            let peer = status.peers.iter().find(|peer| peer.replica == other.peer);
            let name = peer.map_or(&other.peer, |peer| &peer.node);
            differences.entry(name).or_default().push((&limit.limit_id, &other.theirs));
        }
    }

    for group in by_cause(&differences, |(_, quotas)| *quotas) {
        let peers = some_of(group.iter().map(|(name, _)| **name));
        let verb = if group.len() == 1 { "has" } else { "have" };

        let (_, quotas) = group[0];
        let (first, theirs) = quotas[0];
        let theirs = readable_quota(theirs);
        let what = if quotas.iter().all(|(limit, _)| *limit == first) {
            format!("another limit for {first}: {theirs}")
        } else {
            format!(
                "other limits for {}, such as {theirs} for {first}",
                some_of(quotas.iter().map(|(limit, _)| *limit))
            )
        };
        writeln!(lines, "different limits: {peers} {verb} {what}.\n  Give all pods the same configuration.")?;
    }
    Ok(())
}

fn write_fleet_mistakes(status: &PodStatus, lines: &mut String) -> Result {
    for other in &status.duplicate_node {
        writeln!(lines, "duplicate name: replica {other} is also named {}. Give each pod a unique name.", status.node)?;
    }
    for problem in status.sites.iter().filter_map(|site| site.problem.as_ref()) {
        writeln!(lines, "site problem: {}.\n  To fix: {}", problem.why, problem.resolve)?;
    }
    Ok(())
}

/// Writes the largest excess for each remedy, and names the other limits that need it.
fn write_excesses(status: &PodStatus, lines: &mut String) -> Result {
    let mut all = Vec::from_iter(status.limits.iter().filter_map(|limit| Some((limit, limit.excess.as_ref()?))));
    all.sort_by_key(|(limit, excess)| (limit.mode == ShownMode::Observe, Reverse(excess.percent)));

    for group in by_cause(all, |&(limit, excess)| (limit.mode == ShownMode::Observe, &excess.resolve)) {
        let (limit, excess) = group[0];
        let kind = if limit.mode == ShownMode::Observe { "over the limit in a dry run" } else { "over the limit" };
        let quota = readable_quota(&excess.quota);
        let amount = abbreviated(excess.amount);
        let percent = if excess.percent == 0 { "under 1".to_owned() } else { grouped(excess.percent) };
        let from = format_time(excess.at_unix_ms);
        let id = &limit.limit_id;
        writeln!(lines, "{kind}: {id} exceeded {quota} by {amount} ({percent}%) in the window from {from}.")?;

        if group.len() > 1 {
            writeln!(lines, "  Also exceeded: {}.", some_of(group[1..].iter().map(|(limit, _)| &*limit.limit_id)))?;
        }
        writeln!(lines, "  {}", excess.resolve)?;
    }
    Ok(())
}

fn write_unavailable_quota(status: &PodStatus, lines: &mut String) -> Result {
    for silent in status.silent.iter().filter(|silent| !status.reclaimed.contains(&silent.who)) {
        // The description names the pod, and the advice has its replica id where that is needed.
        let kind = kind_of(status, silent, "unreachable");
        writeln!(lines, "{kind}: {}.\n  To fix: {}", silent.why, one_case_per_line(&silent.resolve))?;
    }

    for unusable in &status.unusable {
        writeln!(lines, "long window: {}.\n  To fix: {}.", unusable.why, unusable.resolve)?;
    }
    Ok(())
}

fn write_usage_log(status: &PodStatus, lines: &mut String) -> Result {
    if let Some(log) = &status.usage_log {
        if let Some(problem) = &log.failing {
            writeln!(lines, "usage not saved: {problem}.")?;
        }
        if log.damaged_blocks > 0 {
            let blocks = log.damaged_blocks;
            writeln!(lines, "usage.log was damaged at startup (blocks skipped: {blocks}). Check the disk.")?;
        }
    }
    Ok(())
}

fn write_reclaimed(status: &PodStatus, lines: &mut String) -> Result {
    for replica in &status.reclaimed {
        let name = status.peers.iter().find(|peer| peer.replica == *replica).map_or(replica, |peer| &peer.node);
        let Some(problem) = status.silent.iter().chain(&status.blocked).find(|problem| problem.who == *replica) else {
            writeln!(lines, "taken over: {name} is silent, so the other pods use its share.")?;
            continue;
        };

        let kind = kind_of(status, problem, "taken over");
        let subject = if problem.why.starts_with(name) { String::new() } else { format!("{name}: ") };
        writeln!(lines, "{kind}: {subject}{}.\n  To fix: {}", problem.why, one_case_per_line(&problem.resolve))?;
    }

    // A takeover is a result of the losses above, and ends with them.
    if let Some(takeover) = status.taken_over.first().filter(|_| !status.reclaimed.is_empty()) {
        writeln!(lines, "  Meanwhile, {}.", takeover.why)?;
    }
    Ok(())
}

/// Returns the word that starts the entry of a silent peer.
fn kind_of(status: &PodStatus, problem: &Trouble, usual: &'static str) -> &'static str {
    let is_replaced = status.peers.iter().any(|peer| peer.replica == problem.who && peer.replaced_by.is_some());
    if is_replaced { "replaced" } else { usual }
}

/// Starts a line at each condition in a problem's advice. A command gets no full stop, so that it can be copied.
fn one_case_per_line(advice: &str) -> String {
    let cases = advice.split(". If ").map(|case| format!("{case}{}", if case.contains(" run: ") { "" } else { "." }));
    Vec::from_iter(cases).join("\n    If ")
}

fn write_lookups(status: &PodStatus, lines: &mut String) -> Result {
    if let Some(fallback) = &status.discovery_fallback {
        let since = format_time(fallback.since_unix_ms);
        writeln!(
            lines,
            "discovery is degraded since {since}: {}; {}; {}",
            fallback.why, fallback.meanwhile, fallback.resolve
        )?;
    }

    for group in by_cause(&status.failing_lookups, |lookup| &lookup.why) {
        let hosts = some_of(group.iter().map(|lookup| &*lookup.host));
        writeln!(lines, "DNS lookups of {hosts} are failing{}: {}.", this_pod_only(status), group[0].why)?;
        writeln!(lines, "  The last addresses are used until they are an hour old. Check your DNS servers.")?;
    }
    Ok(())
}

fn write_estimates(status: &PodStatus, lines: &mut String) -> Result {
    for group in by_cause(&status.unmetered, |operation| &operation.path) {
        let deployments = some_of(group.iter().map(|operation| &*operation.deployment));
        let requests = format_requests(group.iter().map(|operation| operation.responses).sum());
        let only = this_pod_only(status);
        writeln!(lines, "no usage reported: {} at {deployments}, for {requests}{only}.", group[0].path)?;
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

fn write_hints(status: &PodStatus, lines: &mut String) -> Result {
    if status.needs_third_pod {
        writeln!(
            lines,
            "two pods: recovery needs three. If one is lost, the other is no majority and gets only half of each limit."
        )?;
    }
    for hint in &status.hints {
        writeln!(lines, "hint: {}.\n  Advice: {}.", hint.why, hint.resolve)?;
    }
    Ok(())
}
