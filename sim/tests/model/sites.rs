//! Exhaustive check of two sites with a DNS name each, on the production roster (docs/internals/algorithm.md section
//! 21).
//!
//! In each round the link between the sites works in both directions, in one or in none, and the other site's name is
//! current, empty or stale. A newcomer starts in the east in any round. It is listed only from the next, so it may join
//! through a sponsor. No pod dies.
//!
//! Safety: no pod is declared dead, and a pod that takes a share counts the other site.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use quotum::ledger::{
    Contact, Directory, Endpoint, Key, LimitId, NameAnswer, OnSilence, Quota, ReplicaId, Roster, RosterSettings,
    Timestamp, WindowLength,
};

const ROUNDS: u64 = 5;
const ROUND: Duration = Duration::from_secs(60);
const LIMIT: u64 = 60;

#[derive(Clone, Copy)]
enum RemoteName {
    Current,
    Empty,
    /// It lists only a pod that ended long ago.
    Stale,
}

#[derive(Clone, Copy)]
struct Round {
    /// Whether each site's datagrams reach the other site.
    sends: [bool; 2],
    remote_name: RemoteName,
    starts_newcomer: bool,
}

struct Search {
    on_silence: OnSilence,
    /// A planted bug: the rosters get only the union of the names.
    merges_names: bool,
}

#[derive(Debug, Default, PartialEq)]
struct Found {
    declares_dead: bool,
    /// The largest sum of shares in any window.
    most: u64,
}

fn address(pod: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, pod as u8 + 1], 7_946))
}

const fn site(pod: usize) -> usize {
    pod % 2
}

fn time(round: u64) -> Timestamp {
    Timestamp::from_unix_ms((1_000_000 + round) * 60_000 + 59_000)
}

impl Search {
    fn start(&self, pod: usize, now: Timestamp) -> Roster {
        let slot = Endpoint { node: pod.to_string().into(), addr: address(pod), exclusive: true };
        let (directory, absent_for, on_silence) = (Directory::Name, ROUND * 3, self.on_silence);
        let settings = RosterSettings { directory, absent_for, on_silence, ..RosterSettings::default() };
        Roster::new(ReplicaId::new(now, pod as u128 + 1), slot, settings, now)
    }

    fn lookup(&self, roster: &mut Roster, (pod, listed): (usize, usize), round: Round, now: Timestamp) {
        let answers = [0, 1].map(|name| {
            let listed = match if name == site(pod) { RemoteName::Current } else { round.remote_name } {
                RemoteName::Current => (0..listed).filter(|pod| site(*pod) == name).map(address).collect(),
                RemoteName::Empty => Vec::new(),
                RemoteName::Stale => vec![address(9)],
            };
            NameAnswer { name: name.to_string(), listed, error: None }
        });
        let union: Vec<SocketAddr> = answers.iter().flat_map(|answer| answer.listed.clone()).collect();
        if !self.merges_names {
            roster.handle_names(answers.into(), now);
        }
        roster.handle_listing(&union, now);
    }

    /// Plays a round, and returns the sum of the shares of the next window.
    fn play(&self, rosters: &mut Vec<Roster>, round: Round, now: Timestamp) -> u64 {
        let listed = rosters.len();
        rosters.extend(round.starts_newcomer.then(|| self.start(listed, now)));
        let pods = rosters.len();
        let is_up = |from: usize, to: usize| site(from) == site(to) || round.sends[site(from)];
        for _ in 0..3 {
            for from in 0..pods {
                self.lookup(&mut rosters[from], (from, listed), round, now);
                rosters[from].handle_time(now, ROUND, now);
                let message = rosters[from].message();
                for to in (0..pods).filter(|to| *to != from && is_up(from, *to)) {
                    let contact = Contact { from: message.from, sent_at: now, echo: is_up(to, from).then_some(now) };
                    rosters[to].handle_message(&message, now);
                    rosters[to].handle_contact(&contact, now);
                }
            }
        }
        let key = Key { limit: LimitId::of("gpt"), quota: Quota::tokens(LIMIT).per_minute() };
        let window = WindowLength::MINUTE.window_at(now.plus(ROUND));
        rosters.iter_mut().filter_map(|roster| roster.freeze(&key, window, now)).map(|place| place.share(LIMIT)).sum()
    }

    fn run(&self) -> Found {
        let mut initial = vec![self.start(0, time(0)), self.start(1, time(0))];
        let healthy = Round { sends: [true; 2], remote_name: RemoteName::Current, starts_newcomer: false };
        assert_eq!(self.play(&mut initial, healthy, time(0)), LIMIT);
        let (mut states, mut found) = (HashSet::from([initial]), Found::default());
        for number in 1..=ROUNDS {
            for state in std::mem::take(&mut states) {
                for round in rounds().filter(|round| !round.starts_newcomer || state.len() == 2) {
                    let mut state = state.clone();
                    found.most = found.most.max(self.play(&mut state, round, time(number)));
                    found.declares_dead |= state.iter().flat_map(Roster::everybody).any(|(.., gone)| gone.is_some());
                    states.extend((number < ROUNDS).then_some(state));
                }
            }
        }
        found
    }
}

fn rounds() -> impl Iterator<Item = Round> {
    [[true, true], [true, false], [false, true], [false, false]].into_iter().flat_map(|sends| {
        [RemoteName::Current, RemoteName::Empty, RemoteName::Stale].into_iter().flat_map(move |remote_name| {
            [false, true].map(|starts_newcomer| Round { sends, remote_name, starts_newcomer })
        })
    })
}

#[test]
fn separated_sites_keep_their_shares() {
    let search = |on_silence| Search { on_silence, merges_names: false }.run();
    assert_eq!(search(OnSilence::Closed), Found { declares_dead: false, most: LIMIT });
    // The west cannot count a newcomer that has given up on it.
    assert_eq!(search(OnSilence::FairShare), Found { declares_dead: false, most: LIMIT * 2 / 3 + LIMIT / 2 });
}

#[test]
fn with_merged_names_sites_declare_each_other_dead() {
    let found = Search { on_silence: OnSilence::Closed, merges_names: true }.run();
    assert_eq!(found, Found { declares_dead: true, most: 2 * LIMIT });
}
