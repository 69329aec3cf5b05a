//! Response body wrapper that holds the request's reservation and settles it.
//!
//! Invariants: the reservation is settled as soon as the usage is known, and at the latest when the body is dropped.
//! Slots are released after the inner body is dropped, and before the caller can see the end of the response.

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use memchr::memmem::Finder;
use tokio::time::{Instant, Sleep};

use super::background;
use super::charge::Charge;
use super::error_body::is_only_error;
use super::framing::Framing;
use super::generated::has_generated_text;
use super::held_slots::{self, HeldSlots};
use super::memory_limit::Allowance;
use super::observation::{Ending, Head};
use super::settle::Settle;
use super::sse::Events;
use crate::Slot;
use crate::layer::dialect::{Dialect, Event, Report};
use crate::layer::json_elide::{JsonElider, without_bulk};

/// The error of a response body that failed.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Maximum size of a response that is buffered in full, to read its usage at the end. A response that is longer, or
/// does not fit the [`Allowance`], is shortened by [`JsonElider`].
const MAX_BUFFERED: usize = 1 << 20;

/// Delay between the last bytes of a failed response and the body error. When a body fails, hyper discards everything
/// it has not written yet, even the headers. This delay is enough to flush them if the client is reading.
const FLUSH_DELAY: Duration = Duration::from_millis(100);

/// How a response body is parsed for usage.
#[derive(Debug)]
pub enum Form {
    /// As a single JSON document that contains the usage.
    Whole {
        /// The body received so far.
        buffer: BodyBuffer,
        /// Whether the response has an error status.
        failed: bool,
    },
    /// As a stream of events.
    Stream {
        /// Splits the stream into events.
        events: Framing,
        /// Whether to drop the usage-only event, because the caller did not request it.
        hide_usage: bool,
        /// Whether an event has arrived at which clients stop reading.
        is_over: bool,
    },
    /// Not parsed, because the body is compressed although compression was not requested, or is not metered.
    Unreadable,
}

/// The part of a non-streaming response received so far. Long responses are shortened.
#[derive(Debug, Default)]
pub struct BodyBuffer {
    text: Vec<u8>,
    long: Option<JsonElider>,
    bytes: u64,
    allowance: Allowance,
}

impl BodyBuffer {
    /// Appends a chunk. Once the body is too long to buffer, the rest of it is shortened as it arrives.
    fn push(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        let length = self.text.len() + bytes.len();
        if self.long.is_none() && length <= MAX_BUFFERED && self.allowance.resize(length) {
            return self.text.extend_from_slice(bytes);
        }

        // The shortened body starts with the text buffered so far, whose share of the memory limit is then released.
        let before = std::mem::take(&mut self.text);
        let long = self.long.get_or_insert_default();
        long.push(&before);
        long.push(bytes);
        self.allowance.resize(0);
    }

    fn text(&self) -> &[u8] {
        self.long.as_ref().map_or(&self.text, JsonElider::text)
    }

    /// Returns an upper bound on the generated tokens.
    fn text_bytes(&self, dialect: &dyn Dialect) -> u64 {
        let kept = dialect.text_bytes(self.text());
        // A shortened body has lost its long strings, so only its full length is a bound.
        if self.long.is_some() { kept.max(self.bytes) } else { kept }
    }

    /// Returns whether the body has generated text. A shortened one may have lost it.
    fn has_generated_text(&self) -> bool {
        self.bytes > MAX_BUFFERED as u64 || has_generated_text(self.text())
    }
}

impl Form {
    /// Returns the parser for a non-streaming response.
    pub fn whole(failed: bool) -> Self {
        Self::Whole { buffer: BodyBuffer::default(), failed }
    }

    /// Returns the parser for a streaming response.
    pub fn stream(hide_usage: bool) -> Self {
        Self::Stream { events: Framing::Sse(Events::default()), hide_usage, is_over: false }
    }

    /// Parses a chunk of the response, and returns the part to forward to the caller.
    pub(in crate::layer) fn read(&mut self, charge: &mut impl Settle, dialect: &dyn Dialect, bytes: Bytes) -> Bytes {
        match self {
            Self::Whole { buffer, .. } => {
                if !charge.is_settled() {
                    buffer.push(&bytes);
                }
                bytes
            }
            Self::Stream { events, hide_usage, is_over } => {
                events.push(bytes, |event| record_event(charge, dialect, *hide_usage, is_over, event))
            }
            Self::Unreadable => bytes,
        }
    }

