//! The description of each site in a pod's status.

use crate::ledger::SiteStatus;
use crate::telemetry::{Site, SiteProblem};
use crate::{Limiter, Status};

/// The most pods that a summary names in one list.
const MAX_NAMED: usize = 6;

pub(super) fn sites(limiter: &Limiter, status: &Status) -> Vec<Site> {
    let members = 1 + status.peers.iter().filter(|peer| peer.gone.is_none()).count();
    limiter.with_ledger(|ledger, now| ledger.sites(now)).iter().map(|site| describe(site, members)).collect()
}

/// `members` is the number of pods in the whole fleet.
fn describe(site: &SiteStatus, members: usize) -> Site {
    Site {
        name: site.answer.name.clone(),
        listed: site.answer.listed.len(),
        addresses: site.addresses.iter().map(ToString::to_string).collect(),
        round_trip_ms: site.round_trip.map(|round_trip| round_trip.as_millis() as u64),
        summary: summary(site, members),
        problem: problem(site),
    }
}

fn summary(site: &SiteStatus, members: usize) -> String {
    let mut parts = Vec::new();
    if !site.reachable.is_empty() {
        parts.push(names(&site.reachable));
    }
    if let Some(round_trip) = site.round_trip {
        parts.push(format!("round trip {} ms", round_trip.as_millis().max(1)));
    }
    if !site.unreachable.is_empty() {
        let held = if site.is_taken_over {
            "budgets and callers' long windows (the other limits are taken over)"
        } else {
            "every limit and budget"
        };
        let pods = names(&site.unreachable);
        let count = site.unreachable.len();
        parts.push(format!("{pods} unreachable, holding {count} of {members} shares of {held}"));
    }

    // `unplaced` counts the unreachable members that no name has listed, which may belong to any site.
    match (parts.is_empty(), site.unplaced) {
        (false, _) => parts.join("; "),
        (true, 0) => "no known pod".into(),
        (true, count) => format!("unreachable pods that may be there hold {count} of {members} shares"),
    }
}

fn names(pods: &[String]) -> String {
    let mut pods = pods.to_vec();
    pods.sort();
    match pods.split_at_checked(MAX_NAMED) {
        Some((named, rest)) if !rest.is_empty() => format!("{} and {} more", named.join(", "), rest.len()),
        _ => pods.join(", "),
    }
}

/// Returns a problem if the site's name does not resolve, lists no pod, or lists only unreachable pods.
fn problem(site: &SiteStatus) -> Option<SiteProblem> {
    let name = &site.answer.name;
    let why = match &site.answer.error {
        Some(error) => format!("{name} lists no pod ({error})"),
        None if site.answer.listed.is_empty() => format!("{name} lists no pod"),
        None if site.reachable.is_empty() => format!("{name} lists only pods that are unreachable"),
        None => return None,
    };

    let has_reachable = !site.reachable.is_empty();
    let has_unreachable = !site.unreachable.is_empty() || site.unplaced != 0;
    let resolve = if !has_reachable && has_unreachable && site.is_heard {
        "repair the link to that site. It is running, because another pod hears it"
    } else if !has_reachable && has_unreachable {
        "repair the link to that site. If you are sure that its pods have ended, run: quotum forget --unreachable"
    } else if !has_reachable && !site.answer.listed.is_empty() {
        "allow UDP between the sites, and give them one gossip key"
    } else {
        "make the name resolve here, or remove it from gossip.seeds if the site is retired"
    };

    let why = format!("{why}, so pods that leave DNS are not confirmed dead in that site");
    Some(SiteProblem { who: name.clone(), why, resolve: resolve.into() })
}

#[test]
fn silent_site_shows_what_it_holds_and_is_not_called_retired() {
    let site = |unreachable: &[&str], unplaced| {
        let answer = crate::ledger::NameAnswer { name: "west:1".into(), listed: Vec::new(), error: None };
        let (addresses, reachable, unreachable) =
            (Vec::new(), Vec::new(), unreachable.iter().map(|it| it.to_string()).collect());
        let status = SiteStatus {
            answer,
            addresses,
            reachable,
            unreachable,
            is_taken_over: false,
            is_heard: false,
            unplaced,
            round_trip: None,
        };
        let site = describe(&status, 5);
        (site.summary, site.problem.unwrap().resolve.contains("retired"))
    };
    assert_eq!(
        site(&["b", "a"], 0),
        ("a, b unreachable, holding 2 of 5 shares of every limit and budget".into(), false)
    );
    assert_eq!(site(&[], 2), ("unreachable pods that may be there hold 2 of 5 shares".into(), false));
    assert_eq!(site(&[], 0), ("no known pod".into(), true));
}
