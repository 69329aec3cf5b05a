//! Encoding and decoding of the basic wire types: numbers, timestamps, ids and quotas.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::ledger::ReplicaId;
use crate::message::leb128::{MAX_LENGTH, put_number, take_number};
use crate::quota::{Key, LimitId, Quota, QuotaError, Timestamp, Unit, WindowId, WindowKind, Zone};

/// Why a payload could not be decoded. The sender is faulty or runs a newer release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The payload ends inside a message.
    #[error("the payload ends inside a message")]
    Truncated,
    /// A number has more than 64 bits or is not in its shortest encoding.
    #[error("a number has more than 64 bits or is not in its shortest form")]
    Number,
    /// The message tag is unknown.
    #[error("unknown message tag {0}")]
    Tag(u8),
    /// A message omits a field that no earlier message in the payload supplies, or repeats a field that it must omit.
    #[error("tag {0:#04x} omits the wrong fields for this position in the payload")]
    LeftOut(u8),
    /// The unit or the window kind is unknown.
    #[error("unknown unit or window kind {0:#04x}")]
    QuotaKind(u8),
    /// The quota is invalid.
    #[error("invalid quota: {0}")]
    Quota(QuotaError),
    /// A peer's request for quota has an unknown kind.
    #[error("unknown rights request kind {0}")]
    RequestKind(u8),
    /// A list's length exceeds its maximum, or what the payload can hold.
    #[error("a list of {0} entries is too long")]
    Count(u64),
    /// An unknown flag is set.
    #[error("unknown flag in {0:#04x}")]
    Flags(u8),
    /// A node's name is too long or not UTF-8.
    #[error("a node's name is over 128 bytes or not UTF-8")]
    Name,
}

/// Flags for the fields that a message omits because they match the previous message.
pub(super) const SAME_LIMIT: u8 = 2;
pub(super) const SAME_QUOTA: u8 = 4;
pub(super) const SAME_WINDOW: u8 = 8;

const KIND_FIXED: u8 = 0;
const KIND_SLIDING: u8 = 1;
const KIND_BUCKET: u8 = 2;
const KIND_DAY: u8 = 3;
/// A flag in an encoded quota: all of it is available from the start of the window, instead of being released
/// gradually.
const FLAG_AT_ONCE: u8 = 0x80;

/// Returns the `SAME_*` flags of the fields that match the previous message.
pub(super) fn same_as(before: Option<(Key, WindowId)>, key: Key, window: WindowId) -> u8 {
    let Some((known_key, known_window)) = before else { return 0 };

    let mut flags = 0;
    if known_key.limit == key.limit {
        flags |= SAME_LIMIT;
    }
    if known_key.quota == key.quota {
        flags |= SAME_QUOTA;
    }
    if known_window == window {
        flags |= SAME_WINDOW;
    }
    flags
}

/// Appends the limit, the quota and the window, except those that the `SAME_*` flags in `left_out` mark.
pub(super) fn put_key_and_window(key: Key, window: WindowId, left_out: u8, out: &mut Vec<u8>) {
    if left_out & SAME_LIMIT == 0 {
        put_limit(key.limit, out);
    }
    if left_out & SAME_QUOTA == 0 {
        put_quota(key.quota, out);
    }
    if left_out & SAME_WINDOW == 0 {
        put_time(window.start(), out);
    }
}

pub(super) fn put_key(key: Key, out: &mut Vec<u8>) {
    put_limit(key.limit, out);
    put_quota(key.quota, out);
}

pub(super) fn put_limit(limit: LimitId, out: &mut Vec<u8>) {
    out.extend_from_slice(&limit.bits().to_le_bytes());
}

fn put_quota(quota: Quota, out: &mut Vec<u8>) {
    let kind = match quota.kind() {
        WindowKind::Fixed => KIND_FIXED,
        WindowKind::Sliding { .. } => KIND_SLIDING,
        WindowKind::Bucket { .. } => KIND_BUCKET,
        // Weeks, months and years are never sent in this format. A receiver would reject them for their length.
        WindowKind::Day { .. } | WindowKind::Week { .. } | WindowKind::Month { .. } | WindowKind::Year { .. } => {
            KIND_DAY
        }
    };

    out.push(quota.unit() as u8 | (kind << 4) | if quota.is_at_once() { FLAG_AT_ONCE } else { 0 });
    put_number(quota.amount(), out);
    put_number(quota.window().ms().get(), out);
    match quota.kind() {
        WindowKind::Fixed => {}
        WindowKind::Sliding { parts } => out.push(parts),
        WindowKind::Bucket { burst } => put_number(burst.get(), out),
        WindowKind::Day { zone }
        | WindowKind::Week { zone }
        | WindowKind::Month { zone }
        | WindowKind::Year { zone } => out.extend_from_slice(&zone.to_bytes()),
    }
}

