//! Tests of when a new pod may take over an earlier pod's writer id.

use super::fleet::{Fleet, Life, account};
use crate::protocols::long_windows::{Message, Request};

const LIMIT: u64 = 1_000;

/// Reserves on a pod, and refunds all but `used`.
fn use_on(fleet: &mut Fleet, pod: usize, (cost, used): (u64, u64)) {
    assert_eq!(fleet.acquire(pod, account(1), LIMIT, cost), Ok(()));
    fleet.settle(pod, Request { key: account(1), limit: LIMIT, cost, may_wait: true }, used);
}

#[test]
fn late_log_does_not_cancel_the_usage_since_a_restart() {
    for has_reused_id in [false, true] {
        let mut fleet = Fleet::new(2);
        use_on(&mut fleet, 1, (10, 10));
        fleet.run(2);
        let mut writer = 1;
        if has_reused_id {
            fleet.leave(1);
            fleet.run(4);
        }
        let early = fleet.log(0);
        if has_reused_id {
            writer = fleet.start(&[]);
            fleet.run(3);
        }
        use_on(&mut fleet, writer, (400, 0));
        let late = fleet.log(writer);
        fleet.pods.iter_mut().for_each(|pod| pod.life = Life::Dead);
        let first = fleet.start(&early);
        fleet.run(2);
        use_on(&mut fleet, first, (300, 300));
        let second = fleet.start(&late);
        fleet.run(3);
        assert_eq!(fleet.spend(&[first, second], account(1), LIMIT), LIMIT - 310);
    }
}

#[test]
fn id_of_a_pod_that_still_settles_requests_is_not_taken() {
    let mut fleet = Fleet::new(1);
    assert_eq!(fleet.acquire(0, account(1), LIMIT, 100), Ok(()));
    let new = fleet.start(&[]);
    fleet.leave(0);
    fleet.look(new);
    // The new pod gets the rows, but the status messages with the writer ids are lost.
    let is_status = |(.., bytes): &(usize, usize, Vec<u8>)| matches!(Message::decode(bytes), Some(Message::Status(_)));
    while !fleet.network.is_empty() {
        let messages = std::mem::take(&mut fleet.network).into_iter();
        messages.filter(|message| !is_status(message)).for_each(|message| fleet.deliver(message));
    }
    let request = Request { key: account(1), limit: LIMIT, cost: 100, may_wait: false };
    fleet.send(new, request);
    [new, 0].into_iter().for_each(|pod| fleet.settle(pod, request, 0));
    fleet.run(5);
    assert_eq!(fleet.spend(&[new], account(1), LIMIT), LIMIT);
}
