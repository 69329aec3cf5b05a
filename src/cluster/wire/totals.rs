//! Wire encoding of `Message::Totals`, which two replicas exchange about one caller's limit.
//!
//! A message takes 25 to 35 bytes if the previous one has the same limit, quota and window.
//!
//! ```text
//! totals = flags:1 [limit:8] [quota] [window] caller:16 given had numbers [owed, if it is not 0]
//! flags = 2 limit, 4 quota, 8 window: as in the previous totals message
//!         | 0 ask: need want | 16 recall | 32 give, 48 alone: left denied | 64 return: left | 80 full
//!         | 96 unplaced: total asked | 112 hand over | 128 handed over: callers seats | 144 received: callers
//! ```
//!
//! A usage report has the code of `received`, with 2^34 plus its kind as the number of callers, which no handoff
//! reaches. Its `used`, `left` and `in_flight` take the places of `given`, `had` and `owed`.

use super::fields::{Reader, SAME_LIMIT, SAME_QUOTA, SAME_WINDOW, WireError, put_key_and_window, same_as};
use crate::ledger::{CallerOp, CallerUpdate};
use crate::message::leb128::put_number;
use crate::message::report::{Kind, Usage};
use crate::quota::{CallerId, Key, WindowId};

/// Codes for the kind of request or reply about a caller's limit, stored in the high four bits of the flags.
const ASK: u8 = 0x00;
const RECALL: u8 = 0x10;
const GIVE: u8 = 0x20;
const GIVE_ALONE: u8 = 0x30;
const RETURN: u8 = 0x40;
const FULL: u8 = 0x50;
const UNPLACED: u8 = 0x60;
const HAND_OVER: u8 = 0x70;
const HANDED_OVER: u8 = 0x80;
const RECEIVED: u8 = 0x90;

/// Returns the number of callers that marks a usage report of this kind.
const fn report_marker(kind: Kind) -> u64 {
    (1 << 34) + kind as u64
}

/// Encodes an update on one caller's limit. `previous` is the quota key and window of the previous such message in the
/// payload, which are omitted if they match.
pub(super) fn fields(totals: &CallerUpdate, previous: Option<(Key, WindowId)>) -> Vec<u8> {
    let left_out = same_as(previous, totals.key, totals.window);
    let (code, operands) = match totals.say {
        CallerOp::Ask { need, want } => (ASK, [Some(need), Some(want)]),
        CallerOp::Recall => (RECALL, [None, None]),
        CallerOp::Give { left, denied, alone } => (if alone { GIVE_ALONE } else { GIVE }, [Some(left), Some(denied)]),
        CallerOp::Return { left } => (RETURN, [Some(left), None]),
        CallerOp::Full => (FULL, [None, None]),
        CallerOp::Unplaced { total, asked } => (UNPLACED, [Some(total), Some(asked)]),
        CallerOp::HandOver => (HAND_OVER, [None, None]),
        CallerOp::HandedOver { callers, seats } => (HANDED_OVER, [Some(callers), Some(seats)]),
        CallerOp::Received { callers } => (RECEIVED, [Some(callers), None]),
        CallerOp::Report { kind, .. } => (RECEIVED, [Some(report_marker(kind)), None]),
    };
    let [given, had, owed] = match totals.say {
        CallerOp::Report { usage, .. } => [usage.used, usage.left, usage.in_flight],
        _ => [totals.given, totals.had, totals.owed],
    };

    let mut out = vec![code | left_out];
    put_key_and_window(totals.key, totals.window, left_out, &mut out);
    out.extend_from_slice(&totals.caller.bits().to_be_bytes());
    put_number(given, &mut out);
    put_number(had, &mut out);
    for operand in operands.into_iter().flatten() {
        put_number(operand, &mut out);
    }
    if owed > 0 {
        put_number(owed, &mut out);
    }
    out
}

impl Reader<'_> {
    /// Decodes the message. `previous` holds the key and window of the previous such message, and is updated to this
    /// one's. Returns `None` if the operation code is from a later release.
    pub(super) fn totals(&mut self, previous: &mut Option<(Key, WindowId)>) -> Result<Option<CallerUpdate>, WireError> {
        let flags = self.byte()?;
        let (key, window) = self.key_and_window(flags, *previous)?;
        // Update it even if the operation turns out to be unknown, because the next message may omit these fields.
        *previous = Some((key, window));

        let caller = CallerId::from_bits(u128::from_be_bytes(self.array()?));
        let given = self.number()?;
        let had = self.number()?;

        let say = match flags & !(SAME_LIMIT | SAME_QUOTA | SAME_WINDOW) {
            ASK => CallerOp::Ask { need: self.number()?, want: self.number()? },
            RECALL => CallerOp::Recall,
            code @ (GIVE | GIVE_ALONE) => {
                CallerOp::Give { left: self.number()?, denied: self.number()?, alone: code == GIVE_ALONE }
            }
            RETURN => CallerOp::Return { left: self.number()? },
            FULL => CallerOp::Full,
            UNPLACED => CallerOp::Unplaced { total: self.number()?, asked: self.number()? },
            HAND_OVER => CallerOp::HandOver,
            HANDED_OVER => CallerOp::HandedOver { callers: self.number()?, seats: self.number()? },
            RECEIVED => CallerOp::Received { callers: self.number()? },
            _ => return Ok(None),
        };

        // The writer omits `owed` if it is 0.
        let owed = if self.0.is_empty() { 0 } else { self.number()? };

        if let CallerOp::Received { callers } = say
            && let Some(kind) = Kind::ALL.into_iter().find(|kind| report_marker(*kind) == callers)
        {
            let usage = Usage { used: given, left: had, in_flight: owed };
            return Ok(Some(CallerUpdate::report(key, window, caller, kind, usage)));
        }
        Ok(Some(CallerUpdate { key, window, caller, given, had, owed, say }))
    }
}
