//! Planted bugs in the messages of a recount.

use quotum::Timestamp;
use quotum::ledger::Message;
use quotum::ledger::recount::RecountMessage;

use crate::canary::Canary;

pub(super) fn is_reply(message: &Message) -> bool {
    matches!(message, Message::Recount(RecountMessage::Reply { .. }))
}

/// Alters an incoming message as the planted bug requires.
pub(super) fn corrupt(canary: Canary, message: &mut Message) {
    let Message::Recount(message) = message else { return };

    match (canary, message) {
        (Canary::CoverageClaimed, RecountMessage::Summary(summary)) => summary.coverage.since = Timestamp::ZERO,
        (Canary::CoverageNotInherited, RecountMessage::Summary(summary)) => {
            summary.coverage.since = Timestamp::from_unix_ms(u64::MAX);
        }
        (Canary::HistoryWithoutUsage | Canary::TakeoverForgetsDeparted, RecountMessage::Page { rows, .. }) => {
            for (_, [reserved, refunded]) in rows {
                *refunded = *reserved;
            }
        }
        (_, RecountMessage::Reply { tallies, .. }) => {
            for (_, tally) in tallies {
                match canary {
                    Canary::StakeWithoutUsage => tally.stake = tally.stake.wrapping_sub_unsigned(tally.used),
                    Canary::AmountNeverAgreed => tally.configured = tally.amount,
                    Canary::NothingWithdrawn => tally.used = 1 << 40,
                    _ => {}
                }
            }
        }
        _ => {}
    }
}
