//! `usage.log`: long per-caller limits and budgets across restarts, damage and disk failures.

mod seal;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quotum::ledger::Zone;
use quotum::{Budget, BudgetAccount, Caller, Claim, Limiter, Quota, Usd};

use crate::fleet::ManualClock;

/// 15 January 2027, 08:00 UTC.
const START: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 86_400_000;

/// A log that the first release with this format wrote. It must never be regenerated.
const VERSION_1: &[u8] = include_bytes!("version-1.log");

/// A state directory that is removed when the test ends.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("quotum-usage-{}-{name}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn with_log(name: &str, bytes: &[u8]) -> Self {
        let folder = Self::new(name);
        fs::write(folder.log(), bytes).unwrap();
        folder
    }

    fn log(&self) -> PathBuf {
        self.0.join("usage.log")
    }

    fn start(&self, at_ms: u64) -> Limiter {
        let clock = ManualClock::default();
        clock.set(at_ms);
        Limiter::builder().clock(clock).state_dir(&self.0).build().unwrap()
    }

    fn start_error(&self) -> String {
        Limiter::builder().state_dir(&self.0).build().unwrap_err().to_string()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn user(limiter: &Limiter, name: &str) -> Caller {
    let quotas = [Quota::tokens(1_000).per_day(Zone::UTC), Quota::tokens(5_000).per_month(Zone::UTC)];
    limiter.callers("user", quotas).unwrap().caller([name])
}

fn team(limiter: &Limiter) -> BudgetAccount {
    limiter.budgets("team", [Budget::usd(200).per_year(Zone::offset(0).unwrap())]).unwrap().caller(["search", "gpt"])
}

/// Reserves more than `tokens`, so that the row has a refund too.
fn spend(limiter: &Limiter, name: &str, tokens: u64) {
    user(limiter, name).try_acquire(Claim::tokens(tokens + 5)).unwrap().settle(tokens);
}

/// Returns a user's usage of the day and of the month.
fn used(limiter: &Limiter, name: &str) -> [u64; 2] {
    let standings = user(limiter, name).standings();
    [1_000, 5_000].map(|limit| standings.iter().find(|standing| standing.limit == limit).unwrap().used)
}

/// Returns how many of the fixture's users `user-1` to `user-60` have their usage.
fn intact_users(limiter: &Limiter) -> usize {
    (1..=60).filter(|number| used(limiter, &format!("user-{number}")) == [*number; 2]).count()
}

fn failing(limiter: &Limiter) -> Option<String> {
    limiter.usage_log().unwrap().failing
}

fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

#[test]
fn a_log_of_version_1_opens() {
    let folder = Folder::with_log("fixture", VERSION_1);
    let limiter = folder.start(START + 60_000);
    assert_eq!((used(&limiter, "alice"), used(&limiter, "bob"), intact_users(&limiter)), ([700; 2], [0; 2], 60));
    assert_eq!(team(&limiter).standings()[0].used, Usd::from_micros(12_500_000));
    let hourly = limiter.callers("key", [Quota::requests(10).per(Duration::from_secs(3_600))]).unwrap();
    assert_eq!(hourly.caller(["k"]).standings()[0].used, 1);
    assert!(user(&limiter, "alice").try_acquire(Claim::tokens(301)).is_err());
    assert!(user(&limiter, "alice").try_acquire(Claim::tokens(300)).is_ok());
    let status = limiter.usage_log().unwrap();
    assert_eq!((status.damaged_blocks, status.failing), (0, None));
}

#[test]
fn a_day_and_a_month_survive_restarts_until_they_end() {
    let folder = Folder::new("restarts");
    for run in 0..20 {
        // The previous limiter was dropped just now, with a row that no request waited for.
        let limiter = folder.start(START + run);
        assert_eq!(used(&limiter, "alice"), [10 * run; 2]);
        spend(&limiter, "alice", 10);
    }
    assert_eq!(used(&folder.start(START + DAY_MS), "alice"), [0, 200]);
    assert_eq!(used(&folder.start(START + 17 * DAY_MS), "alice"), [0, 0]);
}

#[test]
fn a_handle_keeps_the_log_running_and_loses_nothing_when_dropped() {
    let folder = Folder::new("handle");
    let alice = user(&folder.start(START), "alice");
    (0..50).for_each(|_| alice.try_acquire(Claim::tokens(3)).unwrap().settle(2));
    drop(alice);
    assert_eq!(used(&folder.start(START), "alice"), [100; 2]);
}

#[test]
fn closing_the_state_hands_the_log_to_the_next_limiter() {
    let folder = Folder::new("closed");
    let first = folder.start(START);
    spend(&first, "alice", 10);
    first.with_ledger(|ledger, _| ledger.close_state());
    assert_eq!(used(&folder.start(START), "alice"), [10; 2]);
}

#[test]
fn a_copy_taken_after_detaching_restores_usage_on_another_machine() {
    let folder = Folder::new("original");
    let limiter = folder.start(START);
    spend(&limiter, "alice", 10);
    limiter.detach();
    let copy = Folder::with_log("copy", &fs::read(folder.log()).unwrap());
    assert_eq!(used(&copy.start(START), "alice"), [10; 2]);
}

#[test]
fn there_is_no_file_until_a_long_window_is_used() {
    let folder = Folder::new("unused");
    let limiter = folder.start(START);
    let short = limiter.callers("short", [Quota::tokens(100).per_minute()]).unwrap();
    short.caller(["alice"]).try_acquire(Claim::tokens(1)).unwrap().settle(1);
    assert_eq!(used(&limiter, "alice"), [0; 2]);
    drop((limiter, short));
    assert!(!folder.log().exists());
    assert_eq!(Limiter::builder().build().unwrap().usage_log(), None);
}

#[test]
fn an_unfinished_write_is_not_damage_and_hides_no_later_usage() {
    let folder = Folder::with_log("torn", &VERSION_1[..VERSION_1.len() - 7]);
    spend(&folder.start(START), "bob", 10);
    let limiter = folder.start(START);
    assert_eq!((used(&limiter, "bob"), intact_users(&limiter)), ([10; 2], 60));
    assert_eq!(limiter.usage_log().unwrap().damaged_blocks, 0);
}

#[test]
fn damage_is_reported_once_and_the_rest_is_kept() {
    for (at, expected) in [(3, 60..61), (3_900, 55..60)] {
        let mut bytes = VERSION_1.to_vec();
        bytes[at] ^= 0x10;
        let folder = Folder::with_log("damaged", &bytes);
        for damaged_blocks in [1, 0] {
            let limiter = folder.start(START);
            assert!(expected.contains(&intact_users(&limiter)), "{at}: {}", intact_users(&limiter));
            assert_eq!((limiter.usage_log().unwrap().damaged_blocks, failing(&limiter)), (damaged_blocks, None));
            assert_eq!(used(&limiter, "bob"), [10 * (1 - damaged_blocks); 2]);
            spend(&limiter, "bob", 10);
        }
    }
}

#[test]
fn a_newer_version_stops_the_start_and_is_left_untouched() {
    let newer = b"QUOTUMUL\x02\x00 and records of an unknown format";
    let folder = Folder::with_log("newer", newer);
    assert!(folder.start_error().contains("version 2"));
    assert_eq!(fs::read(folder.log()).unwrap(), newer);
}

#[test]
fn an_unreadable_log_stops_the_start() {
    let folder = Folder::new("unreadable");
    fs::create_dir(folder.log()).unwrap();
    assert!(folder.start_error().contains("usage.log cannot be read"));
}

#[test]
fn lost_records_close_the_running_windows_until_the_seal_is_deleted() {
    let folder = Folder::new("closed-by-damage");
    spend(&folder.start(START), "alice", 10);
    let mut bytes = fs::read(folder.log()).unwrap();
    bytes[40] ^= 1;
    fs::write(folder.log(), bytes).unwrap();

    for restart in 1..3 {
        let limiter = folder.start(START + restart * 5_000);
        let denied = user(&limiter, "alice").try_acquire(Claim::tokens(1)).map(drop).unwrap_err();
        assert!(denied.to_string().contains("damaged"), "{denied}");
    }
    fs::remove_file(folder.0.join("usage.seal")).unwrap();
    for restart in 3..5 {
        spend(&folder.start(START + restart * 5_000), "alice", 10);
    }
}

#[test]
fn a_damaged_state_file_closes_no_window_of_a_whole_log() {
    let folder = Folder::new("damaged-state");
    spend(&folder.start(START), "alice", 10);
    fs::write(folder.0.join("quotum.state"), "").unwrap();
    let limiter = folder.start(START + 5_000);
    spend(&limiter, "alice", 10);
    assert_eq!(used(&limiter, "alice"), [20; 2]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn a_full_disk_fails_no_request_and_the_log_recovers() {
    let folder = Folder::new("full");
    let limiter = folder.start(START);
    // Appends find no space, and no replacement can be created.
    std::os::unix::fs::symlink("/dev/full", folder.log()).unwrap();
    fs::create_dir(folder.0.join("usage.log.new")).unwrap();
    spend(&limiter, "alice", 10);
    until("the failure is reported", || failing(&limiter).is_some_and(|why| why.contains("cannot be written")));
    spend(&limiter, "bob", 20);
    fs::remove_dir(folder.0.join("usage.log.new")).unwrap();
    until("the log has recovered", || failing(&limiter).is_none());
    let copy = Folder::with_log("recovered", &fs::read(folder.log()).unwrap());
    let restarted = copy.start(START);
    assert_eq!((used(&restarted, "alice"), used(&restarted, "bob")), ([10; 2], [20; 2]));
}

#[test]
fn a_stalled_disk_blocks_neither_requests_nor_the_shutdown() {
    let folder = Folder::new("stalled");
    let limiter = folder.start(START);
    // Opening a pipe for writing blocks until it has a reader.
    assert!(std::process::Command::new("mkfifo").arg(folder.log()).status().unwrap().success());
    (0..20).for_each(|_| spend(&limiter, "alice", 10));
    limiter.detach();
    assert!(failing(&limiter).unwrap().contains("did not respond"));
    drop(fs::File::open(folder.log()).unwrap());
    until("the log has recovered", || failing(&limiter).is_none());
    drop(limiter);
    assert_eq!(used(&folder.start(START), "alice"), [200; 2]);
}

#[test]
fn a_log_that_was_cut_short_is_reported() {
    let folder = Folder::new("cut");
    spend(&folder.start(START), "alice", 7);
    let first = fs::read(folder.log()).unwrap();
    spend(&folder.start(START), "bob", 9);
    fs::write(folder.log(), first).unwrap();
    let limiter = folder.start(START);
    assert_eq!((limiter.usage_log().unwrap().damaged_blocks, used(&limiter, "alice")), (1, [7, 7]));
}

#[test]
fn a_start_with_the_clock_far_ahead_keeps_the_stored_month() {
    let folder = Folder::with_log("ahead", VERSION_1);
    spend(&folder.start(START), "carol", 7);
    spend(&folder.start(START + 400 * DAY_MS), "carol", 9);
    let limiter = folder.start(START);
    assert_eq!((used(&limiter, "carol"), intact_users(&limiter)), ([7, 7], 60));
}
