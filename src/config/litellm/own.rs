//! The `quotum` section of a LiteLLM file, which LiteLLM ignores.
//!
//! `without` lists the protections that the operator agrees to run without, and `tokens` configures token sources.
//! `budgets.rs` reads `prices_file`.

use serde_saphyr::Spanned;

use super::Reader;
use super::section::{Map, text_of};
use crate::config::TokenSource;
use crate::config::model::provider;
use crate::config::yaml::setting::Setting;
use crate::config::yaml::tree::Tree;

const TOKEN: &str = "Write { command: gcloud auth print-access-token } or { file: /run/token }";

/// LiteLLM callbacks that check or modify prompts and responses. They predate the `guardrails` section.
const GUARDRAIL_CALLBACKS: [&str; 12] = [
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

/// The sections that configure checks on prompts and responses.
pub(super) const GUARDRAIL_SECTIONS: [&str; 3] = ["guardrails", "policies", "policy_attachments"];

/// The access controls in `general_settings`, each with a description of the check that quotum does not perform.
const ACCESS_CONTROLS: [(&str, &str); 5] = [
    ("custom_auth", "quotum does not run custom authentication"),
    (
        "enable_jwt_auth",
        "quotum cannot read the teams of callers' JWTs from LiteLLM's database. To accept JWTs, list their `issuers` in \
         quotum's callers file (see `quotum help jwt`)",
    ),
    ("enable_oauth2_auth", "quotum does not check callers' OAuth2 tokens"),
    ("enable_oauth2_proxy_auth", "quotum does not check callers' OAuth2 proxy headers"),
    ("allowed_ips", "quotum does not check callers' IP addresses"),
];

impl<'a> Reader<'a> {
    /// Reads the `quotum` section. Unknown fields are errors.
    pub(super) fn own_section(&mut self) {
        let own = self.file.map("quotum");
        for (name, value) in own.entries() {
            if !["without", "tokens", "prices_file", "preset"].contains(&name) {
                self.problem(
                    value.referenced,
                    format!("quotum.{name}"),
                    "is not a known setting. Use `without` or `tokens`, `preset`, or `prices_file` for budgets",
                );
            }
        }

        for (name, value) in own.map("tokens").entries() {
            let field = format!("quotum.tokens.{name}");
            if !provider::is_known(name) {
                self.problem(value.referenced, field, "is not a supported provider. Use vertex_ai, azure or bedrock");
                continue;
            }
            match self.token_source(value, &field) {
                Some(source) => self.tokens.push((name.to_owned(), source)),
                None => self.problem(value.referenced, field, format!("is not a token source. {TOKEN}")),
            }
        }

        self.preset();
        self.protection();
    }

    /// Reads `preset`, which may be at the top level, as in quotum's own file, or in the `quotum` section.
    fn preset(&mut self) {
        for (section, field) in [(*self.file, "preset"), (self.file.map("quotum"), "quotum.preset")] {
            let Some(written) = section.any("preset") else { continue };
            if matches!(written.value, Tree::Nothing) {
                continue;
            }
            let Some(text) = self.known_text(written, field) else { continue };

            let setting = Setting { text, place: self.place(written.referenced), field: field.into() };
            if self.read.preset.replace(setting).is_some() {
                self.problem(written.referenced, field, "is also set at the top level. Remove one of the two");
            }
        }
    }

    fn token_source(&mut self, written: &Spanned<Tree>, field: &str) -> Option<TokenSource> {
        let [(name, value)] = Map::of(written).entries else { return None };
        match (name.as_str(), &value.value) {
            ("file", _) => Some(TokenSource::File(self.text(Some(value), field)?.into())),
            ("command", command) => TokenSource::command(command),
            _ => None,
        }
    }

    /// Returns the token source of a provider. Variants such as `azure_ai` fall back to the one for `azure`.
    pub(super) fn token(&self, provider: &str) -> Option<TokenSource> {
        let family = ["azure", "vertex_ai"].into_iter().find(|family| provider.starts_with(family));
        let mut names = [Some(provider), family].into_iter().flatten();
        let (_, source) = names.find_map(|name| self.tokens.iter().find(|(known, _)| known == name))?;
        Some(source.clone())
    }

    /// Rejects a file with which LiteLLM would check callers or prompts, unless `quotum.without` waives that check.
    /// Opt-in guardrails do not reject the file, only the requests that ask for them.
    fn protection(&mut self) {
        let file = *self.file;
        let general = file.map("general_settings");
        let module = file.map("litellm_settings");
        let guards = module.any("callbacks");
        let guards = guards.filter(|names| is_guard(names) || module.list("callbacks").iter().any(is_guard));
        let without = file.map("quotum").list("without").iter().filter_map(|name| text_of(&name.value));
        let without: Vec<String> = without.collect();

        let unchecked = "quotum does not run guardrails on prompts and responses";
        let mut found = vec![("guardrails", guards, "litellm_settings.callbacks".to_owned(), unchecked)];
        let sections = GUARDRAIL_SECTIONS.map(|name| (file.any(name), name.to_owned()));
        let guardrails = sections.into_iter().chain([(module.any("guardrails"), "litellm_settings.guardrails".into())]);
        for (section, field) in guardrails {
            match section.map_or(Runs::Never, |section| Runs::of(&field, &section.value)) {
                Runs::Never => {}
                Runs::OnRequest => self.rejects_guardrails |= !without.iter().any(|name| name == "guardrails"),
                Runs::Always => found.push(("guardrails", section, field, unchecked)),
            }
        }

        found.extend(
            ACCESS_CONTROLS
                .map(|(name, effect)| ("custom_auth", general.any(name), format!("general_settings.{name}"), effect)),
        );

        for (what, value, field, effect) in found {
            let is_waived = without.iter().any(|name| name == what);
            if let Some(at) = value
                && protects(&at.value)
                && !is_waived
            {
                let message = format!(
                    "{effect}. Keep LiteLLM in front of quotum, or add `quotum: {{ without: [{what}] }}` to the \
                     file to run without this check"
                );
                self.problem(at.referenced, field, message);
            }
        }
    }
}

/// The requests for which LiteLLM runs a guardrail. For several guardrails, the greatest value applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Runs {
    /// The guardrail is off or applies only to logs, and quotum does not log prompts.
    Never,
    /// Only for requests that ask for it.
    OnRequest,
    Always,
}

