//! Parser for `issuers` in the callers file.
//!
//! Invariant: a value is the text as it is spelled, so an audience or a team may look like a number.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_saphyr::{Location, Spanned};

use super::only::spelled;
use crate::config::model::callers::{KEY, MODEL, USER};
use crate::config::model::issuers::{ClaimPath, Endpoint, Issuer, KeySource, TEAM, key_url};
use crate::config::yaml::setting::Check;
use crate::config::yaml::setting::Text;
use crate::config::yaml::tree::Tree;

/// Maximum number of issuers. Each one has its own background fetches and metric series.
const MAX_ISSUERS: usize = 1_000;

const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawIssuer {
    issuer: Text,
    audiences: Option<Spanned<Tree>>,
    jwks_uri: Text,
    jwks_file: Text,
    ca_file: Text,
    token_file: Text,
    claims: Option<Spanned<Tree>>,
    require: Option<Spanned<Tree>>,
    teams: Option<Spanned<Tree>>,
    shared_names: bool,
}

/// Validates the entries of `issuers`. `source` is the text of the whole file.
pub(super) fn issuers(check: &mut Check<'_>, written: Vec<Spanned<RawIssuer>>, source: &str) -> Vec<Issuer> {
    if let Some(extra) = written.get(MAX_ISSUERS) {
        check.problem(extra.referenced, "issuers", "lists more than 1,000 issuers. Remove unused ones");
        return Vec::new();
    }

    let mut issuers: Vec<(usize, Issuer)> = Vec::new();
    for (i, Spanned { value, referenced: at, .. }) in written.into_iter().enumerate() {
        let mut entry = Entry { check, source, at, field: format!("issuers[{i}]") };
        let Some(issuer) = entry.issuer(&value) else { continue };

        if let Some(claim) = issuer.missing_requirement() {
            let name = &issuer.name;
            let message =
                format!("is needed, because anyone can get a JWT from {name}. Add require: {{ {claim}: YOURS }}");
            entry.problem(at, "require", message);
        }

        // An issuer may have several entries, if their audiences are disjoint and their keys and user names agree.
        let conflict = issuers.iter().filter(|(_, other)| other.name == issuer.name).find_map(|(at, other)| {
            if other.audiences.iter().any(|audience| issuer.audiences.contains(audience)) {
                return Some((at, "Give the entries different audiences"));
            }
            let differs = other.keys != issuer.keys || other.shared_names != issuer.shared_names;
            differs.then_some((at, "Give both entries the same source of keys and the same shared_names"))
        });
        if let Some((other, advice)) = conflict {
            let at = value.issuer.map_or(at, |name| name.referenced);
            entry.problem(at, "issuer", format!("appears twice: issuers[{other}] has it too. {advice}"));
        }

        issuers.push((i, issuer));
    }

    issuers.into_iter().map(|(_, issuer)| issuer).collect()
}

/// The validation of one entry.
struct Entry<'a, 'b> {
    check: &'a mut Check<'b>,
    source: &'a str,
    at: Location,
    field: String,
}

impl Entry<'_, '_> {
    fn problem(&mut self, at: Location, name: &str, message: impl Into<String>) {
        self.check.problem(at, format!("{}.{name}", self.field), message);
    }

    fn issuer(&mut self, written: &RawIssuer) -> Option<Issuer> {
        let name = self.name(written.issuer.as_ref());
        let keys = self.key_source(written, name);

        let hint = "the `aud` of the JWTs that are meant for this proxy, such as [quotum]";
        let field = format!("{}.audiences", self.field);
        let audiences = self.check.required(written.audiences.as_ref(), self.at, &field, hint);
        let audiences = audiences.map(|list| self.texts(list, "audiences", hint));

        let claims = self.claims(written.claims.as_ref());
        let mut require = Vec::new();
        if let Some(conditions) = &written.require {
            self.require(conditions, &[], &mut require);
        }

        let teams = written.teams.as_ref().map(|teams| {
            if !claims.contains_key(TEAM) {
                let message = "has no effect without a claim for `team`. Add one, such as claims: { team: groups }";
                self.problem(teams.referenced, "teams", message);
            }
            self.texts(teams, "teams", "the groups that count as teams, such as [research, sales]")
        });

        Some(Issuer {
            name: name?.value.clone(),
            audiences: audiences?,
            keys: keys?,
            claims,
            require,
            teams: teams.unwrap_or_default(),
            shared_names: written.shared_names,
        })
    }

