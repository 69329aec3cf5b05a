//! Pass-through dialect for all other API paths. Requests and responses are forwarded byte for byte.
//!
//! The reservation is an estimate, not an upper bound: the body's size in bytes, plus `max_tokens` or the default for
//! requests without it. If the response has a usage object in any known format, that usage is charged. Without one,
//! or if it is zero, the estimate stays charged.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::fields::Fields;
use super::prompt::{AUDIO_BYTES_PER_TOKEN, Prompt};
use super::{
    BadRequest, Bulk, Call, Dialect, Estimate, Event, ReadUsage, Report, Tally, form, json, output_size, request,
};
use crate::layer::json_elide::without_bulk;
use crate::layer::refusal::Family;

/// OpenAI's default model for each endpoint whose SDK methods may omit the model.
const DEFAULT_MODELS: [(&str, &str); 5] = [
    ("/moderations", "omni-moderation-latest"),
    ("/images/generations", "dall-e-2"),
    ("/images/edits", "dall-e-2"),
    ("/images/variations", "dall-e-2"),
    ("/videos", "sora-2"),
];

/// Endpoints whose responses have no output tokens that count against a limit.
const WITHOUT_OUTPUT: [&str; 2] = ["/moderations", "/audio/speech"];

/// The dialect for paths that have no specific one.
#[derive(Clone, Debug)]
pub struct Other {
    path: String,
    /// The multipart boundary, if the body is a form.
    boundary: Option<String>,
}

impl Other {
    /// Creates the dialect for a path relative to the base URL. `content_type` is the request's.
    pub fn new(path: &str, content_type: &str) -> Self {
        Self { path: path.to_owned(), boundary: form::boundary(content_type) }
    }

    /// Returns whether an endpoint scores texts, so that it uses only input tokens.
    pub(in crate::layer) fn is_scoring(path: &str) -> bool {
        matches!(path.trim_end_matches('/'), "/rerank" | "/reranking" | "/score")
    }

    /// Returns the default model for requests to this path that specify none.
    pub fn usual_model(path: &str) -> Option<&'static str> {
        DEFAULT_MODELS.iter().find(|(endpoint, _)| *endpoint == path).map(|(_, model)| *model)
    }
}

impl Estimate for Other {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        if let Some(call) = self.named(&body, bulk)? {
            return Ok(call);
        }

        // Retry with the default model added. That still finds no model if a form's first line and its content type
        // have different boundaries.
        let usual = Self::usual_model(&self.path).and_then(|model| super::with_model(&body, model));
        let call = usual.map(|body| self.named(&body, bulk)).transpose()?.flatten();
        call.ok_or_else(|| BadRequest::new("model", "you must provide a model parameter"))
    }
}

impl Other {
    /// Parses a request. Returns `None` if it specifies no model.
    fn named(&self, body: &Bytes, bulk: &Bulk) -> Result<Option<(Call, Prompt)>, BadRequest> {
        let call = |model: String, prompt: Prompt, cap, choices| {
            let only_reads = WITHOUT_OUTPUT.contains(&&*self.path) || Self::is_scoring(&self.path);
            let prompt = if only_reads { prompt.all_new() } else { prompt };
            let cap = if only_reads { Some(0) } else { cap };
            (Call { prompt: prompt.bound(&model), model, cap, choices, body: body.clone(), hide_usage: false }, prompt)
        };

        if let Some(boundary) = &self.boundary {
            // Assume that a form holds audio or images, because text would be sent as JSON.
            let prompt = Prompt::text(bulk.length(body) as u64).packed(AUDIO_BYTES_PER_TOKEN);
            return Ok(form::field(body, boundary, "model").map(|model| call(model, prompt, None, 1)));
        }

        if body.is_empty() {
            return Ok(None);
        }
        let fields = request::resolved(body, bulk)?;
        if fields.get("model").is_none() {
            return Ok(None);
        }

        let model = request::model(&fields)?;
        let output = output_size::parse(&fields, 0)?;
        let prompt = Prompt::of_fields(&fields)
            .ok_or_else(|| BadRequest::new(None, "The body of your request is too deeply nested."))?;
        let prompt =
            prompt.noting_delivery(&fields).noting_cache_markers(&fields).noting_litellm_fields(&fields, self.path());

        let spare = if Self::is_scoring(&self.path) { repeated_query(&fields).unwrap_or(0) } else { 0 };
        Ok(Some(call(model, prompt.plus(Prompt { spare, ..Prompt::default() }), output.cap, output.choices)))
    }
}

/// Returns the bytes that scoring adds to the body's, because the model reads the query again for each document.
fn repeated_query(fields: &Fields<'_>) -> Option<u64> {
    let query =
        ["query", "queries", "text_1"].into_iter().find_map(|name| json::Text::of(fields.get(name)?.get())?.length)?;
    let lists = ["documents", "texts", "items", "text_2"]
        .into_iter()
        .filter_map(|name| json::elements(fields.get(name)?.get()));
    let documents = lists.map(Iterator::count).max()?;

    Some((query as u64).saturating_mul(documents.saturating_sub(1) as u64))
}

