use std::io::Write;
use std::path::Path;

use allocation_counter::measure;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use flate2::Compression;
use flate2::write::ZlibEncoder;

use super::*;
use crate::layer::dialect::Prompt;
use crate::layer::dialect::inline::Data;

const PAGE: &str = "<</Type/Page/Parent 2 0 R>>";

fn pdfs_in(json: &str) -> Pdfs {
    Data::read(Text::of(json).unwrap()).pdfs
}

fn pages_in(json: &str) -> u64 {
    pdfs_in(json).pages
}

/// Returns the pages by which a file is estimated.
fn used_pages(file: &[u8]) -> u64 {
    pdfs_in(&format!(r#""{}""#, STANDARD.encode(file))).size_of_pages() / PAGE_SIZE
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
            let pdfs = pdfs_in(&format!(r#""{text}""#));
            assert_eq!(pdfs.size_of_pages() / PAGE_SIZE, expected, "{name}: {}", &text[..80]);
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
fn estimate_follows_the_latest_root_of_the_page_tree() {
    let trailer = "trailer <</Root 1 0 R>>";
    for (tree, expected) in [
        ("<</Type/Pages/Count 2/Kids[4 0 R 7 0 R]>>", 2),
        ("<< /Count\n2\n/Resources <</Font <</F1 3 0 R>> /Count 1>> /Id <ab> /Type /Pages /Id <cd>>>", 2),
        ("<</Type/Pages/Count 2>> <</Type/Pages/Count 5/Parent 9 0 R>>", 2),
        ("<</Type/Pages/Count 3>> <</Type/Pages/Count 2>>", 3),
        (&format!("<</Type/Pages/Count 10>> {trailer} <</Type/Pages/Count 2>> {trailer} {trailer}"), 2),
        (&format!("{} <</Type/Pages/Count 2>>", "<<>><<".repeat(20)), 2),
        // These say nothing about the pages, or claim more than the file has.
        ("<</Type/Outlines/Count 2>> <</Type/Pages>>", 10),
        ("<</Type/Pages/Count 2 0 R>>", 10),
        ("<</Type/Pages/Count -2>>", 10),
        ("<</Type/Pages/Count 99999999999999999999999>>", 10),
    ] {
        let objects = format!("{} {tree}", PAGE.repeat(10));
        assert_eq!(used_pages(&plain(&objects)), expected, "{tree}");
        let compressed = [plain(&" ".repeat(1_000)), object_stream(&deflate(&objects))].concat();
        assert_eq!(used_pages(&compressed), expected, "{tree}");
    }
}

#[test]
fn bound_counts_the_pages_that_the_tree_leaves_out() {
    let data = STANDARD.encode(plain(&format!("<</Type/Pages/Count 1>> {}", PAGE.repeat(10))));
    let prompt = Prompt::parse(&format!(r#"{{"file_data":"{data}"}}"#)).unwrap();
    let for_pages = |model| prompt.bound(model) - data.len() as u64;
    assert_eq!(["unknown", "gpt-4o", "claude-x"].map(for_pages), [30_000, 30_000, 47_840]);
}
