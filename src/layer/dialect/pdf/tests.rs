use std::io::Write;
use std::path::Path;

use allocation_counter::measure;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use flate2::Compression;
use flate2::write::ZlibEncoder;

use super::*;
use crate::layer::dialect::Prompt;

const PAGE: &str = "<</Type/Page/Parent 2 0 R>>";

fn pages_in(json: &str) -> u64 {
    Pdfs::in_text(Text::of(json).unwrap()).pages
}

fn pages(file: &[u8]) -> u64 {
    pages_in(&format!(r#""{}""#, STANDARD.encode(file)))
}

fn plain(objects: &str) -> Vec<u8> {
    format!("%PDF-1.7\n{objects}\n").into_bytes()
}

fn object_stream(deflated: &[u8]) -> Vec<u8> {
    [b"1 0 obj <</Type /ObjStm /Filter /FlateDecode>> stream\r\n", deflated, b"\nendstream endobj\n"].concat()
}

fn deflate(objects: &str) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(objects.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

/// Returns the files of the fuzz corpus, each with the number of pages at the end of its name.
fn real_files() -> Vec<(String, Vec<u8>, u64)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/pdf");
    let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: std::path::PathBuf| {
        let name = path.file_name()?.to_str()?.strip_suffix(".pdf")?.to_owned();
        let pages = name.rsplit('-').next()?.parse().ok()?;
        Some((name, std::fs::read(path).unwrap(), pages))
    };
    let files: Vec<_> = paths.filter_map(read).collect();
    assert!(files.len() >= 10);
    files
}

#[test]
fn real_files_are_counted_in_every_usual_encoding() {
    for (name, file, expected) in real_files() {
        let standard = STANDARD.encode(&file);
        let lines: Vec<_> = standard.as_bytes().chunks(76).map(|line| str::from_utf8(line).unwrap()).collect();
        for text in [
            format!("data:application/pdf;base64,{standard}"),
            format!("data:application/pdf;base64,{standard}").replace('/', r"\/"),
            standard.replace('+', r"\u002B"),
            lines.join(r"\r\n"),
            URL_SAFE_NO_PAD.encode(&file),
            standard.clone(),
        ] {
            assert_eq!(pages_in(&format!(r#""{text}""#)), expected, "{name}: {}", &text[..80]);
        }
    }
}

#[test]
fn only_page_objects_count() {
    let others = "<</Type/Pages/Count 1000000>> <</Type /PageLabel>> <</Kind/Page>> <</SubType/Page>> <</Type 1/Page>>";
    assert_eq!(pages(&plain(others)), 0);
    assert_eq!(pages(&plain(&format!("{others} {PAGE} <</Type\r\n /Page\n>> <</Count 1/Type/Page>>"))), 3);
    assert_eq!(pages(PAGE.as_bytes()), 0, "this is no PDF");
}

#[test]
fn pages_are_found_at_every_offset() {
    let compressed = object_stream(&deflate(&PAGE.repeat(2)));
    for offset in PIECE / 4 * 3 - 200..PIECE / 4 * 3 {
        let file = [plain(&format!("{}{PAGE}", " ".repeat(offset))), compressed.clone()].concat();
        assert_eq!(pages(&file), 3, "{offset}");
    }
}

#[test]
fn object_stream_may_be_longer_than_the_window() {
    let file = [plain(&" ".repeat(10_000)), object_stream(&deflate(&PAGE.repeat(5_000)))].concat();
    assert_eq!(pages(&file), 5_000);
}

#[test]
fn file_that_inflates_takes_little_work_and_memory() {
    let file = [plain(""), object_stream(&deflate(&PAGE.repeat(300_000))), PAGE.into()].concat();
    let json = format!(r#""{}""#, STANDARD.encode(&file));

    let mut found = 0;
    let memory = measure(|| found = pages_in(&json));
    assert!(memory.bytes_max < 64 << 10, "{memory:?}");
    let inflated = found as usize * PAGE.len();
    assert!((8 * json.len()..18 * json.len()).contains(&inflated), "{inflated} bytes from {}", json.len());
}

#[test]
fn empty_blocks_spend_the_budget() {
    let with_empty_blocks = |count: usize| {
        let deflated = deflate(PAGE);
        let (header, blocks) = deflated.split_at(2);
        let padded = [header, &[0, 0, 0, 0xff, 0xff].repeat(count), blocks].concat();
        pages(&[plain(&" ".repeat(1_000)), object_stream(&padded)].concat())
    };
    assert_eq!([2, 1_000].map(with_empty_blocks), [1, 0]);
}

#[test]
fn pages_add_to_the_bound_in_every_api() {
    let data = STANDARD.encode(plain(&PAGE.repeat(10)));
    let url = format!("data:application/pdf;base64,{data}");
    for part in [
        format!(r#"{{"type":"file","file":{{"file_data":"{url}"}}}}"#),
        format!(r#"{{"type":"input_file","file_data":"{url}"}}"#),
        format!(r#"{{"type":"image_url","image_url":{{"url":"{url}"}}}}"#),
        format!(r#"{{"type":"document","source":{{"type":"base64","data":"{data}"}}}}"#),
        format!(r#"{{"type":"document","mime_type":"application/pdf","data":"{data}"}}"#),
        format!(r#"{{"inlineData":{{"mimeType":"application/pdf","data":"{data}"}}}}"#),
        format!(r#"{{"document":{{"format":"pdf","source":{{"bytes":"{data}"}}}}}}"#),
    ] {
        let prompt = Prompt::parse(&part).unwrap();
        let for_pages = |model| (prompt.bound(model) - data.len() as u64) / 100 * 100;
        assert_eq!(["unknown", "gpt-4o", "claude-x"].map(for_pages), [30_000, 30_000, 47_800], "{part}");
        assert!(prompt.text < 40, "{part}");
    }
}
