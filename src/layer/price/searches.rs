//! The web searches that a response reports.

use std::collections::BTreeSet;

use memchr::memmem;
use serde_json::Value;

use crate::layer::json_searches::ELIDED;

/// The values of `search_context_size`. The first is the default.
pub(super) const CONTEXT_SIZES: [&str; 3] = ["medium", "low", "high"];

/// The ends of the names of Google's other tools that add input, and the escapes of letters that could hide one.
const OTHER_TOOLS: &str = concat!(
    r#"urlContext" url_context" codeExecution" code_execution" fileSearch" file_search" googleMaps" google_maps" "#,
    r#""retrieval" mcpServers" mcp_server \u004 \u005 \u006 \u007"#,
);

/// The searches of one response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Searches {
    pub(super) calls: u16,
    /// The calls that a stream has reported one by one, before its total.
    streamed_calls: u16,
    google_queries: u16,
    /// Whether the request offers a search tool.
    pub(super) are_offered: bool,
    /// Whether it may offer another of Google's tools that add input.
    has_other_tools: bool,
    /// An index into [`CONTEXT_SIZES`].
    pub(super) context_size: u8,
}

impl Searches {
    /// Returns the number of fees.
    pub(super) fn billed(self, is_per_query: bool) -> u16 {
        let queries = if is_per_query { self.google_queries } else { self.google_queries.min(1) };
        self.calls.max(self.streamed_calls).max(queries)
    }

    pub(super) const fn is_only_tool(self) -> bool {
        self.are_offered && !self.has_other_tools
    }

    /// Reads a request's search tool and its size, at any depth.
    pub(super) fn read_request(&mut self, json: &[u8]) {
        let tools = ["\"web_search", "\"google_search", "\"googleSearch"];
        self.are_offered |= tools.iter().any(|name| memmem::find(json, name.as_bytes()).is_some());
        self.has_other_tools |= OTHER_TOOLS.split(' ').any(|name| memmem::find(json, name.as_bytes()).is_some());

        let Some(at) = memmem::find(json, b"\"search_context_size\"") else { return };
        // Split at quotes, the parts are an empty one, the name, the colon and the value.
        let value = json[at..].split(|byte| *byte == b'"').nth(3);
        self.context_size = CONTEXT_SIZES.iter().position(|size| Some(size.as_bytes()) == value).unwrap_or(0) as u8;
    }

    /// Reads a response or an event.
    pub(super) fn read_response(&mut self, json: &[u8]) {
        let names = ["\"web_search_", "\"webSearchQueries\"", "\"grounding_tool_count\""];
        if names.iter().all(|name| memmem::find(json, name.as_bytes()).is_none()) {
            return;
        }

        let outer: Value = serde_json::from_slice(json).unwrap_or_default();
        let block = &outer["content_block"];
        let ends_call = outer["type"] == "response.output_item.done" && is_search_call(&outer["item"]);
        let has_results = block["type"] == "web_search_tool_result" && block["content"].is_array();
        if ends_call || has_results {
            self.streamed_calls = self.streamed_calls.saturating_add(1);
        }

        // The same searches can be reported several times, so counts are not added. An absurd count is ignored.
        let raise = |count: &mut u16, to: u64| *count = u16::try_from(to).unwrap_or(0).max(*count);
        raise(&mut self.calls, outer[ELIDED][0].as_u64().unwrap_or(0));
        raise(&mut self.google_queries, outer[ELIDED][1].as_u64().unwrap_or(0));
        for response in list(&outer).chain([&outer, &outer["response"], &outer["interaction"]]) {
            let usage = &response["usage"];
            for details in ["server_tool_use", "prompt_tokens_details"] {
                raise(&mut self.calls, usage[details]["web_search_requests"].as_u64().unwrap_or(0));
            }
            raise(&mut self.calls, response["tool_usage"]["web_search"]["num_requests"].as_u64().unwrap_or(0));
            raise(&mut self.calls, list(&response["output"]).filter(|item| is_search_call(item)).count() as u64);

            let candidates = list(&response["candidates"]);
            let queries = candidates.flat_map(|candidate| list(&candidate["groundingMetadata"]["webSearchQueries"]));
            let queries: BTreeSet<_> = queries.filter_map(Value::as_str).filter(|query| !query.is_empty()).collect();
            raise(&mut self.google_queries, queries.len() as u64);
            for tool in list(&usage["grounding_tool_count"]).filter(|tool| tool["type"] == "google_search") {
                raise(&mut self.google_queries, tool["count"].as_u64().unwrap_or(0));
            }
        }
    }
}

/// OpenAI does not bill opening a page, or finding text in one.
fn is_search_call(item: &Value) -> bool {
    item["type"] == "web_search_call"
        && item["status"] != "failed"
        && item["action"]["type"].as_str().is_none_or(|kind| kind == "search")
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
