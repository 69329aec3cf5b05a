//! A single pod with default settings, whose `quotum.state` is damaged or cannot be written.

use std::fs;
use std::sync::{Arc, Mutex};

use quotum::ledger::{PART, Saved, StateStore, Zone};
use quotum::{Builder, Claim, Limiter, Quota};

use super::{Folder, LIMIT, START, drain};
use crate::fleet::ManualClock;

const DAY_MS: u64 = 86_400_000;

fn builder(at_ms: u64) -> Builder {
    let clock = ManualClock::default();
    clock.set(at_ms);
    let day = [Quota::tokens(LIMIT).per_day(Zone::UTC).at_once()];
    let builder = Limiter::builder().clock(clock).deployment("day", day).deployment("unused", day);
    builder.deployment("minute", [Quota::tokens(LIMIT).per_minute()])
}

fn spend(limiter: &Limiter, deployment: &str, tokens: u64) {
    limiter.handle(deployment).unwrap().try_acquire(Claim::tokens(tokens)).unwrap().settle(tokens);
}

/// Returns a directory in which 6,000 tokens of the day are spent, after `damage` has changed its file.
fn damaged(damage: impl FnOnce(&mut Vec<u8>)) -> Folder {
    let folder = Folder::new();
    spend(&builder(START).state_dir(&folder.0).build().unwrap(), "day", 6_000);

    let path = folder.0.join("quotum.state");
    let mut bytes = fs::read(&path).unwrap();
    damage(&mut bytes);
    fs::write(path, bytes).unwrap();
    folder
}

#[test]
fn no_changed_bit_grants_the_day_again_and_the_header_costs_nothing() {
    let length = fs::read(damaged(|_| {}).0.join("quotum.state")).unwrap().len();
    for at in (0..length).step_by(8) {
        let folder = damaged(|bytes| bytes[at] ^= 1);
        let left =
            [1, 2].map(|life| drain(&builder(START + life * 5_000).state_dir(&folder.0).build().unwrap(), "day"));
        assert!(left[0] <= 3_000 && left[1] == 0, "byte {at}: {left:?}");
        assert!(at >= PART || left[0] == 3_000, "byte {at}: {left:?}");
    }
}

#[test]
fn an_emptied_file_closes_the_day_but_neither_the_minute_nor_the_next_day() {
    let folder = damaged(Vec::clear);
    for life in 1..3 {
        let limiter = builder(START + 5_000 + life * 60_000).state_dir(&folder.0).build().unwrap();
        assert_eq!([drain(&limiter, "day"), drain(&limiter, "minute")], [0, LIMIT]);
    }
    assert_eq!(drain(&builder(START + DAY_MS).state_dir(&folder.0).build().unwrap(), "day"), LIMIT);
}

#[test]
fn an_emptied_file_closes_the_later_steps_of_a_gradual_day() {
    let folder = damaged(Vec::clear);
    let clock = ManualClock::default();
    clock.set(START + 5_000);
    let builder = Limiter::builder().clock(clock.clone()).deployment("day", [Quota::tokens(LIMIT).per_day(Zone::UTC)]);
    let limiter = builder.state_dir(&folder.0).build().unwrap();
    assert_eq!(drain(&limiter, "day"), 0);

    clock.set(START + 3_600_000);
    assert_eq!(drain(&limiter, "day"), 0, "the lost usage may exceed what has been released");
}

#[test]
fn deleting_the_file_opens_a_closed_day() {
    let folder = damaged(Vec::clear);
    assert_eq!(drain(&builder(START + 5_000).state_dir(&folder.0).build().unwrap(), "day"), 0);
    fs::remove_file(folder.0.join("quotum.state")).unwrap();
    assert_eq!(drain(&builder(START + 10_000).state_dir(&folder.0).build().unwrap(), "day"), LIMIT);
}

#[derive(Debug, Default)]
struct File {
    bytes: Vec<u8>,
    is_full: bool,
}

#[derive(Clone, Debug, Default)]
struct Disk(Arc<Mutex<File>>);

impl Disk {
    fn start(&self, at_ms: u64) -> Limiter {
        let limiter = builder(at_ms).build().unwrap();
        let bytes = self.0.lock().unwrap().bytes.clone();
        let saved = if bytes.is_empty() { None } else { Saved::recover(&bytes, [7; 16], limiter.now()) };
        limiter.with_ledger(|ledger, now| ledger.keep(saved, [7; 16], Box::new(self.clone()), now));
        limiter
    }

    fn set_full(&self, is_full: bool) {
        self.0.lock().unwrap().is_full = is_full;
    }
}

impl StateStore for Disk {
    fn write(&mut self, index: usize, part: &[u8; PART]) -> bool {
        let File { bytes, is_full } = &mut *self.0.lock().unwrap();
        if !*is_full {
            bytes.resize(bytes.len().max((index + 1) * PART), 0);
            bytes[index * PART..][..PART].copy_from_slice(part);
        }
        !*is_full
    }

    fn set_outdated(&mut self, is_outdated: bool) {
        let bytes = &mut self.0.lock().unwrap().bytes;
        bytes.resize(bytes.len() / PART * PART + usize::from(is_outdated), 0);
    }
}

#[test]
fn what_a_full_disk_has_rejected_is_written_when_there_is_room() {
    let disk = Disk::default();
    let limiter = disk.start(START);
    spend(&limiter, "day", 1_000);
    disk.set_full(true);
    ["day", "unused"].into_iter().for_each(|deployment| spend(&limiter, deployment, 5_000));
    disk.set_full(false);
    spend(&limiter, "minute", 10);
    limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
    drop(limiter);

    let limiter = disk.start(START + 5_000);
    assert_eq!([drain(&limiter, "day"), drain(&limiter, "unused")], [3_000, 4_000]);
}

#[test]
fn a_crash_on_a_full_disk_forgets_only_what_could_not_be_written() {
    let disk = Disk::default();
    let limiter = disk.start(START);
    spend(&limiter, "day", 6_000);
    disk.set_full(true);
    spend(&limiter, "day", 1_000);
    drop(limiter);

    assert_eq!(drain(&disk.start(START + 5_000), "day"), 3_000);
}
