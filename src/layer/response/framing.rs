//! The ways in which a streamed response is divided into events.

use bytes::Bytes;

#[cfg(feature = "server")]
use super::aws_events::{self, AwsEvents};
use super::sse::Events;
use crate::layer::dialect::Dialect;

/// The parser of one stream.
#[derive(Debug)]
#[non_exhaustive]
pub enum Framing {
    /// Server-sent events.
    Sse(Events),
    /// AWS's event stream.
    #[cfg(feature = "server")]
    Aws(AwsEvents),
}

impl Framing {
    /// Returns the parser for a media type, if it is that of a stream.
    pub fn of(media_type: &[u8]) -> Option<Self> {
        #[cfg(feature = "server")]
        if media_type.eq_ignore_ascii_case(b"application/vnd.amazon.eventstream") {
            return Some(Self::Aws(AwsEvents::default()));
        }
        media_type.eq_ignore_ascii_case(b"text/event-stream").then(|| Self::Sse(Events::default()))
    }

    /// Parses the next chunk, and returns the bytes to forward. `keep` receives each event's JSON, and can drop a
    /// server-sent event.
    pub fn push(&mut self, bytes: Bytes, mut keep: impl FnMut(&[u8]) -> bool) -> Bytes {
        match self {
            Self::Sse(events) => events.push(bytes, &mut keep),
            #[cfg(feature = "server")]
            Self::Aws(events) => events.push(&bytes, |json| _ = keep(json)),
        }
    }

    /// Returns the bytes still buffered at the end of the stream.
    pub fn rest(&mut self, keep: impl FnMut(&[u8]) -> bool) -> Bytes {
        match self {
            Self::Sse(events) => events.rest(keep),
            #[cfg(feature = "server")]
            Self::Aws(events) => events.rest(),
        }
    }

    /// Returns the error event that ends a stream after the upstream has cut it off.
    pub(super) fn cut(&self, dialect: &dyn Dialect, why: &str) -> Bytes {
        match self {
            Self::Sse(_) => dialect.cut(why).into(),
            #[cfg(feature = "server")]
            Self::Aws(_) => aws_events::exception(why),
        }
    }
}
