//! The encoding of usage messages. It is the content of wire addition 39 (`cluster/wire.rs`).
//!
//! Numbers are unsigned LEB128 unless a width is given. Fixed widths are little-endian. A reader skips a message of an
//! unknown kind, unknown flags, and any bytes after the known fields.
//!
//! ```text
//! message = 0 status | 1 updates | 2 ack | 3 ask | 4 reply | 5 received | 6 pull | 7 page | 8 inherit | 9 balances
//! status  = version echo digest:8 writer flags epoch:8 successor predecessor
//! flags   = 1 wants reply, 2 active, 4 settled, 8 blocking, 16 counts you, 32 always set,
//!           64 lacks members, 128 would inherit, 256 has your share
//! updates = from to count (key row state [count row*])*
//! state   = twice the amount in flight, plus 1 for a proposal, whose rows follow
//! ack     = from to backup count (key row)*
//! ask     = id key limit want
//! reply   = ask key row (0 | 1 number oldest amount) credit in_flight busy
//! pull    = id prefix:8 depth hash:8 (0 | 1 key writer)
//! page    = id next count (key writer charged refunded)*
//! inherit = id prefix:8 depth (0 | 1 key writer)
//! balances = id next (0 | 1 share) count (key row pending max_confirmed)*
//! share   = epoch:8 parts count (pod:16 is_owner)*
//! stored share = holder:16 node:8 writer share
//! row     = writer charged refunded unproposed
//! key     = caller:16 index [limit:8 unit start end]
//! writer  = index [id:8]
//! ```
//!
//! A message spells out each window and each writer once. `index` counts the distinct ones in order of appearance, and
//! the fields follow only if it is a new one.

use super::key::{AccountKey, Period, PodId, Record, Writer};
use super::message::{Balance, Loan, Message, Next, Range, Reply, Span, Status, Succession, Update};
use super::rule::Row;
use super::share::{Share, StoredShare};
use crate::message::leb128::{put_number, take_number};
use crate::quota::Timestamp;

impl Message {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::default();
        match self {
            Self::Status(status) => {
                out.numbers([0, status.version, status.echo]).word(status.digest).writer(status.writer);

                let Status { wants_reply, is_active, is_settled, is_blocking, counts_you, .. } = *status;
                let flags = [wants_reply, is_active, is_settled, is_blocking, counts_you];
                let Succession { epoch, successor, predecessor, lacks_members, would_inherit, has_your_share } =
                    status.succession;
                let flags = flags.into_iter().chain([true, lacks_members, would_inherit, has_your_share]);
                // The first flag becomes the lowest bit.
                out.numbers([flags.rev().fold(0, |bits, flag| bits << 1 | u64::from(flag))]);

                out.word(epoch).numbers([successor, predecessor]);
            }
            Self::Updates { span, updates } => {
                out.numbers([1, span.from, span.to, updates.len() as u64]);
                for Update { key, row, proposal, in_flight } in updates {
                    out.key(key).row(row).numbers([in_flight << 1 | u64::from(proposal.is_some())]);
                    if let Some(included) = proposal {
                        out.numbers([included.len() as u64]);
                        for row in included {
                            out.row(row);
                        }
                    }
                }
            }
            Self::Ack { span, is_backup, objections } => {
                out.numbers([2, span.from, span.to, (*is_backup).into(), objections.len() as u64]);
                for (key, row) in objections {
                    out.key(key).row(row);
                }
            }
            Self::Ask { id, key, limit, want } => _ = out.numbers([3, *id]).key(key).numbers([*limit, *want]),
            Self::Reply(reply) => {
                out.numbers([4, reply.ask]).key(&reply.key).row(&reply.row).numbers([reply.loan.is_some().into()]);
                if let Some(Loan { number, oldest, amount }) = reply.loan {
                    out.numbers([number, oldest, amount]);
                }
                out.numbers([reply.credit, reply.in_flight, reply.is_busy.into()]);
            }
            Self::Received { number } => _ = out.numbers([5, *number]),
            Self::Pull { id, range, hash } => {
                out.numbers([6, *id]).word(range.prefix).numbers([range.depth.into()]).word(*hash).after(range);
            }
            Self::Inherit { id, range } => {
                out.numbers([8, *id]).word(range.prefix).numbers([range.depth.into()]).after(range);
            }
            Self::Balances { id, next, share, balances } => {
                out.numbers([9, *id, *next as u64, share.is_some().into()]);
                if let Some(share) = share {
                    out.share(share);
                }
                out.numbers([balances.len() as u64]);
                for Balance { key, row, pending, max_confirmed } in balances {
                    out.key(key).row(row).numbers([*pending, *max_confirmed]);
                }
            }
            Self::Page { id, next, records } => {
                out.numbers([7, *id, *next as u64, records.len() as u64]);
                for record in records {
                    out.key(&record.key).writer(record.writer).numbers([record.charged, record.refunded]);
                }
            }
        }
        out.bytes
    }

    /// Returns `None` if the bytes are malformed, or a kind of message that this release does not know.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let input = &mut Decoder { bytes, periods: Vec::new(), writers: Vec::new() };
        Some(match input.number()? {
            0 => Self::Status(input.status()?),
            1 => Self::Updates { span: input.span()?, updates: input.list(Decoder::update)? },
            2 => Self::Ack {
                span: input.span()?,
                is_backup: input.flag()?,
                objections: input.list(|input| Some((input.key()?, input.row()?)))?,
            },
            3 => Self::Ask { id: input.number()?, key: input.key()?, limit: input.number()?, want: input.number()? },
            4 => Self::Reply(input.reply()?),
            5 => Self::Received { number: input.number()? },
            6 => {
                let id = input.number()?;
                let prefix = input.word()?;
                let depth = input.depth()?;
                let hash = input.word()?;
                Self::Pull { id, range: input.range(prefix, depth)?, hash }
            }
            7 => Self::Page { id: input.number()?, next: input.next()?, records: input.list(Decoder::record)? },
            8 => {
                let id = input.number()?;
                let prefix = input.word()?;
                let depth = input.depth()?;
                Self::Inherit { id, range: input.range(prefix, depth)? }
            }
            9 => Self::Balances {
                id: input.number()?,
                next: input.next()?,
                share: if input.flag()? { Some(input.share()?) } else { None },
                balances: input.list(Decoder::balance)?,
            },
            _ => return None,
        })
    }
}

