//! The `usage.seal` and `usage.log` that `pod-0` of three pods of release 0.2.0 left when it was killed. They must never
//! be regenerated.

use std::fs;
use std::os::unix::fs::MetadataExt;

use quotum::ledger::{Directory, RosterSettings};
use quotum::{Claim, Quota};

use super::{Folder, START, user};
use crate::fleet::{Fleet, address};

const LOG: &[u8] = include_bytes!("../../contract/files/usage-seal/usage.log");
const SEAL: &[u8] = include_bytes!("../../contract/files/usage-seal/usage.seal");

/// Returns the released seal with the inode and ctime of a copy of its log, which no copy can keep.
fn seal_of(log: &fs::Metadata) -> Vec<u8> {
    let mut seal = SEAL[..SEAL.len() - blake3::OUT_LEN].to_vec();
    assert!(SEAL.ends_with(blake3::hash(&seal).as_bytes()));
    seal[24..32].copy_from_slice(&log.ino().to_le_bytes());
    seal[32..40].copy_from_slice(&(log.ctime() * 1_000_000_000 + log.ctime_nsec()).to_le_bytes());
    seal.extend(blake3::hash(&seal).as_bytes());
    seal
}

/// Starts a pod on the released files while both of its peers are down. Returns how much of a caller's 1,000 tokens it
/// admits.
fn usable(slot: usize, seal: fn(&fs::Metadata) -> Vec<u8>) -> usize {
    let folder = Folder::new("seal");
    let state = folder.0.join(slot.to_string());
    fs::create_dir(&state).unwrap();
    fs::write(state.join("usage.log"), LOG).unwrap();
    fs::write(state.join("usage.seal"), seal(&fs::metadata(state.join("usage.log")).unwrap())).unwrap();
    let mut fleet = Fleet::new(Quota::tokens(1).per_minute(), START);
    fleet.state = Some(folder.0.clone());
    let pod = fleet.start(slot, Directory::Static, RosterSettings::default());
    fleet.list(pod, &[0, 1, 2].map(address));
    let alice = user(&fleet.pods[pod].limiter, "alice");
    fleet.run(100);
    10 * (0..100).filter(|_| alice.try_acquire(Claim::tokens(10)).map(|permit| permit.settle(10)).is_ok()).count()
}

#[test]
fn a_pod_resumes_the_share_that_the_released_pod_sealed() {
    assert_eq!(usable(0, seal_of), 330);
    assert_eq!(usable(0, |_| SEAL.to_vec()), 0, "the log is a copy");
    assert_eq!(usable(1, seal_of), 0, "the share is another pod's");
}
