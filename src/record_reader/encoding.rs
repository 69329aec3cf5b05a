//! Detection of a file's encoding, and conversion of UTF-16, which Windows PowerShell writes with `>`.

use std::io::{self, BufRead, BufReader, Cursor, Read};

/// Size of the read buffer in bytes.
const BUFFER: usize = 1 << 16;

/// Magic numbers of compressed files, each with its format and a command that writes the contents to stdout.
const COMPRESSED: [(&[u8], &str, &str); 5] = [
    (b"\x1f\x8b", "gzip", "gzip -dcf"),
    (b"\x28\xb5\x2f\xfd", "zstd", "zstd -dcf"),
    (b"\xfd7zXZ", "xz", "xz -dcf"),
    (b"BZh", "bzip2", "bzip2 -dcf"),
    (b"PK\x03\x04", "zip", "unzip -p"),
];

/// Returns the input as UTF-8. A byte order mark is kept, and later skipped like any other prefix of a line.
///
/// # Errors
/// If its start cannot be read.
pub fn utf8<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(8).read_to_end(&mut start)?;

    if let Some((_, format, command)) = COMPRESSED.iter().find(|(magic, ..)| start.starts_with(magic)) {
        return Err(io::Error::other(format!(
            "it is compressed with {format}. Decompress it into a pipe: {command} FILE... | quotum usage -"
        )));
    }
    if start == b"QUOTUMUL" {
        return Err(io::Error::other(
            "it is a pod's stored budgets, and has no usage records. Set proxy.usage_log to write those",
        ));
    }

    // Without a byte order mark, UTF-16 shows in the zero bytes of the first two characters, which are ASCII.
    let unit: Option<fn([u8; 2]) -> u16> = match start[..] {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err(io::Error::other("it is encoded as UTF-32. Save it as UTF-8"));
        }
        [0xff, 0xfe, ..] | [1..=0xff, 0, 1..=0xff, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0xff, 0, 1..=0xff, ..] => Some(u16::from_be_bytes),
        _ => None,
    };

    let input = BufReader::with_capacity(BUFFER, Cursor::new(start).chain(input));
    Ok(match unit {
        Some(unit) => {
            Box::new(BufReader::new(Utf16 { input, unit, undecoded: Vec::new(), decoded: Cursor::default() }))
        }
        None => Box::new(input),
    })
}

/// Adapter that reads UTF-16 as UTF-8. An unpaired surrogate becomes a byte that is not valid in UTF-8, so that its
/// line is reported.
struct Utf16<R> {
    input: R,
    unit: fn([u8; 2]) -> u16,
    /// The bytes of a character that the last read split.
    undecoded: Vec<u8>,
    decoded: Cursor<Vec<u8>>,
}

impl<R: BufRead> Read for Utf16<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            let more = self.input.fill_buf()?;
            let length = more.len();
            if length == 0 {
                return Ok(0);
            }

            self.undecoded.extend_from_slice(more);
            self.input.consume(length);

            let (pairs, _) = self.undecoded.as_chunks();
            let mut units: Vec<u16> = pairs.iter().map(|pair| (self.unit)(*pair)).collect();
            // A high surrogate at the end stays undecoded until the next read brings its partner.
            units.pop_if(|last| (0xd800..0xdc00).contains(last));
            self.undecoded.drain(..2 * units.len());

            let mut text = Vec::with_capacity(units.len());
            for character in char::decode_utf16(units) {
                match character {
                    Ok(character) => text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
                    Err(_) => text.push(0xff),
                }
            }
            self.decoded = Cursor::new(text);
        }

        self.decoded.read(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf16_characters_may_be_split_between_reads() {
        let text = "{\"a\":\"Zoë 模型 👩‍💻\"}\n";
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for split in 0..bytes.len() {
            let mut decoded = String::new();
            utf8(bytes[..split].chain(&bytes[split..])).unwrap().read_to_string(&mut decoded).unwrap();
            assert_eq!(decoded, text, "{split}");
        }
    }
}
