//! Tests that parsing and editing a request takes little memory, whatever the shape of its JSON.

use allocation_counter::measure;
use serde_json::Value;

use crate::layer::dialect::*;

const SIZE: usize = 256 << 10;

fn dialects() -> [Box<dyn Dialect>; 6] {
    [
        Box::new(OpenAiChat),
        Box::new(OpenAiCompletions),
        Box::new(OpenAiEmbeddings),
        Box::new(OpenAiResponses),
        Box::new(AnthropicMessages),
        Box::new(Other::new("/new", "application/json")),
    ]
}

/// Returns a request that every dialect accepts, with one field set to `json`.
fn request(name: &str, json: &str) -> Bytes {
    let usual = r#"{"model":"m","stream":true,"messages":[{}],"prompt":"p","input":"i","tags":[]}"#;
    fields::Fields::parse(usual).unwrap().with(name, json)
}

/// Processes a body as the proxy does, and returns the call and the chunks to send.
fn pass(dialect: &dyn Dialect, body: &Bytes, boundary: Option<&str>) -> Option<(Call, Vec<Bytes>)> {
    let (outline, bulk) = outline(body, boundary).ok()?;
    let (mut call, prompt) = dialect.read_outline(outline, &bulk).ok()?;
    call.outline_asks_for_guardrails(&bulk);
    prompt.take_litellm_fields(&mut call.body, dialect.path());
    let pieces = bulk.chunks(call.body_for(Some("other")));
    Some((call, pieces))
}

#[test]
fn memory_is_bounded_for_any_field_shape() {
    let many = |element: &str| format!("[{}{element}]", format!("{element},").repeat(SIZE / (element.len() + 1)));
    let escaped = format!(r#""\n{}""#, "a".repeat(SIZE));
    let shapes = [
        many("{}"),
        many("7"),
        many(r#""\n""#),
        many("[7]"),
        format!(r#"[{{"role":"user","content":{}}}]"#, many("{}")),
        format!("[{{{escaped}:{escaped}}}]"),
        format!("{{{escaped}:0}}"),
        format!("[{escaped}]"),
        escaped.clone(),
    ];
    let [chat, completions, embeddings, responses, messages, other] = dialects();
    for (dialect, names) in [
        (chat, &["messages", "model", "stream_options", "generationConfig", "metadata"][..]),
        (completions, &["prompt"]),
        (embeddings, &["input"]),
        (responses, &["input", "tools"]),
        (messages, &["messages", "system", "tools"]),
        (other, &["any"]),
    ] {
        for (name, shape) in names.iter().flat_map(|name| shapes.iter().map(move |shape| (name, shape))) {
            let body = request(name, shape);
            let peak = measure(|| drop(pass(&*dialect, &body, None))).bytes_max;
            assert!(peak < 32 << 10, "{peak} bytes for {} of {name} at {}", &shape[..30], dialect.path());
        }
    }
    for body in [escaped.clone(), format!("{{{escaped}:0}}"), "[".repeat(2 << 20)].map(Bytes::from) {
        assert!(measure(|| assert!(outline(&body, None).is_err())).bytes_max < 32 << 10);
    }
}

#[test]
fn only_the_tokenized_prefix_is_decoded() {
    let text = format!(r#""\n{}""#, "a".repeat(16 * SIZE));
    let body = request("messages", &format!(r#"[{{"role":"user","content":{text}}}]"#));
    let call = OpenAiChat.call(body).unwrap();
    assert!(measure(|| assert_eq!(OpenAiChat.prompt(&call, Tokenizer::Bytes), call.prompt)).bytes_max < 1 << 20);
}

#[test]
fn an_outline_is_read_and_edited_like_the_whole_body() {
    let text = Value::from("a \"quoted\"\nline ".repeat(2_000));
    let messages = format!(r#"[{{"role":"user","content":{text}}}]"#);
    let body = format!(
        r#"{{ "model":"m", "stream":true, "tags":[{text}], "messages":{messages}, "prompt":{text}, "input":{text} }}"#
    );
    let body = Bytes::from(body);
    let (unedited, bulk) = outline(&body, None).unwrap();
    assert_eq!(bulk.chunks(unedited.clone()), std::slice::from_ref(&body));
    for dialect in dialects() {
        let (mut whole, prompt) = dialect.read(body.clone()).unwrap();
        let (call, outlined) = dialect.read_outline(unedited.clone(), &bulk).unwrap();
        assert_eq!(outlined, prompt, "{}", dialect.path());
        assert_eq!(dialect.outline_prompt(&call, &bulk, Tokenizer::Cl100k), dialect.prompt(&whole, Tokenizer::Cl100k));
        prompt.take_litellm_fields(&mut whole.body, dialect.path());
        let (_, pieces) = pass(&*dialect, &body, None).unwrap();
        assert!(pieces.concat() == whole.body_for(Some("other")), "{}", dialect.path());
    }
}

#[test]
fn a_file_in_a_form_is_not_copied() {
    let part = |name: &str, text: &str| format!("--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n{text}\r\n");
    let file = part("file", &"x".repeat(SIZE));
    let other = Other::new("/images/edits", "multipart/form-data; boundary=b");
    for model in [part("model", "m"), String::new()] {
        let body = Bytes::from(format!("{file}{model}{file}--b--\r\n"));
        assert!(measure(|| drop(pass(&other, &body, Some("b")))).bytes_max < 32 << 10);
        let ((call, pieces), whole) = (pass(&other, &body, Some("b")).unwrap(), other.call(body).unwrap());
        assert_eq!((&call.model, call.prompt), (&whole.model, whole.prompt));
        assert!(pieces.concat() == whole.body_for(Some("other")));
    }
}

#[test]
fn many_usage_iterations_take_little_memory() {
    let answer = format!(r#"{{"usage":{{"input_tokens":1,"iterations":[{}{{}}]}}}}"#, "{},".repeat(10_000));
    assert!(measure(|| assert!(AnthropicMessages.report(answer.as_bytes()).has_usage())).bytes_max < 32 << 10);
}
