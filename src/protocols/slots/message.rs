//! The messages about slots, and their encoding. It is the content of wire addition 42 (`cluster/wire.rs`).
//!
//! Numbers are little-endian, with the width in bytes after the colon. A reader skips a change of an unknown kind, and
//! any bytes of a change after the known fields.
//!
//! ```text
//! message = received:8 first:8 (length:1 change)*
//! change  = 0 reset | 1 wait | 2 update | 3 synced ticket:8 | 4 seen ticket:8 | 5 view digest:8 | 6 close
//! wait    = key ticket:8 count:4 limit:4 is_spare:1
//! update  = key ticket:8 held:4 running:4
//! key     = limit:8 caller:8
//! ```

/// A replica's id.
pub(super) type Id = u128;

/// A position in the fleet-wide queue. Ties are broken by replica id. No ticket is 0.
pub(super) type Ticket = u64;

/// Identifies one semaphore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    pub(crate) limit: u64,
    /// A hash of the caller's values, or 0 for a deployment.
    pub(crate) caller: u64,
}

/// The slots that a ticket requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) count: u32,
    /// The limit on the ticket's replica.
    pub(super) limit: u32,
    /// Whether the slots are wanted as spares, and not for a request.
    pub(super) is_spare: bool,
}

/// A replica's slots in one semaphore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Holding {
    /// The replica's running requests plus its spares.
    pub(super) held: u32,
    pub(super) running: u32,
}

/// One change of the sender's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Change {
    /// Discard what you know about the sender. A snapshot follows, which ends with `Synced`.
    Reset,
    /// The sender has taken a ticket.
    Wait { key: Key, ticket: Ticket, entry: Entry },
    /// The sender's slots have changed. `ticket`, unless it is 0, has left the queue in the same step.
    Update { key: Key, ticket: Ticket, holding: Holding },
    /// The sender's state is complete up to here. Reply with `Seen` for this ticket, which is in no queue.
    Synced(Ticket),
    /// The sender has seen all the receiver's tickets up to this one.
    Seen(Ticket),
    /// A digest of the replicas that the sender exchanges changes with.
    View(u64),
    /// The sender has no slots, and will never take another ticket.
    Close,
    /// A kind that this release does not know.
    Unknown,
}

/// A part of the stream of changes from one replica to another, with an acknowledgement for the opposite stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Message {
    /// The sequence number of the next change that the sender expects.
    pub(super) received: u64,
    /// The sequence number of the first of `changes`.
    pub(super) first: u64,
    pub(super) changes: Vec<Change>,
}

impl Message {
    /// The number of changes that always fit in one datagram.
    pub(super) const MAX_CHANGES: usize = 28;

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = [self.received.to_le_bytes(), self.first.to_le_bytes()].concat();
        for change in &self.changes {
            let start = out.len();
            // This byte is a placeholder for the change's length.
            out.push(0);
            change.encode(&mut out);
            out[start] = (out.len() - start - 1) as u8;
        }
        out
    }

    /// Returns `None` if the bytes are malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes);
        let received = input.u64()?;
        let first = input.u64()?;

        let mut changes = Vec::new();
        while let Some([length]) = input.take() {
            let (change, rest) = input.0.split_at_checked(length.into())?;
            input = Reader(rest);
            changes.push(Reader(change).change()?);
        }
        Some(Self { received, first, changes })
    }
}

impl Change {
    fn encode(&self, out: &mut Vec<u8>) {
        let mut put = |kind: u8, long: &[u64], short: &[u32]| {
            out.push(kind);
            out.extend(long.iter().flat_map(|number| number.to_le_bytes()));
            out.extend(short.iter().flat_map(|number| number.to_le_bytes()));
        };

        match *self {
            Self::Reset => put(0, &[], &[]),
            Self::Wait { key, ticket, entry } => {
                put(1, &[key.limit, key.caller, ticket], &[entry.count, entry.limit]);
                out.push(entry.is_spare.into());
            }
            Self::Update { key, ticket, holding } => {
                put(2, &[key.limit, key.caller, ticket], &[holding.held, holding.running]);
            }
            Self::Synced(ticket) => put(3, &[ticket], &[]),
            Self::Seen(ticket) => put(4, &[ticket], &[]),
            Self::View(digest) => put(5, &[digest], &[]),
            Self::Close => put(6, &[], &[]),
            Self::Unknown => put(u8::MAX, &[], &[]),
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn key(&mut self) -> Option<Key> {
        Some(Key { limit: self.u64()?, caller: self.u64()? })
    }

    fn change(&mut self) -> Option<Change> {
        Some(match self.take()? {
            [0] => Change::Reset,
            [1] => Change::Wait {
                key: self.key()?,
                ticket: self.u64()?,
                entry: Entry { count: self.u32()?, limit: self.u32()?, is_spare: self.take()? != [0] },
            },
            [2] => Change::Update {
                key: self.key()?,
                ticket: self.u64()?,
                holding: Holding { held: self.u32()?, running: self.u32()? },
            },
            [3] => Change::Synced(self.u64()?),
            [4] => Change::Seen(self.u64()?),
            [5] => Change::View(self.u64()?),
            [6] => Change::Close,
            _ => Change::Unknown,
        })
    }
}
