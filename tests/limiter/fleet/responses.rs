//! Simulated responses, which pass through the proxy's own parser and settlement.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body::{Body, Frame};
use quotum::layer::parts::{Charge, Metered, Prompts, form};
use quotum::layer::{AnthropicMessages, Usage};

use super::requests::Request;

/// The way in which the upstream responds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reply {
    /// One JSON document with the usage.
    Whole,
    /// The same, for a prompt that is a file whose pages cannot be counted.
    OfFile,
    /// The same, for a PDF with pages of 1,600 tokens.
    OfPdf,
    /// The same, for a prompt that is a system message without `cache_control`.
    OfSystemPrompt,
    /// The same, with all but `uncached` tokens of the prompt read from the cache.
    Cached { uncached: u64 },
    /// One JSON document with text only.
    WithoutUsage,
    /// A stream whose first event reports the prompt. All but `uncached` tokens of it are read from the cache.
    Stream { uncached: u64 },
    /// A stream whose first event reports a prompt of 0, as LiteLLM's adapter does.
    ZeroPrompt,
    /// A stream that the client closes before any usage is reported. The request's output is what it has received.
    Disconnect,
    /// The same, for a conversation that is not in the cache.
    LeftConversation,
}

impl Reply {
    /// Returns the tokens that the upstream really used.
    pub fn usage(self, request: &Request) -> Usage {
        let usage = request.usage();
        match self {
            Self::Stream { uncached } | Self::Cached { uncached } => {
                Usage { cached: usage.prompt.saturating_sub(uncached), ..usage }
            }
            _ => usage,
        }
    }

    /// Gives a prompt the structure of a conversation, a file or a single message.
    pub fn structure(self, request: &Request, prompts: Prompts) -> Prompts {
        // Larger cache misses are taken for expired conversations. This is the agents' 90th percentile.
        const LONGEST_TURN: u64 = 9_240;
        match self {
            Self::Stream { uncached } | Self::Cached { uncached } => {
                prompts.ending_with((request.bytes * uncached.min(LONGEST_TURN) as f64 / request.prompt) as u32, 0)
            }
            Self::LeftConversation => prompts,
            Self::OfFile => prompts.ending_with(0, request.bytes as u32),
            Self::OfPdf => prompts.ending_with(0, request.bytes as u32).with_pages((request.prompt / 1_600.0) as u64),
            Self::OfSystemPrompt => prompts.without_cache_marker(),
            _ => prompts.ending_with(request.bytes as u32, 0).without_cache_marker(),
        }
    }

    /// Returns the chunks of the body. A stream has two.
    fn chunks(self, request: &Request) -> Vec<String> {
        let Usage { prompt, cached, completion, .. } = self.usage(request);
        let input = format!(r#""input_tokens":{},"cache_read_input_tokens":{cached}"#, prompt - cached);
        let usage = format!(r#""usage":{{{input},"output_tokens":{completion}}}"#);
        let text = || format!(r#"{{"text":"{}"}}"#, " cat".repeat(completion as usize));
        let event = |kind: &str, fields: &str| format!("data: {{\"type\":\"{kind}\",{fields}}}\n\n");
        let start = |input: &str| event("message_start", &format!(r#""message":{{"usage":{{{input}}}}}"#));
        match self {
            Self::Whole | Self::OfFile | Self::OfPdf | Self::OfSystemPrompt | Self::Cached { .. } => {
                vec![format!("{{{usage}}}")]
            }
            Self::WithoutUsage => vec![format!(r#"{{"content":[{}]}}"#, text())],
            Self::Stream { .. } => vec![start(&input), event("message_delta", &usage)],
            Self::ZeroPrompt => vec![start(r#""input_tokens":0"#), event("message_delta", &usage)],
            Self::Disconnect | Self::LeftConversation => {
                vec![start(""), event("content_block_delta", &format!(r#""delta":{}"#, text()))]
            }
        }
    }
}

struct Chunks(VecDeque<String>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk.into()))))
    }
}

/// A response in flight.
pub struct Response {
    body: Metered<Chunks>,
    /// The times of the remaining reads of the body, in milliseconds.
    reads: VecDeque<u64>,
}

impl Response {
    /// Sends a request at `now`. A stream's first event follows within a second.
    pub fn new(mut charge: Charge, request: &Request, reply: Reply, now: u64, duration_ms: u64) -> Self {
        let (first, end) = (now + duration_ms.min(1_000), now + duration_ms);
        let (media_type, reads) = match reply {
            Reply::Stream { .. } | Reply::ZeroPrompt => ("text/event-stream", vec![first, end, end]),
            Reply::Disconnect | Reply::LeftConversation => ("text/event-stream", vec![first, end]),
            _ => ("application/json", vec![end, end]),
        };
        let mut headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(media_type))]);
        charge.start();
        let form = form(StatusCode::OK, &mut headers, &mut charge, &request.call());
        let chunks = Chunks(reply.chunks(request).into());
        Self {
            body: Metered::new(chunks, charge, Arc::new(AnthropicMessages), form, Duration::MAX),
            reads: reads.into(),
        }
    }

    /// Reads what has arrived by `now`, and returns whether more is to come.
    pub fn read(&mut self, now: u64) -> bool {
        while self.reads.front().is_some_and(|at| *at <= now) {
            self.reads.pop_front();
            assert!(Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(Waker::noop())).is_ready());
        }
        !self.reads.is_empty()
    }
}
