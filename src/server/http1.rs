//! HTTP/1 as a client writes and reads it (RFC 9112).
//!
//! Knows where an answer ends. Must not know sockets, nor the syntax of heads and of chunks' sizes, which `httparse` does. The
//! invariant it keeps: an answer is the same however its bytes are cut, and one whose end is in doubt is an error.

use std::mem::MaybeUninit;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use bytes::{Buf, Bytes};
use httparse::Status;

/// The most headers of an answer.
const MAX_HEADERS: usize = 100;

/// The most bytes of an answer's head, of the line before a chunk, or of a trailer.
const MAX_HEAD: usize = 400 << 10;

/// What is wrong with an answer, for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// Its head cannot be read.
    #[error("its answer is not HTTP/1: {0}")]
    Head(httparse::Error),
    /// Its head or one of its lines is too long.
    #[error("the head of its answer, or a line between its chunks, is too long")]
    TooLarge,
    /// Its head does not say where it ends, or says so in two ways.
    #[error("its answer has no length that can be true")]
    Length,
    /// A chunk is not as long as it says.
    #[error("a chunk of its answer is broken")]
    Chunk,
}

/// Returns the head of a request whose body has so many bytes, with room for `more` bytes behind it.
pub(super) fn request(head: &Parts, host: &HeaderValue, body: usize, more: usize) -> Vec<u8> {
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    // Enough for usual headers.
    let mut text = Vec::with_capacity(target.len() + 64 * (head.headers.len() + 2) + more);
    for word in [head.method.as_str(), " ", target, " HTTP/1.1\r\n"] {
        text.extend_from_slice(word.as_bytes());
    }
    // The types of names and values hold no line's end.
    let mut line = |name: &str, value: &[u8]| {
        text.extend_from_slice(name.as_bytes());
        text.extend_from_slice(b": ");
        text.extend_from_slice(value);
        text.extend_from_slice(b"\r\n");
    };
    let mut has_host = false;
    for (name, value) in &head.headers {
        has_host |= name == header::HOST;
        if name != header::CONTENT_LENGTH && name != header::TRANSFER_ENCODING {
            line(name.as_str(), value.as_bytes());
        }
    }
    if !has_host {
        line("host", host.as_bytes());
    }
    if body > 0 || matches!(head.method, Method::POST | Method::PUT | Method::PATCH) {
        line("content-length", itoa::Buffer::new().format(body).as_bytes());
    }
    text.extend_from_slice(b"\r\n");
    text
}

/// Takes the head of an answer out of `came`, if all of it is there. Heads of 1xx before it are dropped. The request's
/// headers are emptied, because the answer uses their memory.
pub fn answer(came: &mut Bytes, asked: &mut Parts) -> Result<Option<Response<Reader>>, Malformed> {
    loop {
        let mut lines = [MaybeUninit::uninit(); MAX_HEADERS];
        let mut head = httparse::Response::new(&mut []);
        let parsed = httparse::ParserConfig::default().parse_response_with_uninit_headers(&mut head, came, &mut lines);
        let Status::Complete(length) = parsed.map_err(Malformed::Head)? else { return unfinished(came).map(|()| None) };
        let status = StatusCode::from_u16(head.code.unwrap_or(0)).or(Err(Malformed::Head(httparse::Error::Status)))?;
        if status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS {
            came.advance(length);
            continue;
        }
        let mut headers = std::mem::take(&mut asked.headers);
        headers.clear();
        for httparse::Header { name, value } in head.headers {
            let name = HeaderName::from_bytes(name.as_bytes()).or(Err(Malformed::Head(httparse::Error::HeaderName)))?;
            let value = HeaderValue::from_maybe_shared(came.slice_ref(value));
            headers.append(name, value.or(Err(Malformed::Head(httparse::Error::HeaderValue)))?);
        }
        let mut answer = Response::new(Reader::new(&asked.method, status, head.version == Some(1), &headers)?);
        (*answer.status_mut(), *answer.headers_mut()) = (status, headers);
        came.advance(length);
        return Ok(Some(answer));
    }
}

/// Refuses a head or a line that has grown too long to wait for its end.
fn unfinished(came: &[u8]) -> Result<(), Malformed> {
    if came.len() > MAX_HEAD { Err(Malformed::TooLarge) } else { Ok(()) }
}

/// Reads the body of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reader {
    next: Next,
    /// Whether the connection can take a request behind this answer.
    pub(super) keeps_alive: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// So many bytes, and then the end.
    Bytes(u64),
    /// All bytes until the connection is closed.
    UntilClosed,
    ChunkSize,
    /// So many bytes of a chunk, and then a line's end.
    Chunk(u64),
    Trailer,
}

