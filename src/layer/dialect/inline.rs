//! What kind of data a part of a prompt carries.
//!
//! A part's `type` does not settle that, because LiteLLM and other gateways accept any file in the place of an image. A
//! PDF and a text file are known by their first bytes. For other data, a MIME type beside it counts, and then the type in
//! its data URL.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD_INDIFFERENT;

use super::json::Text;
use super::pdf::Pdfs;

/// The longest header of a data URL that is recognised, such as `data:application/pdf;base64,`.
const MAX_HEADER: usize = 256;

/// The characters of base64 from which the kind of a file is judged. It is a multiple of four.
const SAMPLE_LENGTH: usize = 2_048;

/// The fewest characters of base64 that are taken for a text file.
const MIN_TEXT_LENGTH: usize = 256;

/// `%PDF` and half of the next byte, in base64.
const PDF_SIGNATURE: &str = "JVBERi";

/// The first bytes of PNG, JPEG and GIF, in base64.
const IMAGE_SIGNATURES: [&str; 4] = ["iVBORw0KGg", "/9j/", "_9j_", "R0lGOD"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Media {
    Image,
    Audio,
    Video,
    File,
}

impl Media {
    /// Reads a MIME type, or the name of one of Bedrock's blocks.
    pub(super) fn of(name: &str) -> Self {
        let kind = name.split('/').next().unwrap_or_default().trim();
        let known = [("image", Self::Image), ("audio", Self::Audio), ("video", Self::Video)];
        known.into_iter().find(|(known, _)| kind.eq_ignore_ascii_case(known)).map_or(Self::File, |(_, media)| media)
    }

    /// Like [`Media::of`], but returns `None` for the MIME type of unknown data, and for a format such as `png`.
    fn of_mime_type(name: &str) -> Option<Self> {
        (name.contains('/') && !is_unknown_type(name)).then(|| Self::of(name))
    }
}

/// What the fields of a part say about its data.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    is_pdf: bool,
    by_field: Option<Media>,
    by_data_url: Option<Media>,
    /// Whether the data is certainly in the request: it is a data URL, or a PDF in base64.
    pub(super) is_inline: bool,
    /// Whether the part has an address from which the upstream fetches the data.
    pub(super) is_link: bool,
}

/// A string in a field that can hold a file.
#[derive(Default)]
pub(super) struct Data {
    pub(super) evidence: Evidence,
    pub(super) pdfs: Pdfs,
    pub(super) text_file: TextFiles,
}

/// The inline files that are text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TextFiles {
    /// The length of their base64.
    pub(super) encoded: u64,
    /// The bytes of prose that have about as many tokens.
    pub(super) size: u64,
}

impl TextFiles {
    /// Measures a file from its `start` in base64, if that is UTF-8 text that a model reads as it is.
    fn measure(start: &str, encoded: u64) -> Option<Self> {
        let sample = start.as_bytes().get(..start.len().min(SAMPLE_LENGTH) / 4 * 4)?;
        if sample.len() < MIN_TEXT_LENGTH {
            return None;
        }

        let mut buffer = [0; SAMPLE_LENGTH / 4 * 3];
        let length = STANDARD_NO_PAD_INDIFFERENT.decode_slice(sample, &mut buffer).ok()?;
        let sample = buffer.get(..length).filter(|sample| is_text(sample))?;

        // Digits and punctuation have about twice the tokens of prose, and make up most of a table or a log.
        let dense = sample.iter().filter(|byte| byte.is_ascii_digit() || byte.is_ascii_punctuation()).count();
        let decoded = encoded / 4 * 3;
        Some(Self { encoded, size: decoded + decoded * dense as u64 / sample.len() as u64 })
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self { encoded: self.encoded.saturating_add(other.encoded), size: self.size.saturating_add(other.size) }
    }
}

impl Data {
    pub(super) fn read(text: Text<'_>) -> Self {
        let start = text.prefix(MAX_HEADER + SAMPLE_LENGTH);
        let header = inline_url_header(&start);
        let header_length = header.map_or(0, str::len);
        let content = &start[header_length..];

        let is_pdf = content.starts_with(PDF_SIGNATURE);
        let by_data_url = match header.and_then(|header| header.split([':', ';', ',']).nth(1)) {
            Some(name) if is_unknown_type(name) => Some(if is_image(content) { Media::Image } else { Media::File }),
            name => name.and_then(Media::of_mime_type),
        };
        let evidence = Evidence {
            is_pdf,
            by_field: None,
            by_data_url,
            is_inline: is_pdf || header.is_some(),
            is_link: header.is_none() && start.contains("://"),
        };

        let pdfs = if is_pdf { Pdfs::count(text, header_length) } else { Pdfs::default() };
        let length = text.length.unwrap_or(0).saturating_sub(header_length) as u64;
        Self { evidence, pdfs, text_file: TextFiles::measure(content, length).unwrap_or_default() }
    }
}

/// Returns whether a string is an image: a data URL of one, or one in base64.
pub(super) fn is_inline_image(text: Text<'_>) -> bool {
    Data::read(text).evidence.media() == Some(Media::Image) || is_image(&text.prefix(MAX_HEADER))
}

impl Evidence {
    /// Reads a field that may hold a MIME type.
    pub(super) fn of_mime_type(text: Text<'_>) -> Self {
        Self { by_field: Media::of_mime_type(&text.prefix(MAX_HEADER)), ..Self::default() }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            is_pdf: self.is_pdf | other.is_pdf,
            by_field: self.by_field.or(other.by_field),
            by_data_url: self.by_data_url.or(other.by_data_url),
            is_inline: self.is_inline | other.is_inline,
            is_link: self.is_link | other.is_link,
        }
    }

    pub(super) fn media(self) -> Option<Media> {
        if self.is_pdf { Some(Media::File) } else { self.by_field.or(self.by_data_url) }
    }
}

/// Returns the start of a data URL, up to and including its comma.
fn inline_url_header(start: &str) -> Option<&str> {
    let scheme = start.trim_start().get(.."data:".len())?;
    let header = &start[..=start.find(',')?];
    // A log of server-sent events begins with `data:` too.
    (scheme.eq_ignore_ascii_case("data:") && !header.contains(['{', '\n'])).then_some(header)
}

fn is_unknown_type(name: &str) -> bool {
    name.ends_with("/octet-stream")
}

fn is_image(base64: &str) -> bool {
    // WebP is a RIFF file, like WAV. Its bytes 9 to 11 are `EBP`.
    let is_webp = base64.starts_with("UklGR") && base64.get(12..16) == Some("RUJQ");
    is_webp || IMAGE_SIGNATURES.iter().any(|signature| base64.starts_with(signature))
}

fn is_text(sample: &[u8]) -> bool {
    // The sample may end within a character.
    let is_utf8 = str::from_utf8(sample).err().is_none_or(|error| error.error_len().is_none());
    let has_control = sample.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    // PDF, PostScript and RTF look like text, but most of their bytes are layout and pictures.
    let is_layout = [&b"%PDF"[..], b"%!PS", b"{\\rtf"].iter().any(|signature| sample.starts_with(signature));
    is_utf8 && !has_control && !is_layout
}
