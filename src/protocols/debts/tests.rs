use super::*;

const CALLER: CallerId = CallerId::from_bits(7);

fn quota() -> Quota {
    Quota::tokens(100).per_minute()
}

fn key() -> DebtKey {
    DebtKey::new(CALLER, quota())
}

fn at(second: u64) -> Timestamp {
    Timestamp::from_unix_ms(1_000 * second)
}

/// Lets these replicas exchange messages in each of these seconds, and returns the debt that each then knows of.
fn gossip(replicas: &mut [Debts], seconds: std::ops::Range<u64>) -> Vec<u64> {
    for now in seconds.clone().map(at) {
        for from in 0..replicas.len() {
            for message in replicas[from].poll(now) {
                let peers = replicas.iter_mut().enumerate().filter(|(to, _)| *to != from);
                peers.for_each(|(_, peer)| peer.handle(ReplicaId::from_bits(from as u128), message, now));
            }
        }
    }
    replicas.iter().map(|it| it.parts(key(), at(seconds.end)).iter().map(|owed| owed.total()).sum()).collect()
}

#[test]
fn a_reset_reaches_a_replica_that_was_unreachable_and_spares_later_debts() {
    let mut replicas: [Debts; 3] = Default::default();
    for replica in &mut replicas[1..] {
        replica.owe(CALLER, quota(), 500, Timestamp::NEVER, at(0));
        replica.suspend(key(), at(1_800));
    }
    assert_eq!(gossip(&mut replicas, 0..10), [1_000; 3]);
    replicas[0].reset(key(), at(10));
    assert_eq!(gossip(&mut replicas[..2], 10..11), [500; 2]);
    replicas[1].owe(CALLER, quota(), 30, at(200), at(11));
    assert_eq!(gossip(&mut replicas[..2], 11..100), [30; 2], "a silent replica's report expires");
    replicas[2].owe(CALLER, quota(), 4, at(200), at(99));
    assert_eq!(gossip(&mut replicas, 100..102), [34; 3]);
    assert!(replicas.iter().all(|it| it.suspended_until(CALLER) == Timestamp::ZERO));
    gossip(&mut replicas, 102..612);
    assert!(replicas.iter().all(Debts::is_empty));
}

#[test]
fn a_window_repays_at_most_the_limit_under_which_the_debt_arose() {
    let mut debts = Debts::default();
    debts.owe(CALLER, quota(), 250, Timestamp::NEVER, at(0));
    let paid = [1, 2, 3, 60, 120, 121, 122].map(|second| debts.repay(CALLER, quota(), 70, at(second)));
    assert_eq!(paid, [70, 30, 0, 70, 70, 10, 0]);
}

#[test]
fn many_debts_take_turns_in_bounded_rounds() {
    let [mut debtor, mut peer]: [Debts; 2] = Default::default();
    for caller in 0..2 * MAX_ACCOUNTS {
        debtor.owe(CallerId::from_bits(caller as u128), quota(), 5, Timestamp::NEVER, at(0));
    }
    for now in (0..700).map(at) {
        let messages = debtor.poll(now);
        assert!(messages.len() <= ROUND_MESSAGES && debtor.poll(now).is_empty());
        messages.into_iter().for_each(|message| peer.handle(ReplicaId::from_bits(0), message, now));
    }
    assert_eq!(peer.accounts.len(), MAX_ACCOUNTS);
}
