//! The body of an answer, which holds the reservation of its request and settles it.
//!
//! Knows when an answer has ended, broken off or been dropped. Must not know how it is sent. The invariant it keeps:
//! the reservation is settled as soon as the usage is known, and at the latest when the body is dropped.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep};

use super::charge::Charge;
use super::memory_limit::Allowance;
use super::settle::Settle;
use super::sse::Events;
use crate::layer::dialect::Dialect;
use crate::layer::json_elide::{Abridged, without_bulk};

/// Why a body broke off.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The longest response of which every byte is kept, to read its usage at the end. A longer one is shortened, as
/// [`Abridged`] does, and so is one that the [`Allowance`] has no room for.
const MAX_ANSWER: usize = 1 << 20;

/// How long a broken answer stays open after its last words. When a body fails, hyper throws away everything that it
/// has not written yet, even the head; on a connection that is read this is long enough to write it.
const LAST_WORDS: Duration = Duration::from_millis(100);

/// How the answer is read.
#[derive(Debug)]
pub enum Form {
    /// As one JSON text, with the usage in it.
    Whole {
        /// What has come so far.
        answer: Came,
        /// Whether its status says that it failed.
        failed: bool,
    },
    /// As server-sent events.
    Stream {
        /// Finds the events in the stream.
        events: Events,
        /// Whether the caller did not ask for the event that holds only the usage, and does not get it.
        hide_usage: bool,
    },
    /// Not at all: it is compressed, although that was not asked for.
    Unreadable,
}

/// The part of an answer in one piece that has come. A long one is shortened.
#[derive(Debug, Default)]
pub struct Came {
    text: Vec<u8>,
    long: Option<Abridged>,
    bytes: u64,
    allowance: Allowance,
}

impl Came {
    fn push(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        let length = self.text.len() + bytes.len();
        if self.long.is_none() && length <= MAX_ANSWER && self.allowance.resize(length) {
            return self.text.extend_from_slice(bytes);
        }
        let before = std::mem::take(&mut self.text);
        let long = self.long.get_or_insert_default();
        long.push(&before);
        long.push(bytes);
        self.allowance.resize(0);
    }

    fn text(&self) -> &[u8] {
        self.long.as_ref().map_or(&self.text, Abridged::text)
    }

    /// Returns an upper bound of the tokens that were generated.
    fn text_bytes(&self, dialect: &dyn Dialect) -> u64 {
        let kept = dialect.text_bytes(self.text());
        if self.long.is_some() { kept.max(self.bytes) } else { kept }
    }
}

impl Form {
    /// Returns the form of an answer in one piece.
    pub fn whole(failed: bool) -> Self {
        Self::Whole { answer: Came::default(), failed }
    }

    /// Returns the form of an answer in events.
    pub fn stream(hide_usage: bool) -> Self {
        Self::Stream { events: Events::default(), hide_usage }
    }

    /// Reads a piece of the answer, and returns the part of it that the caller gets.
    pub(in crate::layer) fn read(&mut self, charge: &mut impl Settle, dialect: &dyn Dialect, bytes: Bytes) -> Bytes {
        match self {
            Self::Whole { answer, .. } => {
                if !charge.is_settled() {
                    answer.push(&bytes);
                }
                bytes
            }
            Self::Stream { events, hide_usage } => {
                events.push(bytes, |event| note(charge, dialect, *hide_usage, event))
            }
            Self::Unreadable => bytes,
        }
    }

    /// Settles an answer that has ended, and returns the bytes that were held back.
    pub(in crate::layer) fn ended(&mut self, charge: &mut impl Settle, dialect: &dyn Dialect) -> Bytes {
        let mut rest = Bytes::new();
        match self {
            Self::Stream { events, hide_usage } => {
                rest = events.rest(|event| note(charge, dialect, *hide_usage, event));
                charge.settle();
            }
            _ if charge.is_settled() => {}
            Self::Whole { answer, failed } => {
                charge.told(dialect.report(answer.text()));
                if *failed {
                    charge.settle_failed();
                } else {
                    if !charge.is_told() {
                        charge.streamed(answer.text_bytes(dialect));
                    }
                    charge.settle();
                }
            }
            Self::Unreadable => charge.settle_unreadable(),
        }
        rest
    }
}

/// An answer's body with its reservation. It is settled as soon as the usage is known, and at the latest when the body
/// ends, fails or is dropped.
#[derive(Debug)]
pub struct Metered<B> {
    inner: B,
    charge: Charge,
    dialect: Arc<dyn Dialect>,
    form: Form,
    silence: Silence,
    /// Whether the body has ended, or will fail once its last words are written.
    end: End,
}

