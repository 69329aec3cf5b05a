//! Bounded model check of `lost_pods: reclaim`: real rosters, under every sequence of a few network states.

use std::net::SocketAddr;

use super::*;
use crate::membership::roster::{Directory, NameAnswer, RosterSettings, Shared};
use crate::message::{Contact, Endpoint};
use crate::quota::{CallerId, Key, LimitId, Quota, mix};

/// Divisible by every number of replicas, so that nothing is rounded.
const LIMIT: u64 = 60;

/// With this interval, a replica loses its quorum after 9 ticks and skips a member after 13.
const TICK: Duration = Duration::from_secs(1);

/// The lengths of a network state in ticks: it ends before, between and after those two.
const LENGTHS: [usize; 3] = [5, 11, 15];

/// Enough callers for most orders of holders.
const CALLERS: u64 = 12;

/// Bit `from * pods + to` is set if that link is cut.
type Cuts = u32;

#[derive(Clone)]
struct World {
    rosters: Vec<Roster>,
    now: Timestamp,
}

/// The largest sums of shares in any window, in percent of the limit.
#[derive(Debug, Default, PartialEq)]
struct Worst {
    deployment: u64,
    caller: u64,
}

impl World {
    /// With `failover`, the pods form sites of two.
    fn joined(settings: &[LostPods]) -> Self {
        let now = Timestamp::from_unix_ms(1_000_000);
        let list: Vec<SocketAddr> = (0..settings.len()).map(|pod| ([127, 0, 0, 1], 1 + pod as u16).into()).collect();
        let start = |(addr, lost_pods): (&SocketAddr, &LostPods)| {
            let endpoint = Endpoint { node: addr.to_string().into(), addr: *addr, exclusive: true };
            let settings = RosterSettings { directory: Directory::Static, ..RosterSettings::default() };
            let mut roster = Roster::new(ReplicaId::new(now, addr.port().into()), endpoint, settings, now);
            roster.set_lost_pods(*lost_pods);
            if *lost_pods == LostPods::Failover {
                let site = |pods: &[SocketAddr]| NameAnswer { name: String::new(), listed: pods.to_vec(), error: None };
                roster.handle_names(list.chunks(2).map(site).collect(), now);
            }
            roster.handle_listing(&list, now);
            roster
        };
        let mut world = Self { rosters: list.iter().zip(settings).map(start).collect(), now };
        for _ in 0..10 {
            for from in 0..list.len() {
                let message = world.rosters[from].message();
                world.rosters.iter_mut().for_each(|roster| _ = roster.handle_message(&message, now));
            }
            world.tick(0);
        }
        world
    }

    fn tick(&mut self, cuts: Cuts) {
        self.now = self.now.plus(TICK);
        let (now, pods) = (self.now, self.rosters.len());
        let is_up = |from: usize, to: usize| from != to && cuts >> (from * pods + to) & 1 == 0;
        for from in 0..pods {
            let sender = &mut self.rosters[from];
            sender.watch_members(TICK, || now, now);
            sender.try_join(now, now);
            sender.take_notes();
            let (id, messages) = (sender.me, sender.silence_messages(now));
            for to in (0..pods).filter(|to| is_up(from, *to)) {
                let (receiver, echo) = (self.rosters[to].me, is_up(to, from).then_some(now));
                self.rosters[to].handle_contact(&Contact { from: id, sent_at: now, echo }, now);
                for (_, message) in messages.iter().filter(|(target, _)| *target == Target::Replica(receiver)) {
                    let reply = self.rosters[to].handle_silence(id, message.clone(), now).filter(|_| is_up(to, from));
                    reply.and_then(|reply| self.rosters[from].handle_silence(receiver, reply, now));
                }
            }
        }
    }

