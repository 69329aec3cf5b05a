//! The sites of a fleet with several DNS names, as `/status` shows them.

use serde::{Deserialize, Serialize};

use crate::ledger::SiteStatus;

/// The most pods that a summary names in one list.
const MAX_NAMED: usize = 6;

/// One DNS name of `gossip.seeds`, and its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Site {
    /// The seed, as `host:port`.
    pub name: String,
    /// How many addresses the latest lookup returned.
    pub listed: usize,
    /// Those addresses, and those of members that the name listed earlier.
    pub addresses: Vec<String>,
    /// The round trip to the nearest reachable peer there.
    pub round_trip_ms: Option<u64>,
    /// The site's pods, and what the unreachable ones hold.
    pub summary: String,
    /// Set if the name lists no pod, or if none of its pods is reachable.
    pub problem: Option<SiteProblem>,
}

/// A problem with a site, and how to fix it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SiteProblem {
    /// The site's name.
    pub who: String,
    /// A description of the problem.
    pub why: String,
    /// The command or change that resolves it.
    pub resolve: String,
}

impl Site {
    /// `members` is the number of pods in the whole fleet.
    pub(crate) fn new(site: &SiteStatus, members: usize) -> Self {
        Self {
            name: site.answer.name.clone(),
            listed: site.answer.listed.len(),
            addresses: site.addresses.iter().map(ToString::to_string).collect(),
            round_trip_ms: site.round_trip.map(|it| it.as_millis() as u64),
            summary: summary(site, members),
            problem: problem(site),
        }
    }
}

fn summary(site: &SiteStatus, members: usize) -> String {
    let mut parts = Vec::new();
    if !site.reachable.is_empty() {
        parts.push(names(&site.reachable));
    }
    parts.extend(site.round_trip.map(|it| format!("round trip {} ms", it.as_millis().max(1))));
    if !site.unreachable.is_empty() {
        let held = match site.is_reclaimed {
            true => "budgets, long windows and slots (rate limits are taken over)",
            false => "every limit and budget",
        };
        let (pods, count) = (names(&site.unreachable), site.unreachable.len());
        parts.push(format!("{pods} unreachable, holding {count} of {members} shares of {held}"));
    }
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

fn problem(site: &SiteStatus) -> Option<SiteProblem> {
    let name = &site.answer.name;
    let why = match &site.answer.error {
        Some(error) => format!("{name} lists no pod ({error})"),
        None if site.answer.listed.is_empty() => format!("{name} lists no pod"),
        None if site.reachable.is_empty() => format!("{name} lists only pods that are unreachable"),
        None => return None,
    };
    let resolve = match (site.reachable.is_empty(), site.unreachable.is_empty() && site.unplaced == 0) {
        (true, false) => {
            "repair the link to that site. If you are sure that its pods have ended, run: quotum forget --unreachable"
        }
        (true, true) if !site.answer.listed.is_empty() => "allow UDP between the sites, and give them one gossip key",
        _ => "make the name resolve here, or remove it from gossip.seeds if the site is retired",
    };
    let why = format!("{why}, so pods that leave DNS are not confirmed dead");
    Some(SiteProblem { who: name.clone(), why, resolve: resolve.into() })
}

#[test]
fn silent_site_shows_what_it_holds_and_is_not_called_retired() {
    let site = |unreachable: &[&str], unplaced| {
        let answer = crate::ledger::NameAnswer { name: "west:1".into(), listed: Vec::new(), error: None };
        let (addresses, reachable, unreachable) =
            (Vec::new(), Vec::new(), unreachable.iter().map(|it| it.to_string()).collect());
        let status =
            SiteStatus { answer, addresses, reachable, unreachable, is_reclaimed: false, unplaced, round_trip: None };
        let site = Site::new(&status, 5);
        (site.summary, site.problem.unwrap().resolve.contains("retired"))
    };
    assert_eq!(
        site(&["b", "a"], 0),
        ("a, b unreachable, holding 2 of 5 shares of every limit and budget".into(), false)
    );
    assert_eq!(site(&[], 2), ("unreachable pods that may be there hold 2 of 5 shares".into(), false));
    assert_eq!(site(&[], 0), ("no known pod".into(), true));
}
