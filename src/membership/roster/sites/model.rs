//! Exhaustive check of recovery beside an empty, stale or cut-off site, on the production roster.
//!
//! Each phase has one state of the link and of the other site's name, and any of three events: a crash in the east, and
//! a new pod in either site. The west may have been scaled to zero before.

use std::net::SocketAddr;
use std::time::Duration;

use crate::membership::roster::{Directory, LostPods, NameAnswer, OnSilence, Roster, RosterSettings};
use crate::message::{Contact, Endpoint, ReplicaId, Target};
use crate::quota::{Key, LimitId, Quota, Timestamp};

const TICK: Duration = Duration::from_secs(1);
const PHASE_TICKS: u32 = 45;
const LIMIT: u64 = 60;

// Pods with even numbers are in the east.
const CRASHING: usize = 0;
const NEW_WEST: usize = 3;
const NEW_EAST: usize = 4;
const STALE: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq)]
enum RemoteName {
    Current,
    Empty,
    Stale,
}

/// Whether each site's datagrams reach the other site, and what it sees of that site's name.
type Network = ([bool; 2], RemoteName);

#[derive(Clone)]
struct World {
    pods: [Option<Roster>; 5],
    lost_pods: LostPods,
    on_silence: OnSilence,
    now: Timestamp,
    schedule: Vec<(Network, u8)>,
}

fn address(pod: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, pod as u8 + 1], 7_946))
}

impl World {
    fn new(lost_pods: LostPods, on_silence: OnSilence, has_west: bool) -> Self {
        let now = Timestamp::from_unix_ms(60_000_000);
        let mut world = Self { pods: Default::default(), lost_pods, on_silence, now, schedule: Vec::new() };
        let healthy = ([true; 2], RemoteName::Current);
        (0..3).for_each(|pod| world.start(pod));
        (0..10).for_each(|_| world.tick(healthy));
        if !has_west {
            world.pod(1).leave();
            world.tick(healthy);
            world.pods[1] = None;
        }
        world
    }

    fn pod(&mut self, pod: usize) -> &mut Roster {
        self.pods[pod].as_mut().unwrap()
    }

    fn start(&mut self, pod: usize) {
        let endpoint = Endpoint { node: pod.to_string().into(), addr: address(pod), exclusive: true };
        let settings = RosterSettings {
            directory: Directory::Name,
            absent_for: TICK * 25,
            patience: TICK * 12,
            on_silence: self.on_silence,
            ..RosterSettings::default()
        };
        let roster = Roster::new(ReplicaId::new(self.now, pod as u128 + 1), endpoint, settings, self.now);
        self.pods[pod].insert(roster).set_lost_pods(self.lost_pods);
    }

    fn tick(&mut self, (sends, remote_name): Network) {
        self.now = self.now.plus(TICK);
        let now = self.now;
        let running = Vec::from_iter((0..self.pods.len()).filter(|pod| self.pods[*pod].is_some()));
        let is_up = |from: usize, to: usize| from % 2 == to % 2 || sends[from % 2];
        for &from in &running {
            let answers = [0, 1].map(|site| {
                let listed = match if site == from % 2 { RemoteName::Current } else { remote_name } {
                    RemoteName::Current => {
                        running.iter().filter(|pod| *pod % 2 == site).map(|pod| address(*pod)).collect()
                    }
                    RemoteName::Empty => Vec::new(),
                    RemoteName::Stale => vec![address(STALE)],
                };
                NameAnswer { name: site.to_string(), listed, error: None }
            });
            let union = Vec::from_iter(answers.iter().flat_map(|it| it.listed.clone()));
            let roster = self.pod(from);
            roster.handle_names(answers.into(), now);
            roster.handle_listing(&union, now);
            roster.watch_members(TICK, || now, now);
            roster.handle_time(now, TICK, now);
            let members = roster.message();
            let notices = roster.silence_messages(now);
            for &to in running.iter().filter(|to| **to != from && is_up(from, **to)) {
                let id = self.pod(to).me();
                self.pod(to).handle_message(&members, now);
                let contact = Contact { from: members.from, sent_at: now, echo: is_up(to, from).then_some(now) };
                self.pod(to).handle_contact(&contact, now);
                for (_, notice) in notices.iter().filter(|(it, _)| [Target::Everyone, Target::Replica(id)].contains(it))
                {
                    let reply = self.pod(to).handle_silence(members.from, notice.clone(), now);
                    if let Some(reply) = reply.filter(|_| is_up(to, from)) {
                        self.pod(from).handle_silence(id, reply, now);
                    }
                }
            }
        }
        self.check_safety();
    }

