//! Fetching of quota after the rejection of a call that cannot wait, so that later calls find it here.
//!
//! Invariant: a fetch is a `Prefetch` request, which a peer refuses while requests of that class are queued there.

use std::cmp::Reverse;

use super::admit::required;
use super::transfer::{Donor, MAX_DONORS, RequestParams};
use crate::membership::Fleet;
use crate::message::RequestKind;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::queue::AdmissionRequest;
use crate::quota::{KeyNo, LimitNo, Timestamp};

impl Deployments {
    /// Asks peers for the quota that a rejected call lacked, and for what the following calls will probably need.
    pub(super) fn fetch_for_later_calls(
        &mut self,
        fleet: &mut Fleet,
        limit: LimitNo,
        request: &AdmissionRequest,
        now: Timestamp,
    ) {
        let is_member = fleet.attached && !fleet.roster.is_leaving() && !fleet.roster.is_declared_gone();
        let is_due = now >= self.limits[limit].next_fetch;
        // Queued requests ask for quota themselves, and would get it first.
        if !is_member || !is_due || !self.queues.is_empty_of(limit, request.class) {
            return;
        }

        // At a full deployment, a transfer would only move the remainder from pod to pod.
        let keys: Vec<KeyNo> = self.limits.in_force(limit, now).collect();
        for &key in &keys {
            let amount = required(&request.claim, self.limits.keys[key].key.quota.unit());
            if self.obtainable(fleet, key, request.class, now) < amount {
                return;
            }
        }

        for key in keys {
            self.fetch_quota(fleet, key, request, now);
        }
    }

    /// Asks the peers with the most unspent quota for one quota, if it is short here.
    fn fetch_quota(&mut self, fleet: &mut Fleet, key: KeyNo, request: &AdmissionRequest, now: Timestamp) {
        let state = &self.limits.keys[key];
        let limit = state.limit;
        let window = state.window_at(now);
        let class = request.class;
        let available = state.available_to(class, window.number(), now);
        let mut need = required(&request.claim, state.key.quota.unit()).saturating_sub(available);
        if need == 0 {
            return;
        }
        // `need` is what this call lacked. `want` fills the balance to the same level as a prefetch does.
        let mut want = (2 * self.prefetch_threshold(key)).saturating_sub(available).max(need);

        let peers = self.reachable(fleet, now);
        let mut donors: Vec<Donor> = self.donors(fleet, key, window, Some(class), &peers).collect();
        // Only one request can be outstanding to each peer. `hint` is a peer's last reported balance.
        donors.retain(|donor| !self.has_outstanding_request(fleet, key, window, donor.actor, donor.id, now));
        donors.sort_unstable_by_key(|donor| (Reverse(donor.hint), donor.actor));

        for donor in donors.into_iter().take(MAX_DONORS) {
            let part = RequestParams {
                need: need.min(donor.hint),
                want: want.min(donor.hint),
                kind: RequestKind::Prefetch,
                class,
                waiting_ms: 0,
            };
            self.send_request(fleet, key, window, donor, part, now);
            // Fetch at most once per tick, unless quota arrives sooner.
            self.limits[limit].next_fetch = now.plus(fleet.time.interval);

            need -= part.need;
            want -= part.want;
            if want == 0 {
                break;
            }
        }
    }
}
