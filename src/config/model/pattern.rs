//! Wildcard model names, matched as in LiteLLM.
//!
//! Invariant: a name either maps to the same upstream model as in LiteLLM, or does not match.

use super::provider::{of_model, provider_of};

/// A pattern for the names of models that one deployment serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wildcard {
    /// The pattern for callers' names, such as `openai/*`. As in LiteLLM, a name may be longer than the pattern.
    name: String,
    /// The pattern for the upstream's names, with the same wildcards, such as `*`.
    upstream: String,
    /// Restricts matches to this provider's models. Set when the provider must be inferred from the model name.
    provider: Option<String>,
    /// If false, the upstream gets the caller's name as it is.
    renames: bool,
}

impl Wildcard {
    /// Creates a pattern. Returns `None` if `name` has no wildcard, or if `upstream` has some but fewer than `name`, so
    /// that different models would map to the same name.
    pub fn new(name: &str, upstream: &str, provider: Option<&str>) -> Option<Self> {
        let name_wildcards = name.matches('*').count();
        let upstream_wildcards = upstream.matches('*').count();
        let is_clear = name_wildcards > 0 && (upstream_wildcards == 0 || upstream_wildcards >= name_wildcards);
        is_clear.then(|| Self {
            name: name.into(),
            upstream: upstream.into(),
            provider: provider.map(Into::into),
            renames: true,
        })
    }

    /// Creates a pattern whose names reach the upstream unchanged.
    pub(in crate::config) fn without_renaming(name: &str) -> Option<Self> {
        Some(Self { renames: false, ..Self::new(name, name, None)? })
    }

    /// Returns the upstream model name for a requested name, or `None` if the pattern does not match.
    pub fn upstream_model(&self, requested: &str) -> Option<String> {
        let renamed = self.named(requested).or_else(|| self.named(&with_provider(requested)?))?;
        Some(if self.renames { renamed } else { requested.to_owned() })
    }

    /// As [`Wildcard::upstream_model`], without adding the provider's name.
    fn named(&self, requested: &str) -> Option<String> {
        let mut upstream = self.upstream.clone();
        for segment in segments(&self.name, requested)? {
            upstream = upstream.replacen('*', segment, 1);
        }

        let Some(meant) = &self.provider else { return Some(upstream) };
        let (provider, model) = provider_of(None, &upstream, None).ok()?;
        (provider == *meant).then_some(model)
    }

    /// Returns the canonical form shared by all names that map to the same upstream model as `requested`.
    pub(crate) fn canonical(&self, requested: &str) -> Option<String> {
        if self.provider.is_some() || !self.renames {
            return self.upstream_model(requested);
        }
        if !self.upstream.contains('*') {
            return Some(self.name.clone());
        }

        let prefixed = with_provider(requested);
        let segments = segments(&self.name, requested).or_else(|| segments(&self.name, prefixed.as_deref()?))?;
        Some(segments.into_iter().fold(self.name.clone(), |name, segment| name.replacen('*', segment, 1)))
    }

    /// Returns whether the names that it matches can be different models at the upstream.
    pub(crate) fn has_several_models(&self) -> bool {
        self.upstream.contains('*')
    }

    /// Returns whether two patterns match the same names.
    pub(crate) fn matches_same_names(&self, other: &Self) -> bool {
        (&self.name, &self.provider) == (&other.name, &other.provider)
    }

    /// Returns how specific a pattern is. The largest value is tried first, as in LiteLLM: the length of its regular
    /// expression, then the number of special characters in it.
    pub(crate) fn specificity(&self) -> (usize, usize) {
        let mut length = 0;
        let mut signs = 0;
        for char in self.name.chars() {
            let (longer, more) = match char {
                // `*` becomes `(.*)`.
                '*' => (4, 3),
                '+' | '?' | '\\' | '^' | '$' | '|' | '(' | ')' => (2, 2),
                '[' | ']' | '{' | '}' | '-' | '.' | '&' | '~' | '#' => (2, 1),
                _ if char.is_ascii_whitespace() => (2, 1),
                _ => (1, 0),
            };
            length += longer;
            signs += more;
        }
        (length, signs)
    }
}

