//! Search for the page objects, the page tree and the object streams in a PDF, which may arrive in pieces of any size.

use super::page_tree::PageTree;

/// The keyword after which a stream's content begins.
const STREAM: &[u8] = b"stream";

/// One more than the length of the longest name of interest, so that no longer name is taken for it.
const MAX_NAME: usize = "ObjStm".len() + 1;

#[derive(Default)]
pub(super) struct Scanner {
    /// The page objects so far.
    pub(super) pages: u64,
    pub(super) tree: PageTree,
    state: State,
}

#[derive(Clone, Copy, Default)]
enum State {
    /// Before the next name or angle bracket.
    #[default]
    Searching,
    /// After this angle bracket. A second one opens or closes a dictionary.
    Bracket(u8),
    /// Inside a name, which is the value of `/Type` if `is_type`.
    Name { start: [u8; MAX_NAME], length: usize, is_type: bool },
    /// Between `/Type` and its value.
    AfterType,
    /// After `/Count`, with the value of the digits so far.
    Count(Option<u64>),
    /// In the space after that value. Another number would make it a reference to an object.
    AfterCount(u64),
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
                bytes = &bytes[memchr::memchr3(b'/', b'<', b'>', bytes)?..];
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
            State::AfterType if byte == b'/' => State::Name { start: [0; MAX_NAME], length: 0, is_type: true },
            State::AfterType | State::Count(None) | State::AfterCount(_) if is_space(byte) => self.state,
            State::Bracket(b'<') if byte == b'<' => {
                self.tree.open_dictionary();
                State::Searching
            }
            State::Bracket(b'>') if byte == b'>' => {
                self.tree.close_dictionary();
                State::Searching
            }
            State::Count(value) if byte.is_ascii_digit() => {
                State::Count(Some(value.unwrap_or(0).saturating_mul(10).saturating_add(u64::from(byte - b'0'))))
            }
            State::Count(Some(value)) if is_space(byte) => State::AfterCount(value),
            State::Count(Some(value)) | State::AfterCount(value) if !byte.is_ascii_digit() => {
                self.tree.dictionary().count = value;
                begun_by(byte)
            }
            State::Searching | State::AfterType | State::Bracket(_) | State::Count(_) | State::AfterCount(_) => {
                begun_by(byte)
            }
            State::Dictionary { matched } if byte != STREAM[matched] => {
                State::Dictionary { matched: usize::from(byte == STREAM[0]) }
            }
            State::Dictionary { matched } if matched + 1 < STREAM.len() => State::Dictionary { matched: matched + 1 },
            State::Dictionary { .. } | State::BeforeContent => State::BeforeContent,
        }
    }

    fn after_name(&mut self, name: &[u8], is_type: bool) -> State {
        match name {
            b"Type" => return State::AfterType,
            b"Count" => return State::Count(None),
            b"ObjStm" if is_type => return State::Dictionary { matched: 0 },
            b"Page" if is_type => self.pages += 1,
            b"Pages" if is_type => self.tree.dictionary().is_node = true,
            b"Parent" => self.tree.dictionary().has_parent = true,
            // Only a trailer has this key.
            b"Root" => self.tree.end_revision(),
            _ => {}
        }
        State::Searching
    }
}

/// Returns the state after a byte that continues nothing.
const fn begun_by(byte: u8) -> State {
    match byte {
        b'/' => State::Name { start: [0; MAX_NAME], length: 0, is_type: false },
        b'<' | b'>' => State::Bracket(byte),
        _ => State::Searching,
    }
}

const fn is_space(byte: u8) -> bool {
    byte == 0 || byte.is_ascii_whitespace()
}

const fn ends_name(byte: u8) -> bool {
    is_space(byte) || matches!(byte, b'/' | b'<' | b'>' | b'[' | b']' | b'(' | b')' | b'{' | b'}' | b'%')
}