    /// Settles the charge at the end of the response, and returns any bytes that are still buffered.
    pub(in crate::layer) fn ended(&mut self, charge: &mut impl Settle, dialect: &dyn Dialect) -> Bytes {
        let mut rest = Bytes::new();
        match self {
            Self::Stream { events, hide_usage, is_over } => {
                rest = events.rest(|event| record_event(charge, dialect, *hide_usage, is_over, event));
                charge.finish(Ending::Complete);
            }
            _ if charge.is_settled() => {}
            Self::Whole { buffer, failed: false } if buffer.long.is_none() && is_only_error(&buffer.text, dialect) => {
                charge.observation().head = Head::ServerError;
                charge.finish(Ending::Failed);
            }
            Self::Whole { buffer, failed } => {
                // The usage of a background response is not final while it is running.
                let is_running = charge.observation().is_in_background() && background::is_running(buffer.text());
                let report = if is_running { Report::None } else { dialect.report(buffer.text()) };
                charge.read_details(buffer.text(), report);

                let seen = charge.observation();
                seen.received(0, report);
                // Without reported usage, the charge depends on the amount of text.
                if !*failed && seen.tally.without_missing(true, true).usage().is_none() {
                    let text_bytes = buffer.text_bytes(dialect);
                    seen.has_output = text_bytes > 0 && buffer.has_generated_text();
                    seen.received(text_bytes, Report::None);
                }

                charge.read_background_id(buffer.text());
                charge.finish(if *failed { Ending::Failed } else { Ending::Complete });
            }
            Self::Unreadable => charge.finish(Ending::Unreadable),
        }
        rest
    }

    /// Settles the charge of a response that the upstream cut off.
    pub(in crate::layer) fn broke(&self, charge: &mut impl Settle, dialect: &dyn Dialect) {
        // These bytes count as generated text. A stream's text is already counted, and an error has none.
        let unread_bytes = match self {
            Self::Stream { .. } | Self::Whole { failed: true, .. } => 0,
            // On an unknown path the body may not be text, and a partial image must not be charged as text.
            Self::Whole { buffer, .. } if !dialect.is_known() => without_bulk(buffer.text()),
            Self::Whole { buffer, .. } => buffer.bytes,
            Self::Unreadable => return charge.finish(Ending::Unreadable),
        };

        charge.observation().received(unread_bytes, Report::None);
        charge.finish(Ending::Failed);
    }
}

/// A response body that holds its request's reservation. The reservation is settled as soon as the usage is known, and
/// at the latest when the body ends, fails or is dropped.
#[derive(Debug)]
pub struct Metered<B> {
    /// `None` once it has been dropped in order to release the slots.
    inner: Option<B>,
    charge: Charge,
    /// Follows `inner` and `charge`, so that it is dropped after them.
    slots: Option<Box<HeldSlots>>,
    dialect: Arc<dyn Dialect>,
    form: Form,
    idle_timeout: IdleTimeout,
    /// Whether the body has ended, or will fail once its last bytes are flushed.
    end: End,
}

/// Idle timeout between chunks.
///
/// The timer is armed on the first wait and re-armed only when it fires, so most chunks cost just one clock read.
#[derive(Debug)]
struct IdleTimeout {
    timeout: Duration,
    since: Instant,
    timer: Option<Pin<Box<Sleep>>>,
}

impl IdleTimeout {
    fn new(timeout: Duration) -> Self {
        Self { timeout, since: Instant::now(), timer: None }
    }

    /// Restarts the timeout because a chunk arrived.
    fn reset(&mut self) {
        self.since = Instant::now();
    }

