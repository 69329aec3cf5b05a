//! Model names with wildcards, as LiteLLM routes them.
//!
//! Knows which names a pattern matches, and what the upstream calls such a model. Must not know which deployment serves
//! it. The invariant it keeps: a name leads to the model that LiteLLM would ask for, or matches nothing.

use super::litellm::provider::{of_model, provider_of};

/// A pattern for the names of models that one deployment serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wildcard {
    /// The pattern for callers' names, such as `openai/*`. As in LiteLLM, a name may be longer than the pattern.
    name: String,
    /// The pattern for the upstream's names, with the same wildcards, such as `*`.
    upstream: String,
    /// The provider whose models are meant, if only a model's own name tells its provider.
    provider: Option<String>,
}

impl Wildcard {
    /// Returns a pattern; `None` if the upstream's name has fewer wildcards, so that it would not tell the models
    /// apart.
    pub fn new(name: &str, upstream: &str, provider: Option<&str>) -> Option<Self> {
        let asked = name.matches('*').count();
        let sent = upstream.matches('*').count();
        let is_clear = asked > 0 && (sent == 0 || sent >= asked);
        is_clear.then(|| Self { name: name.into(), upstream: upstream.into(), provider: provider.map(Into::into) })
    }

    /// Returns the upstream's name for a model that a caller asks for; `None` if the pattern does not match.
    pub fn upstream_model(&self, asked: &str) -> Option<String> {
        self.named(asked).or_else(|| self.named(&with_provider(asked)?))
    }

    /// As [`Wildcard::upstream_model`], without adding the provider's name.
    fn named(&self, asked: &str) -> Option<String> {
        let mut upstream = self.upstream.clone();
        for segment in segments(&self.name, asked)? {
            upstream = upstream.replacen('*', segment, 1);
        }
        let Some(meant) = &self.provider else { return Some(upstream) };
        let (provider, model) = provider_of(None, &upstream, None).ok()?;
        (provider == *meant).then_some(model)
    }

    /// Returns one name for all the names that lead to the same upstream model as `asked`.
    pub(crate) fn canonical(&self, asked: &str) -> Option<String> {
        if self.provider.is_some() {
            return self.upstream_model(asked);
        }
        if !self.upstream.contains('*') {
            return Some(self.name.clone());
        }
        let prefixed = with_provider(asked);
        let segments = segments(&self.name, asked).or_else(|| segments(&self.name, prefixed.as_deref()?))?;
        Some(segments.into_iter().fold(self.name.clone(), |name, segment| name.replacen('*', segment, 1)))
    }

    /// Returns whether two patterns match the same names.
    pub(crate) fn is_beside(&self, other: &Self) -> bool {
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

/// Returns the first pattern that matches a model's name, or else the name with its provider's in front.
pub(crate) fn find<'a, T>(patterns: &'a [(Wildcard, T)], asked: &str) -> Option<&'a (Wildcard, T)> {
    first(patterns, asked).or_else(|| first(patterns, &with_provider(asked)?))
}

fn first<'a, T>(patterns: &'a [(Wildcard, T)], asked: &str) -> Option<&'a (Wildcard, T)> {
    patterns.iter().find(|(wildcard, _)| wildcard.named(asked).is_some())
}

/// Returns a model's name with its provider's in front, such as `openai/gpt-4o`, if the name tells the provider.
fn with_provider(name: &str) -> Option<String> {
    of_model(name).map(|provider| format!("{provider}/{name}"))
}

/// Returns the text at each wildcard. The first one takes as much as possible.
fn segments<'a>(pattern: &str, name: &'a str) -> Option<Vec<&'a str>> {
    let mut parts = pattern.split('*');
    let first = parts.next()?;
    let rest = name.strip_prefix(first)?;
    let mut end = rest.len();
    let mut found = Vec::new();
    // From the end, so that each part is found as late as the parts after it allow.
    for part in parts.rev() {
        let at = rest[..end].rfind(part)?;
        found.push((at, part.len()));
        end = at;
    }
    let mut from = 0;
    Some(
        found
            .into_iter()
            .rev()
            .map(|(at, length)| {
                let segment = &rest[from..at];
                from = at + length;
                segment
            })
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each as LiteLLM 1.113.5's PatternMatchRouter answers.
    #[test]
    fn names_lead_to_the_models_that_litellm_asks_for() {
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
    fn the_longer_pattern_is_the_more_specific() {
        let of = |name: &str| Wildcard::new(name, name, None).unwrap().specificity();
        assert_eq!(of("gpt-*"), (9, 4));
        assert!(of("openai/gpt-*") > of("openai/*") && of("openai/*") > of("*"));
    }
}