impl Reader {
    /// As RFC 9112 has it in section 6.3.
    fn new(method: &Method, status: StatusCode, is_1_1: bool, headers: &HeaderMap) -> Result<Self, Malformed> {
        let (mut length, mut is_chunked, mut closes, mut stays) = (Ok(None), None, false, is_1_1);
        for (name, value) in headers {
            let mut words = value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
            if name == header::CONTENT_LENGTH {
                length = length.and_then(|known| words.try_fold(known, same_length));
            } else if name == header::TRANSFER_ENCODING {
                is_chunked = words.next_back().map(|last| last.eq_ignore_ascii_case(b"chunked"));
            } else if name == header::CONNECTION {
                closes |= words.clone().any(|word| word.eq_ignore_ascii_case(b"close"));
                stays |= words.any(|word| word.eq_ignore_ascii_case(b"keep-alive"));
            }
        }
        let next = match is_chunked {
            _ if matches!(status.as_u16(), 101 | 204 | 304) || method == Method::HEAD => Next::Bytes(0),
            Some(_) if !is_1_1 => return Err(Malformed::Length),
            Some(true) => Next::ChunkSize,
            Some(false) => Next::UntilClosed,
            None => length?.map_or(Next::UntilClosed, Next::Bytes),
        };
        // An upstream that names two ends may mean the other one.
        closes |= is_chunked.is_some() && length != Ok(None);
        closes |= status == StatusCode::SWITCHING_PROTOCOLS || next == Next::UntilClosed;
        Ok(Self { next, keeps_alive: stays && !closes })
    }

    /// Returns how many bytes are still to come, if that is known.
    pub(super) const fn left(&self) -> Option<u64> {
        match self.next {
            Next::Bytes(left) => Some(left),
            _ => None,
        }
    }

    /// Notes that the connection was closed, and returns whether the answer is whole then.
    pub(super) fn closed(&mut self) -> bool {
        if self.next == Next::UntilClosed {
            self.next = Next::Bytes(0);
        }
        self.left() == Some(0)
    }

    /// Takes all bytes of the body out of `came` that are there. Those before a broken chunk come before its error.
    pub fn read(&mut self, came: &mut Bytes) -> Result<Bytes, Malformed> {
        let mut chunks = Vec::new();
        loop {
            match self.step(came) {
                Ok(Some(piece)) if matches!(self.next, Next::Chunk(_)) => {
                    // Events that came together are passed on together.
                    chunks.reserve(piece.len() + came.len());
                    chunks.extend_from_slice(&piece);
                }
                Ok(Some(piece)) if !piece.is_empty() => return Ok(piece),
                Ok(Some(_)) => {}
                Err(malformed) if chunks.is_empty() => return Err(malformed),
                Ok(None) | Err(_) => return Ok(chunks.into()),
            }
        }
    }

    /// Takes the next part out of `came`, and returns its bytes of the body; `None` if it has not come. An error changes nothing.
    fn step(&mut self, came: &mut Bytes) -> Result<Option<Bytes>, Malformed> {
        let (length, next) = match self.next {
            _ if came.is_empty() => return Ok(None),
            Next::Bytes(0) => return Ok(None),
            Next::UntilClosed => return Ok(Some(std::mem::take(came))),
            Next::Bytes(ref mut left) | Next::Chunk(ref mut left @ 1..) => {
                let piece = came.split_to(came.len().min(usize::try_from(*left).unwrap_or(usize::MAX)));
                *left -= piece.len() as u64;
                return Ok(Some(piece));
            }
            Next::Chunk(0) => match came[..] {
                [b'\r'] => return Ok(None),
                [b'\r', b'\n', ..] => (2, Next::ChunkSize),
                _ => return Err(Malformed::Chunk),
            },
            Next::ChunkSize => match httparse::parse_chunk_size(came).ok().filter(|_| came[0].is_ascii_hexdigit()) {
                Some(Status::Complete((length, 0))) => (length, Next::Trailer),
                Some(Status::Complete((length, size))) => (length, Next::Chunk(size)),
                Some(Status::Partial) => return unfinished(came).map(|()| None),
                None => return Err(Malformed::Chunk),
            },
            Next::Trailer => match came.windows(2).position(|pair| pair == b"\r\n") {
                Some(0) => (2, Next::Bytes(0)),
                Some(end) => (end + 2, Next::Trailer),
                None => return unfinished(came).map(|()| None),
            },
        };
        came.advance(length);
        self.next = next;
        Ok(Some(Bytes::new()))
    }
}

/// Returns the length that a word of `content-length` says, if it is one and no earlier word has said another.
fn same_length(known: Option<u64>, word: &[u8]) -> Result<Option<u64>, Malformed> {
    let digits = str::from_utf8(word).ok().filter(|word| !word.starts_with('+'));
    let length =
        digits.and_then(|digits| digits.parse().ok()).filter(|length| known.is_none_or(|known| known == *length));
    length.map(Some).ok_or(Malformed::Length)
}
