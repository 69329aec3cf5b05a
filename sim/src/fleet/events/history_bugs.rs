//! Planted bugs in the messages about the history.

use quotum::Timestamp;
use quotum::ledger::Message;
use quotum::ledger::history::HistoryMessage;

use crate::canary::Canary;

/// Alters an incoming message as the planted bug requires.
pub(super) fn corrupt(canary: Canary, message: &mut Message) {
    let Message::History(message) = message else { return };

    match (canary, message) {
        (Canary::CoverageClaimed, HistoryMessage::Summary(summary)) => summary.coverage.since = Timestamp::ZERO,
        (Canary::CoverageNotInherited, HistoryMessage::Summary(summary)) => {
            summary.coverage.since = Timestamp::from_unix_ms(u64::MAX);
        }
        (Canary::TakeoverForgetsDeparted, HistoryMessage::Page { rows, .. }) => {
            for (_, [reserved, refunded]) in rows {
                *refunded = *reserved;
            }
        }
        _ => {}
    }
}
