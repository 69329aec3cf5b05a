//! `quotum`: the section of LiteLLM's file that LiteLLM does not read.
//!
//! Knows what is said there: which protection is dropped on purpose, and where tokens stand. Must not know who is asked
//! with them.

use serde_saphyr::Spanned;

use super::section::{Map, text_of};
use super::{Reader, provider};
use crate::config::TokenSource;
use crate::config::tree::Tree;

const TOKEN: &str = "write { command: gcloud auth print-access-token } or { file: /run/token }";

/// LiteLLM's callbacks that check or change prompts and answers, from before there were `guardrails`.
const GUARDS: [&str; 12] = [
    "presidio",
    "hide_secrets",
    "llamaguard_moderations",
    "openai_moderations",
    "google_text_moderation",
    "llmguard_moderations",
    "azure_content_safety",
    "lakera_prompt_injection",
    "aporia_prompt_injection",
    "detect_prompt_injection",
    "banned_keywords",
    "blocked_user_check",
];

/// The sections that check prompts and answers.
pub(super) const GUARDED_BY: [&str; 3] = ["guardrails", "policies", "policy_attachments"];

/// What in `general_settings` decides who may ask, and what is missing without it.
const CALLERS: [(&str, &str); 5] = [
    ("custom_auth", "callers are not checked by it"),
    ("enable_jwt_auth", "callers' tokens are not checked"),
    ("enable_oauth2_auth", "callers' tokens are not checked"),
    ("enable_oauth2_proxy_auth", "callers' headers are not checked"),
    ("allowed_ips", "callers' addresses are not checked"),
];

impl<'a> Reader<'a> {
    /// Reads the section, and refuses what it does not know.
    pub(super) fn own_section(&mut self) {
        let own = self.file.map("quotum");
        for (name, value) in own.entries() {
            if !["without", "tokens"].contains(&name) {
                self.problem(value.referenced, format!("quotum.{name}"), "is unknown; there are without and tokens");
            }
        }
        for (name, value) in own.map("tokens").entries() {
            let field = format!("quotum.tokens.{name}");
            if !provider::is_known(name) {
                self.problem(
                    value.referenced,
                    field,
                    "is no provider that is served; write vertex_ai, azure or bedrock",
                );
                continue;
            }
            match self.token_source(value, &field) {
                Some(source) => self.tokens.push((name.to_owned(), source)),
                None => self.problem(value.referenced, field, format!("is no place of a token; {TOKEN}")),
            }
        }
        self.protection();
    }

    fn token_source(&mut self, written: &Spanned<Tree>, field: &str) -> Option<TokenSource> {
        let [(name, value)] = Map::of(written).entries else { return None };
        match (name.as_str(), &value.value) {
            ("file", _) => Some(TokenSource::File(self.text(Some(value), field)?.into())),
            ("command", command) => TokenSource::command(command),
            _ => None,
        }
    }

    /// Returns where the token of a provider stands: `azure_ai` is signed in to as `azure` is.
    pub(super) fn token(&self, provider: &str) -> Option<TokenSource> {
        let family = ["azure", "vertex_ai"].into_iter().find(|family| provider.starts_with(family));
        let mut names = [Some(provider), family].into_iter().flatten();
        names.find_map(|name| Some(self.tokens.iter().find(|(known, _)| known == name)?.1.clone()))
    }

    /// Refuses a file whose callers LiteLLM would check, or whose prompts it would, unless somebody says in it that they
    /// need not be. Guardrails that run only for requests which ask for them stop nothing but these requests.
    fn protection(&mut self) {
        let file = *self.file;
        let general = file.map("general_settings");
        let module = file.map("litellm_settings");
        let guards = module.any("callbacks");
        let guards = guards.filter(|names| is_guard(names) || module.list("callbacks").iter().any(is_guard));
        let without = file.map("quotum").list("without").iter().filter_map(|name| text_of(&name.value));
        let without: Vec<String> = without.collect();
        let unchecked = "prompts and answers are not checked";
        let mut found = vec![("guardrails", guards, "litellm_settings.callbacks".to_owned(), unchecked)];
        let sections = GUARDED_BY.map(|name| (file.any(name), name.to_owned()));
        let guardrails = sections.into_iter().chain([(module.any("guardrails"), "litellm_settings.guardrails".into())]);
        for (section, field) in guardrails {
            match section.map_or(Runs::Never, |section| Runs::of(&field, &section.value)) {
                Runs::Never => {}
                Runs::IfAsked => self.refuses_guardrails |= !without.iter().any(|name| name == "guardrails"),
                Runs::Always => found.push(("guardrails", section, field, unchecked)),
            }
        }
        found.extend(
            CALLERS
                .map(|(name, effect)| ("custom_auth", general.any(name), format!("general_settings.{name}"), effect)),
        );
        for (what, value, field, effect) in found {
            if let Some(at) = value.filter(|value| protects(&value.value) && !without.iter().any(|name| name == what)) {
                let message = format!(
                    "{effect} here; keep LiteLLM in front, or write `quotum: {{ without: [{what}] }}` into the file if that is meant"
                );
                self.problem(at.referenced, field, message);
            }
        }
    }
}

/// For which requests LiteLLM runs a guardrail. Of several the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Runs {
    /// It looks at what is logged, and nothing is logged here.
    Never,
    /// For those that ask for it.
    IfAsked,
    Always,
}

impl Runs {
    /// Returns for which requests the guardrails of a section run.
    fn of(section: &str, written: &Tree) -> Self {
        match written {
            written if !protects(written) => Self::Never,
            // A policy runs where it is attached, and else if a request names it.
            _ if section == "policies" => Self::IfAsked,
            Tree::List(guardrails) if section != "policy_attachments" => {
                guardrails.iter().map(Self::of_one).max().unwrap_or(Self::Never)
            }
            _ => Self::Always,
        }
    }

    fn of_one(guardrail: &Spanned<Tree>) -> Self {
        let whole = Map::of(guardrail);
        let terms = match (whole.any("litellm_params"), whole.entries) {
            (Some(terms), _) => Map::of(terms),
            // As they were written before: by name, each with its terms.
            (None, [(_, terms)]) => Map::of(terms),
            (None, _) => return Self::Always,
        };
        let modes = terms.list("mode").iter().chain(terms.get("mode"));
        let mut modes = modes.filter_map(|mode| text_of(&mode.value)).peekable();
        if modes.peek().is_some() && modes.all(|mode| mode == "logging_only") {
            return Self::Never;
        }
        // Without a mode LiteLLM runs it for every request. As they were written before there was none.
        let has_mode = ["mode", "callbacks"].into_iter().any(|name| terms.get(name).is_some());
        match terms.any("default_on").map(|is_so| &is_so.value) {
            None | Some(Tree::Nothing | Tree::Flag(false)) if has_mode => Self::IfAsked,
            _ => Self::Always,
        }
    }
}

/// Says whether the value of a setting turns on a protection.
fn protects(value: &Tree) -> bool {
    match value {
        Tree::Nothing | Tree::Flag(false) => false,
        Tree::List(list) => !list.is_empty(),
        Tree::Map(map) => !map.is_empty(),
        _ => true,
    }
}

/// Says whether this names a callback that checks prompts or answers.
fn is_guard(name: &Spanned<Tree>) -> bool {
    text_of(&name.value).is_some_and(|name| GUARDS.contains(&&*name))
}