    fn name<'t>(&mut self, written: Option<&'t Spanned<String>>) -> Option<&'t Spanned<String>> {
        let hint = "the exact `iss` of the JWTs, such as https://login.example.invalid";
        let name = self.check.required(written, self.at, &format!("{}.issuer", self.field), hint)?;

        let text = &name.value;
        let is_http = text.get(..5).is_some_and(|scheme| scheme.eq_ignore_ascii_case("http:"));
        let problem = if text.is_empty() || text.contains(|c: char| c == '#' || c.is_control()) || text.trim() != text {
            format!("is not the name of an issuer. Write {hint}")
        } else if text.trim_end_matches('/').ends_with(DISCOVERY_PATH) {
            format!("is the URL of the discovery document. Remove {DISCOVERY_PATH} from it")
        } else if is_http && let Err(problem) = key_url(text) {
            problem.to_owned()
        } else {
            return Some(name);
        };

        self.problem(name.referenced, "issuer", problem);
        None
    }

    fn key_source(&mut self, written: &RawIssuer, name: Option<&Spanned<String>>) -> Option<KeySource> {
        let jwks_file = written.jwks_file.as_ref().and_then(|path| self.path(path, "jwks_file"));
        let ca_file = written.ca_file.as_ref().and_then(|path| self.path(path, "ca_file"));
        let token_file = written.token_file.as_ref().and_then(|path| self.path(path, "token_file"));

        if let Some(path) = jwks_file {
            let others =
                [("jwks_uri", &written.jwks_uri), ("ca_file", &written.ca_file), ("token_file", &written.token_file)];
            for (field, other) in others {
                if let Some(other) = other {
                    self.problem(other.referenced, field, "cannot be combined with jwks_file. Remove one of the two");
                }
            }
            return Some(KeySource::File(path));
        }

        if let Some(url) = &written.jwks_uri {
            let uri = key_url(&url.value).map_err(|problem| self.problem(url.referenced, "jwks_uri", problem)).ok()?;
            return Some(KeySource::Uri(Endpoint { uri, ca_file, token_file }));
        }

        // An invalid `jwks_file` is already reported, and discovery is not tried in its place.
        if written.jwks_file.is_some() {
            return None;
        }
        let name = name?;
        let uri = key_url(&format!("{}{DISCOVERY_PATH}", name.value.trim_end_matches('/')));
        let Some(uri) = uri.ok().filter(|uri| uri.query().is_none()) else {
            let message = "is not a URL like https://HOST/PATH, so its keys cannot be found by OIDC discovery. Correct \
                 it, or add jwks_uri or jwks_file";
            self.problem(name.referenced, "issuer", message);
            return None;
        };
        Some(KeySource::Discovery(Endpoint { uri, ca_file, token_file }))
    }

    fn path(&mut self, written: &Spanned<String>, field: &str) -> Option<PathBuf> {
        let text = &written.value;
        // Later messages quote the path, so it must not be the token or the certificate itself.
        let is_contents = ["eyJ", "{", "-----BEGIN"].iter().any(|start| text.starts_with(start));
        if text.is_empty() || is_contents || text.contains("://") {
            let url = if field == "jwks_file" { ", or use jwks_uri for a URL" } else { "" };
            self.problem(written.referenced, field, format!("is not a path. Write the path of a file{url}"));
            return None;
        }
        Some(text.into())
    }

    /// Parses one value or a list of them. `hint` completes the sentence "Write ...".
    fn texts(&mut self, written: &Spanned<Tree>, field: &str, hint: &str) -> Vec<String> {
        let texts = list(self.source, written);
        if texts.is_none() {
            self.problem(written.referenced, field, format!("needs one or more values. Write {hint}"));
        }
        texts.unwrap_or_default()
    }

    fn claims(&mut self, written: Option<&Spanned<Tree>>) -> BTreeMap<String, ClaimPath> {
        let mut claims = BTreeMap::from([(USER.to_owned(), ClaimPath(vec!["sub".to_owned()]))]);
        let Some(written) = written else { return claims };
        let Tree::Map(entries) = &written.value else {
            let message =
                "is not a mapping. Write { name: value } with a claim for each label, such as { user: email }";
            self.problem(written.referenced, "claims", message);
            return claims;
        };

        for (label, claim) in entries {
            let field = format!("claims.{label}");
            if [KEY, MODEL].contains(&label.as_str()) {
                self.problem(claim.referenced, &field, format!("`{label}` is a built-in label. Choose another name"));
            }
            let hint = "the name of a claim, or a path into nested objects such as [kubernetes.io, namespace]";
            claims.insert(label.clone(), ClaimPath(self.texts(claim, &field, hint)));
        }
        claims
    }

    /// Adds the conditions on the claims under `path`. A nested mapping stands for a nested object.
    fn require(&mut self, written: &Spanned<Tree>, path: &[String], conditions: &mut Vec<(ClaimPath, Vec<String>)>) {
        if let Tree::Map(entries) = &written.value
            && (path.is_empty() || !entries.is_empty())
        {
            for (name, value) in entries {
                self.require(value, &[path, std::slice::from_ref(name)].concat(), conditions);
            }
        } else if path.is_empty() {
            let message = "is not a mapping. Write { name: value } for each claim, such as { groups: ai-users }";
            self.problem(written.referenced, "require", message);
        } else if let Some(values) = list(self.source, written) {
            conditions.push((ClaimPath(path.to_vec()), values));
        } else {
            let message = "needs one or more values, one of which the claim must equal or contain";
            self.problem(written.referenced, &format!("require.{}", path.join(".")), message);
        }
    }
}

