//! Planted bugs in the messages that a takeover relies on.

use quotum::ledger::{CallerOp, Message, RequestKind};

use crate::canary::Canary;

/// A caller's usage report is a `Received` with at least this number, and has the usage in `given`.
const FIRST_REPORT: u64 = 1 << 34;

/// Alters an incoming message as the planted bug requires.
pub(super) fn corrupt(canary: Canary, message: &mut Message) {
    match (canary, message) {
        // One unit keeps the peer a donor.
        (Canary::TakeoverIgnoresBalances, Message::Row(row)) => row.spendable = row.spendable.min(1),
        (Canary::TakeoverForgetsCallers, Message::Totals(update)) => {
            if matches!(update.say, CallerOp::Received { callers } if callers >= FIRST_REPORT) {
                update.given = 0;
            }
        }
        (Canary::TakeoverNeverTakesBack, Message::Request(request)) if request.kind == RequestKind::Debt => {
            request.need = 0;
        }
        _ => {}
    }
}