impl Runs {
    /// Returns for which requests the guardrails of a section run.
    fn of(section: &str, written: &Tree) -> Self {
        if !protects(written) {
            return Self::Never;
        }
        // A policy runs only if a request names it. `policy_attachments` is checked separately.
        if section == "policies" {
            return Self::OnRequest;
        }

        match written {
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
            // The legacy format: `{ NAME: { settings } }`.
            (None, [(_, terms)]) => Map::of(terms),
            (None, _) => return Self::Always,
        };

        let modes = terms.list("mode").iter().chain(terms.get("mode"));
        let mut modes = modes.filter_map(|mode| text_of(&mode.value)).peekable();
        if modes.peek().is_some() && modes.all(|mode| mode == "logging_only") {
            return Self::Never;
        }

        // Without a mode, LiteLLM runs it for every request. The legacy format has `callbacks` instead of a mode.
        let has_mode = ["mode", "callbacks"].into_iter().any(|name| terms.get(name).is_some());
        match terms.any("default_on").map(|flag| &flag.value) {
            None | Some(Tree::Nothing | Tree::Flag(false)) if has_mode => Self::OnRequest,
            _ => Self::Always,
        }
    }
}

/// Returns whether a setting's value enables a protection.
fn protects(value: &Tree) -> bool {
    match value {
        Tree::Nothing | Tree::Flag(false) => false,
        Tree::List(list) => !list.is_empty(),
        Tree::Map(map) => !map.is_empty(),
        _ => true,
    }
}

/// Returns whether this names a callback that checks prompts or responses.
fn is_guard(name: &Spanned<Tree>) -> bool {
    text_of(&name.value).is_some_and(|name| GUARDRAIL_CALLBACKS.contains(&&*name))
}