/// Returns one value or a list of them, or `None` if there is none or one of them is empty.
fn list(source: &str, written: &Spanned<Tree>) -> Option<Vec<String>> {
    let nodes = match &written.value {
        Tree::List(nodes) => &nodes[..],
        _ => std::slice::from_ref(written),
    };
    let text = |node| spelled(source, node).filter(|text| !text.is_empty()).map(str::to_owned);
    nodes.iter().map(text).collect::<Option<Vec<_>>>().filter(|texts| !texts.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(entries: &str) -> Result<Vec<Issuer>, String> {
        let text = format!("[{entries}]");
        let mut check = Check::new("c", None);
        let issuers = issuers(&mut check, serde_saphyr::from_str(&text).unwrap(), &text);
        let problems: Vec<String> = check.problems.iter().map(ToString::to_string).collect();
        if problems.is_empty() { Ok(issuers) } else { Err(problems.join("\n")) }
    }

    #[test]
    fn values_are_text_as_spelled() {
        let entry = "{ issuer: 'https://h/', audiences: 123456789012345678901, claims: { team: [a.b, 007] }, \
             teams: [1.10, no], require: { a: { b: [true] } } }";
        let issuer = read(entry).unwrap().remove(0);
        assert_eq!(issuer.audiences, ["123456789012345678901"]);
        assert_eq!(issuer.labels().collect::<Vec<_>>(), ["team", "user"]);
        assert_eq!(issuer.claims["team"].0, ["a.b", "007"]);
        assert_eq!(issuer.teams, ["1.10", "no"]);
        assert_eq!(issuer.require, [(ClaimPath(vec!["a".into(), "b".into()]), vec!["true".into()])]);
        assert!(
            matches!(issuer.keys, KeySource::Discovery(at) if at.uri == "https://h/.well-known/openid-configuration")
        );
        for name in ["http://localhost:8080/a", "http://[::1]:8080", "http://127.0.0.2"] {
            assert!(read(&format!("{{ issuer: '{name}', audiences: a }}")).is_ok(), "{name}");
        }
        assert!(read("{ issuer: kubernetes/serviceaccount, audiences: a, jwks_file: keys }").is_ok());
    }

    #[test]
    fn invalid_issuers_are_rejected() {
        let named = |name: &str| format!("{{ issuer: '{name}', audiences: a }}");
        let with = |fields: &str| format!("{{ issuer: 'https://h', audiences: a, {fields} }}");
        for (entries, said) in [
            ("{ issuer: 'https://h' }".to_owned(), "c:1:2: issuers[0].audiences: is missing"),
            ("{ issuer: 'https://h', audiences: [] }".to_owned(), "audiences: needs one or more values"),
            ("{ audiences: a }".to_owned(), "issuers[0].issuer: is missing"),
            ([named("https://h"), named("https://h")].join(","), "issuers[1].issuer: appears twice: issuers[0]"),
            (named("HTTP://h"), "issuer: is an http URL that is not on loopback"),
            (named("http://127.0.0.1.h"), "not on loopback"),
            (named("https://h#a"), "is not the name of an issuer"),
            (named("https://h/.well-known/openid-configuration"), "is the URL of the discovery document"),
            (named("accounts.google.com"), "or add jwks_uri or jwks_file"),
            (with("jwks_uri: 'http://h/keys'"), "jwks_uri: is an http URL that is not on loopback"),
            (with("jwks_uri: 'https://u:secret@h'"), "jwks_uri: is not a usable URL"),
            (with("jwks_file: f, jwks_uri: 'https://h'"), "jwks_uri: cannot be combined with jwks_file"),
            (with("jwks_file: 'https://h'"), "or use jwks_uri"),
            (with("token_file: eyJsecret"), "token_file: is not a path"),
            (with("claims: [sub]"), "claims: is not a mapping"),
            (with("claims: { key: sub }"), "claims.key: `key` is a built-in label"),
            (with("claims: { user: [] }"), "claims.user: needs one or more values"),
            (with("teams: [a]"), "teams: has no effect without a claim for `team`"),
            (with("require: a"), "require: is not a mapping"),
            (with("require: { groups: [] }"), "require.groups: needs one or more values"),
            (with("require: { a: { b: {} } }"), "require.a.b: needs one or more values"),
            (with("require: { groups: }"), "require.groups: needs one or more values"),
        ] {
            let error = read(&entries).unwrap_err();
            assert!(error.contains(said) && !error.contains("secret"), "{entries}: {error}");
        }
    }
}
