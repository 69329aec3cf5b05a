//! All other paths of the APIs: requests and answers pass byte for byte.
//!
//! Knows where a body names its model, and the caps and usage objects of all APIs. Must
//! not know what the request is for. The invariant it keeps: not a byte of the request or
//! the answer is changed. What is reserved is an estimate, not a bound: the bytes of the
//! body, and what is reserved for an output without a cap if the body names none. Where
//! the answer carries a usage object of any shape it is charged, else the estimate stays.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::prompt::{AUDIO_BYTES_PER_TOKEN, Prompt};
use super::{BadRequest, Bulk, Call, Dialect, Estimate, Event, ReadUsage, Report, form, request};
use crate::layer::json_elide::without_bulk;
use crate::layer::refusal::Family;

/// What OpenAI's API takes at an endpoint where a request names no model, which its SDKs leave out.
const USUAL_MODELS: [(&str, &str); 5] = [
    ("/moderations", "omni-moderation-latest"),
    ("/images/generations", "dall-e-2"),
    ("/images/edits", "dall-e-2"),
    ("/images/variations", "dall-e-2"),
    ("/videos", "sora-2"),
];

/// The endpoints whose answers have no tokens that a limit counts.
const WITHOUT_OUTPUT: [&str; 3] = ["/moderations", "/rerank", "/audio/speech"];

/// A path that has no dialect of its own.
#[derive(Clone, Debug)]
pub struct Other {
    path: String,
    /// The text that separates the parts, if the body is a form.
    boundary: Option<String>,
}

impl Other {
    /// Returns the dialect of a path below the base. `content_type` is that of the request.
    pub fn new(path: &str, content_type: &str) -> Self {
        Self { path: path.to_owned(), boundary: form::boundary(content_type) }
    }

    /// Returns the model that a request to this path below the base means if it names none.
    pub fn usual_model(path: &str) -> Option<&'static str> {
        USUAL_MODELS.iter().find(|(endpoint, _)| *endpoint == path).map(|(_, model)| *model)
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
        // Read once more as a request that names the usual model. A form whose own first line is another boundary than
        // its content type says names none then either.
        let usual = Self::usual_model(&self.path).and_then(|model| super::with_model(&body, model));
        let call = usual.map(|body| self.named(&body, bulk)).transpose()?.flatten();
        call.ok_or_else(|| BadRequest::new("model", "you must provide a model parameter"))
    }
}

impl Other {
    /// Reads a request; `None` if it names no model.
    fn named(&self, body: &Bytes, bulk: &Bulk) -> Result<Option<(Call, Prompt)>, BadRequest> {
        let call = |model: String, prompt: Prompt, cap, choices| {
            let cap = if WITHOUT_OUTPUT.contains(&&*self.path) { Some(0) } else { cap };
            (Call { prompt: prompt.bound(&model), model, cap, choices, body: body.clone(), hide_usage: false }, prompt)
        };
        if let Some(boundary) = &self.boundary {
            // Forms hold audio and images, because text would be sent as JSON.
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
        let output = request::output(&fields, 0)?;
        let prompt = Prompt::of_fields(&fields)
            .ok_or_else(|| BadRequest::new(None, "The body of your request is too deeply nested."))?;
        let prompt = prompt.noting_litellm_fields(&fields, self.path());
        Ok(Some(call(model, prompt, output.cap, output.choices)))
    }
}

impl ReadUsage for Other {
    fn report(&self, answer: &[u8]) -> Report {
        #[derive(Deserialize)]
        struct Answer<'a> {
            #[serde(default, borrow)]
            usage: Option<&'a RawValue>,
            #[serde(default, borrow, rename = "usageMetadata")]
            usage_metadata: Option<&'a RawValue>,
        }
        serde_json::from_slice::<Answer<'_>>(answer)
            .map_or(Report::None, |answer| Report::of(answer.usage.or(answer.usage_metadata)))
    }

    fn event(&self, event: &[u8]) -> Event {
        if event == b"[DONE]" {
            return Event { last: true, ..Event::default() };
        }
        // It is not known which part is text, but pictures are left out.
        Event { report: self.report(event), text_bytes: without_bulk(event), ..Event::default() }
    }

    fn text_bytes(&self, answer: &[u8]) -> u64 {
        answer.len() as u64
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
        matches!(&*self.path, "/messages/count_tokens" | "/responses/input_tokens")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = "application/json";

    #[test]
    fn nothing_is_changed_and_all_of_it_counts() {
        let text = r#"{ "model":"m", "new":{"field":"abc"}, "stream": true, "max_output_tokens":7, "n":2 }"#;
        let call = super::super::call(&Other::new("/new", JSON), text).unwrap();
        assert_eq!(&call.body[..], text.as_bytes());
        assert_eq!((call.cap, call.choices, call.hide_usage), (Some(7), 2, false));
        assert_eq!(call.prompt, 1 + 3 + 5 + 20 + 20);
    }

    #[test]
    fn a_form_names_its_model_too() {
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
    fn a_model_that_sdks_leave_out_is_the_usual_one() {
        let call = super::super::call(&Other::new("/moderations", JSON), r#"{"input":"x"}"#).unwrap();
        assert_eq!(
            (&*call.model, &call.body[..]),
            ("omni-moderation-latest", &br#"{"input":"x","model":"omni-moderation-latest"}"#[..])
        );
        let form = "--b\r\nContent-Disposition: form-data; name=image; filename=a\r\n\r\nPNG\r\n--b--\r\n";
        let edits = Other::new("/images/edits", "multipart/form-data; boundary=b");
        assert_eq!(super::super::call(&edits, form).unwrap().model, "dall-e-2");
        assert_eq!(super::super::call(&edits, "--c\r\n\r\n").unwrap_err().param, Some("model"), "another boundary");
        assert_eq!(
            super::super::call(&Other::new("/moderations", JSON), r#"{"model":5}"#).unwrap_err().param,
            Some("model")
        );
        assert_eq!(super::super::call(&Other::new("/rerank", JSON), "{}").unwrap_err().param, Some("model"));
    }

    #[test]
    fn usage_of_any_shape_is_read() {
        let other = Other::new("/images/generations", JSON);
        assert!(other.report(br#"{"usage":{"input_tokens":5,"output_tokens":4}}"#).is_told());
        assert!(other.report(br#"{"usageMetadata":{"totalTokenCount":4}}"#).is_told());
        assert_eq!(other.report(br#"{"data":[]}"#), Report::None);
        assert_eq!(other.report(br#"{"usage":{"total_tokens":-4}}"#), Report::Lie);
    }
}
