//! The search for a request's tools, and for the models besides `model` that it lets the upstream run.
//!
//! Invariant: bounds, access and prices all use this one search, and a tool is hosted unless it is known not to be.

use std::borrow::Cow;

use bytes::Bytes;
use memchr::memmem;

use super::bulk::Bulk;
use super::fields::Fields;
use super::json::{self, Text};
use super::prompt::CALL_FIELDS;
use super::request;

/// The most models that are listed for one request.
pub(crate) const MAX_OTHER_MODELS: usize = 32;

/// Settings that are nested more deeply count as naming a forbidden model.
const MAX_DEPTH: usize = 64;

/// The types, without their dates, of the providers' tools that the client runs and whose definitions are short.
const SMALL_TOOLS: [&str; 8] =
    ["apply_patch", "bash", "computer", "computer_use_preview", "local_shell", "memory", "namespace", "text_editor"];

/// The fields, in lower case, that describe the caller's own functions in a tool without a `type`.
const FUNCTION_FIELDS: [&str; 11] = [
    "cache_control",
    "cachepoint",
    "description",
    "function",
    "function_declarations",
    "functiondeclarations",
    "input_examples",
    "input_schema",
    "inputschema",
    "name",
    "toolspec",
];

/// The fields of a request in which tools can be defined at any depth.
const CONTAINERS: [&str; 5] = ["additionalmodelrequestfields", "input", "messages", "system", "toolconfig"];

/// The most costly kind is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::layer) enum ToolKind {
    /// The caller defines and runs it.
    Own,
    /// One of [`SMALL_TOOLS`].
    Small,
    /// Any other, which may add a long definition and its results to the prompt.
    Hosted,
}

/// The part of a request that names another model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::layer) enum Source {
    /// `fallbacks` or `models`. Such a model answers in place of the request's own.
    Fallback,
    /// The `model` of Anthropic's advisor tool.
    Advisor,
    /// The settings of any other tool.
    Tool,
}

/// A model besides `model` that the upstream may run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::layer) struct OtherModel {
    /// Empty if the upstream chooses the model, or if its name cannot be read.
    pub(in crate::layer) name: String,
    pub(in crate::layer) source: Source,
    /// The maximum that replaces the request's for this model.
    pub(in crate::layer) max_tokens: Option<u64>,
}

pub(in crate::layer) enum Found<'a> {
    /// A tool, and its `type` if it has one. The models in its settings follow it.
    Tool(ToolKind, &'a str),
    Model(OtherModel),
}

/// The numbers of a request's tools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tools {
    pub(super) own: u64,
    pub(super) small: u64,
    pub(super) hosted: u64,
}

impl Tools {
    pub(super) fn of(fields: &Fields<'_>) -> Self {
        let mut tools = Self::default();
        Search(&mut |found| match found {
            Found::Tool(ToolKind::Own, _) => tools.own += 1,
            Found::Tool(ToolKind::Small, _) => tools.small += 1,
            Found::Tool(ToolKind::Hosted, _) => tools.hosted += 1,
            Found::Model(_) => {}
        })
        .tools_of_request(fields);
        tools
    }

    pub(super) fn is_empty(self) -> bool {
        self == Self::default()
    }
}

