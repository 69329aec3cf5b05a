//! Planted bugs in the messages that a takeover relies on.

use quotum::ledger::{CallerOp, Message, RequestKind};

use crate::canary::Canary;

/// Alters an incoming message as the planted bug requires.
pub(super) fn corrupt(canary: Canary, message: &mut Message) {
    match (canary, message) {
        // One unit keeps the peer a donor.
        (Canary::TakeoverIgnoresBalances, Message::Row(row)) => row.spendable = row.spendable.min(1),
        (Canary::TakeoverForgetsCallers, Message::Totals(update)) => {
            if let CallerOp::Report { usage, .. } = &mut update.say {
                usage.used = 0;
            }
        }
        (Canary::TakeoverNeverTakesBack, Message::Request(request)) if request.kind == RequestKind::Debt => {
            request.need = 0;
        }
        _ => {}
    }
}
