//! Lexer for JSON that `serde_json` has already validated. It allocates nothing.
//!
//! `serde_json` copies every string that has an escape, even to measure it or to name it in an error, so one long
//! string would double a request's memory. On invalid JSON the results mean nothing, but every call returns without a
//! panic.

use std::borrow::Cow;

/// One token. Commas and colons are skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    Array,
    Object,
    /// The end of an array or an object.
    End,
    Text(Text<'a>),
    /// A number, `true`, `false` or `null`.
    Word(&'a str),
}

/// A string, not decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Text<'a> {
    /// Without its quotes.
    raw: &'a str,
    /// The decoded length in bytes. `None` if it holds half of a surrogate pair.
    pub(super) length: Option<usize>,
}

/// Maximum length of a string that [`Text::word`] returns. Every field name and type that the dialects use is shorter.
const MAX_WORD: usize = 64;

impl<'a> Text<'a> {
    /// Returns the JSON value as a string, if it is one and is valid Unicode.
    pub(super) fn of(json: &'a str) -> Option<Self> {
        match Tokens::new(json).next()? {
            Token::Text(text) if text.length.is_some() => Some(text),
            _ => None,
        }
    }

    /// Returns the decoded string, or an empty one if it is too long to be a keyword.
    pub(super) fn word(self) -> Cow<'a, str> {
        if self.length.is_some_and(|length| length <= MAX_WORD) { self.prefix(MAX_WORD) } else { Cow::default() }
    }

    /// Returns whether the string begins with these characters, none of which is escaped.
    pub(super) fn starts_with(self, start: &str) -> bool {
        self.raw.starts_with(start)
    }

    /// Returns the decoded string in parts, without a copy. It ends before the first escape that is not ASCII.
    pub(super) fn parts(self) -> impl Iterator<Item = &'a [u8]> {
        static ASCII: [u8; 128] = ascii_table();

        let mut rest = self.raw.as_bytes();
        std::iter::from_fn(move || {
            let plain = memchr::memchr(b'\\', rest).unwrap_or(rest.len());
            if plain > 0 {
                return rest.split_off(..plain);
            }

            let (char, taken) = escape(rest)?;
            rest = &rest[taken..];
            ASCII.get(char as usize).map(std::slice::from_ref)
        })
    }

    /// Decodes as many characters as fit into `max` bytes.
    pub(super) fn prefix(self, max: usize) -> Cow<'a, str> {
        if self.length == Some(self.raw.len()) {
            return truncated(self.raw, max).into();
        }

        let mut decoded = String::with_capacity(self.raw.len().min(max));
        let mut rest = self.raw;
        loop {
            let plain = truncated(rest, max - decoded.len());
            let plain = &plain[..memchr::memchr(b'\\', plain.as_bytes()).unwrap_or(plain.len())];
            decoded.push_str(plain);
            rest = &rest[plain.len()..];

            match escape(rest.as_bytes()) {
                Some((char, taken)) if decoded.len() + char.len_utf8() <= max => {
                    decoded.push(char);
                    rest = &rest[taken..];
                }
                _ => return decoded.into(),
            }
        }
    }
}

/// Returns a table in which each ASCII character is at the index of its own code.
const fn ascii_table() -> [u8; 128] {
    let mut table = [0; 128];
    let mut code = 0;
    while code < table.len() {
        table[code] = code as u8;
        code += 1;
    }
    table
}

fn truncated(text: &str, max: usize) -> &str {
    (0..=max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Returns the character of the escape that `bytes` begin with, and the escape's length.
fn escape(bytes: &[u8]) -> Option<(char, usize)> {
    let char = match bytes {
        [b'\\', same @ (b'"' | b'\\' | b'/'), ..] => char::from(*same),
        [b'\\', b'n', ..] => '\n',
        [b'\\', b't', ..] => '\t',
        [b'\\', b'r', ..] => '\r',
        [b'\\', b'b', ..] => '\u{8}',
        [b'\\', b'f', ..] => '\u{c}',
        _ => {
            let first = code_unit(bytes)?;
            // A code unit that is no character must be the first half of a surrogate pair.
            return match char::from_u32(first.into()) {
                Some(char) => Some((char, 6)),
                None => Some((char::decode_utf16([first, code_unit(&bytes[6..])?]).next()?.ok()?, 12)),
            };
        }
    };
    Some((char, 2))
}

/// Returns the code unit of the `\uXXXX` escape at the start of `bytes`.
pub(super) fn code_unit(bytes: &[u8]) -> Option<u16> {
    let digits = bytes.get(..6)?.strip_prefix(br"\u")?;
    digits.iter().try_fold(0, |unit, digit| Some((unit << 4) | char::from(*digit).to_digit(16)? as u16))
}

/// The tokens of a JSON text.
#[derive(Clone, Debug)]
pub(super) struct Tokens<'a> {
    json: &'a str,
    /// Where the latest token begins.
    start: usize,
    at: usize,
}

impl<'a> Tokens<'a> {
    pub(super) fn new(json: &'a str) -> Self {
        Self { json, start: 0, at: 0 }
    }

    /// Reads the rest of a string after its opening quote.
    fn text(&mut self) -> Option<Text<'a>> {
        let bytes = self.json.as_bytes();
        // The bytes by which the escapes are longer than their characters.
        let mut saved = 0;
        let mut is_unicode = true;

        loop {
            self.at += memchr::memchr2(b'"', b'\\', bytes.get(self.at..)?)?;
            if bytes[self.at] == b'"' {
                let raw = self.json.get(self.start + 1..self.at)?;
                self.at += 1;
                return Some(Text { raw, length: is_unicode.then_some(raw.len() - saved) });
            }

            match escape(&bytes[self.at..]) {
                Some((char, taken)) => {
                    self.at += taken;
                    saved += taken - char.len_utf8();
                }
                None => {
                    self.at += 2;
                    is_unicode = false;
                }
            }
        }
    }

    /// Like [`Tokens::text`], without measuring the string. It stops only at quotes, which are rarer than escapes.
    fn skip_text(&mut self) -> Option<Text<'a>> {
        let rest = self.json.as_bytes().get(self.at..)?;
        // A quote is escaped if an odd number of backslashes precedes it.
        let is_unescaped =
            |quote: &usize| rest[..*quote].iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 0;
        self.at += memchr::memchr_iter(b'"', rest).find(is_unescaped)? + 1;
        Some(Text { raw: "", length: None })
    }

    /// Returns the JSON of the next value, or `None` at the end of the enclosing array or object.
    fn value(&mut self) -> Option<&'a str> {
        let first = self.read(Self::skip_text).filter(|token| *token != Token::End)?;
        let start = self.start;

        let mut depth = usize::from(matches!(first, Token::Array | Token::Object));
        while depth > 0 {
            match self.read(Self::skip_text)? {
                Token::Array | Token::Object => depth += 1,
                Token::End => depth -= 1,
                Token::Text(_) | Token::Word(_) => {}
            }
        }
        self.json.get(start..self.at)
    }

    /// Returns the next token. `text` reads the rest of a string.
    fn read(&mut self, text: impl FnOnce(&mut Self) -> Option<Text<'a>>) -> Option<Token<'a>> {
        let bytes = self.json.as_bytes();
        loop {
            let byte = *bytes.get(self.at)?;
            self.start = self.at;
            self.at += 1;

            return Some(match byte {
                b',' | b':' | ..=b' ' => continue,
                b'[' => Token::Array,
                b'{' => Token::Object,
                b']' | b'}' => Token::End,
                b'"' => Token::Text(text(self)?),
                _ => {
                    while self.at < bytes.len() && !matches!(bytes[self.at], b',' | b']' | b'}' | ..=b' ') {
                        self.at += 1;
                    }
                    Token::Word(self.json.get(self.start..self.at)?)
                }
            });
        }
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        self.read(Self::text)
    }
}

