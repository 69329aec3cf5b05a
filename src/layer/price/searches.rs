//! The web searches that a response reports, and their fee.

use std::collections::BTreeSet;

use memchr::memmem;
use serde_json::Value;

use super::rates::Rate;

/// The values of `search_context_size`. The first is the default.
pub(super) const CONTEXT_SIZES: [&str; 3] = ["medium", "low", "high"];

/// A model's fee for a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SearchFee {
    /// For each of [`CONTEXT_SIZES`].
    pub(super) rates: [Rate; 3],
    /// Whether Google bills each query. Otherwise it bills one fee for a prompt with any number of them.
    pub(super) is_per_query: bool,
}

/// The searches of one response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Searches {
    pub(super) calls: u16,
    google_queries: u16,
    /// An index into [`CONTEXT_SIZES`].
    pub(super) context_size: u8,
}

impl Searches {
    /// Returns the number of fees.
    pub(super) fn billed(self, fee: SearchFee) -> u16 {
        self.calls.max(if fee.is_per_query { self.google_queries } else { self.google_queries.min(1) })
    }

    /// Reads the size that a request's JSON asks for, at any depth.
    pub(super) fn read_request(&mut self, json: &[u8]) {
        let Some(at) = memmem::find(json, b"\"search_context_size\"") else { return };
        let value = json[at..].split(|byte| *byte == b'"').nth(3);
        self.context_size = CONTEXT_SIZES.iter().position(|size| Some(size.as_bytes()) == value).unwrap_or(0) as u8;
    }

    /// Reads a response or an event. Each has the total so far.
    pub(super) fn read_response(&mut self, json: &[u8]) {
        let names = ["\"web_search_", "\"webSearchQueries\"", "\"grounding_tool_count\""];
        if names.iter().all(|name| memmem::find(json, name.as_bytes()).is_none()) {
            return;
        }
        let outer: Value = serde_json::from_slice(json).unwrap_or_default();
        let raise = |count: &mut u16, to: u64| *count = u16::try_from(to).unwrap_or(0).max(*count);
        for response in list(&outer).chain([&outer, &outer["response"], &outer["interaction"]]) {
            let usage = &response["usage"];
            for details in ["server_tool_use", "prompt_tokens_details"] {
                raise(&mut self.calls, usage[details]["web_search_requests"].as_u64().unwrap_or(0));
            }
            // OpenAI does not bill opening a page, or finding text in one.
            let calls =
                list(&response["output"]).filter(|it| it["type"] == "web_search_call" && it["status"] != "failed");
            let calls = calls.filter(|it| it["action"]["type"].as_str().is_none_or(|kind| kind == "search"));
            raise(&mut self.calls, calls.count() as u64);
            let queries =
                list(&response["candidates"]).flat_map(|it| list(&it["groundingMetadata"]["webSearchQueries"]));
            let queries: BTreeSet<_> = queries.filter_map(Value::as_str).filter(|query| !query.is_empty()).collect();
            raise(&mut self.google_queries, queries.len() as u64);
            for tool in list(&usage["grounding_tool_count"]).filter(|it| it["type"] == "google_search") {
                raise(&mut self.google_queries, tool["count"].as_u64().unwrap_or(0));
            }
        }
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