impl StoredShare {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::default();
        out.pod(self.holder).word(self.node).writer(self.writer).share(&self.share);
        out.bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let input = &mut Decoder { bytes, periods: Vec::new(), writers: Vec::new() };
        Some(Self { holder: input.pod()?, node: input.word()?, writer: input.writer()?, share: input.share()? })
    }
}

#[derive(Default)]
struct Encoder {
    bytes: Vec<u8>,
    periods: Vec<Period>,
    writers: Vec<Writer>,
}

impl Encoder {
    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) -> &mut Self {
        for number in numbers {
            put_number(number, &mut self.bytes);
        }
        self
    }

    fn word(&mut self, word: u64) -> &mut Self {
        self.bytes.extend_from_slice(&word.to_le_bytes());
        self
    }

    fn key(&mut self, AccountKey { caller, period }: &AccountKey) -> &mut Self {
        let (index, is_new) = index_in(&mut self.periods, *period);
        self.word(caller[0]).word(caller[1]).numbers([index]);
        if is_new {
            self.word(period.limit).numbers([period.unit.into(), period.start.unix_ms(), period.end.unix_ms()]);
        }
        self
    }

    fn writer(&mut self, writer: Writer) -> &mut Self {
        let (index, is_new) = index_in(&mut self.writers, writer);
        self.numbers([index]);
        if is_new { self.word(writer) } else { self }
    }

    fn after(&mut self, range: &Range) -> &mut Self {
        self.numbers([range.after.is_some().into()]);
        if let Some((key, writer)) = &range.after {
            self.key(key).writer(*writer);
        }
        self
    }

    fn pod(&mut self, id: PodId) -> &mut Self {
        self.word(id as u64).word((id >> 64) as u64)
    }

    fn share(&mut self, Share { among, parts, owners, epoch }: &Share) -> &mut Self {
        self.word(*epoch).numbers([*parts, among.len() as u64]);
        for id in among {
            self.pod(*id).numbers([owners.contains(id).into()]);
        }
        self
    }

    fn row(&mut self, row: &Row) -> &mut Self {
        self.writer(row.writer).numbers([row.charged, row.refunded, row.unproposed])
    }
}

/// Returns the index of a value, and whether it had to be added.
fn index_in<T: PartialEq>(seen: &mut Vec<T>, value: T) -> (u64, bool) {
    if let Some(index) = seen.iter().position(|other| *other == value) {
        return (index as u64, false);
    }

    seen.push(value);
    (seen.len() as u64 - 1, true)
}

struct Decoder<'a> {
    bytes: &'a [u8],
    periods: Vec<Period>,
    writers: Vec<Writer>,
}