/// Returns the JSON of each element, or `None` if this is not an array.
pub(super) fn elements(json: &str) -> Option<impl Iterator<Item = &str>> {
    let mut tokens = Tokens::new(json.strip_prefix('[')?);
    Some(std::iter::from_fn(move || tokens.value()))
}

/// Returns the name and the JSON of each field, including duplicates. A value that is not an object has none.
pub(super) fn members(json: &str) -> impl Iterator<Item = (Cow<'_, str>, &str)> {
    let mut tokens = Tokens::new(json);
    let is_object = tokens.next() == Some(Token::Object);
    std::iter::from_fn(move || {
        if !is_object {
            return None;
        }
        let name = tokens.value()?;
        Some((Text::of(name).map(|name| name.prefix(256)).unwrap_or_default(), tokens.value()?))
    })
}

/// Returns the JSON of the named fields, unless they are absent or `null`. Returns `None` if this is not an object, or
/// if one of the fields is duplicated.
pub(super) fn pick<'a, const N: usize>(json: &'a str, names: [&str; N]) -> Option<[Option<&'a str>; N]> {
    let mut tokens = Tokens::new(json.strip_prefix('{')?);
    let mut picked = [None; N];
    while let Some(Token::Text(name)) = tokens.next() {
        let name = name.word();
        let value = tokens.value()?;
        if let Some(at) = names.iter().position(|wanted| *wanted == name)
            && picked[at].replace(value).is_some()
        {
            return None;
        }
    }

    Some(picked.map(|value| value.filter(|value| *value != "null")))
}

/// Returns whether arrays and objects are nested more than `max` levels deep.
pub(super) fn is_deeper(json: &str, max: usize) -> bool {
    let mut depth = 0_usize;
    Tokens::new(json).any(|token| {
        match token {
            Token::Array | Token::Object => depth += 1,
            Token::End => depth = depth.saturating_sub(1),
            Token::Text(_) | Token::Word(_) => {}
        }
        depth > max
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn elements_and_fields_keep_their_bytes() {
        let all: Vec<_> = elements(r#"[ 1e2 ,"a]\"",{"b":[ {} ]},null]"#).unwrap().collect();
        assert_eq!(all, ["1e2", r#""a]\"""#, r#"{"b":[ {} ]}"#, "null"]);
        let object = r#"{"x":{"a":0},"\u0061" : [1], "b":null}"#;
        assert_eq!(pick(object, ["a", "b", "c"]), Some([Some("[1]"), None, None]));
        assert_eq!(pick(r#"{"a":1,"a":2}"#, ["a"]), None);
        assert!(elements("{}").is_none() && pick("[]", ["a"]).is_none());
    }

    proptest! {
        #[test]
        fn strings_are_decoded_as_by_serde_json(
            parts in prop::collection::vec(
                prop::sample::select(vec!["a", "é", "😀", r"\n", r"\\", r#"\""#, r"\/", r"\u4e2d", r"\ud83d", r"\uDE00"]),
                0..12,
            ),
            max in 0..40_usize,
        ) {
            let json = format!("\"{}\"", parts.concat());
            let (text, expected) = (Text::of(&json), serde_json::from_str::<String>(&json).ok());
            prop_assert_eq!(text.and_then(|text| text.length), expected.as_ref().map(String::len));
            let prefix = text.map(|text| text.prefix(max));
            prop_assert_eq!(prefix.as_deref(), expected.as_deref().map(|text| truncated(text, max)));
        }
    }
}