/// Passes a request's tools and all its other models to `visit`.
pub(in crate::layer) fn search(body: &Bytes, bulk: &Bulk, visit: &mut dyn FnMut(Found<'_>)) {
    let Ok(fields) = request::resolved(body, bulk) else { return };
    Search(visit).tools_of_request(&fields);
    Search(visit).fallbacks(&fields);
}

/// The names of a request's advisors and fallbacks. If it has too many, an empty last one stands for the rest.
#[derive(Debug, Default)]
pub(crate) struct OtherModels {
    pub(crate) names: Vec<String>,
    /// The largest maximum that any other model has in place of the request's, including those of tools.
    pub(in crate::layer) max_tokens: u64,
}

impl OtherModels {
    #[cfg(feature = "server")]
    pub(crate) fn of(body: &Bytes, bulk: &Bulk) -> Self {
        let mut others = Self::default();
        search(body, bulk, &mut |found| others.add(&found));
        others
    }

    pub(in crate::layer) fn add(&mut self, found: &Found<'_>) {
        let Found::Model(model) = found else { return };
        self.max_tokens = self.max_tokens.max(model.max_tokens.unwrap_or(0));

        if model.source != Source::Tool && self.names.len() <= MAX_OTHER_MODELS {
            self.names.push(if self.names.len() < MAX_OTHER_MODELS { model.name.clone() } else { String::new() });
        }
    }
}

/// Returns the largest `max_tokens` that a fallback has in place of the request's.
pub(super) fn fallbacks_max_tokens(fields: &Fields<'_>) -> Option<u64> {
    let mut largest = None;
    Search(&mut |found| {
        if let Found::Model(model) = found {
            largest = largest.max(model.max_tokens);
        }
    })
    .fallbacks(fields);
    largest
}

/// Returns the first model in a tool's settings that `allows` rejects.
#[cfg(feature = "server")]
pub(crate) fn forbidden_tool_model(body: &Bytes, bulk: &Bulk, allows: &dyn Fn(&str) -> bool) -> Option<String> {
    let mut forbidden = None;
    search(body, bulk, &mut |found| match found {
        Found::Model(OtherModel { source: Source::Fallback, .. }) => {}
        Found::Model(OtherModel { name, .. }) if forbidden.is_none() && !name.is_empty() && !allows(&name) => {
            forbidden = Some(name);
        }
        _ => {}
    });
    forbidden
}

/// Passes all that it finds to a function. It compares the names of fields in any case, as servers written in Go do.
struct Search<'a>(&'a mut dyn FnMut(Found<'_>));

impl Search<'_> {
    fn tools_of_request(&mut self, fields: &Fields<'_>) {
        for (name, value) in fields.values() {
            let is_named = |known: &&str| name.eq_ignore_ascii_case(known);
            if ["tools", "plugins"].iter().any(is_named) {
                self.tools(value.get(), 0);
            } else if CONTAINERS.iter().any(is_named) && may_define_tools(value.get()) {
                self.inline_tools(value.get(), 0);
            }
        }
    }

    fn fallbacks(&mut self, fields: &Fields<'_>) {
        for value in ["fallbacks", "models"].into_iter().filter_map(|name| fields.get(name)) {
            // A string leaves the choice to the upstream.
            if value.get().starts_with('"') {
                self.model(String::new(), Source::Fallback, None);
            }
            for entry in json::elements(value.get()).into_iter().flatten() {
                let name = json::pick(entry, ["model"]).and_then(|[model]| model).unwrap_or(entry);
                let max_tokens = json::members(entry).filter_map(|(name, value)| maximum(&name, value)).max();
                self.model(model_name(name).unwrap_or_default(), Source::Fallback, max_tokens);
            }
        }
    }

    /// Finds the tools that a conversation defines.
    fn inline_tools(&mut self, value: &str, depth: usize) {
        if self.is_too_deep(depth) {
            return;
        }

        for element in json::elements(value).into_iter().flatten() {
            self.inline_tools(element, depth + 1);
        }
        for (name, member) in json::members(value) {
            match &*name {
                "tools" | "definition" => self.tools(member, depth + 1),
                name if CALL_FIELDS.contains(&name) => {}
                _ if member.starts_with(['[', '{']) => self.inline_tools(member, depth + 1),
                _ => {}
            }
        }
    }

    /// Reads a tool or a list of tools.
    fn tools(&mut self, value: &str, depth: usize) {
        if self.is_too_deep(depth) {
            return;
        }

        for element in json::elements(value).into_iter().flatten() {
            self.tools(element, depth + 1);
        }
        if value.starts_with('{') {
            self.tool(value, depth);
        }
    }

    fn tool(&mut self, tool: &str, depth: usize) {
        let outline = ToolOutline::of(tool);
        self.0(Found::Tool(outline.kind(), &outline.tool_type));
        if outline.typed == Some(ToolKind::Own) {
            return;
        }
        if outline.is_advisor && !outline.has_model {
            self.model(String::new(), Source::Advisor, outline.max_tokens);
        }

        let settings = outline.has_settings.then(|| json::members(tool)).into_iter().flatten();
        for (name, value) in settings {
            if outline.is_advisor && name == "model" {
                self.model(model_name(value).unwrap_or_default(), Source::Advisor, outline.max_tokens);
            } else {
                self.settings(&name.to_ascii_lowercase(), value, outline.max_tokens, depth + 1);
            }
        }
    }

    /// Finds the models in one of a tool's settings. `field` is its name in lower case.
    fn settings(&mut self, field: &str, value: &str, max_tokens: Option<u64>, depth: usize) {
        if field == "tools" {
            return self.tools(value, depth);
        }
        if FUNCTION_FIELDS.contains(&field) || self.is_too_deep(depth) {
            return;
        }

        let is_model = ["model", "models", "model_id", "modelid", "model_name"].iter().any(|end| field.ends_with(end));
        if is_model && let Some(name) = model_name(value) {
            self.model(name, Source::Tool, max_tokens);
        }
        for element in json::elements(value).into_iter().flatten() {
            self.settings(field, element, max_tokens, depth + 1);
        }
        for (name, member) in json::members(value) {
            self.settings(&name.to_ascii_lowercase(), member, max_tokens, depth + 1);
        }
    }

    fn model(&mut self, name: String, source: Source, max_tokens: Option<u64>) {
        self.0(Found::Model(OtherModel { name, source, max_tokens }));
    }

    fn is_too_deep(&mut self, depth: usize) -> bool {
        if depth > MAX_DEPTH {
            self.model("(nested too deeply)".into(), Source::Tool, None);
        }
        depth > MAX_DEPTH
    }
}

/// A summary of a tool's top-level fields.
#[derive(Default)]
struct ToolOutline<'a> {
    tool_type: Cow<'a, str>,
    /// The kind by its `type`, if it has one.
    typed: Option<ToolKind>,
    is_advisor: bool,
    has_model: bool,
    has_name: bool,
    /// Whether it has any but the [`FUNCTION_FIELDS`].
    has_settings: bool,
    max_tokens: Option<u64>,
}

