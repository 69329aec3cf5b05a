//! Chat requests and responses in OpenAI's format, and the check of a response.
//!
//! A response's id is a hash of the messages that the upstream received, so the check covers both directions.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use hyper::body::Bytes;
use quotum_bench::{Ask, Failure};
use serde_json::{Value, json};

/// English with some code and tables. Its quotes and line breaks become JSON escapes.
///
/// It is a frozen copy of some pages, so that edits to the manual do not change measurements. Do not update it.
pub(crate) const TEXT: &str = include_str!("prompt.txt");

/// The number of different requests that a case cycles through.
const VARIANTS: usize = 8;

/// The maximum size of a message. A long prompt is split into many messages.
const MESSAGE_BYTES: usize = 1_500;

/// The generated text, one token at a time.
const TOKENS: [&str; 8] = [" The", " limit", " is", " \"shared\"", " by", " every", " pod", ".\n"];

/// A request and its expected response.
pub(crate) struct Request {
    pub(crate) ask: Ask,
    id: String,
    stream: bool,
    tokens: u64,
}

/// Returns different requests, each with about `prompt_bytes` of text, for a response of `tokens` tokens.
///
/// Like most clients, they do not ask for a stream's usage, so quotum has to add that option and remove the event.
pub(crate) fn requests(model: &str, prompt_bytes: usize, stream: bool, tokens: u64) -> Vec<Arc<Request>> {
    let mut words = TEXT.split_inclusive(' ').cycle();
    let mut request = || {
        let (mut messages, mut left) = (Vec::new(), prompt_bytes);
        while left > 0 {
            let mut content = String::new();
            while content.len() < left.min(MESSAGE_BYTES) {
                content.extend(words.next());
            }
            left = left.saturating_sub(content.len());
            let role = match messages.len() {
                0 => "system",
                count if count % 2 == 1 || left == 0 => "user",
                _ => "assistant",
            };
            messages.push(json!({"role": role, "content": content}));
        }
        let body = json!({"model": model, "messages": messages, "max_tokens": tokens, "stream": stream});
        let headers = [("authorization", "Bearer sk-client"), ("accept", "application/json"), ("user-agent", "bench")];
        let headers = headers.map(|(name, value)| (name, value.to_owned())).into();
        let ask = Ask { path: "/v1/chat/completions", headers, body: body.to_string().into() };
        Arc::new(Request { ask, id: response_id(&body), stream, tokens })
    };
    (0..VARIANTS).map(|_| request()).collect()
}

fn response_id(request: &Value) -> String {
    let mut hasher = DefaultHasher::new();
    for message in request["messages"].as_array().into_iter().flatten() {
        (message["role"].as_str(), message["content"].as_str()).hash(&mut hasher);
    }
    format!("chatcmpl-{:029x}", hasher.finish())
}

fn tokens(count: u64) -> impl Iterator<Item = &'static str> {
    TOKENS.into_iter().cycle().take(count as usize)
}

impl Request {
    /// Checks that the body is the complete response to this request.
    pub(crate) fn check(&self, body: &[u8]) -> Result<(), Failure> {
        let body = String::from_utf8_lossy(body);
        self.is_correct(&body).filter(|it| *it).map(drop).ok_or_else(|| format!("wrong response: {body}").into())
    }

    fn is_correct(&self, body: &str) -> Option<bool> {
        let (parts, field): (Vec<&str>, _) = if self.stream {
            let events = body.strip_suffix("data: [DONE]\n\n")?.split_terminator("\n\n");
            (events.map(|event| event.strip_prefix("data: ")).collect::<Option<_>>()?, "delta")
        } else {
            (vec![body], "message")
        };
        let (mut text, mut is_finished) = (String::new(), false);
        for part in parts {
            let part: Value = serde_json::from_str(part).ok()?;
            if part["id"] != self.id || part["usage"].is_null() != self.stream {
                return Some(false);
            }
            let choice = part["choices"].get(0)?;
            text.extend(choice[field]["content"].as_str());
            is_finished = choice["finish_reason"] == "length";
        }
        Some(is_finished && text == tokens(self.tokens).collect::<String>())
    }
}

/// The upstream's response to one request.
pub(crate) struct Completion {
    pub(crate) stream: bool,
    tokens: u64,
    /// The fields that every event repeats, as JSON without braces.
    common: String,
    usage: String,
    include_usage: bool,
}

impl Completion {
    pub(crate) fn new(request: &[u8]) -> Result<Self, Failure> {
        let prompt_tokens = request.len() as u64 / 4;
        let request: Value = serde_json::from_slice(request)?;
        let tokens = request["max_tokens"].as_u64().ok_or("the request has no max_tokens")?;
        let stream = request["stream"] == true;
        let (id, model) = (response_id(&request), &request["model"]);
        let object = if stream { "chat.completion.chunk" } else { "chat.completion" };
        let total = prompt_tokens + tokens;
        Ok(Self {
            stream,
            tokens,
            common: format!(
                r#""id":"{id}","object":"{object}","created":1790000000,"model":{model},"system_fingerprint":"fp_0""#
            ),
            usage: format!(
                r#"{{"prompt_tokens":{prompt_tokens},"completion_tokens":{tokens},"total_tokens":{total}}}"#
            ),
            include_usage: request["stream_options"]["include_usage"] == true,
        })
    }

    pub(crate) fn whole(&self) -> Bytes {
        let Self { common, usage, .. } = self;
        let message = json!({"role": "assistant", "content": tokens(self.tokens).collect::<String>()});
        let choice = format!(r#"{{"index":0,"message":{message},"logprobs":null,"finish_reason":"length"}}"#);
        format!(r#"{{{common},"choices":[{choice}],"usage":{usage}}}"#).into()
    }

    /// Returns one event for each token.
    pub(crate) fn content_events(&self) -> impl Iterator<Item = Bytes> {
        tokens(self.tokens).map(|token| self.event(&json!({"content": token}), "null").into())
    }

    /// Returns the events that follow the last token without a pause.
    pub(crate) fn final_events(&self) -> Bytes {
        let Self { common, usage, .. } = self;
        let mut events = self.event(&json!({}), r#""length""#);
        if self.include_usage {
            events += &format!("data: {{{common},\"choices\":[],\"usage\":{usage}}}\n\n");
        }
        (events + "data: [DONE]\n\n").into()
    }

    fn event(&self, delta: &Value, finish_reason: &str) -> String {
        let choice = format!(r#"{{"index":0,"delta":{delta},"logprobs":null,"finish_reason":{finish_reason}}}"#);
        let usage = if self.include_usage { r#","usage":null"# } else { "" };
        format!("data: {{{},\"choices\":[{choice}]{usage}}}\n\n", self.common)
    }
}
