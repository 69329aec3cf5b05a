//! What a process leaves to the next one in its place: the bytes of its state.
//!
//! Whatever bytes are read, only parts count that this release or an earlier one has written whole since the
//! machine started.
//!
//! | part | words of 8 bytes |
//! |---|---|
//! | 0 | `"quotum\r\n"`, version, boot id (2 words), latest start frozen, number of parts, 0, check |
//! | rights | limit, quota, start, end, dealt until, left, 1 + unit, check |
//! | census | replicas, 0, start, 0, 0, 0, 16, check |
//!
//! All numbers are little endian, instants in ms since the Unix epoch. A part of 64 bytes lies in one
//! page and is written at once, so a process that is killed leaves it old or new. The check is a hash
//! of the words before it and of the part's place.

use crate::quota::{LimitId, MAX_LEAD, StableHash, Timestamp, Unit};

/// The bytes of one part.
pub const PART: usize = 64;

const MAGIC: [u8; 8] = *b"quotum\r\n";

/// The only version there is.
const VERSION: u64 = 1;

const CENSUS: u64 = 16;

/// The id of one start of the machine. After another start the bytes may say more than is left, because pages
/// that had not reached a disk are lost.
pub type Boot = [u8; 16];

type Words = [u64; PART / 8];

/// What was left.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saved {
    /// The latest start of a window of which a share was taken.
    pub frozen: Timestamp,
    /// What was left of windows, each with its place.
    pub rights: Vec<(usize, Rights)>,
    /// How many replicas counted in windows that start then, each with its place.
    pub census: Vec<(usize, Timestamp, u64)>,
    /// Whether no part is damaged or missing: what is not among the rights was never dealt.
    pub is_whole: bool,
}

/// What was left of one window of one quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights {
    /// Of which limit.
    pub limit: LimitId,
    /// Of what.
    pub unit: Unit,
    /// Of which quota of it, by its [`version`](crate::ledger::Quota::version).
    pub quota: u64,
    /// The window's nominal start.
    pub start: Timestamp,
    /// The first instant after it.
    pub end: Timestamp,
    /// Up to where its shares were taken: its end, unless it vests.
    pub dealt: Timestamp,
    /// Rights that nobody can have spent or given away.
    pub left: u64,
}

impl Saved {
    /// Returns what bytes say that were written since the machine's start `boot`; `None` of any
    /// others.
    pub fn read(bytes: &[u8], boot: Boot) -> Option<Self> {
        let (parts, _) = bytes.as_chunks::<PART>();
        let [magic, version, low, high, frozen, count, ..] = opened(0, parts.first()?)?;
        if [magic, version, low, high] != head_of(boot) {
            return None;
        }
        let count = usize::try_from(count).ok()?;
        let is_whole = (1..=parts.len()).contains(&count);
        let mut saved = Self { frozen: Timestamp::from_unix_ms(frozen), is_whole, ..Self::default() };
        for (place, part) in parts.iter().enumerate().take(count).skip(1) {
            match opened(place, part) {
                Some([replicas, _, start, _, _, _, CENSUS, _]) if replicas > 0 => {
                    saved.census.push((place, Timestamp::from_unix_ms(start), replicas));
                }
                Some(words) => match Rights::of(words) {
                    Some(rights) => saved.rights.push((place, rights)),
                    None => saved.is_whole = false,
                },
                None => saved.is_whole = false,
            }
        }
        Some(saved)
    }

    /// Returns the bytes of a state in which nothing was taken.
    pub(crate) fn initial(boot: Boot) -> [u8; PART] {
        head(boot, Timestamp::ZERO, 1)
    }

    /// Returns whether bytes begin with an intact first part of a known version, from any start of the machine.
    pub(crate) fn is_readable(bytes: &[u8]) -> bool {
        let first = bytes.first_chunk().and_then(|part| opened(0, part));
        first.is_some_and(|words| words[..2] == [u64::from_le_bytes(MAGIC), VERSION])
    }

    /// Returns what must be assumed of a state that cannot be read: every window that the process before could have
    /// taken a share of is spent.
    pub(crate) fn unreadable(now: Timestamp) -> Self {
        Self { frozen: now.plus(MAX_LEAD), is_whole: false, ..Self::default() }
    }
}

/// Returns the first part of a state with so many parts.
pub(in crate::ledger) fn head(boot: Boot, frozen: Timestamp, parts: usize) -> [u8; PART] {
    let [magic, version, low, high] = head_of(boot);
    sealed(0, [magic, version, low, high, frozen.unix_ms(), parts as u64, 0, 0])
}

