//! Search for the page objects and object streams in a PDF, which may arrive in pieces of any size.
//!
//! Only `/Type /Page` and `/Type /ObjStm` are read. The page tree's `/Count` is ignored, because nothing has to back it.

/// The keyword after which a stream's content begins.
const STREAM: &[u8] = b"stream";

/// One more than the length of the longest name of interest, so that no longer name is taken for it.
const MAX_NAME: usize = "ObjStm".len() + 1;

#[derive(Default)]
pub(super) struct Scanner {
    /// The page objects so far.
    pub(super) pages: u64,
    state: State,
}

#[derive(Clone, Copy, Default)]
enum State {
    /// Before the next name.
    #[default]
    Searching,
    /// Inside a name, which is the value of `/Type` if `is_type`.
    Name { start: [u8; MAX_NAME], length: usize, is_type: bool },
    /// Between `/Type` and its value.
    AfterType,
    /// In an object stream's dictionary, after this many letters of [`STREAM`].
    Dictionary { matched: usize },
    /// At the line break before an object stream's content.
    BeforeContent,
}

impl Scanner {
    /// Reads bytes. If an object stream's content begins in them, stops there and returns the rest.
    pub(super) fn read_until_object_stream<'a>(&mut self, mut bytes: &'a [u8]) -> Option<&'a [u8]> {
        loop {
            if matches!(self.state, State::Searching) {
                bytes = &bytes[memchr::memchr(b'/', bytes)?..];
            }

            let (byte, rest) = bytes.split_first()?;
            if matches!(self.state, State::BeforeContent) && !matches!(byte, b'\r' | b'\n') {
                self.state = State::Searching;
                return Some(bytes);
            }
            self.state = self.after(*byte);
            bytes = rest;
        }
    }

    /// Returns the state after one more byte.
    fn after(&mut self, byte: u8) -> State {
        match self.state {
            State::Name { mut start, length, is_type } if !ends_name(byte) => {
                let Some(place) = start.get_mut(length) else { return State::Searching };
                *place = byte;
                State::Name { start, length: length + 1, is_type }
            }
            State::Name { start, length, is_type } => {
                // The byte that ends a name may begin the next one, so it is read again in the new state.
                self.state = self.after_name(&start[..length], is_type);
                self.after(byte)
            }
            State::Searching | State::AfterType if byte == b'/' => {
                State::Name { start: [0; MAX_NAME], length: 0, is_type: matches!(self.state, State::AfterType) }
            }
            State::AfterType if is_space(byte) => State::AfterType,
            State::Searching | State::AfterType => State::Searching,
            State::Dictionary { matched } if byte != STREAM[matched] => {
                State::Dictionary { matched: usize::from(byte == STREAM[0]) }
            }
            State::Dictionary { matched } if matched + 1 < STREAM.len() => State::Dictionary { matched: matched + 1 },
            State::Dictionary { .. } | State::BeforeContent => State::BeforeContent,
        }
    }

    fn after_name(&mut self, name: &[u8], is_type: bool) -> State {
        match name {
            b"Type" => State::AfterType,
            b"ObjStm" if is_type => State::Dictionary { matched: 0 },
            b"Page" if is_type => {
                self.pages += 1;
                State::Searching
            }
            _ => State::Searching,
        }
    }
}

const fn is_space(byte: u8) -> bool {
    byte == 0 || byte.is_ascii_whitespace()
}

const fn ends_name(byte: u8) -> bool {
    is_space(byte) || matches!(byte, b'/' | b'<' | b'>' | b'[' | b']' | b'(' | b')' | b'{' | b'}' | b'%')
}
