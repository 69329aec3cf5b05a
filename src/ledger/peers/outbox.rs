//! What this replica sends, and whose turn it is when a tick has no room for everything.

use std::collections::VecDeque;

use super::change_log::{Changes, RowAt};
use super::index::Actor;
use crate::ledger::message::{Message, Target, Transmit};
use crate::quota::KeyNo;

/// How many members of large rosters a replica tells its peers of in a tick, 70 bytes each. A peer that
/// waits for an answer gets one at once, and the rest of the news as it fits.
const ROSTER_ROOM: usize = 4_096;

/// Messages on their way out.
#[derive(Debug)]
pub(in crate::ledger) struct Sending {
    outbox: VecDeque<Transmit>,
    pub(in crate::ledger) changes: Changes,
    /// How many members peers may still be told of in this tick.
    pub(in crate::ledger) roster_room: usize,
    /// The quota whose rows are published first at the next tick.
    pub(in crate::ledger) next_published: KeyNo,
    /// In how many ticks every quota has its turn to be published, as of the last tick.
    pub(in crate::ledger) rounds: u32,
    /// The row that is resent next, whether it has changed or not.
    pub(in crate::ledger) next_resent: RowAt,
    last_seq: u64,
}

impl Sending {
    pub(in crate::ledger) const fn nothing() -> Self {
        Self {
            outbox: VecDeque::new(),
            changes: Changes::none(),
            roster_room: ROSTER_ROOM,
            next_published: KeyNo::FIRST,
            rounds: 1,
            next_resent: RowAt { key: KeyNo::FIRST, window: 0, actor: Actor::ME },
            last_seq: 0,
        }
    }

    /// Sends a message.
    pub(in crate::ledger) fn send(&mut self, to: Target, message: Message) {
        self.outbox.push_back(Transmit { to, message });
    }

    /// Returns the next message that was sent.
    pub(in crate::ledger) fn next(&mut self) -> Option<Transmit> {
        self.outbox.pop_front()
    }

    /// Says whether nothing is to be sent.
    pub(in crate::ledger) fn is_empty(&self) -> bool {
        self.outbox.is_empty()
    }

    /// Returns a number for a rights request, higher than all before.
    pub(in crate::ledger) const fn next_seq(&mut self) -> u64 {
        self.last_seq += 1;
        self.last_seq
    }

    /// Lets peers be told of as many members as in any tick.
    pub(in crate::ledger) const fn renew_roster_room(&mut self) {
        self.roster_room = ROSTER_ROOM;
    }
}
