//! Wire format of the two messages about a handoff of per-caller limits.
//!
//! `seat` is a share assignment, which a leaving replica sends to its handoff target. `heir` lists the departed
//! replicas whose shares the sender has taken over.
//!
//! ```text
//! seat = number:1 replica:16 first end count (replica:16 from until)*
//! heir = count replica:16*
//! ```

use super::fields::{Reader, WireError, put_replica, put_time};
use crate::ledger::{Counted, MAX_MEMBERS, ReplicaId, Seat};
use crate::message::leb128::put_number;

/// The minimum encoded size of one member: its id and two timestamps.
const MIN_MEMBER_BYTES: usize = 16 + 1 + 1;

pub(super) fn encode_assignment(seat: &Seat) -> Vec<u8> {
    let mut out = vec![seat.number];
    put_replica(seat.replica, &mut out);
    put_time(seat.first, &mut out);
    put_time(seat.end, &mut out);

    put_number(seat.others.len() as u64, &mut out);
    for other in &seat.others {
        put_replica(other.replica, &mut out);
        put_time(other.from, &mut out);
        put_time(other.until, &mut out);
    }
    out
}

pub(super) fn encode_takeovers(departed: &[ReplicaId]) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + 16 * departed.len());
    put_number(departed.len() as u64, &mut out);
    for id in departed {
        put_replica(*id, &mut out);
    }
    out
}

impl Reader<'_> {
    /// Reads a share assignment. Returns `None` if its number is out of range, which a later release may allow.
    pub(super) fn assignment(&mut self) -> Result<Option<Seat>, WireError> {
        let number = self.byte()?;
        let replica = self.replica()?;
        let first = self.timestamp()?;
        let end = self.timestamp()?;

        let count = self.count(MAX_MEMBERS, MIN_MEMBER_BYTES)?;
        let mut others = Vec::with_capacity(count);
        for _ in 0..count {
            others.push(Counted { replica: self.replica()?, from: self.timestamp()?, until: self.timestamp()? });
        }

        Ok((number < Seat::MOST).then_some(Seat { number, replica, first, end, others }))
    }

    /// Reads the ids of the departed replicas whose shares the sender has taken over.
    pub(super) fn takeovers(&mut self) -> Result<Vec<ReplicaId>, WireError> {
        let count = self.count(MAX_MEMBERS, 16)?;
        (0..count).map(|_| self.replica()).collect()
    }
}