impl<'a> ToolOutline<'a> {
    fn of(tool: &'a str) -> Self {
        let mut outline = Self::default();
        for (name, value) in json::members(tool).filter(|(_, value)| *value != "null") {
            outline.has_model |= name == "model";
            outline.has_name |= name == "name";
            outline.has_settings |= !FUNCTION_FIELDS.iter().any(|known| name.eq_ignore_ascii_case(known));
            outline.max_tokens = outline.max_tokens.max(maximum(&name, value));

            if name.eq_ignore_ascii_case("type") {
                let tool_type = Text::of(value).map(|text| text.prefix(256)).unwrap_or_default();
                outline.is_advisor |= tool_type.starts_with("advisor");
                // The upstream may read any of several types, so the most costly one applies.
                outline.typed = outline.typed.max(Some(kind_of(&tool_type)));
                outline.tool_type = tool_type;
            }
        }
        outline
    }

    /// Without a `type`, a function has a `name` at Anthropic. Elsewhere, a hosted tool is a field of its own.
    fn kind(&self) -> ToolKind {
        self.typed.unwrap_or(if self.has_name || !self.has_settings { ToolKind::Own } else { ToolKind::Hosted })
    }
}

fn kind_of(tool_type: &str) -> ToolKind {
    let undated = tool_type.trim_end_matches(|char: char| char.is_ascii_digit() || char == '_');
    match undated {
        "function" | "custom" => ToolKind::Own,
        _ if SMALL_TOOLS.contains(&undated) => ToolKind::Small,
        _ => ToolKind::Hosted,
    }
}

/// Returns false for most conversations, many times faster than they can be searched.
fn may_define_tools(json: &str) -> bool {
    let bytes = json.as_bytes();
    let has_name = [r#""tools""#, r#""definition""#].iter().any(|name| memmem::find(bytes, name.as_bytes()).is_some());
    // These are the escapes of lower-case letters, with which a name can be spelt too.
    has_name || memmem::find_iter(bytes, br"\u00").any(|at| matches!(bytes.get(at + 4), Some(b'6' | b'7')))
}

/// Reads a string. One that is too long to be a model's name stays too long.
fn model_name(json: &str) -> Option<String> {
    Text::of(json).map(|name| name.prefix(257).into_owned())
}

/// Reads a field if it is a `max_tokens`.
fn maximum(name: &str, value: &str) -> Option<u64> {
    let number = request::MAX_TOKENS_FIELDS.contains(&name).then(|| value.parse::<f64>().ok())??;
    Some((number as u64).min(request::MAX_CAP))
}
