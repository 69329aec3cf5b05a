//! Tests of loans to a pod that is leaving.

use super::fleet::{Fleet, Life, account};
use crate::protocols::long_windows::Request;

#[test]
fn replayed_request_of_a_pod_that_has_exited_gets_no_loan() {
    let mut fleet = Fleet::new(3);
    let request = Request { key: account(1), limit: 90, cost: 50, may_wait: true };
    fleet.send(0, request);
    let recorded = fleet.network.clone();
    fleet.quiesce();
    fleet.leave(0);
    while fleet.pods[0].life != Life::Dead {
        fleet.run(1);
    }
    recorded.into_iter().for_each(|message| fleet.deliver(message));
    fleet.run(3);
    assert_eq!(fleet.spend(&[1, 2], request.key, 90), 40);
}

#[test]
fn leaving_pod_can_still_borrow() {
    let mut fleet = Fleet::new(3);
    fleet.leave(0);
    [1, 2].into_iter().for_each(|pod| fleet.look(pod));
    fleet.quiesce();
    assert_eq!(fleet.acquire(0, account(1), 90, 50), Ok(()));
    assert_eq!(fleet.acquire(0, account(1), 90, 40), Ok(()));
}
