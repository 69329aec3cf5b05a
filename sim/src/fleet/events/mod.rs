//! The event layer, the faster of the two ways to simulate a fleet. The simulator calls each replica's ledger (its
//! quota and membership state machine) directly, without I/O, threads or a runtime. It makes the same calls, in the
//! same order, as the production gossip loop.
//!
//! Invariant: a single queue, ordered by virtual time and then by insertion, decides what happens next. After every
//! event, each replica's outgoing messages, wake-ups and deadlines have been collected.

mod boundary;
mod history_bugs;
mod slot_bugs;
mod steps;
mod takeover_bugs;
mod usage_bugs;

use quotum::cluster::fragment::Assembler;
use quotum::cluster::frame::{Frames, KeyRing};
use quotum::cluster::inbox::Inbox;
use quotum::cluster::outbox::Outbox;
use quotum::ledger::{Message, ReplicaId};

pub(super) use self::boundary::{Boundary, corrupt_outgoing};

/// A replica's state for encoding, decoding and timing gossip. In production the gossip loop holds it; here the
/// simulator takes that loop's place.
#[derive(Debug)]
pub(super) struct LoopState {
    frames: Frames,
    inbox: Inbox,
    assembler: Assembler,
    outbox: Outbox,
    timeout_ms: u64,
    /// The revision of the member list from which the outbox's peer list was last updated.
    revision: u64,
}

impl LoopState {
    pub(super) fn new(id: ReplicaId) -> Self {
        let frames = Frames::new(KeyRing::of(super::KEY), super::CLUSTER, id);
        Self {
            inbox: Inbox::new(frames.clone()),
            frames,
            assembler: Assembler::default(),
            outbox: Outbox::new(id),
            timeout_ms: u64::MAX,
            revision: 0,
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

fn describe(message: &Message) -> String {
    match message {
        Message::Row(row) => format!(
            "row of {} for {:?} {:?} v{}: reserved {} refunded {} spendable {} part {:?} given {:?}",
            row.replica,
            row.key.limit,
            row.window,
            row.version,
            row.reserved,
            row.refunded,
            row.spendable,
            row.part,
            row.given
        ),
        Message::Request(request) => format!(
            "rights request {:?} {}..{} in {:?}, number {}",
            request.kind, request.need, request.want, request.window, request.seq
        ),
        Message::RequestFor(class, request) => {
            format!("{} for {class:?}", describe(&Message::Request(*request)))
        }
        Message::Shares(shares) => format!("{shares:?}"),
        Message::Digest(digest) => format!("digest {digest:016x}"),
        Message::Totals(totals) => format!("{totals:?}"),
        Message::Seat(seat) => format!("{seat:?}"),
        Message::Heir(of) => format!("handoff target of {of:?}"),
        Message::LongWindows(bytes) => format!("usage {}", hex(bytes)),
        Message::Slots(bytes) => format!("slots {}", hex(bytes)),
        Message::Silence(silence) => format!("silence {silence:?}"),
        Message::History(history) => format!("history {history:?}"),
        Message::Savings(savings) => format!("{savings:?}"),
        Message::Debt(debt) => format!("debt {debt:?}"),
        Message::Pause(limit, until) => format!("{limit:?} pauses until {until:?}"),
        Message::Roster(roster) => {
            let members: Vec<String> = roster
                .members
                .iter()
                .map(|member| {
                    format!("{}@{} counts {:?} gone {:?}", member.id, member.slot.addr, member.counts, member.gone)
                })
                .collect();
            format!("roster of {} r{} floor {:?}: {}", roster.from, roster.revision, roster.floor, members.join(", "))
        }
    }
}
