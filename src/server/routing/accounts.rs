//! Pauses and cooldowns of the provider accounts whose credentials a deployment passes on (docs/decisions/0084).
//! Behind a wildcard, each model counts as an account of its own, and so does a tier with its own limits.
//!
//! Invariant: nothing that is recorded here affects a request with another credential.

use std::time::Duration;

use super::health::{Health, Rule};
use crate::MAX_PAUSE;
use crate::layer::admission::selector::Availability;
use crate::quota::mix;
use crate::server::auth::sender::Sender;

/// The state of each account, and of each pair of an account and a caller.
#[derive(Debug, Default)]
pub(in crate::server) struct AccountHealth(Health);

/// A request's provider account, and behind a wildcard also that account's model.
pub(super) type Accounts = [Option<u64>; 2];

/// Returns the key of one caller's state within an account.
fn pair(account: u64, caller: u64) -> u64 {
    account ^ mix(caller)
}

impl AccountHealth {
    /// Records a response. Its `pause` applies to the sender, or with `is_for_all` to all users of the account.
    pub(in crate::server) fn record(
        &self,
        sender: Sender,
        rule: Option<Rule>,
        pause: Option<Duration>,
        is_for_all: bool,
    ) {
        let own = pair(sender.account, sender.id);
        // A cooldown always applies only to this sender. A response that does not count towards one ends it.
        match rule {
            Some(_) => self.0.failed_alone(own, rule, None),
            None => self.0.succeeded(own, self.0.epoch()),
        }
        if let Some(pause) = pause {
            self.0.failed_alone(if is_for_all { sender.account } else { own }, None, Some(pause.min(MAX_PAUSE)));
        }
    }

    pub(super) fn pause_of(&self, accounts: Accounts, caller: u64) -> Option<Duration> {
        let keys = accounts.into_iter().flatten().flat_map(|account| [account, pair(account, caller)]);
        keys.filter_map(|key| self.0.pause_of(key)).max()
    }

    /// Returns the upstream's availability, unless that is good and one of the accounts is in cooldown.
    pub(super) fn restrict(&self, upstream: Availability, accounts: Accounts, caller: u64) -> Availability {
        accounts.into_iter().flatten().fold(upstream, |so_far, account| match so_far {
            Availability::Available => self.0.availability(pair(account, caller)),
            other => other,
        })
    }
}