impl ReadUsage for Other {
    fn report(&self, response: &[u8]) -> Report {
        #[derive(Deserialize)]
        struct ResponseBody<'a> {
            #[serde(default, borrow)]
            usage: Option<&'a RawValue>,
            #[serde(default, borrow, rename = "usageMetadata")]
            usage_metadata: Option<&'a RawValue>,
        }

        let report = serde_json::from_slice::<ResponseBody<'_>>(response)
            .map_or(Report::None, |response| Report::of(response.usage.or(response.usage_metadata)));
        match report {
            // A job that runs after its request has returned reports zeros until then.
            Report::Told(tally) if tally.is_zero() => Report::None,
            _ if Self::is_scoring(&self.path) => report.map(Tally::without_generation),
            _ => report,
        }
    }

    fn event(&self, event: &[u8]) -> Event {
        if event == b"[DONE]" {
            return Event { last: true, ..Event::default() };
        }
        // The format is unknown, so count everything as text except long values such as images.
        Event { report: self.report(event), text_bytes: without_bulk(event), ..Event::default() }
    }

    fn text_bytes(&self, response: &[u8]) -> u64 {
        response.len() as u64
    }
}

impl Dialect for Other {
    fn path(&self) -> &str {
        &self.path
    }

    fn family(&self) -> Family {
        if self.path == "/messages" || self.path.starts_with("/messages/") { Family::Anthropic } else { Family::OpenAi }
    }

    fn is_known(&self) -> bool {
        false
    }

    fn only_counts(&self) -> bool {
        matches!(&*self.path, "/messages/count_tokens" | "/responses/input_tokens" | "/tokenize" | "/detokenize")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = "application/json";

    #[test]
    fn body_is_unchanged_and_fully_counted() {
        let text = r#"{ "model":"m", "new":{"field":"abc"}, "stream": true, "max_output_tokens":7, "n":2 }"#;
        let call = super::super::call(&Other::new("/new", JSON), text).unwrap();
        assert_eq!(&call.body[..], text.as_bytes());
        assert_eq!((call.cap, call.choices, call.hide_usage), (Some(7), 2, false));
        assert_eq!(call.prompt, 1 + 3 + 5 + 20 + 20);
    }

    #[test]
    fn model_is_read_from_a_form() {
        let form = "--xyz\r\nContent-Disposition: form-data; name=\"file\"; filename=\"a\"\r\nContent-Type: audio/mpeg\r\n\r\n\u{0}name=\"model\"\r\n--xyz\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\nwhisper-1\r\n--xyz--\r\n";
        let other = Other::new("/audio/transcriptions", "multipart/form-data; boundary=xyz");
        let call = super::super::call(&other, form).unwrap();
        assert_eq!(call.model, "whisper-1");
        assert_eq!(call.prompt, (form.len() as u64).div_ceil(20));
        for wrong in
            ["", "--xyz\r\n", "--xyz\r\n\r\n\r\nx", "--xyz\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\nx"]
        {
            assert_eq!(super::super::call(&other, wrong).unwrap_err().param, Some("model"), "{wrong}");
        }
    }

    #[test]
    fn omitted_model_gets_the_default() {
        let call = super::super::call(&Other::new("/moderations", JSON), r#"{"input":"x"}"#).unwrap();
        assert_eq!(
            (&*call.model, &call.body[..]),
            ("omni-moderation-latest", &br#"{"input":"x","model":"omni-moderation-latest"}"#[..])
        );
        let form = "--b\r\nContent-Disposition: form-data; name=image; filename=a\r\n\r\nPNG\r\n--b--\r\n";
        let edits = Other::new("/images/edits", "multipart/form-data; boundary=b");
        assert_eq!(super::super::call(&edits, form).unwrap().model, "dall-e-2");
        assert_eq!(
            super::super::call(&edits, "--c\r\n\r\n").unwrap_err().param,
            Some("model"),
            "the boundaries differ"
        );
        assert_eq!(
            super::super::call(&Other::new("/moderations", JSON), r#"{"model":5}"#).unwrap_err().param,
            Some("model")
        );
        assert_eq!(super::super::call(&Other::new("/rerank", JSON), "{}").unwrap_err().param, Some("model"));
    }

    #[test]
    fn usage_of_any_shape_is_read() {
        let other = Other::new("/images/generations", JSON);
        assert!(other.report(br#"{"usage":{"input_tokens":5,"output_tokens":4}}"#).has_usage());
        assert!(other.report(br#"{"usageMetadata":{"totalTokenCount":4}}"#).has_usage());
        assert_eq!(other.report(br#"{"data":[]}"#), Report::None);
        assert_eq!(other.report(br#"{"usage":{"input_tokens":0,"output_tokens":0}}"#), Report::None);
        assert!(other.report(br#"{"usage":{"input_tokens":0,"cache_read_input_tokens":4}}"#).has_usage());
        assert!(other.report(br#"{"usage":{"output_tokens":4}}"#).has_usage());
        assert_eq!(other.report(br#"{"usage":{"total_tokens":-4}}"#), Report::Lie);
    }
}