/// Measures how long no piece has come.
///
/// The timer is set at the first wait, and again only when it runs out. So most pieces cost no more than reading the
/// clock.
#[derive(Debug)]
struct Silence {
    most: Duration,
    since: Instant,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Silence {
    fn new(most: Duration) -> Self {
        Self { most, since: Instant::now(), timer: None }
    }

    /// Notes that a piece came.
    fn broken(&mut self) {
        self.since = Instant::now();
    }

    /// Resolves once no piece has come for too long.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(ends) = self.since.checked_add(self.most) else { return Poll::Pending };
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(ends)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if timer.deadline() >= ends {
                return Poll::Ready(());
            }
            timer.as_mut().reset(ends);
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum End {
    NotYet,
    Failing(&'static str),
    Done,
}

impl<B: Body<Data = Bytes>> Metered<B> {
    /// Returns the body with the reservation that pays for it.
    #[doc(hidden)]
    pub fn new(inner: B, mut charge: Charge, dialect: Arc<dyn Dialect>, form: Form, idle: Duration) -> Self {
        let is_stream = matches!(form, Form::Stream { .. });
        if is_stream {
            charge.stream();
        }
        let mut this = Self { inner, charge, dialect, form, silence: Silence::new(idle), end: End::NotYet };
        if !is_stream && this.inner.is_end_stream() {
            // An empty body is never read, so it is settled here.
            this.ended();
        }
        this
    }
}

impl<B> Metered<B> {
    fn read(&mut self, bytes: Bytes) -> Bytes {
        self.form.read(&mut self.charge, &*self.dialect, bytes)
    }

    fn ended(&mut self) -> Bytes {
        self.form.ended(&mut self.charge, &*self.dialect)
    }

    /// Settles an answer that broke off. Returns an error event for the caller if the answer is a stream. The body
    /// fails a moment later, so that the head is written, too.
    fn broke(&mut self, why: &'static str) -> Option<Bytes> {
        let words = match &self.form {
            Form::Stream { .. } => {
                self.charge.settle_failed();
                Some(self.dialect.cut(why).into())
            }
            Form::Whole { answer, .. } => {
                // The proxy does not know whether this path answers with text, so half a picture must not count as
                // text.
                let came = if self.dialect.is_known() { answer.bytes } else { without_bulk(answer.text()) };
                self.charge.streamed(came);
                self.charge.settle_failed();
                None
            }
            Form::Unreadable => {
                self.charge.settle_unreadable();
                None
            }
        };
        self.end = End::Failing(why);
        self.silence = Silence::new(LAST_WORDS);
        words
    }
}

/// Notes the usage in an event, and returns whether the caller gets the event.
fn note(charge: &mut impl Settle, dialect: &dyn Dialect, hide_usage: bool, event: &[u8]) -> bool {
    let event = dialect.event(event);
    charge.streamed(event.text_bytes);
    charge.told(event.report);
    if event.failed {
        charge.settle_failed();
    } else if event.last {
        // Settled before the last event is sent, so that the caller's next request finds the tokens that this one gives
        // back.
        charge.settle();
    }
    !(event.only_usage && hide_usage)
}

impl<B> Body for Metered<B>
where
    B: Body<Data = Bytes> + Unpin,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        loop {
            match this.end {
                End::NotYet => {}
                End::Failing(why) => {
                    ready!(this.silence.poll(cx));
                    this.end = End::Done;
                    return Poll::Ready(Some(Err(why.into())));
                }
                End::Done => return Poll::Ready(None),
            }
            let why = match Pin::new(&mut this.inner).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => {
                    this.silence.broken();
                    let Ok(bytes) = frame.into_data() else { continue };
                    let passed = this.read(bytes);
                    if !matches!(this.form, Form::Stream { .. }) && this.inner.is_end_stream() {
                        // Settled before the last byte is sent, so that the caller's next request finds the tokens that
                        // this one gives back.
                        this.ended();
                    }
                    if passed.is_empty() {
                        continue;
                    }
                    return Poll::Ready(Some(Ok(Frame::data(passed))));
                }
                Poll::Ready(None) => {
                    let rest = this.ended();
                    this.end = End::Done;
                    return Poll::Ready((!rest.is_empty()).then(|| Ok(Frame::data(rest))));
                }
                Poll::Ready(Some(Err(_))) => "the upstream broke off its answer",
                Poll::Pending => {
                    ready!(this.silence.poll(cx));
                    "the upstream stopped in the middle of its answer"
                }
            };
            if let Some(words) = this.broke(why) {
                return Poll::Ready(Some(Ok(Frame::data(words))));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self.form {
            Form::Whole { .. } | Form::Unreadable => {
                self.end == End::Done || (self.end == End::NotYet && self.inner.is_end_stream())
            }
            Form::Stream { .. } => self.end == End::Done,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self.form {
            Form::Whole { .. } | Form::Unreadable => self.inner.size_hint(),
            Form::Stream { .. } => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use allocation_counter::measure;

    use super::*;
    use crate::layer::{OpenAiChat, ReadUsage, Report};

    #[test]
    fn a_long_response_is_not_held_and_its_usage_is_read() {
        for (allowance, bytes, most) in
            [(Allowance::default(), 7 << 20, 2 << 20), (Allowance::exhausted(), 900_000, 80_000)]
        {
            let text = format!(r#"{{"choices":[{{"text":"{}"}}],"usage":{{"total_tokens":7}}}}"#, "x".repeat(bytes));
            let mut came = Came { allowance, ..Came::default() };
            assert!(measure(|| text.as_bytes().chunks(8 << 10).for_each(|piece| came.push(piece))).bytes_max < most);
            assert!(matches!(OpenAiChat.report(came.text()), Report::Told(_)));
            assert!(came.text_bytes(&OpenAiChat) >= bytes as u64);
        }
    }
}