    /// Divides the window that starts one lead time from now, and checks the promises.
    fn check(&mut self, worst: &mut Worst) {
        let (now, start, pods) = (self.now, self.now.plus(MAX_LEAD), self.rosters.len() as u64);
        let key = Key { limit: LimitId::from_bits(1), quota: Quota::requests(LIMIT).per(TICK) };
        let window = key.quota.grid().window_at(start);
        let skips = |by: &Roster, id| by.members.get(&id).is_some_and(|entry| entry.watch.skipped.contains(start));
        let is_counted: Vec<bool> =
            self.rosters.iter().map(|it| !self.rosters.iter().any(|by| skips(by, it.me))).collect();
        let percent = |shares: &[u64]| {
            let counted: u64 = shares.iter().zip(&is_counted).map(|(share, is)| share * u64::from(*is)).sum();
            assert!(counted <= LIMIT, "only skipped replicas may cause an excess: {shares:?}");
            let total: u64 = shares.iter().sum();
            assert!(total >= LIMIT, "the shares total less than with keep: {shares:?}");
            total * 100 / LIMIT
        };
        let shares: Vec<u64> =
            self.rosters.iter_mut().map(|it| it.freeze(&key, window, now).unwrap().share(LIMIT)).collect();
        for (roster, share) in self.rosters.iter().zip(&shares) {
            let divisor = match roster.lost_pods() {
                LostPods::Keep => pods,
                LostPods::Reclaim => pods / 2 + 1,
                LostPods::Failover => 1,
            };
            assert!((LIMIT / pods..=LIMIT / divisor).contains(share), "{shares:?}");
        }
        worst.deployment = worst.deployment.max(percent(&shares));
        if is_counted.contains(&false) {
            let snapshots: Vec<_> = self.rosters.iter_mut().map(|it| it.snapshot(start, now)).collect();
            for caller in (0..CALLERS).map(|number| CallerId::from_bits(mix(number).into())) {
                let shares: Vec<u64> =
                    snapshots.iter().map(|it| it.share(Shared { caller, start, amount: LIMIT })).collect();
                let may_be_alone = self.rosters[0].lost_pods() == LostPods::Failover;
                assert!(may_be_alone || shares.iter().all(|share| *share <= LIMIT / 2), "{shares:?}");
                worst.caller = worst.caller.max(percent(&shares));
            }
        }
    }

    fn explore(&self, networks: &[Cuts], depth: usize, worst: &mut Worst) {
        for cuts in networks {
            let mut world = self.clone();
            for ticks in 1..=LENGTHS[2] {
                world.tick(*cuts);
                world.check(worst);
                if depth > 1 && LENGTHS.contains(&ticks) {
                    world.explore(networks, depth - 1, worst);
                }
            }
        }
    }
}

/// Returns the worst case of all sequences of `depth` network states.
fn search(settings: &[LostPods], networks: fn(usize) -> Vec<Cuts>, depth: usize) -> Worst {
    let mut worst = Worst { deployment: 0, caller: 100 };
    World::joined(settings).explore(&networks(settings.len()), depth, &mut worst);
    worst
}

fn partitions(pods: usize) -> Vec<Cuts> {
    let cuts = |sides: usize| {
        let side = |pod: usize| sides / pods.pow(pod as u32) % pods;
        (0..pods * pods).map(|link| Cuts::from(side(link / pods) != side(link % pods)) << link).sum()
    };
    (0..pods.pow(pods as u32)).map(cuts).collect::<std::collections::BTreeSet<Cuts>>().into_iter().collect()
}

fn one_way_links(pods: usize) -> Vec<Cuts> {
    (0..1 << (pods * pods)).filter(|cuts| (0..pods).all(|pod| cuts >> (pod * pods + pod) & 1 == 0)).collect()
}

#[test]
fn three_pods_stay_within_the_stated_excess() {
    assert_eq!(search(&[LostPods::Reclaim; 3], partitions, 2), Worst { deployment: 133, caller: 150 });
    assert_eq!(search(&[LostPods::Reclaim; 3], one_way_links, 1), Worst { deployment: 133, caller: 150 });
}

#[test]
fn two_pods_never_exceed_a_limit() {
    assert_eq!(search(&[LostPods::Reclaim; 2], one_way_links, 2), Worst { deployment: 100, caller: 100 });
}

#[test]
fn pods_with_keep_take_their_usual_share() {
    let mixed = [LostPods::Reclaim, LostPods::Keep, LostPods::Keep];
    assert_eq!(search(&mixed, one_way_links, 1), Worst { deployment: 116, caller: 150 });
}

#[test]
fn two_sites_with_failover_use_at_most_two_limits() {
    assert_eq!(search(&[LostPods::Failover; 3], partitions, 2), Worst { deployment: 200, caller: 200 });
    assert_eq!(search(&[LostPods::Failover; 3], one_way_links, 1), Worst { deployment: 200, caller: 200 });
    assert_eq!(search(&[LostPods::Failover; 4], partitions, 1), Worst { deployment: 200, caller: 200 });
}

#[test]
#[ignore = "takes minutes: run it with .ci/run model"]
fn rule_holds_in_long_runs() {
    assert_eq!(search(&[LostPods::Reclaim; 3], partitions, 4), Worst { deployment: 133, caller: 150 });
    assert_eq!(search(&[LostPods::Reclaim; 3], one_way_links, 2), Worst { deployment: 133, caller: 150 });
    assert_eq!(search(&[LostPods::Reclaim; 4], one_way_links, 1), Worst { deployment: 125, caller: 150 });
    assert_eq!(search(&[LostPods::Reclaim; 5], partitions, 2), Worst { deployment: 140, caller: 200 });
}
