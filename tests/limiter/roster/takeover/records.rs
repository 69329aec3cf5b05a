//! The records of usage through upgrades and reboots.

use std::fs;

use quotum::Quota;
use quotum::ledger::{Ledger, Note, PART};

use super::{LIMIT, Pods, long_quotas};
use crate::fleet::DEPLOYMENT;
use crate::size::cases;

/// Less than any of the long quotas has released.
const SPENT: u64 = 600;

fn day() -> Quota {
    long_quotas(LIMIT)[0]
}

/// Returns what a new fleet can spend.
fn whole(quota: Quota) -> u64 {
    Pods::new(quota, 1).started().drain()
}

impl Pods {
    fn without_takeovers(mut self) -> Self {
        self.set_takeovers(false);
        self
    }

    /// Ends all pods, and starts them as after a reboot.
    fn reboot(&mut self, is_graceful: bool) {
        let slots = self.end_all(is_graceful);
        for slot in &slots {
            let path = self.fleet.state.as_ref().unwrap().join(format!("{slot}/quotum.state"));
            let mut bytes = fs::read(&path).unwrap();
            change_boot_id(bytes.first_chunk_mut().unwrap());
            fs::write(path, bytes).unwrap();
        }
        self.start(slots);
    }

    /// Returns what the first live pod has logged about quota that cannot be used.
    fn unusable(&self) -> String {
        let notes = self.notes(self.live()[0]).into_iter();
        let problems = notes.filter(|note| matches!(note, Note::QuotaUnusable { .. } | Note::WindowClosed { .. }));
        problems.map(|note| note.to_string()).collect()
    }
}

/// Changes a bit of the boot id in a state file's header, and computes the header's checksum again.
fn change_boot_id(header: &mut [u8; PART]) {
    header[16] ^= 1;

    // The checksum is FNV-1a of the other words and the record's index, with the finalizer of SplitMix64.
    let (words, checksum) = header.split_at_mut(PART - 8);
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in words.iter().chain(&[0; 8]) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    checksum.copy_from_slice(&(hash ^ (hash >> 31)).to_le_bytes());
}

#[test]
fn upgrade_does_not_refill_what_restarted_pods_have_used() {
    for (quota, size) in long_quotas(LIMIT).into_iter().flat_map(|quota| [(quota, 1), (quota, 3)]) {
        let mut pods = Pods::new(quota, size).without_takeovers().with_state("restarted");
        pods.has_seeds = true;
        let mut pods = pods.started();
        pods.take(SPENT);
        pods.restart_all(true);
        pods.set_takeovers(true);
        pods.roll_out();

        assert_eq!(pods.drain(), whole(quota) - SPENT, "{quota}, {size} pods");
        assert!(pods.unusable().contains("earlier usage is unknown"), "{quota}, {size} pods");
    }
}

#[test]
fn peer_that_ends_without_a_summary_leaves_its_usage_unknown() {
    for is_graceful in [true, false] {
        let mut pods = Pods::new(day(), 1).without_takeovers().with_state("keep");
        pods.has_seeds = true;
        let mut pods = pods.started();
        pods.take(LIMIT);
        pods.restart_all(true);
        pods.set_takeovers(true);
        pods.listed.push(1);
        pods.start([1]);
        if is_graceful {
            pods.fleet.pods[1].limiter.with_ledger(Ledger::leave);
            pods.run(1);
        }
        pods.fleet.kill(1);
        pods.run(10);
        assert_eq!(pods.drain(), 0);
    }
}

#[test]
fn upgrade_does_not_refill_a_window_of_which_the_pods_were_handed_nothing() {
    for (quota, is_reboot) in cases(long_quotas(LIMIT)).flat_map(|quota| [(quota, false), (quota, true)]) {
        let mut pods = Pods::new(quota, 3).without_takeovers().with_state("spent").started();
        assert_eq!(pods.drain(), whole(quota));
        pods.roll_out();
        pods.set_takeovers(true);
        if is_reboot {
            pods.reboot(true);
        } else {
            pods.restart_all(true);
        }
        assert_eq!(pods.drain(), 0, "{quota}");

        pods.reboot(false);
        pods.restart_all(false);
        assert_eq!(pods.drain(), 0, "{quota}: the mark is stored");
    }
}

#[test]
fn limits_that_are_added_with_or_after_an_upgrade_serve() {
    let minute = Quota::tokens(LIMIT).per_minute();
    for size in [1, 3] {
        let mut pods = Pods::new(minute, size).without_takeovers().with_state("added").started();
        pods.take(SPENT);
        pods.set_takeovers(true);
        pods.fleet.deployment = "with the upgrade";
        pods.restart_all(true);
        assert_eq!(pods.drain(), LIMIT, "{size} pods");

        pods.live().into_iter().for_each(|pod| pods.fleet.deploy(pod, "by a reload", day()));
        assert_eq!(pods.drain(), LIMIT, "{size} pods");

        pods.fleet.deployment = "by a restart";
        pods.fleet.quota = day();
        pods.restart_all(true);
        assert_eq!(pods.drain(), LIMIT, "{size} pods");
    }
}

#[test]
fn limit_that_loads_late_is_part_of_the_upgrade() {
    let mut pods = Pods::new(day(), 2).without_takeovers().with_state("loading").started();
    pods.drain();
    pods.roll_out();
    pods.set_takeovers(true);
    pods.fleet.deployment = "from the file";
    pods.restart_all(true);
    for pod in pods.live() {
        pods.fleet.pods[pod].limiter.with_ledger(|ledger, _| ledger.expect_daily_limits());
        pods.fleet.deploy(pod, DEPLOYMENT, day());
    }
    assert_eq!(pods.drain(), 0);
}

#[test]
fn usage_survives_a_reboot_and_stored_rights_do_not() {
    for (quota, size) in cases(long_quotas(LIMIT)).flat_map(|quota| [(quota, 1), (quota, 3)]) {
        for is_graceful in [true, false] {
            let mut pods = Pods::new(quota, size).with_state("reboot").started();
            pods.take(SPENT / 2);
            pods.reboot(is_graceful);
            pods.take(SPENT / 2);
            assert!(!pods.notes(size).iter().any(|note| matches!(note, Note::StateDamaged)));

            pods.restart_all(is_graceful);
            assert_eq!(pods.drain(), whole(quota) - SPENT, "{quota}, {size} pods");
        }
    }
}

#[test]
fn rights_from_before_a_reboot_do_not_return_with_the_next_restart() {
    let mut pods = Pods::new(day(), 1).with_state("blanked").started();
    pods.take(SPENT);
    pods.fleet.deployment = "other";
    pods.reboot(true);

    // Without takeovers, only stored rights can be spent.
    pods.fleet.deployment = DEPLOYMENT;
    let mut pods = pods.without_takeovers();
    pods.restart_all(true);
    assert_eq!(pods.drain(), 0);
}

#[test]
fn pods_that_store_no_usage_start_afresh_after_a_reboot() {
    let mut pods = Pods::new(day(), 1).without_takeovers().with_state("plain").started();
    pods.take(SPENT);
    pods.reboot(true);
    assert_eq!(pods.drain(), LIMIT);
}
