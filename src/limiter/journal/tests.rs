//! Tests of the file format, and of the writer with rows that a test controls.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::task::Wake;
use std::time::{Duration, Instant};
use std::{fs, io};

use proptest::prelude::*;

use super::file::{self, LogFile, NAME, NEW_NAME};
use super::format::{self, BLOCK_BYTES, Contents, Encoded};
use super::health::Health;
use super::retention::TrustedTime;
use super::writer::Batch;
use super::writer::{Rows, Writer};
use crate::protocols::long_windows::{AccountKey, Period, Record};
use crate::quota::Timestamp;

fn record(caller: u64, charged: u64) -> Record {
    let [start, end] = [1_798_761_600_000, 1_801_440_000_000].map(Timestamp::from_unix_ms);
    let key = AccountKey { caller: [caller, 2], period: Period { limit: 3, unit: 4, start, end } };
    Record { key, writer: 5, charged, refunded: charged / 2 }
}

fn records(count: u64) -> Vec<Record> {
    (0..count).map(|caller| record(caller, 1 << (caller % 64))).collect()
}

fn read(bytes: &[u8]) -> (Vec<Record>, Contents) {
    let mut found = Vec::new();
    let contents = format::read(bytes, |record| found.push(record)).unwrap();
    (found, contents)
}

fn any_record() -> impl Strategy<Value = Record> {
    let number = prop_oneof![Just(0), Just(u64::MAX), (any::<u64>(), 0..64).prop_map(|(bits, shift)| bits >> shift)];
    (prop::array::uniform8(number), any::<u8>()).prop_map(
        |([a, b, limit, start, end, writer, charged, refunded], unit)| {
            let [start, end] = [start, end].map(Timestamp::from_unix_ms);
            Record {
                key: AccountKey { caller: [a, b], period: Period { limit, unit, start, end } },
                writer,
                charged,
                refunded,
            }
        },
    )
}

#[test]
fn the_writer_produces_the_golden_bytes() {
    let hex: String = Encoded::new(&[record(1, 300)]).at(0).iter().map(|byte| format!("{byte:02x}")).collect();
    let golden = [
        "51554f54554d554c 0100",             // magic, version
        "30",                                // length
        "0100000000000000 0200000000000000", // caller
        "0300000000000000 0500000000000000", // limit, writer
        "04 80a8aff4ac34 80c894fd09",        // unit, start, length
        "ac02 9601",                         // charged, refunded
        "64ac4f3d",                          // checksum
    ];
    assert_eq!(hex, golden.concat().replace(' ', ""));
}

#[test]
fn a_file_cut_at_any_byte_is_undamaged_and_can_be_continued() {
    let all = records(85);
    let bytes = Encoded::new(&all).at(0);
    assert!(bytes.len() > BLOCK_BYTES + 200);
    let ends: Vec<usize> = (1..=all.len()).map(|count| Encoded::new(&all[..count]).at(0).len()).collect();
    for cut in 0..=bytes.len() {
        let (found, contents) = read(&bytes[..cut]);
        let whole = ends.iter().filter(|end| **end <= cut).count();
        assert_eq!((&found[..], contents.damaged_blocks), (&all[..whole], 0), "cut at {cut}");
        // Continuing costs a second read, so try it near the header and the end of the block, and at a sample between.
        if cut < 128 || cut.abs_diff(BLOCK_BYTES) < 128 || cut % 61 == 0 {
            let continued = [&bytes[..contents.end as usize], &Encoded::new(&all[whole..]).at(contents.end)].concat();
            let (found, contents) = read(&continued);
            assert_eq!((&found, contents.damaged_blocks), (&all, 0), "cut at {cut}");
        }
    }
}

#[test]
fn a_damaged_header_loses_no_record() {
    let all = records(3);
    for at in 0..10 {
        let mut bytes = Encoded::new(&all).at(0);
        bytes[at] ^= 1;
        let (found, contents) = read(&bytes);
        assert_eq!(found, all);
        // A higher version cannot be told from damage, so that file is left alone.
        assert_eq!((contents.newer_version, contents.damaged_blocks), if at == 9 { (Some(257), 1) } else { (None, 1) });
    }
}

