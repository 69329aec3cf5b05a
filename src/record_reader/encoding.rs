//! Detection of a file's encoding, and conversion of UTF-16, which Windows PowerShell writes with `>`.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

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

/// Returns the input as UTF-8. Invalid UTF-8 is passed on, so that its line can be reported.
///
/// # Errors
/// If its start cannot be read, or shows an unsupported format.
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

    match start[..] {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err(io::Error::other("it is encoded as UTF-32. Save it as UTF-8"));
        }
        // Each of the first two characters has a zero byte if it is ASCII.
        [1..=0xff, 0, 1..=0xff, 0, ..] | [0, 1..=0xff, 0, 1..=0xff, ..] => {
            return Err(io::Error::other("it is encoded as UTF-16 without a byte order mark. Save it as UTF-8"));
        }
        _ => {}
    }

    let whole = Cursor::new(start).chain(input);
    let decoded = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(whole);
    Ok(Box::new(BufReader::with_capacity(BUFFER, decoded)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf16_characters_may_be_split_between_reads() {
        let text = "{\"a\":\"Zoë 模型 👩‍💻\"}\n";
        let bytes: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for split in 0..bytes.len() {
            let mut decoded = String::new();
            utf8(bytes[..split].chain(&bytes[split..])).unwrap().read_to_string(&mut decoded).unwrap();
            assert_eq!(decoded, text, "{split}");
        }
    }

    #[test]
    fn byte_order_mark_alone_is_an_empty_file() {
        for mark in [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\xfe\xff"] {
            assert_eq!(io::read_to_string(utf8(mark).unwrap()).unwrap(), "", "{mark:?}");
        }
    }
}
