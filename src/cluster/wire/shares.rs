//! Wire encoding of the `Shares` message, which reports the usage of each caller class in a window.
//!
//! ```text
//! shares = flags:1 [limit:8] [quota] [window] version [share] count class*
//! class  = id:4 (2 x used | 1 if it is short) (demand - used) can [taken:zigzag]
//! demand = asked | 2^48 if it has a queue
//! flags  = 2 limit, 4 quota, 8 window: as in the row before | 16 to a single peer: share and taken are present
//! ```

use super::fields::{Reader, SAME_LIMIT, SAME_QUOTA, SAME_WINDOW, WireError, put_key_and_window, same_as};
use super::{unzigzag, zigzag};
use crate::ledger::{ClassId, ClassShare, Key, MAX_CLASSES, Shares, WindowId};
use crate::message::leb128::put_number;

/// Flags a message to a single peer, which also has the fields `share` and `taken`.
const TO_ONE: u8 = 0x10;

/// The bit of a class's demand that shows a queue. Amounts are capped below it.
const HAS_QUEUE: u64 = 1 << 48;
const MAX_AMOUNT: u64 = HAS_QUEUE - 1;

/// Minimum encoded size in bytes of one caller class's entry: its id and three one-byte numbers.
const MIN_CLASS: usize = 4 + 1 + 1 + 1;

/// Maximum number of classes in one message. It allows for previously configured classes as well as the current ones.
const MAX_ENCODED_CLASSES: usize = 4 * MAX_CLASSES;

/// Encodes the message's fields. `row` is the quota key and window of the previous usage record in the payload, which
/// are omitted if they match.
pub(super) fn fields(shares: &Shares, row: Option<(Key, WindowId)>) -> Vec<u8> {
    let left_out = same_as(row, shares.key, shares.window);
    let mut out = vec![left_out | if shares.share.is_some() { TO_ONE } else { 0 }];
    put_key_and_window(shares.key, shares.window, left_out, &mut out);
    put_number(shares.version, &mut out);
    if let Some(share) = shares.share {
        put_number(share, &mut out);
    }

    put_number(shares.classes.len().min(MAX_ENCODED_CLASSES) as u64, &mut out);
    for class in shares.classes.iter().take(MAX_ENCODED_CLASSES) {
        out.extend_from_slice(&class.class.bits().to_be_bytes());
        let used = class.used.min(MAX_AMOUNT);
        let demand = class.asked.min(MAX_AMOUNT) | if class.has_queue { HAS_QUEUE } else { 0 };
        // The lowest bit holds `is_short`.
        put_number(used * 2 + u64::from(class.is_short), &mut out);
        put_number(demand.saturating_sub(used), &mut out);
        put_number(class.can, &mut out);
        if shares.share.is_some() {
            put_number(zigzag(class.taken), &mut out);
        }
    }
    out
}

impl Reader<'_> {
    /// Decodes the message. Omitted fields are taken from `row`, the quota key and window of the previous usage record
    /// in the payload. Returns `None` if the message has flags from a later release.
    pub(super) fn shares(&mut self, row: Option<(Key, WindowId)>) -> Result<Option<Shares>, WireError> {
        let flags = self.byte()?;
        if flags & !(SAME_LIMIT | SAME_QUOTA | SAME_WINDOW | TO_ONE) != 0 {
            return Ok(None);
        }

        let (key, window) = self.key_and_window(flags, row)?;
        let version = self.number()?;
        let is_to_one = flags & TO_ONE != 0;
        let share = if is_to_one { Some(self.number()?) } else { None };

        let count = self.count(MAX_ENCODED_CLASSES, MIN_CLASS)?;
        let mut classes = Vec::with_capacity(count);
        for _ in 0..count {
            let class = ClassId::from_bits(u32::from_be_bytes(self.array()?));
            let used_and_flag = self.number()?;
            let used = (used_and_flag / 2).min(MAX_AMOUNT);
            let is_short = used_and_flag % 2 == 1;

            let demand = used.checked_add(self.number()?).ok_or(WireError::Number)?;
            let asked = (demand & !HAS_QUEUE).min(MAX_AMOUNT);
            let has_queue = demand & HAS_QUEUE != 0;

            let can = self.number()?;
            let taken = if is_to_one { unzigzag(self.number()?) } else { 0 };
            classes.push(ClassShare { class, used, asked, can, is_short, has_queue, taken });
        }
        Ok(Some(Shares { key, window, version, classes, share }))
    }
}
