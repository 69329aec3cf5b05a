//! Membership scenarios that decide which replicas share a window: joins, leaves, crashes and rollouts.

mod absence;
mod closed;
mod crashes;
mod days;
mod declared_dead;
mod joining;
mod leaving;
mod lost_pods;
mod rollout;
mod sites;
mod takeover;

use quotum::Quota;
use quotum::ledger::RosterSettings;

const MINUTE: u64 = 60_000;
const LIMIT: u64 = 9_000;
/// An arbitrary minute boundary, far enough from the epoch that earlier windows exist.
const START: u64 = 1_000 * MINUTE;

fn quota() -> Quota {
    Quota::tokens(LIMIT).per_minute()
}

fn settings() -> RosterSettings {
    RosterSettings::default()
}