    /// Resolves when the timeout has elapsed since the last chunk.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(ends) = self.since.checked_add(self.timeout) else { return Poll::Pending };
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(ends)));
        loop {
            ready!(timer.as_mut().poll(cx));
            // The timer may have been armed before the latest chunk, in which case it has fired too early.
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
    /// Wraps a body together with its request's reservation.
    #[doc(hidden)]
    pub fn new(inner: B, mut charge: Charge, dialect: Arc<dyn Dialect>, form: Form, idle: Duration) -> Self {
        charge.set_dialect(&dialect);
        let idle_timeout = IdleTimeout::new(idle);
        let mut this = Self { inner: Some(inner), charge, slots: None, dialect, form, idle_timeout, end: End::NotYet };
        if this.is_complete() {
            // An empty body is never read, so it is settled here.
            this.ended();
        }
        this
    }

    /// Keeps the slots until the inner body ends. They are released at once if it is already complete.
    pub(crate) fn with_slots(mut self, of_deployment: Option<Slot>, of_callers: Vec<Slot>) -> Self {
        if (of_deployment.is_some() || !of_callers.is_empty()) && !self.is_complete() {
            self.slots = Some(Box::new(HeldSlots::new(of_deployment, of_callers)));
        }
        self
    }

    /// Returns whether a non-streaming response has been read in full.
    fn is_complete(&self) -> bool {
        // Over HTTP/2 the end may follow in a frame of its own, but the caller relies on `content-length`.
        let is_read = |inner: &B| inner.is_end_stream() || inner.size_hint().exact() == Some(0);
        !matches!(self.form, Form::Stream { .. }) && self.inner.as_ref().is_none_or(is_read)
    }
}

impl<B> Metered<B> {
    pub(super) fn awaits_only_usage(&self) -> bool {
        self.charge.awaits_only_usage()
    }

    /// Returns a number that grows with a stream's generated text, and at its last event. `None` for other responses.
    #[cfg(feature = "server")]
    pub(super) fn stream_progress(&mut self) -> Option<u64> {
        let seen = self.charge.observation();
        let text = if seen.has_output { seen.text_bytes } else { 0 };
        matches!(self.form, Form::Stream { .. }).then(|| text.saturating_add(seen.has_last_event.into()))
    }

    /// Returns whether the upstream has broken the response off, so that the body is about to fail.
    #[cfg(feature = "server")]
    pub(super) fn is_cut(&self) -> bool {
        matches!(self.end, End::Failing(_))
    }

    pub(super) fn release_caller_slots(&mut self) {
        if let Some(slots) = &mut self.slots {
            slots.of_callers.clear();
        }
    }

    fn read(&mut self, bytes: Bytes) -> Bytes {
        self.form.read(&mut self.charge, &*self.dialect, bytes)
    }

    fn ended(&mut self) -> Bytes {
        self.form.ended(&mut self.charge, &*self.dialect)
    }

    /// If the request holds slots, closes the inner body and then releases them. Returns `last`, preceded by any bytes
    /// that were withheld.
    fn release(&mut self, last: Bytes) -> Bytes {
        let Some(slots) = self.slots.take() else { return last };
        self.inner = None;
        slots.release(last)
    }

    /// Returns whether the last event of a stream has arrived while the request still holds slots.
    fn is_finishing(&self) -> bool {
        self.slots.is_some() && matches!(self.form, Form::Stream { is_over: true, .. })
    }

    /// Settles a complete response, releases its slots and returns its last frame.
    fn finish(&mut self) -> Option<Result<Frame<Bytes>, BoxError>> {
        let rest = self.ended();
        let rest = self.release(rest);
        self.end = End::Done;
        (!rest.is_empty()).then(|| Ok(Frame::data(rest)))
    }

    /// Settles a response that was cut off. For a stream, returns an error event for the caller. The body fails after a
    /// short delay, so that hyper writes the headers first.
    fn abort(&mut self, why: &'static str) -> Option<Bytes> {
        self.form.broke(&mut self.charge, &*self.dialect);
        let error_event = match &self.form {
            Form::Stream { events, .. } => Some(events.cut(&*self.dialect, why)),
            _ => None,
        };

        self.release(Bytes::new());
        self.end = End::Failing(why);
        self.idle_timeout = IdleTimeout::new(FLUSH_DELAY);
        error_event
    }
}

