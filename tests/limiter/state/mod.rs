//! Persisted state: pods and whole fleets that crash and restart within a window, and the state file itself.

mod faults;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, LimitId, RosterSettings, Saved, Timestamp};
use quotum::{BuildError, Claim, Limiter, Preset, Quota, Unit};

use crate::fleet::{self, Fleet, ManualClock, address};
use crate::size::size;

const MINUTE: u64 = 60_000;
const START: u64 = 1_800_000_000_000;
const LIMIT: u64 = 9_000;

/// A temporary directory that is removed when the test ends.
pub(crate) struct Folder(pub(crate) PathBuf);

impl Folder {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Self(std::env::temp_dir().join(format!("quotum-state-{}-{number}", std::process::id())))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Starts a standalone limiter with two deployments and `lost_pods: keep` at time `at_ms`.
fn alone(folder: &Path, at_ms: u64) -> Result<(Limiter, ManualClock), BuildError> {
    let clock = ManualClock::default();
    clock.set(at_ms);
    let quota = [Quota::tokens(LIMIT).per_minute()];
    let builder = Limiter::builder().deployment("gpt", quota).deployment("other", quota);
    let limiter = builder.clock(clock.clone()).state_dir(folder).build()?;
    limiter.set_lost_pods(quotum::ledger::LostPods::Keep);
    Ok((limiter, clock))
}

fn drain(limiter: &Limiter, deployment: &str) -> u64 {
    let handle = limiter.handle(deployment).expect("configured");
    let take = || handle.try_acquire(Claim::tokens(10)).map(|mut permit| permit.start());
    std::iter::from_fn(|| take().ok()).count() as u64 * 10
}

#[test]
fn killed_pod_resumes_with_its_remaining_rights() {
    let folder = Folder::new();
    let mut used = 0;
    for life in 0..4 {
        let (limiter, _) = alone(&folder.0, START + 1_000 * life).expect("the directory is free");
        let handle = limiter.handle("gpt").expect("configured");
        let before = handle.standings()[0].spendable;
        assert!(before <= LIMIT - used, "{before} after {used}");
        for _ in 0..100 {
            handle.try_acquire(Claim::tokens(15)).expect("there is enough").start();
        }
        used += 1_500;
        // The limiter is dropped without a shutdown, as if killed.
    }
    let (limiter, _) = alone(&folder.0, START + 5_000).expect("the directory is free");
    let rest = drain(&limiter, "gpt");
    assert!(rest <= LIMIT - used, "{rest} after {used}");
    assert!(rest >= (LIMIT - used) / 2, "each of the four crashes should lose only a part: {rest} of {}", LIMIT - used);
    assert_eq!(drain(&limiter, "other"), LIMIT, "this deployment was never used");
    drop(limiter);
    let (limiter, _) = alone(&folder.0, START + 6_000).expect("the directory is free");
    assert_eq!((drain(&limiter, "gpt"), drain(&limiter, "other")), (0, 0));
    drop(limiter);
    let (limiter, _) = alone(&folder.0, START + MINUTE + 50).expect("the directory is free");
    assert_eq!((drain(&limiter, "gpt"), drain(&limiter, "other")), (LIMIT, LIMIT), "another window");
}

#[test]
fn a_directory_has_one_owner() {
    let folder = Folder::new();
    let first = alone(&folder.0, START).expect("the directory is made");
    let error = alone(&folder.0, START).expect_err("it is taken");
    assert!(error.to_string().contains("another process has it"), "{error}");
    drop(first);
    alone(&folder.0, START).expect("it is free again");
    fs::write(folder.0.join("file"), "").expect("the directory is there");
    let error = alone(&folder.0.join("file"), START).expect_err("it is no directory");
    assert!(matches!(error, BuildError::State { .. }), "{error}");
}

#[test]
fn damaged_file_grants_no_rights() {
    let folder = Folder::new();
    let (limiter, _) = alone(&folder.0, START).expect("the directory is made");
    limiter.handle("gpt").expect("configured").try_acquire(Claim::tokens(10)).expect("there is enough").start();
    drop(limiter);
    let path = folder.0.join("quotum.state");
    let mut bytes = fs::read(&path).expect("it is written");
    let whole = bytes.len();
    for byte in bytes.iter_mut().skip(64) {
        *byte ^= 0x55;
    }
    fs::write(&path, &bytes[..whole - 7]).expect("it can be written");
    let (limiter, _) = alone(&folder.0, START + 1_000).expect("a damaged file does not prevent startup");
    assert_eq!((drain(&limiter, "gpt"), drain(&limiter, "other")), (0, 0), "the remaining rights are unknown");
}

/// Returns whether a limiter has logged that its state file is damaged.
fn warns(limiter: &Limiter) -> bool {
    let notes: Vec<_> = limiter.with_ledger(|ledger, _| std::iter::from_fn(|| ledger.poll_note()).collect());
    notes.iter().any(|note| note.to_string().contains("quotum.state is damaged"))
}

#[test]
fn damaged_file_never_lets_a_window_be_spent_twice() {
    let folder = Folder::new();
    let path = folder.0.join("quotum.state");
    let (limiter, _) = alone(&folder.0, START).expect("the directory is made");
    assert_eq!((drain(&limiter, "gpt"), warns(&limiter)), (LIMIT, false));
    drop(limiter);
    let whole = fs::read(&path).expect("it is written");
    let cut = (0..whole.len()).step_by(32).map(|length| whole[..length].to_vec());
    let flipped = (0..whole.len()).step_by(8).map(|at| {
        let mut bytes = whole.clone();
        bytes[at] ^= 2; // Offset 8 is the version field.
        bytes
    });
    for (case, bytes) in cut.chain(flipped).chain([vec![0; whole.len()]]).enumerate() {
        fs::write(&path, bytes).expect("it can be written");
        for life in 1..4 {
            let (limiter, _) = alone(&folder.0, START + 1_000 * life).expect("a damaged file does not prevent startup");
            assert_eq!((drain(&limiter, "gpt"), warns(&limiter)), (0, life == 1), "case {case}, life {life}");
        }
        let (limiter, _) = alone(&folder.0, START + MINUTE + 50).expect("the directory is free");
        assert_eq!(drain(&limiter, "gpt"), LIMIT, "case {case}: the next window");
    }
}

#[test]
fn file_from_before_a_reboot_or_half_created_is_not_damaged() {
    let files: [(&str, &[u8], bool); 4] = [
        ("quotum.state", include_bytes!("v1.state"), false), // Its boot id is not this machine's.
        ("quotum.state", b"", true),
        ("quotum.state.new", b"", false),
        ("quotum.state.new", b"quotum", false),
    ];
    for (name, bytes, is_old) in files {
        let folder = Folder::new();
        fs::create_dir_all(&folder.0).expect("it can be made");
        fs::write(folder.0.join(name), bytes).expect("it can be written");
        if is_old {
            let file = fs::File::options().write(true).open(folder.0.join(name)).expect("it is there");
            file.set_modified(std::time::UNIX_EPOCH).expect("it is ours");
        }
        for left in [LIMIT, 0] {
            // The windows of `v1.state` have ended by then.
            let (limiter, _) = alone(&folder.0, START + 60 * MINUTE).expect("the directory is free");
            assert_eq!((drain(&limiter, "gpt"), warns(&limiter)), (left, false), "{name}, {} bytes", bytes.len());
        }
    }
}

/// Every later release must be able to read a version 1 file.
#[test]
fn version_1_file_stays_readable() {
    let saved = Saved::read(include_bytes!("v1.state"), [7; 16]).expect("it is ours");
    assert_eq!((saved.frozen, saved.is_whole), (Timestamp::from_unix_ms(START), true));
    assert_eq!(saved.census, [(2, Timestamp::from_unix_ms(START), 3)]);
    let quotas = [Quota::tokens(9_000).per_minute(), Quota::requests(60).per_minute()];
    let found: Vec<_> =
        saved.rights.iter().map(|(place, rights)| (*place, rights.unit, rights.quota, rights.left)).collect();
    assert_eq!(found, [(1, Unit::Tokens, quotas[0].version(), 2_500), (3, Unit::Requests, quotas[1].version(), 7)]);
    for (_, rights) in saved.rights {
        assert_eq!((rights.limit, rights.dealt), (LimitId::of("gpt"), rights.end));
        assert_eq!(rights.end.since(rights.start), Duration::from_secs(60));
    }
}

/// Three pods join, spend, crash together and restart at the same addresses. With `first_window: admit` they serve
/// again in the same window. Returns that window's usage before the crash and in total.
fn crash_whole_fleet(keeps_state: bool) -> (u64, u64) {
    let settings = RosterSettings { first_window: FirstWindow::Admit, ..RosterSettings::default() };
    let folder = Folder::new();
    let mut fleet = Fleet::new(Quota::tokens(LIMIT).per_minute(), START + 1_000);
    fleet.state = keeps_state.then(|| folder.0.clone());
    let list: Vec<SocketAddr> = (0..3).map(address).collect();
    for life in 0..2 {
        for slot in 0..3 {
            let pod = fleet.start(slot, Directory::Static, settings);
            fleet.list(pod, &list);
        }
        fleet.run(5);
        if life == 0 {
            for pod in 0..3 {
                assert_eq!((0..100 * (pod + 1)).filter(|_| fleet.pods[pod].try_take(9)).count(), 100 * (pod + 1));
            }
            fleet.run(2);
            (0..3).for_each(|pod| fleet.kill(pod));
        }
    }
    let before = fleet.used(START);
    for _ in 0..20 {
        fleet.drain_all(1);
        fleet.run(1);
    }
    (before, fleet.used(START))
}

#[test]
fn restarted_fleet_resumes_without_a_second_share() {
    let (before, used) = crash_whole_fleet(true);
    assert_eq!(before, 9 * 600);
    assert!(used <= LIMIT, "{used}");
    assert!(used >= LIMIT - (LIMIT - before) / 8, "a crash costs an eighth of what was left at most: {used}");
    let (before, used) = crash_whole_fleet(false);
    assert_eq!(used, before + LIMIT, "without persisted state, `admit` allocates every share again");
}

/// A pod takes a part of an unlimited quota in any window, even in one that it joined too late to share.
#[test]
fn unlimited_quota_gives_a_restarted_pod_no_share_of_another() {
    for preset in [Preset::WholeLimit, Preset::NeverExceed] {
        let settings = RosterSettings { first_window: FirstWindow::Admit, ..RosterSettings::default() };
        let folder = Folder::new();
        let mut fleet = Fleet::new(Quota::tokens(LIMIT).per_minute(), START + 1_000);
        fleet.second_quota = Some(Quota::requests(Quota::MAX_AMOUNT).per_minute());
        fleet.state = Some(folder.0.clone());
        fleet.preset = preset;

        // The first pod spends the whole minute before the second one starts, and then restarts.
        let first = fleet.start(0, Directory::Static, settings);
        fleet.list(first, &[address(0)]);
        fleet.run(30);
        assert_eq!(fleet.drain_all(100), LIMIT);

        for life in 0..2 {
            let second = fleet.start(1, Directory::Static, settings);
            for pod in [first, second] {
                fleet.list(pod, &[address(0), address(1)]);
            }
            for _ in 0..30 {
                fleet.run(1);
                assert_eq!(fleet.drain_all(100), 0, "{preset:?}, life {life}");
            }
            fleet.kill(second);
        }
    }
}

#[test]
fn rights_received_just_before_a_crash_are_not_lost() {
    // After a burst, the pod asks its peer for more quota in advance, at the next gossip interval.
    crash_before_the_next_tick(|fleet| {
        assert!((0..300).all(|_| fleet.pods[0].try_take(9)));
        let share = fleet.pods[0].rights(START);
        fleet.run(1);
        assert!(fleet.pods[0].rights(START) > share + LIMIT / 10, "it has received rights");
    });
}

#[test]
fn the_share_of_a_window_that_a_peer_opens_just_before_a_crash_is_not_lost() {
    crash_before_the_next_tick(|fleet| {
        assert!(fleet.pods[1].try_take(9));
        fleet.run(1);
        assert_eq!(fleet.pods[0].rights(START), LIMIT / 2, "the peer's row has opened the window");
    });
}

/// Runs `before`, then kills the first of two pods before its next periodic timer and restarts it. Checks that at most
/// an eighth of the unspent quota is lost.
fn crash_before_the_next_tick(before: impl FnOnce(&mut Fleet)) {
    let settings = RosterSettings { first_window: FirstWindow::Admit, ..RosterSettings::default() };
    let folder = Folder::new();
    let mut fleet = Fleet::new(Quota::tokens(LIMIT).per_minute(), START + 1_000);
    fleet.state = Some(folder.0.clone());
    let list: Vec<SocketAddr> = (0..2).map(address).collect();
    let start = |fleet: &mut Fleet, slot| {
        let pod = fleet.start(slot, Directory::Static, settings);
        fleet.list(pod, &list);
    };
    (0..2).for_each(|slot| start(&mut fleet, slot));
    fleet.run(5);
    before(&mut fleet);
    let left = LIMIT - fleet.used(START);
    fleet.kill(0);
    start(&mut fleet, 0);
    let mut taken = 0;
    for _ in 0..30 {
        fleet.run(1);
        taken += fleet.drain_all(1);
    }
    assert!((left - left / 8..=left).contains(&taken), "{taken} of {left}");
}

/// Pods crash, singly or all together, and restart at the same addresses while spending and transferring quota.
#[test]
fn no_window_is_spent_twice_whichever_replica_dies_and_when() {
    let mut full = 0;
    let seeds = size(3, 30_u64);
    for seed in 0..seeds {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) + 1;
        let mut below = |most: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % most
        };
        let folder = Folder::new();
        let mut fleet = Fleet::new(Quota::tokens(LIMIT).per_minute(), START + 30_000);
        fleet.state = Some(folder.0.clone());
        let list: Vec<SocketAddr> = (0..3).map(address).collect();
        let start = |fleet: &mut Fleet, slot| {
            let settings = RosterSettings { first_window: FirstWindow::Admit, ..RosterSettings::default() };
            let pod = fleet.start(slot, Directory::Static, settings);
            fleet.list(pod, &list);
            pod
        };
        let mut pods: Vec<usize> = (0..3).map(|slot| start(&mut fleet, slot)).collect();
        for _ in 0..120 {
            let slot = below(3) as usize;
            match below(12) {
                0 => {
                    pods.iter().for_each(|pod| fleet.kill(*pod));
                    fleet.pass(below(3_000));
                    pods = (0..3).map(|slot| start(&mut fleet, slot)).collect();
                }
                1 => {
                    fleet.kill(pods[slot]);
                    fleet.run(below(20) as usize);
                    pods[slot] = start(&mut fleet, slot);
                }
                2..=6 => {
                    let handle = fleet.pods[pods[slot]].handle.clone();
                    let wakes = Arc::default();
                    let mut waiting = handle.acquire(Claim::tokens(1 + below(900)));
                    let mut result = fleet::poll(&mut waiting, &wakes);
                    if result.is_pending() {
                        fleet.settle();
                        result = fleet::poll(&mut waiting, &wakes);
                    }
                    if let Poll::Ready(Ok(mut permit)) = result {
                        permit.start();
                    }
                }
                _ => fleet.run(1 + below(30) as usize),
            }
            let window = fleet.now_ms - fleet.now_ms % MINUTE;
            let used = fleet.used(window);
            assert!(used <= LIMIT, "seed {seed}: {used} in the window at {window}");
            full += u64::from(used > LIMIT / 2);
        }
    }
    assert!(full > seeds * 10 / 3, "hardly anything was spent: {full}");
}