/// Returns the part that says how many replicas counted in windows that start then.
pub(in crate::ledger) fn census(place: usize, start: Timestamp, replicas: u64) -> [u8; PART] {
    sealed(place, [replicas, 0, start.unix_ms(), 0, 0, 0, CENSUS, 0])
}

/// Returns a part that holds nothing: no rights, of a window that ended long ago.
pub(in crate::ledger) fn blank(place: usize) -> [u8; PART] {
    sealed(place, [0, 0, 0, 0, 0, 0, 1, 0])
}

fn head_of(boot: Boot) -> [u64; 4] {
    let halves = boot.as_chunks::<8>().0;
    [u64::from_le_bytes(MAGIC), VERSION, u64::from_le_bytes(halves[0]), u64::from_le_bytes(halves[1])]
}

impl Rights {
    /// Returns the part that stands at this place.
    pub(in crate::ledger) fn part(&self, place: usize) -> [u8; PART] {
        let Self { limit, unit, quota, start, end, dealt, left } = *self;
        let [start, end, dealt] = [start, end, dealt].map(Timestamp::unix_ms);
        sealed(place, [limit.bits(), quota, start, end, dealt, left, 1 + unit as u64, 0])
    }

    fn of([limit, quota, start, end, dealt, left, unit, _]: Words) -> Option<Self> {
        let unit = *Unit::ALL.get(usize::try_from(unit.checked_sub(1)?).ok()?)?;
        let [start, end, dealt] = [start, end, dealt].map(Timestamp::from_unix_ms);
        (left <= crate::ledger::Quota::MAX_AMOUNT).then_some(Self {
            limit: LimitId::from_bits(limit),
            unit,
            quota,
            start,
            end,
            dealt,
            left,
        })
    }
}

fn sealed(place: usize, mut words: Words) -> [u8; PART] {
    words[7] = check(place, &words);
    let mut part = [0; PART];
    part.as_chunks_mut::<8>().0.iter_mut().zip(words).for_each(|(bytes, word)| *bytes = word.to_le_bytes());
    part
}

/// Returns the words of a part, if they are what was written there.
fn opened(place: usize, part: &[u8; PART]) -> Option<Words> {
    let mut words = [0; PART / 8];
    words.iter_mut().zip(part.as_chunks::<8>().0).for_each(|(word, bytes)| *word = u64::from_le_bytes(*bytes));
    (words[7] == check(place, &words)).then_some(words)
}

fn check(place: usize, words: &Words) -> u64 {
    let mut hash = StableHash::new();
    words[..7].iter().for_each(|word| hash.write_u64(*word));
    hash.write_u64(place as u64);
    hash.finish()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BOOT: Boot = [7; 16];

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_unix_ms(ms)
    }

    fn rights(left: u64) -> Rights {
        let (limit, unit) = (LimitId::of("gpt"), Unit::Requests);
        Rights { limit, unit, quota: 5, start: at(60_000), end: at(120_000), dealt: at(120_000), left }
    }

    fn bytes() -> Vec<u8> {
        [head(BOOT, at(60_000), 4), rights(9).part(1), census(2, at(60_000), 3), rights(4).part(3)].concat()
    }

    #[test]
    fn what_was_written_is_read() {
        let saved = Saved::read(&bytes(), BOOT).expect("whole");
        let rights = vec![(1, rights(9)), (3, rights(4))];
        assert_eq!(saved, Saved { frozen: at(60_000), rights, census: vec![(2, at(60_000), 3)], is_whole: true });
    }

    #[test]
    fn after_another_start_of_the_machine_nothing_is_left() {
        assert_eq!(Saved::read(&bytes(), [8; 16]), None);
        assert_eq!(Saved::read(&[], BOOT), None);
        assert_eq!(Saved::read(&[0; 640], BOOT), None);
    }

    proptest! {
        /// A bit that fell over, a part in another's place and an end that is missing take away, and
        /// never add.
        #[test]
        fn damage_gives_nothing(at in 0usize..4 * PART, bit in 0u32..8, cut in 0usize..=4 * PART, moved: bool) {
            let whole = Saved::read(&bytes(), BOOT).expect("whole");
            let mut harmed = bytes();
            harmed[at] ^= 1 << bit;
            if moved {
                harmed.copy_within(PART..2 * PART, 3 * PART);
            }
            harmed.truncate(cut);
            if let Some(saved) = Saved::read(&harmed, BOOT) {
                prop_assert_eq!(saved.frozen, whole.frozen);
                prop_assert!(!saved.is_whole, "{:?}", saved);
                prop_assert!(saved.rights.iter().all(|found| whole.rights.contains(found)), "{:?}", saved);
            }
        }
    }
}