/// Records the usage in an event, and returns whether to forward the event to the caller.
fn record_event(
    charge: &mut impl Settle,
    dialect: &dyn Dialect,
    hide_usage: bool,
    is_over: &mut bool,
    json: &[u8],
) -> bool {
    let mut event = dialect.event(json);
    if charge.observation().is_in_background() && !event.last {
        // The usage of one step says nothing about the steps that run after the client has left.
        event.report = Report::None;
    }
    // Ollama's chunks report a usage of zero until the last one.
    let is_zero = matches!(event.report, Report::Told(tally) if tally.usage().is_some_and(|usage| usage.total == 0));
    if is_zero && !event.last && !event.only_usage {
        event.report = Report::None;
    }

    let finished = finished_choices(json);
    // Some servers report the usage of each choice separately. It is partial until the last choice has its report.
    let is_partial = dialect.path().ends_with("/completions") && charge.observation().choices.add(&mut event, finished);
    *is_over |= held_slots::ends_stream(dialect, &event, json);
    charge.read_details(json, event.report);

    let seen = charge.observation();
    seen.received(event.text_bytes, event.report);
    seen.is_usage_final &= !is_partial;
    seen.has_error = event.failed;
    seen.has_last_event = *is_over || event.last;
    if has_output(&event, json) {
        seen.has_output = true;
        charge.generating();
    }

    charge.choices_finished(finished, event.report);
    charge.read_background_id(json);

    if event.failed {
        charge.finish(Ending::Failed);
    } else if event.last {
        // Settle before sending the last event, so that the refund is available to the caller's next request.
        charge.finish(Ending::Complete);
    } else if event.report != Report::None && !event.only_usage && !is_partial {
        charge.settle_prompt();
    }

    !(event.only_usage && hide_usage)
}

/// Counts the choices that end in an event of OpenAI, Gemini or Bedrock. Generated text cannot imitate these fields,
/// because its quotes are escaped.
fn finished_choices(json: &[u8]) -> u64 {
    // All three names end like this, so one search finds them.
    static NAME_END: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("eason\""));
    let has_reason = |at: &usize| {
        let (name, rest) = json.split_at(at + NAME_END.needle().len());
        let value = rest.trim_ascii_start().strip_prefix(b":").unwrap_or_default().trim_ascii_start();
        matches!(value, [b'"', first, ..] if *first != b'"')
            && ["\"finish_reason\"", "\"finishReason\"", "\"stopReason\""]
                .iter()
                .any(|field| name.ends_with(field.as_bytes()))
    };
    NAME_END.find_iter(json).filter(has_reason).count() as u64
}