impl Decoder<'_> {
    fn number(&mut self) -> Option<u64> {
        take_number(&mut self.bytes)
    }

    fn word(&mut self) -> Option<u64> {
        let (word, rest) = self.bytes.split_first_chunk()?;
        self.bytes = rest;
        Some(u64::from_le_bytes(*word))
    }

    fn flag(&mut self) -> Option<bool> {
        Some(self.number()? & 1 == 1)
    }

    fn time(&mut self) -> Option<Timestamp> {
        self.number().map(Timestamp::from_unix_ms)
    }

    /// Reads a count and that many items. Every item takes input, so a forged count allocates nothing.
    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| item(self)).collect()
    }

    fn key(&mut self) -> Option<AccountKey> {
        let caller = [self.word()?, self.word()?];

        let index = usize::try_from(self.number()?).ok()?;
        // The next unused index introduces a new window, whose fields follow.
        if index == self.periods.len() {
            let limit = self.word()?;
            let unit = self.number()?.try_into().ok()?;
            let period = Period { limit, unit, start: self.time()?, end: self.time()? };
            self.periods.push(period);
        }

        Some(AccountKey { caller, period: *self.periods.get(index)? })
    }

    fn writer(&mut self) -> Option<Writer> {
        let index = usize::try_from(self.number()?).ok()?;
        // The next unused index introduces a new writer, whose id follows.
        if index == self.writers.len() {
            let writer = self.word()?;
            self.writers.push(writer);
        }
        self.writers.get(index).copied()
    }

    fn row(&mut self) -> Option<Row> {
        Some(Row {
            writer: self.writer()?,
            charged: self.number()?,
            refunded: self.number()?,
            unproposed: self.number()?,
        })
    }

    fn record(&mut self) -> Option<Record> {
        Some(Record { key: self.key()?, writer: self.writer()?, charged: self.number()?, refunded: self.number()? })
    }

    fn span(&mut self) -> Option<Span> {
        Some(Span { from: self.number()?, to: self.number()? })
    }

    fn update(&mut self) -> Option<Update> {
        let key = self.key()?;
        let row = self.row()?;
        let state = self.number()?;
        let proposal = if state & 1 == 1 { Some(self.list(Self::row)?) } else { None };
        Some(Update { key, row, proposal, in_flight: state >> 1 })
    }

    fn status(&mut self) -> Option<Status> {
        let version = self.number()?;
        let echo = self.number()?;
        let digest = self.word()?;
        let writer = self.writer()?;

        let flags = self.number()?;
        let [wants_reply, is_active, is_settled, is_blocking, counts_you, more @ ..]: [bool; 9] =
            std::array::from_fn(|bit| flags >> bit & 1 == 1);
        let [_, lacks_members, would_inherit, has_your_share] = more;

        let epoch = self.word()?;
        let successor = self.number()?;
        let predecessor = self.number()?;
        let succession = Succession { epoch, successor, predecessor, lacks_members, would_inherit, has_your_share };

        Some(Status {
            version,
            echo,
            wants_reply,
            digest,
            writer,
            is_active,
            is_settled,
            is_blocking,
            counts_you,
            succession,
        })
    }

    fn depth(&mut self) -> Option<u8> {
        u8::try_from(self.number()?).ok().filter(|depth| *depth <= Range::MAX_DEPTH)
    }

    fn range(&mut self, prefix: u64, depth: u8) -> Option<Range> {
        let after = if self.flag()? { Some((self.key()?, self.writer()?)) } else { None };
        Some(Range { prefix, depth, after })
    }

    fn next(&mut self) -> Option<Next> {
        [Next::Nothing, Next::More, Next::Parts].get(usize::try_from(self.number()?).ok()?).copied()
    }

    fn pod(&mut self) -> Option<PodId> {
        Some(PodId::from(self.word()?) | PodId::from(self.word()?) << 64)
    }

    fn share(&mut self) -> Option<Share> {
        let epoch = self.word()?;
        let parts = self.number()?;
        let pods = self.list(|input| Some((input.pod()?, input.flag()?)))?;

        let owners = pods.iter().filter(|(_, is_owner)| *is_owner).map(|(id, _)| *id).collect();
        let share = Share { among: pods.iter().map(|(id, _)| *id).collect(), parts, owners, epoch };
        // Reject a share without parts or with more than the whole, which the arithmetic on shares does not allow for.
        (1..=share.among.len() as u64).contains(&parts).then_some(share)
    }

    fn balance(&mut self) -> Option<Balance> {
        Some(Balance { key: self.key()?, row: self.row()?, pending: self.number()?, max_confirmed: self.number()? })
    }

    fn reply(&mut self) -> Option<Reply> {
        let ask = self.number()?;
        let key = self.key()?;
        let row = self.row()?;
        let loan = if self.flag()? {
            Some(Loan { number: self.number()?, oldest: self.number()?, amount: self.number()? })
        } else {
            None
        };
        Some(Reply { ask, key, row, loan, credit: self.number()?, in_flight: self.number()?, is_busy: self.flag()? })
    }
}