pub(super) fn put_replica(id: ReplicaId, out: &mut Vec<u8>) {
    out.extend_from_slice(&id.bits().to_be_bytes());
}

pub(super) fn put_time(at: Timestamp, out: &mut Vec<u8>) {
    put_number(at.unix_ms(), out);
}

/// A cursor over the unread bytes. Every method consumes bytes from the front or fails.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn key(&mut self) -> Result<Key, WireError> {
        Ok(Key { limit: self.limit()?, quota: self.quota()? })
    }

    /// Reads a limit, a quota and a window. Those that the `SAME_*` flags mark are taken from `before` instead.
    pub(super) fn key_and_window(
        &mut self,
        flags: u8,
        before: Option<(Key, WindowId)>,
    ) -> Result<(Key, WindowId), WireError> {
        let (known_key, known_window) = before.unzip();
        let missing = WireError::LeftOut(flags);

        let limit = if flags & SAME_LIMIT == 0 { self.limit()? } else { known_key.ok_or(missing)?.limit };
        let quota = if flags & SAME_QUOTA == 0 { self.quota()? } else { known_key.ok_or(missing)?.quota };
        let window = if flags & SAME_WINDOW == 0 { self.window()? } else { known_window.ok_or(missing)? };
        Ok((Key { limit, quota }, window))
    }

    pub(super) fn limit(&mut self) -> Result<LimitId, WireError> {
        Ok(LimitId::from_bits(u64::from_le_bytes(self.array()?)))
    }

    pub(super) fn quota(&mut self) -> Result<Quota, WireError> {
        let kinds = self.byte()?;
        let unit = Unit::ALL.get(usize::from(kinds & 0x0f)).copied();
        let unknown = WireError::QuotaKind(kinds);
        let Some(unit) = unit else { return Err(unknown) };

        let amount = self.number()?;
        let window = Duration::from_millis(self.number()?);
        let kind = match (kinds >> 4) & 0x07 {
            KIND_FIXED => WindowKind::Fixed,
            KIND_SLIDING => WindowKind::Sliding { parts: self.byte()? },
            KIND_BUCKET => WindowKind::Bucket { burst: NonZeroU64::new(self.number()?).ok_or(unknown)? },
            KIND_DAY => WindowKind::Day { zone: Zone::from_bytes(&self.array()?).ok_or(unknown)? },
            _ => return Err(unknown),
        };

        let quota = Quota::new(unit, amount, window).and_then(|quota| quota.of_kind(kind)).map_err(WireError::Quota)?;
        Ok(if kinds & FLAG_AT_ONCE == 0 { quota } else { quota.at_once() })
    }

    pub(super) fn window(&mut self) -> Result<WindowId, WireError> {
        self.timestamp().map(WindowId::starting)
    }

    pub(super) fn timestamp(&mut self) -> Result<Timestamp, WireError> {
        self.number().map(Timestamp::from_unix_ms)
    }

    pub(super) fn replica(&mut self) -> Result<ReplicaId, WireError> {
        self.array().map(|bytes| ReplicaId::from_bits(u128::from_be_bytes(bytes)))
    }

    /// Reads the length of a list, each entry of which takes at least `entry` bytes.
    pub(super) fn count(&mut self, max: usize, entry: usize) -> Result<usize, WireError> {
        let count = self.number()?;
        if count > max as u64 || count > (self.0.len() / entry) as u64 {
            return Err(WireError::Count(count));
        }
        Ok(count as usize)
    }

    pub(super) fn number(&mut self) -> Result<u64, WireError> {
        let before = self.0;
        // With fewer bytes left than the longest encoding, a number can only fail by being cut off.
        let error = if before.len() < MAX_LENGTH { WireError::Truncated } else { WireError::Number };
        let number = take_number(&mut self.0).ok_or(error)?;
        match before[..before.len() - self.0.len()] {
            // Reject a trailing zero byte, so that every number has exactly one encoding.
            [_, .., 0] => Err(WireError::Number),
            _ => Ok(number),
        }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (taken, rest) = self.0.split_first_chunk::<N>().ok_or(WireError::Truncated)?;
        self.0 = rest;
        Ok(*taken)
    }

    pub(super) fn bytes(&mut self, length: usize) -> Result<&'a [u8], WireError> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(WireError::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    pub(super) fn byte(&mut self) -> Result<u8, WireError> {
        self.array::<1>().map(|[byte]| byte)
    }
}
