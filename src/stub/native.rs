//! Gemini's and Bedrock's own APIs at the stub. It prepares a response of Anthropic's API, and converts that.

use axum::http::Uri;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

/// The form of a native request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Native {
    Gemini,
    CountTokens,
    Converse,
    Invoke,
}

/// The end of each operation's path.
const OPERATIONS: [(&str, Native); 7] = [
    (":generateContent", Native::Gemini),
    (":streamGenerateContent", Native::Gemini),
    (":countTokens", Native::CountTokens),
    ("/converse", Native::Converse),
    ("/converse-stream", Native::Converse),
    ("/invoke", Native::Invoke),
    ("/invoke-with-response-stream", Native::Invoke),
];

impl Native {
    pub(super) fn of(uri: &Uri) -> Option<(&'static str, Self)> {
        OPERATIONS.into_iter().find(|(end, _)| uri.path().ends_with(end))
    }

    /// Returns the request as one of Anthropic's API, or `None` if the provider would reject it.
    pub(super) fn request(self, operation: &str, request: Value) -> Option<Value> {
        if request.as_object()?.contains_key("model") {
            return None;
        }

        let mut request = match self {
            Self::Invoke => request,
            Self::Converse => json!({"messages": request["messages"], "system": request["system"],
                                     "max_tokens": request["inferenceConfig"]["maxTokens"]}),
            _ => json!({"messages": request["contents"], "system": request["systemInstruction"],
                        "max_tokens": request["generationConfig"]["maxOutputTokens"]}),
        };

        request["stream"] = json!(operation.contains("stream"));
        Some(request)
    }

    pub(super) fn stream_type(self) -> &'static str {
        if self == Self::Gemini { "text/event-stream" } else { "application/vnd.amazon.eventstream" }
    }

    pub(super) fn whole(self, message: Value) -> Value {
        let text = &message["content"][0]["text"];
        let usage = self.usage(&message["usage"]);

        match self {
            Self::Invoke => message,
            Self::Converse => json!({"output": {"message": {"role": "assistant", "content": [{"text": text}]}},
                                     "stopReason": "end_turn", "usage": usage, "metrics": {"latencyMs": 0}}),
            _ => gemini(text, Some(usage)),
        }
    }

    /// Converts server-sent events.
    pub(super) fn events(self, text: &str) -> Vec<u8> {
        let events = text.lines().filter_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok());
        events.flat_map(|event| self.event(&event)).collect()
    }

    fn event(self, event: &Value) -> Vec<u8> {
        let text = &event["delta"]["text"];
        let usage = self.usage(&event["usage"]);
        let sse = |json: Value| format!("data: {json}\r\n\r\n").into_bytes();
        let aws = |kind: &str, json: Value| message("event", kind, &json);

        match (self, event["type"].as_str().unwrap_or_default()) {
            (Self::Gemini, "error") => sse(json!({"error": {"code": 503, "message": "stub", "status": "UNAVAILABLE"}})),
            (Self::Gemini, "content_block_delta") => sse(gemini(text, None)),
            (Self::Gemini, "message_delta") => sse(gemini(&json!(""), Some(usage))),
            (_, "error") => message("exception", "serviceUnavailableException", &json!({"message": "stub"})),
            (Self::Invoke, _) => aws("chunk", json!({"bytes": BASE64_STANDARD.encode(event.to_string())})),
            (Self::Converse, "message_start") => aws("messageStart", json!({"role": "assistant"})),
            (Self::Converse, "content_block_delta") => {
                aws("contentBlockDelta", json!({"contentBlockIndex": 0, "delta": {"text": text}}))
            }
            (Self::Converse, "content_block_stop") => aws("contentBlockStop", json!({"contentBlockIndex": 0})),
            (Self::Converse, "message_delta") => {
                [aws("messageStop", json!({"stopReason": "end_turn"})), aws("metadata", json!({"usage": usage}))]
                    .concat()
            }
            _ => Vec::new(),
        }
    }

    /// Converts a usage object. Gemini spends a quarter of its output on thinking.
    fn usage(self, usage: &Value) -> Value {
        let counts = ["input_tokens", "cache_read_input_tokens", "output_tokens"].map(|name| usage[name].as_i64());
        let [Some(input), Some(cached), Some(output)] = counts else { return Value::Null };

        let total = input + cached + output;
        match self {
            Self::Converse => json!({"inputTokens": input, "cacheReadInputTokens": cached, "outputTokens": output,
                                     "totalTokens": total}),
            _ => {
                json!({"promptTokenCount": input + cached, "cachedContentTokenCount": cached, "totalTokenCount": total,
                        "candidatesTokenCount": output - output / 4, "thoughtsTokenCount": output / 4})
            }
        }
    }
}

fn gemini(text: &Value, final_usage: Option<Value>) -> Value {
    let mut response = json!({"candidates": [{"index": 0, "content": {"role": "model", "parts": [{"text": text}]}}]});
    if let Some(usage) = final_usage {
        response["candidates"][0]["finishReason"] = json!("STOP");
        response["usageMetadata"] = usage;
    }
    response
}

/// Encodes a message of AWS's event stream. `class` is `event` or `exception`.
fn message(class: &str, kind: &str, json: &Value) -> Vec<u8> {
    let mut headers = Vec::new();
    for (name, value) in
        [(&*format!(":{class}-type"), kind), (":content-type", "application/json"), (":message-type", class)]
    {
        headers.push(name.len() as u8);
        headers.extend(name.bytes().chain([7, 0, value.len() as u8]).chain(value.bytes()));
    }

    let payload = json.to_string();
    // The lengths of the message and of its headers. The two lengths and the two checksums take 16 bytes.
    let lengths = [16 + headers.len() + payload.len(), headers.len()];
    let mut bytes = lengths.map(|length| (length as u32).to_be_bytes()).concat();
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    bytes.extend(headers.into_iter().chain(payload.bytes()));
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    bytes
}