/// Returns the first pattern that matches a model name. If none does, tries again with the provider prefix added.
pub(crate) fn find<'a, T>(patterns: &'a [(Wildcard, T)], requested: &str) -> Option<&'a (Wildcard, T)> {
    first(patterns, requested).or_else(|| first(patterns, &with_provider(requested)?))
}

fn first<'a, T>(patterns: &'a [(Wildcard, T)], requested: &str) -> Option<&'a (Wildcard, T)> {
    patterns.iter().find(|(wildcard, _)| wildcard.named(requested).is_some())
}

/// Adds the provider prefix to a model name, as in `openai/gpt-4o`, if the provider can be inferred.
fn with_provider(name: &str) -> Option<String> {
    of_model(name).map(|provider| format!("{provider}/{name}"))
}

/// Returns the text matched by each wildcard. Matching is greedy from the left.
fn segments<'a>(pattern: &str, name: &'a str) -> Option<Vec<&'a str>> {
    let mut parts = pattern.split('*');
    let first = parts.next()?;
    let rest = name.strip_prefix(first)?;

    let mut end = rest.len();
    let mut found = Vec::new();
    // Search from the end, so that each literal part matches as late as possible.
    for part in parts.rev() {
        let at = rest[..end].rfind(part)?;
        found.push((at, part.len()));
        end = at;
    }

    let mut segments = Vec::with_capacity(found.len());
    let mut from = 0;
    for (at, length) in found.into_iter().rev() {
        segments.push(&rest[from..at]);
        from = at + length;
    }
    Some(segments)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected names come from the `PatternMatchRouter` of LiteLLM 1.113.5.
    #[test]
    fn upstream_names_match_litellm() {
        for (pattern, upstream, asked, expected) in [
            ("openai/*", "*", "openai/gpt-4o", Some("gpt-4o")),
            ("openai/*", "*", "gpt-4o", Some("gpt-4o")),
            ("openai/*", "*", "mine", None),
            ("openai/*", "gpt-4o", "openai/o3", Some("gpt-4o")),
            ("*", "*", "any/thing", Some("any/thing")),
            ("gpt-*", "gpt-*", "gpt-4o", Some("gpt-4o")),
            ("*-mini", "*-mini", "gpt-4o-mini-2024", Some("gpt-4o-mini")),
            ("a/fo::*::static::*", "fo::*::static::*", "a/fo::b::static::c", Some("fo::b::static::c")),
            ("*x*", "*x*", "axbxc", Some("axbxc")),
            ("*x*", "*y*", "axbxc", Some("axbyc")),
            ("*meta.llama3*", "meta.llama3*", "hello-meta.llama3-70b", None),
        ] {
            let found = Wildcard::new(pattern, upstream, None).and_then(|wildcard| wildcard.upstream_model(asked));
            assert_eq!(found.as_deref(), expected, "{pattern} {upstream} {asked}");
        }
    }

    #[test]
    fn names_of_other_providers_are_not_matched() {
        let openai = Wildcard::new("*", "*", Some("openai")).unwrap();
        assert_eq!(openai.upstream_model("gpt-4o").as_deref(), Some("gpt-4o"));
        assert_eq!(openai.upstream_model("openai/mine").as_deref(), Some("mine"));
        assert_eq!(openai.upstream_model("claude-sonnet-4-5"), None);
        assert_eq!(openai.upstream_model("gpt-oss-120b"), None);
    }

    #[test]
    fn longer_pattern_is_more_specific() {
        let of = |name: &str| Wildcard::new(name, name, None).unwrap().specificity();
        assert_eq!(of("gpt-*"), (9, 4));
        assert!(of("openai/gpt-*") > of("openai/*") && of("openai/*") > of("*"));
    }
}
