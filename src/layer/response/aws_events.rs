//! Incremental parser for AWS's binary event stream, in which Bedrock streams (docs/decisions/0078).
//!
//! A message is its length, its headers' length and their checksum, then headers, a payload and another checksum.
//! Invariants: bytes are forwarded unchanged and in order. At most one message is buffered, up to a size limit.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde_json::{Value, json};

use super::memory_limit::Allowance;

const PRELUDE: usize = 12;
const CHECKSUM: usize = 4;

/// A longer message is forwarded unread. Those with usage have a few hundred bytes.
const MAX_MESSAGE: usize = 1 << 20;

/// The type of a header whose value is a string.
const STRING: u8 = 7;

/// Splits a byte stream into messages.
#[derive(Debug, Default)]
pub struct AwsEvents {
    /// The start of an incomplete message.
    pending: Vec<u8>,
    /// How many further bytes are forwarded unread.
    unread: usize,
    allowance: Allowance,
}

impl AwsEvents {
    /// Parses the next chunk, passes the JSON of each message to `read`, and returns the bytes to forward.
    pub(super) fn push(&mut self, bytes: &[u8], mut read: impl FnMut(&[u8])) -> Bytes {
        self.pending.extend_from_slice(bytes);
        // The number of bytes at the start of `pending` that are ready to be forwarded.
        let mut done = 0;
        loop {
            let skipped = self.unread.min(self.pending.len() - done);
            done += skipped;
            self.unread -= skipped;

            let rest = &self.pending[done..];
            let ([length, headers, checksum, ..], _) = rest.as_chunks::<4>() else { break };
            let [length, headers] = [length, headers].map(|word| u32::from_be_bytes(*word) as usize);
            let is_intact = crc32fast::hash(&rest[..PRELUDE - CHECKSUM]).to_be_bytes() == *checksum;
            if !is_intact || headers.saturating_add(PRELUDE + CHECKSUM) > length {
                // The start of the next message is unknown, so the rest of the stream is forwarded unread.
                self.unread = usize::MAX;
            } else if length > MAX_MESSAGE || !self.allowance.resize(length) {
                // The message cannot be buffered, so only this one is forwarded unread.
                self.unread = length;
            } else if let Some(message) = rest.get(..length) {
                let (headers, payload) = message[PRELUDE..length - CHECKSUM].split_at(headers);
                read(&json_of(headers, payload));
                done += length;
            } else {
                break;
            }
        }

        if done == 0 {
            return Bytes::new();
        }
        let incomplete = self.pending.split_off(done);
        std::mem::replace(&mut self.pending, incomplete).into()
    }

    /// Returns the bytes still buffered at the end of the stream.
    pub(super) fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.pending).into()
    }
}

/// Returns a message's event. An exception gets the form of Anthropic's error events.
fn json_of<'a>(headers: &[u8], payload: &'a [u8]) -> Cow<'a, [u8]> {
    let value = || serde_json::from_slice::<Value>(payload).unwrap_or_default();
    if let Some(kind) = header(headers, ":exception-type").or_else(|| header(headers, ":error-code")) {
        return json!({"type": "error", "error": {"type": kind, "message": value()["message"]}})
            .to_string()
            .into_bytes()
            .into();
    }

    // `InvokeModel` wraps each of the model's own events.
    let wrapped = (header(headers, ":event-type") == Some("chunk")).then(value);
    wrapped.and_then(|chunk| BASE64_STANDARD.decode(chunk["bytes"].as_str()?).ok()).map_or(payload.into(), Cow::from)
}

/// Returns a header's value as text. Each header is its name's length, its name, a byte for its type, and its value.
fn header<'a>(mut headers: &'a [u8], wanted: &str) -> Option<&'a str> {
    let mut take = |length: usize| headers.split_off(..length);
    loop {
        let length = take(1)?[0];
        let name = take(length.into())?;
        let length = match take(1)?[0] {
            // A byte array and a string start with their length. The other types have a fixed size.
            6 | STRING => u16::from_be_bytes(take(2)?.try_into().ok()?).into(),
            // The index is the type: true, false, byte, short, integer, long, the two above, timestamp and UUID.
            kind => *[0, 0, 1, 2, 4, 8, 0, 0, 8, 16].get(usize::from(kind))?,
        };
        let value = take(length)?;
        if name == wanted.as_bytes() {
            return str::from_utf8(value).ok();
        }
    }
}

/// Returns the message that makes an SDK raise an error.
pub(super) fn exception(why: &str) -> Bytes {
    let headers = [
        (":message-type", "exception"),
        (":exception-type", "internalServerException"),
        (":content-type", "application/json"),
    ];
    // A string's length has two bytes. These values are short, so the first of them is 0.
    let header = |(name, value): (&str, &str)| {
        [&[name.len() as u8], name.as_bytes(), &[STRING, 0, value.len() as u8], value.as_bytes()].concat()
    };
    let headers = headers.map(header).concat();
    let payload = json!({"message": why}).to_string();

    let lengths = [PRELUDE + headers.len() + payload.len() + CHECKSUM, headers.len()];
    let with_checksum = |bytes: Vec<u8>| [&bytes[..], &crc32fast::hash(&bytes).to_be_bytes()].concat();

    let prelude = with_checksum(lengths.map(|length| (length as u32).to_be_bytes()).concat());
    with_checksum([prelude, headers, payload.into_bytes()].concat()).into()
}