    fn check_safety(&mut self) {
        let key = Key { limit: LimitId::of("gpt"), quota: Quota::tokens(LIMIT).per(TICK) };
        let window = key.quota.grid().window_at(self.now.plus(TICK));
        let places = self.pods.iter_mut().flatten().filter_map(|it| it.freeze(&key, window, self.now));
        let shares: u64 = places.map(|place| place.share(LIMIT)).sum();
        let was_cut = self.schedule.iter().any(|((sends, _), _)| *sends != [true; 2]);
        let is_strict = self.lost_pods == LostPods::Keep && self.on_silence == OnSilence::Closed;
        assert!(shares <= LIMIT || (was_cut && !is_strict), "{shares}: {}", self.describe());
        for running in self.pods.iter().flatten().filter(|it| !it.is_leaving()) {
            assert!(self.pods.iter().flatten().all(|it| !it.is_gone(running.me())), "{}", self.describe());
        }
    }

    /// Once a replacement has run for a phase, the east counts neither the crashed pod nor the stale address.
    fn check_recovery(&self) {
        let Some(new) = self.pods[NEW_EAST].as_ref().filter(|_| self.on_silence == OnSilence::FairShare) else {
            return;
        };
        let counts_crashed = new.peers().any(|(_, it)| it.addr == address(CRASHING));
        assert_eq!(counts_crashed, self.pods[CRASHING].is_some(), "{}", self.describe());
        assert!(new.has_joined() && new.unresolved().all(|it| it != address(STALE)), "{}", self.describe());
    }

    fn describe(&self) -> String {
        format!("{:?}, {:?}, west {}: {:?}", self.lost_pods, self.on_silence, self.pods[1].is_some(), self.schedule)
    }

    fn search(&self, links: &[[bool; 2]], phases: usize) {
        let past = self.schedule.iter().fold(0, |all, (_, events)| all | events);
        let names = [RemoteName::Current, RemoteName::Empty, RemoteName::Stale];
        for network in links.iter().flat_map(|sends| names.map(|name| (*sends, name))) {
            for events in (0..8).filter(|events| events & past == 0) {
                let mut world = self.clone();
                world.schedule.push((network, events));
                world.pods[CRASHING].take_if(|_| events & 1 != 0);
                [(2, NEW_EAST), (4, NEW_WEST)].iter().filter(|it| events & it.0 != 0).for_each(|it| world.start(it.1));
                (0..PHASE_TICKS).for_each(|_| world.tick(network));
                world.check_recovery();
                if phases > 1 {
                    world.search(links, phases - 1);
                }
            }
        }
    }
}

#[test]
fn east_recovers_during_a_cut_and_spares_the_west() {
    for has_west in [true, false] {
        World::new(LostPods::Keep, OnSilence::FairShare, has_west).search(&[[false; 2]], 1);
    }
}

#[test]
#[ignore = "it needs an optimised build"]
fn rule_holds_in_long_runs() {
    for lost_pods in [LostPods::Keep, LostPods::Failover] {
        for (on_silence, has_west) in
            [OnSilence::FairShare, OnSilence::Closed].into_iter().flat_map(|it| [(it, true), (it, false)])
        {
            World::new(lost_pods, on_silence, has_west)
                .search(&[[true; 2], [true, false], [false, true], [false; 2]], 2);
        }
    }
}