/// Returns whether an event has text other than the role, which some upstreams send before generating anything.
pub fn has_output(event: &Event, json: &[u8]) -> bool {
    let is_role =
        event.text_bytes == "assistant".len() as u64 && memchr::memmem::find(json, b"\"assistant\"").is_some();
    event.text_bytes > 0 && !is_role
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
                    // `abort` has set this timeout to `FLUSH_DELAY`.
                    ready!(this.idle_timeout.poll(cx));
                    this.end = End::Done;
                    return Poll::Ready(Some(Err(why.into())));
                }
                End::Done => return Poll::Ready(None),
            }

            let polled = this.inner.as_mut().map_or(Poll::Ready(None), |inner| Pin::new(inner).poll_frame(cx));
            let why = match polled {
                Poll::Ready(Some(Ok(frame))) => {
                    this.idle_timeout.reset();
                    // Trailers are dropped.
                    let Ok(bytes) = frame.into_data() else { continue };
                    let mut passed = this.read(bytes);
                    if this.is_complete() {
                        // Settle before sending the last byte, so that the refund and the slots are available to the
                        // caller's next request.
                        this.ended();
                        passed = this.release(passed);
                    } else if this.is_finishing() {
                        // The last event is withheld until the slots are released, for the client's next request.
                        if this.slots.as_mut().is_some_and(|slots| slots.withhold(&passed)) {
                            continue;
                        }
                        return Poll::Ready(this.finish());
                    }
                    if passed.is_empty() {
                        continue;
                    }
                    return Poll::Ready(Some(Ok(Frame::data(passed))));
                }
                Poll::Ready(None) => return Poll::Ready(this.finish()),
                // After the last event the response is complete, even if the connection fails.
                Poll::Ready(Some(Err(_))) if this.is_finishing() => return Poll::Ready(this.finish()),
                Poll::Pending if this.is_finishing() => {
                    ready!(this.slots.as_mut().map_or(Poll::Ready(()), |slots| slots.poll_grace(cx)));
                    return Poll::Ready(this.finish());
                }
                Poll::Ready(Some(Err(_))) => "the connection to the upstream failed before the response was complete",
                Poll::Pending => {
                    ready!(this.idle_timeout.poll(cx));
                    "the upstream stopped sending data in the middle of its response"
                }
            };

            if let Some(error_event) = this.abort(why) {
                return Poll::Ready(Some(Ok(Frame::data(error_event))));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        // When the inner body ends, a stream may still have buffered bytes, and a failing body has an error to return.
        match self.form {
            Form::Whole { .. } | Form::Unreadable => {
                self.end == End::Done || (self.end == End::NotYet && self.inner.as_ref().is_none_or(B::is_end_stream))
            }
            Form::Stream { .. } => self.end == End::Done,
        }
    }

    fn size_hint(&self) -> SizeHint {
        // A stream's length can change, because its usage event may be dropped or an error event added.
        match (&self.form, &self.inner) {
            (Form::Whole { .. } | Form::Unreadable, Some(inner)) => inner.size_hint(),
            _ => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use allocation_counter::measure;

    use super::*;
    use crate::layer::parts::Prompts;
    use crate::layer::{Call, OpenAiChat, ReadUsage};

    /// A body that never signals its end, like an HTTP/2 response whose last frame is late.
    struct OpenEnded(Option<Bytes>);

    impl Body for OpenEnded {
        type Data = Bytes;
        type Error = BoxError;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
            self.0.take().map_or(Poll::Pending, |bytes| Poll::Ready(Some(Ok(Frame::data(bytes)))))
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(self.0.as_ref().map_or(0, |bytes| bytes.len() as u64))
        }
    }

    #[tokio::test]
    async fn response_is_settled_when_its_content_length_has_arrived() {
        let call =
            Call { model: "m".into(), prompt: 5, cap: Some(99), choices: 1, body: Bytes::new(), hide_usage: false };
        let charge = Charge::of_callers(Vec::new(), Arc::new(()), (&call, &Prompts::new(&call)));
        let inner = OpenEnded(Some(r#"{"usage":{"total_tokens":7}}"#.into()));
        let mut body = Metered::new(inner, charge, Arc::new(OpenAiChat), Form::whole(false), Duration::MAX);
        // hyper drops a body as soon as it has written `content-length` bytes.
        http_body_util::BodyExt::frame(&mut body).await.unwrap().unwrap();
        assert!(body.charge.is_settled() && body.charge.observation().tally.usage().is_some());
    }

    #[test]
    fn only_a_reason_with_a_value_finishes_a_choice() {
        let events = [
            r#"[{"finish_reason": null}, {"finish_reason":""}, {"content":"\"finish_reason\":\"stop\""}]"#,
            r#"{"finish_reason" : "stop", "native_finish_reason":"stop"}"#,
            r#"[{"finishReason":"STOP"}, {"stopReason":"end_turn"}]"#,
        ];
        assert_eq!(events.map(|it| finished_choices(it.as_bytes())), [0, 1, 2]);
    }

    #[test]
    fn role_alone_is_not_the_first_token() {
        for (delta, is_role) in [(r#""role":"assistant","content":null"#, true), (r#""content":"nine char""#, false)] {
            let json = format!(r#"{{"choices":[{{"delta":{{{delta}}}}}]}}"#);
            assert_eq!(has_output(&OpenAiChat.event(json.as_bytes()), json.as_bytes()), !is_role);
        }
    }

    #[test]
    fn long_response_is_not_buffered_and_its_usage_is_read() {
        for (allowance, bytes, most) in
            [(Allowance::default(), 7 << 20, 2 << 20), (Allowance::exhausted(), 900_000, 80_000)]
        {
            let text = format!(r#"{{"choices":[{{"text":"{}"}}],"usage":{{"total_tokens":7}}}}"#, "x".repeat(bytes));
            let mut received = BodyBuffer { allowance, ..BodyBuffer::default() };
            assert!(
                measure(|| text.as_bytes().chunks(8 << 10).for_each(|piece| received.push(piece))).bytes_max < most
            );
            assert!(matches!(OpenAiChat.report(received.text()), Report::Told(_)));
            assert!(received.text_bytes(&OpenAiChat) >= bytes as u64);
        }
    }
}
