//! Logging of persistent problems: once when a problem has lasted for a while, and once when it is resolved.
//!
//! Invariant: problems that resolve themselves during a healthy start are not logged, and no problem is logged twice at
//! the same level.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use crate::ledger::Blocked;
use crate::limiter::silent_peers::SilentPeer;

/// How long a problem must last to be logged. This is longer than peers normally take to reply.
const MIN_DURATION: Duration = Duration::from_secs(2);

/// The kind of problem that is tracked.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProblemKind {
    /// Something prevents this replica from getting its share.
    Share,
    /// A peer is unreachable.
    Peer,
}

/// Remembers current problems, such as an unreachable peer, so that each is logged once when it has persisted and once
/// when it ends.
#[derive(Debug)]
pub(crate) struct ProblemLog {
    kind: ProblemKind,
    /// When each problem began and whether it was logged, keyed by the replica or address that it concerns and the
    /// suggested fix. The reason is not part of the key, because it may include a changing number of seconds.
    known: BTreeMap<ProblemKey, Problem>,
    /// The end of the startup period, in which it is normal that this replica has no share yet. Until then that is
    /// logged at info level. If it lasts longer, it is logged again as a warning.
    expected_until: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProblemKey {
    subject: String,
    fix: String,
}

#[derive(Debug)]
struct Problem {
    since: Instant,
    is_logged: bool,
}

impl ProblemLog {
    /// Creates a log for one kind of problem, with none recorded yet.
    pub(crate) const fn of(kind: ProblemKind) -> Self {
        Self { kind, known: BTreeMap::new(), expected_until: None }
    }

    /// Treats a missing share as normal startup until `until`, and logs it at info level instead of as a warning.
    pub(crate) fn expected_until(self, until: Instant) -> Self {
        Self { expected_until: Some(until), ..self }
    }

    /// Takes the current problems, and logs those that have persisted and those that are resolved.
    pub(crate) fn update(&mut self, blocked: Vec<Blocked>, now: Instant) {
        let (news, resolved) = self.changes(blocked, now);

        for Blocked { who, why, resolve, .. } in news {
            match self.kind {
                ProblemKind::Share if self.expected_until.is_some() => {
                    info!(
                        event = "share_blocked",
                        who,
                        why,
                        resolve,
                        "this pod's share of the quota is held up by {who}: {why}. If this persists: {resolve}"
                    );
                }
                ProblemKind::Share => {
                    warn!(
                        event = "share_blocked",
                        who,
                        why,
                        resolve,
                        "this pod's share of the quota is held up by {who}: {why}. To fix: {resolve}"
                    );
                }
                ProblemKind::Peer => warn!(
                    event = "peer_silent",
                    who, why, resolve, "problem with replica {who}: {why}. To fix: {resolve}"
                ),
            }
        }

        for who in resolved {
            match self.kind {
                ProblemKind::Share => {
                    info!(event = "share_unblocked", who, "this pod's share of the quota is no longer held up by {who}")
                }
                ProblemKind::Peer => {
                    info!(event = "peer_back", who, "replica {who} is reachable again, or has been confirmed dead")
                }
            }
        }
    }

    /// Returns what to log: the problems that have persisted, and the subjects whose problems are resolved.
    fn changes(&mut self, blocked: Vec<Blocked>, now: Instant) -> (Vec<Blocked>, Vec<String>) {
        let mut known = BTreeMap::new();
        let mut news = Vec::new();
        // This is true only once, when the startup period ends. Lasting problems are then logged again, as warnings.
        let is_overdue = self.expected_until.take_if(|until| now >= *until).is_some();

        for block in blocked {
            // The fix may include a countdown.
            let fix = block.resolve.replace(|c: char| c.is_ascii_digit(), "");
            let key = ProblemKey { subject: block.who.clone(), fix };
            let Problem { since, is_logged } =
                self.known.remove(&key).unwrap_or(Problem { since: now, is_logged: false });

            let lasts = now.duration_since(since) >= MIN_DURATION;
            known.insert(key, Problem { since, is_logged: is_logged || lasts });
            if lasts && (!is_logged || is_overdue) {
                news.push(block);
            }
        }

        let before = std::mem::replace(&mut self.known, known);
        // If the same replica or address still has a different problem, do not report it as resolved.
        let logged = before.into_iter().filter(|(_, problem)| problem.is_logged).map(|(key, _)| key.subject);
        let resolved = logged.filter(|subject| !self.known.keys().any(|key| key.subject == *subject));
        (news, resolved.collect())
    }
}

/// Logs the requests that were rejected because of a peer since the last such line.
pub(crate) fn log_rejections(peer: &SilentPeer) {
    let SilentPeer { id, node, addr, unlogged, .. } = peer;
    tracing::warn!(
        event = "silent_peer_refused", who = %node, replica = %id, %addr, times = *unlogged,
        "requests were rejected because the pod {node} did not respond. Check it for crashes, CPU throttling, a frozen \
         volume and packet loss. Logged at most once a minute per pod"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::BlockedKind;

    fn blocked(who: &str, why: &str) -> Blocked {
        Blocked { kind: BlockedKind::Discovery, who: who.into(), why: why.into(), resolve: "do it".into() }
    }

    #[test]
    fn a_block_that_outlasts_the_start_is_reported_again_as_a_warning() {
        let start = Instant::now();
        let mut problems = ProblemLog::of(ProblemKind::Share).expected_until(start + Duration::from_secs(35));
        let reports = [0, 2, 34, 35, 36].map(|second| {
            let (news, _) = problems.changes(vec![blocked("a", "")], start + Duration::from_secs(second));
            (!news.is_empty()).then_some(problems.expected_until.map_or("warn", |_| "info"))
        });
        assert_eq!(reports, [None, Some("info"), None, Some("warn"), None]);
    }

    #[test]
    fn a_countdown_in_the_fix_does_not_make_a_new_problem() {
        let (mut problems, start) = (ProblemLog::of(ProblemKind::Peer), Instant::now());
        let logged = [0, 1, 2, 3].map(|second| {
            let problem = Blocked { resolve: format!("wait {} s", 100 - second), ..blocked("a", "") };
            problems.changes(vec![problem], start + Duration::from_secs(second)).0.len()
        });
        assert_eq!(logged, [0, 0, 1, 0]);
    }

    #[test]
    fn persistent_problem_and_its_end_are_logged_once() {
        let (mut problems, start) = (ProblemLog::of(ProblemKind::Share), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let mut look = |blocked, ms| problems.changes(blocked, at(ms));
        assert_eq!(look(vec![blocked("a", "1"), blocked("b", "")], 0), (vec![], vec![]));
        assert_eq!(look(vec![blocked("a", "2")], 1_999), (vec![], vec![]), "b ended before it was logged");
        assert_eq!(look(vec![blocked("a", "3")], 2_000), (vec![blocked("a", "3")], vec![]));
        assert_eq!(look(vec![blocked("a", "4"), blocked("b", "")], 9_000), (vec![], vec![]));
        assert_eq!(look(vec![blocked("b", "")], 9_500), (vec![], vec!["a".to_owned()]));
        assert_eq!(look(vec![blocked("a", "5"), blocked("b", "")], 11_000), (vec![blocked("b", "")], vec![]));
    }
}
