//! The shapes in which a request can carry an inline file.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::*;
use crate::layer::dialect::image::Images;
use crate::layer::dialect::native::Operation;

#[derive(Clone, Copy, Debug)]
enum Api {
    Chat,
    Responses,
    /// The variables of a stored prompt in the Responses API.
    Variables,
    Messages,
    Embeddings,
    Gemini,
    Interactions,
    Converse,
}

use Api::*;

/// What a shape is meant for.
#[derive(Clone, Copy, PartialEq)]
enum For {
    File,
    /// Images, although gateways accept any file there.
    Picture,
}

use For::{File, Picture};

/// `$DATA` is the base64, `$TYPE` its MIME type, and `$URL` a data URL of both.
const SHAPES: &[(Api, For, &str)] = &[
    // OpenAI's APIs.
    (Chat, File, r#"{"type":"file","file":{"filename":"a","file_data":"$URL"}}"#),
    (Chat, Picture, r#"{"type":"image_url","image_url":{"url":"$URL"}}"#),
    (Responses, File, r#"{"role":"user","content":[{"type":"input_file","file_data":"$URL"}]}"#),
    (Responses, File, r#"{"type":"function_call_output","output":[{"type":"input_file","file_data":"$URL"}]}"#),
    (Responses, Picture, r#"{"role":"user","content":[{"type":"input_image","image_url":"$URL"}]}"#),
    (Variables, File, r#"{"type":"input_file","file_data":"$URL"}"#),
    // Anthropic's API.
    (Messages, File, r#"{"type":"document","source":{"type":"base64","media_type":"$TYPE","data":"$DATA"}}"#),
    (
        Messages,
        File,
        r#"{"type":"tool_result","content":[{"type":"document","source":{"type":"base64","data":"$DATA"}}]}"#,
    ),
    (
        Messages,
        File,
        r#"{"content":{"type":"web_fetch_result","url":"https://h","content":{"source":{"type":"base64","data":"$DATA"}}}}"#,
    ),
    (Messages, Picture, r#"{"type":"image","source":{"type":"base64","media_type":"$TYPE","data":"$DATA"}}"#),
    // Google's APIs.
    (Gemini, Picture, r#"{"inlineData":{"mimeType":"$TYPE","data":"$DATA"}}"#),
    (Gemini, Picture, r#"{"inline_data":{"data":"$DATA","mime_type":"$TYPE"}}"#),
    (Gemini, Picture, r#"{"functionResponse":{"parts":[{"inlineData":{"mimeType":"$TYPE","data":"$DATA"}}]}}"#),
    (Gemini, File, r#"{"fileData":{"mimeType":"$TYPE","fileUri":"$URL"}}"#),
    (Interactions, File, r#"{"type":"document","mime_type":"$TYPE","data":"$DATA"}"#),
    (Interactions, File, r#"{"type":"document","data":"$DATA"}"#),
    (Interactions, File, r#"{"type":"function_result","result":[{"type":"document","data":"$DATA"}]}"#),
    (Interactions, Picture, r#"{"type":"image","mime_type":"$TYPE","data":"$DATA"}"#),
    // Bedrock's API.
    (Converse, File, r#"{"document":{"format":"csv","name":"a","source":{"bytes":"$DATA"}}}"#),
    (Converse, File, r#"{"toolResult":{"content":[{"document":{"source":{"bytes":"$DATA"}}}]}}"#),
    // Mistral's API.
    (Chat, File, r#"{"type":"document_url","document_url":"$URL"}"#),
    // LiteLLM's additions.
    (Chat, Picture, r#"{"type":"image_url","image_url":"$URL"}"#),
    (Chat, Picture, r#"{"type":"image_url","image_url":" DATA:$TYPE;name=a;base64,$DATA"}"#),
    (Chat, Picture, r#"{"type":"image_url","image_url":"data:application/octet-stream;base64,$DATA"}"#),
    (Chat, Picture, r#"{"type":"image_url","image_url":{"url":"data:image/png;base64,$DATA","format":"$TYPE"}}"#),
    (Chat, Picture, r#"{"type":"image_url","image_url":{"url":"data:;base64,$DATA","format":"$TYPE"}}"#),
    (Chat, Picture, r#"{"type":"image_url","image_url":{"url":"$DATA","content_type":"$TYPE"}}"#),
    (Chat, Picture, r#"{"mime_type":"$TYPE","image_url":"$DATA","type":"image_url"}"#),
    (Chat, File, r#"{"type":"file","file":{"file_id":"$URL"}}"#),
    (Chat, File, r#"{"type":"file","file":{"file_data":"$DATA","format":"$TYPE"}}"#),
    (Chat, File, r#"{"type":"file","file":"$URL"}"#),
    (Chat, File, r#"{"type":"file","file_data":"$URL"}"#),
    (Responses, Picture, r#"{"role":"user","content":[{"type":"input_image","image_url":{"url":"$URL"}}]}"#),
    (Responses, Picture, r#"{"role":"user","content":[{"type":"input_image","url":"$URL"}]}"#),
    (Responses, File, r#"{"role":"user","content":[{"type":"input_file","file_url":"$URL"}]}"#),
    (Responses, File, r#"{"role":"user","content":[{"type":"input_file","file_id":"$URL"}]}"#),
    (Messages, File, r#"{"type":"document","source":{"type":"url","url":"$URL"}}"#),
    (Messages, Picture, r#"{"type":"image","source":{"type":"url","url":"$URL"}}"#),
    (Embeddings, File, r#""$URL""#),
    (Embeddings, File, r#"{"type":"file","file":{"file_data":"$URL"}}"#),
    // LangChain's content blocks.
    (Chat, File, r#"{"type":"file","source_type":"base64","mime_type":"$TYPE","data":"$DATA"}"#),
    (Chat, File, r#"{"type":"file","mime_type":"$TYPE","base64":"$DATA"}"#),
    (Chat, Picture, r#"{"type":"image","mime_type":"$TYPE","base64":"$DATA"}"#),
    (Chat, Picture, r#"{"type":"media","mime_type":"$TYPE","data":"$DATA"}"#),
];

/// The most bytes that a shape's other fields and a data URL's header add.
const OVERHEAD: u64 = 120;

/// Returns the prompt of a request with one file, and the length of that file's base64.
fn read(api: Api, shape: &str, mime_type: &str, start: &[u8]) -> (Prompt, u64) {
    let data = STANDARD.encode([start, &[b' '; 30_000]].concat());
    let part = shape.replace("$URL", "data:$TYPE;base64,$DATA").replace("$TYPE", mime_type).replace("$DATA", &data);

    let messages = format!(r#""messages":[{{"role":"user","content":[{part}]}}]"#);
    let (dialect, fields): (&dyn Dialect, String) = match api {
        Chat => (&OpenAiChat, messages),
        Responses => (&OpenAiResponses, format!(r#""input":[{part}]"#)),
        Variables => (&OpenAiResponses, format!(r#""prompt":{{"id":"p","variables":{{"type":{part}}}}}"#)),
        Messages => (&AnthropicMessages, messages),
        Embeddings => (&OpenAiEmbeddings, format!(r#""input":[{part}]"#)),
        Gemini => (&Operation::GenerateContent, format!(r#""contents":[{{"parts":[{part}]}}]"#)),
        Interactions => (&Operation::CreateInteraction, format!(r#""input":[{part}]"#)),
        Converse => (&Operation::Converse, messages),
    };

    let body = format!(r#"{{"model":"m","max_tokens":1,{fields}}}"#);
    let (_, prompt) = dialect.read_outline(body.into(), &Bulk::default()).unwrap();
    (prompt, data.len() as u64)
}

#[test]
fn file_has_the_same_size_in_every_shape() {
    let pdf = format!("%PDF-1.7\n{}", "<</Type/Page>>".repeat(10));
    let files = [
        ("application/pdf", pdf.as_str(), 10),
        ("application/pdf", "%PDF-1.7 without pages", 0),
        ("application/rtf", r"{\rtf1", 0),
        ("application/vnd.openxmlformats-officedocument.wordprocessingml.document", "PK\x03\x04", 0),
    ];
    for (api, _, shape) in SHAPES {
        for (mime_type, start, pages) in files {
            let (prompt, length) = read(*api, shape, mime_type, start.as_bytes());
            let case = format!("{mime_type} in {shape}: {prompt:?}");

            assert!((length..length + 2 * OVERHEAD).contains(&prompt.files), "{case}");
            assert!(prompt.text < 2 * OVERHEAD, "{case}");
            assert_eq!(prompt.pdfs.pages, pages, "{case}");
            assert_eq!(prompt.images, Images::NONE, "{case}");
            assert_eq!(prompt.unseen, u32::from(matches!(api, Variables)), "{case}");
            assert!(prompt.new[2] > 0, "it must be new to the provider's cache. {case}");
        }
    }
}

#[test]
fn text_file_is_estimated_as_text_and_keeps_its_bound() {
    let files = [
        ("text/csv", "date,amount".to_owned()),
        ("application/json", "\u{feff}{\r\n\t".to_owned()),
        ("application/octet-stream", format!("a{}", "語".repeat(100))),
    ];
    for (api, _, shape) in SHAPES.iter().filter(|(_, purpose, _)| *purpose != Picture) {
        for (mime_type, start) in &files {
            let (prompt, length) = read(*api, shape, mime_type, start.as_bytes());
            let case = format!("{mime_type} in {shape}: {prompt:?}");

            let [text, _, files, _] = prompt.sizes().of;
            let decoded = length / 4 * 3;
            assert!(
                (decoded..decoded + decoded / 100 + 2 * OVERHEAD).contains(&text) && files < 2 * OVERHEAD,
                "{case}"
            );
            assert!(u64::from(prompt.new[0]) >= decoded, "it must be new to the provider's cache. {case}");
            assert!(prompt.bound("m") >= length, "{case}");
        }
    }
}

#[test]
fn table_of_numbers_is_estimated_at_twice_the_size_of_prose() {
    let (api, _, shape) = SHAPES.iter().find(|(_, purpose, _)| *purpose != Picture).unwrap();
    let size_per_byte = |row: &str| {
        let (prompt, length) = read(*api, shape, "text/plain", row.repeat(200).as_bytes());
        prompt.sizes().of[0] as f64 / (length / 4 * 3) as f64
    };

    assert!((1.9..2.05).contains(&size_per_byte("00017,34632,00527\n")));
    assert!((1.0..1.1).contains(&size_per_byte("The pods share one limit, and count it together.\n")));
}

#[test]
fn pdf_is_found_under_any_mime_type() {
    for (api, _, shape) in SHAPES {
        let (prompt, _) = read(*api, shape, "image/png", b"%PDF-1.7 <</Type/Page>>");
        assert_eq!(prompt.pdfs.pages, 1, "{shape}");
    }
}

#[test]
fn image_counts_as_one_image() {
    for (api, _, shape) in SHAPES.iter().filter(|(_, purpose, _)| *purpose == Picture) {
        for (mime_type, start) in [("image/png", &b"\x89PNG\r\n\x1a\n"[..]), ("IMAGE/WEBP", b"RIFF1234WEBP")] {
            let (prompt, _) = read(*api, shape, mime_type, start);
            assert_ne!(prompt.images, Images::NONE, "{shape}");
            assert!(prompt.text + prompt.files < OVERHEAD, "{shape}: {prompt:?}");
        }
    }
}

#[test]
fn plain_text_of_a_document_stays_text() {
    for text in ["$DATA", r"data: {a: 1, b: 2}\n$DATA", "https://h $DATA"] {
        let shape =
            format!(r#"{{"type":"document","source":{{"type":"text","media_type":"text/plain","data":"{text}"}}}}"#);
        let (prompt, length) = read(Messages, &shape, "", b"");
        assert!(prompt.text > length && prompt.files == 0 && prompt.unseen == 0, "{text}: {prompt:?}");
    }
}
