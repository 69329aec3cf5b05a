//! The event layer, the faster of the two ways to simulate a fleet. The simulator calls each replica's ledger (its
//! quota and membership state machine) directly, without I/O, threads or a runtime. It makes the same calls, in the
//! same order, as the production gossip loop.
//!
//! Invariant: a single queue, ordered by virtual time and then by insertion, decides what happens next. After every
//! event, each replica's outgoing messages, wake-ups and deadlines have been collected.

mod boundary;
mod recount_bugs;
mod silence_bugs;
mod slot_bugs;
mod steps;
mod takeover_bugs;
mod usage_bugs;

use std::net::SocketAddr;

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
    /// The peer list last given to the outbox, or empty if some peer's protocol version was still unknown.
    /// `refresh_peers` does nothing while the peers equal this list.
    negotiated_peers: Vec<(ReplicaId, SocketAddr)>,
}

impl LoopState {
    pub(super) fn new(id: ReplicaId, wire: u8) -> Self {
        let frames = Frames::new(KeyRing::of(super::KEY), super::CLUSTER, id).up_to(wire);
        Self {
            inbox: Inbox::new(frames.clone()),
            frames,
            assembler: Assembler::default(),
            outbox: Outbox::new(id, wire),
            timeout_ms: u64::MAX,
            revision: 0,
            negotiated_peers: Vec::new(),
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

fn describe_recount(fields: &[u64]) -> String {
    fn list<const N: usize>(fields: &[u64], entry: impl Fn(&[u64; N]) -> String) -> String {
        fields.as_chunks().0.iter().map(entry).collect::<Vec<_>>().join(", ")
    }

    let poll = |[end, .., amount]: &[u64; 5]| format!("{amount} until {end}");
    let tally = |[.., view, amount, configured, stake, used, debt]: &[u64; 10]| {
        let stake = *stake as i64;
        format!("view {view:x} amount {amount} configured {configured} stake {stake} used {used} debt {debt}")
    };
    let row = |[.., high, low, reserved, refunded]: &[u64; 8]| {
        let id = ReplicaId::from_bits(u128::from(*high) << 64 | u128::from(*low));
        format!("{id} reserved {reserved} refunded {refunded}")
    };

    match fields {
        [0, since, founded, hashes @ ..] => format!("recount summary: since {since} founded {founded} {hashes:x?}"),
        [1, number, windows @ ..] => format!("recount poll {number}: {}", list(windows, poll)),
        [2, number, tallies @ ..] => format!("recount reply {number}: {}", list(tallies, tally)),
        [3, number, ..] => format!("recount fetch {number}"),
        [4, number, rest @ ..] if rest.len() >= 7 => format!("recount page {number}: {}", list(&rest[7..], row)),
        [5] => "recount receipt".to_owned(),
        _ => format!("recount {fields:?}"),
    }
}

fn describe(message: &Message) -> String {
    if let Some(bytes) = message.to_savings() {
        return format!("savings {:?}", recount_bugs::numbers(&bytes));
    }

    match message {
        Message::Row(row) => format!(
            "row of {} for {:?} v{}: reserved {} refunded {} spendable {} given {:?}",
            row.replica, row.window, row.version, row.reserved, row.refunded, row.spendable, row.given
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
        Message::Heir(of) => match (message.to_usage(), message.to_slots(), message.to_silence()) {
            (Some(bytes), ..) => format!("usage {}", hex(&bytes)),
            (.., Some(bytes)) => format!("silence {}", hex(&bytes)),
            (_, Some(bytes), _) => format!("slots {}", hex(&bytes)),
            _ => recount_bugs::fields(message)
                .map_or_else(|| format!("handoff target of {of:?}"), |fields| describe_recount(&fields)),
        },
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