#[test]
fn a_zeroed_block_is_damage() {
    let mut bytes = Encoded::new(&records(200)).at(0);
    bytes[BLOCK_BYTES..2 * BLOCK_BYTES].fill(0);
    let (found, contents) = read(&bytes);
    assert_eq!((contents.damaged_blocks, found.last()), (1, records(200).last()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_records_survive_in_any_batches(batches in prop::collection::vec(prop::collection::vec(any_record(), 0..40), 1..8)) {
        let mut bytes = Vec::new();
        batches.iter().for_each(|batch| bytes.extend(Encoded::new(batch).at(bytes.len() as u64)));
        let (found, contents) = read(&bytes);
        prop_assert_eq!((contents.damaged_blocks, contents.end), (0, bytes.len() as u64));
        prop_assert_eq!(found, batches.concat());
    }

    #[test]
    fn a_changed_byte_is_reported_and_loses_at_most_the_rest_of_its_block(at in 10..2 * BLOCK_BYTES, flip in 1..=255u8) {
        let all = records(200);
        let mut bytes = Encoded::new(&all).at(0);
        let [before, up_to_next_block] = [at, (at + 1).next_multiple_of(BLOCK_BYTES)].map(|end| read(&bytes[..end]).0.len());
        bytes[at] ^= flip;
        let (found, contents) = read(&bytes);
        prop_assert_eq!(contents.damaged_blocks, 1);
        prop_assert_eq!(found, [&all[..before], &all[up_to_next_block..]].concat());
    }

    #[test]
    fn order_and_duplicates_do_not_change_the_restored_rows(
        shuffled in Just((0..60).map(|n| record(n % 7, 10 + n % 40)).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let highest = |caller| *shuffled.iter().filter(|it| it.key.caller[0] == caller).max_by_key(|it| it.charged).unwrap();
        prop_assert_eq!(super::fuzz::restored(&Encoded::new(&shuffled).at(0)), (0..7).map(highest).collect::<Vec<_>>());
    }
}

/// Rows in memory, as the limiter has them.
#[derive(Default)]
struct Table {
    all: Mutex<BTreeMap<u64, Record>>,
    changed: Mutex<Vec<Record>>,
    /// If set, the next rewrite reports here that it has copied all rows, and waits until the report is received twice.
    pause: Mutex<Option<mpsc::SyncSender<()>>>,
}

impl Table {
    fn set(&self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.all.lock().unwrap().insert(record.key.caller[0], record);
            self.changed.lock().unwrap().push(record);
        }
    }
}

impl Rows for Arc<Table> {
    fn write_changed(&self, max: usize, write: &mut dyn FnMut(Batch)) -> bool {
        let mut changed = self.changed.lock().unwrap();
        let count = max.min(changed.len());
        let taken: Vec<Record> = changed.drain(..count).collect();
        drop(changed);
        if count > 0 {
            write(Batch { records: taken, ..Batch::default() });
        }
        count == max
    }

    fn write_all(&self, max: usize, write: &mut dyn FnMut(&[Record]) -> io::Result<()>) -> io::Result<()> {
        let all: Vec<Record> = self.all.lock().unwrap().values().copied().collect();
        all.chunks(max).try_for_each(write)?;
        let pause = self.pause.lock().unwrap().take();
        pause.iter().for_each(|pause| (0..2).for_each(|_| pause.send(()).unwrap()));
        Ok(())
    }

    fn time(&self) -> Timestamp {
        Timestamp::ZERO
    }

    fn count(&self) -> u64 {
        self.all.lock().unwrap().len() as u64
    }
}

/// A running writer in a temporary directory.
struct Running {
    folder: PathBuf,
    table: Arc<Table>,
    writer: Arc<Writer>,
}

impl Running {
    fn new(name: &str) -> Self {
        let folder = std::env::temp_dir().join(format!("quotum-usage-log-{}-{name}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let (table, health) = (Arc::<Table>::default(), Health::new(Path::new(NAME), 0, 0));
        let time = TrustedTime::new(Timestamp::ZERO, Timestamp::ZERO, Instant::now());
        let rows = Box::new(table.clone());
        let writer = Arc::new(Writer::new(folder.clone(), LogFile::default(), health, rows, Vec::new(), time));
        writer.clone().wake();
        Self { folder, table, writer }
    }

    fn stored(&self) -> Vec<Record> {
        let mut found = Vec::new();
        let contents = file::read(&self.folder, |record| found.push(record)).unwrap();
        assert_eq!(contents.unwrap_or_default().damaged_blocks, 0);
        found
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.writer.close();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

#[test]
fn appends_continue_during_a_rewrite_and_reach_both_files() {
    let log = Running::new("rewrite");
    let (pause, paused) = mpsc::sync_channel(0);
    *log.table.pause.lock().unwrap() = Some(pause);
    log.table.set((1..=6_000).map(|charged| record(1, charged)));
    paused.recv().unwrap();
    log.table.set([record(2, 7)]);
    until("the old file has the row", || log.stored().last() == Some(&record(2, 7)));
    paused.recv().unwrap();
    until("the file is replaced", || log.writer.status().bytes < 100_000);
    let stored = log.stored();
    assert!(stored.contains(&record(1, 6_000)) && stored.contains(&record(2, 7)));
    assert!(!log.folder.join(NEW_NAME).exists());
}

#[test]
fn a_file_whose_rows_have_expired_shrinks() {
    let log = Running::new("expired");
    log.table.set(records(6_000));
    until("all rows are written", || log.writer.status().bytes == Encoded::new(&records(6_000)).at(0).len() as u64);
    log.table.all.lock().unwrap().retain(|caller, _| *caller < 2);
    until("the file is replaced", || log.writer.status().bytes < 1_000);
    assert_eq!(log.stored(), records(2));
}

#[test]
fn a_deleted_file_is_written_again() {
    let log = Running::new("deleted");
    log.table.set([record(1, 1)]);
    until("the row is written", || log.writer.status().bytes > 0);
    fs::remove_file(log.folder.join(NAME)).unwrap();
    log.table.set([record(2, 2)]);
    until("the file is back", || log.stored() == [record(1, 1), record(2, 2)]);
}

/// The fixture was written by the first release with this format, and must never be regenerated.
#[test]
fn a_seal_of_version_1_opens_and_a_damaged_one_does_not() {
    let bytes = include_bytes!("version-1.seal");
    let seal = super::Seal::decode(bytes).unwrap();
    assert_eq!(seal.encode(), bytes);
    for at in 0..bytes.len() {
        let mut damaged = *bytes;
        damaged[at] ^= 1;
        assert_eq!([&damaged, &bytes[..at]].map(super::Seal::decode), [None, None]);
    }
}

#[test]
fn the_seal_of_the_released_state_directory_opens() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/contract/files/state-0.8.0/state");
    let seal = super::Seal::read(&folder).unwrap();
    assert_eq!(seal.log_bytes, fs::metadata(folder.join(NAME)).unwrap().len());
    assert_eq!(seal.time, Timestamp::from_unix_ms(1_799_375_072_051));
}
