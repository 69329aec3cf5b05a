//! The `issuers` section of the callers file: whose JWTs are accepted, and which labels their callers get.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use axum::http::Uri;

use super::identity::input;
use super::secret_files;

/// The label whose claim may be a list, from which [`Issuer::teams`] selects.
pub(crate) const TEAM: &str = "team";

/// The issuers from which anyone can get a JWT for any audience, each with a claim that identifies an organization.
const PUBLIC: [(&str, &str); 6] = [
    ("accounts.google.com", "hd"),
    ("token.actions.githubusercontent.com", "repository_owner_id"),
    ("gitlab.com", "namespace_id"),
    ("agent.buildkite.com", "organization_slug"),
    ("app.terraform.io", "terraform_organization_id"),
    ("oidc.circleci.com", "oidc.circleci.com/org-id"),
];

/// An identity provider whose JWTs authenticate callers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Issuer {
    /// The exact value of `iss`. It contains no `#`, which separates it from a user's name.
    pub name: String,
    /// The accepted values of `aud`, at least one.
    pub audiences: Vec<String>,
    pub keys: KeySource,
    /// The claim that supplies each label. `user` is always among them.
    pub claims: BTreeMap<String, ClaimPath>,
    /// Claims that must equal one of some values, or be a list that contains one.
    pub require: Vec<(ClaimPath, Vec<String>)>,
    /// If the claim for `team` is a list, the team is the first of these that it contains.
    pub teams: Vec<String>,
    /// Whether `user` has no prefix even if there are several issuers.
    pub shared_names: bool,
}

/// Where an issuer's signing keys come from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeySource {
    /// An OpenID Connect discovery document, which names the key set.
    Discovery(Endpoint),
    /// A key set.
    Uri(Endpoint),
    File(PathBuf),
}

/// A URL of an issuer, and the files that are needed to read it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Endpoint {
    pub uri: Uri,
    /// Certificate authorities that are trusted in addition to those of the upstreams.
    pub ca_file: Option<PathBuf>,
    /// A bearer token, which is sent only to the scheme, host and port of `uri`.
    pub token_file: Option<PathBuf>,
}

/// The name of a claim, or a path into nested objects. It is never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimPath(pub(crate) Vec<String>);

impl fmt::Display for ClaimPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0[..] {
            [name] => f.write_str(name),
            path => write!(f, "[{}]", path.join(", ")),
        }
    }
}

impl Issuer {
    /// Returns whether the entries name more than one issuer.
    pub(crate) fn are_several(entries: &[Self]) -> bool {
        entries.iter().any(|entry| entry.name != entries[0].name)
    }

    /// Returns whether this is a user pool of Amazon Cognito.
    pub(crate) fn is_cognito(&self) -> bool {
        let host = self.name.strip_prefix("https://").and_then(|rest| rest.split('/').next()).unwrap_or_default();
        let parts: Vec<&str> = host.trim_start_matches("issuer-").trim_end_matches(".cn").split('.').collect();
        matches!(parts[..], ["cognito-idp", _, "amazonaws", "com"])
    }

    /// Returns the labels that every caller of this issuer has, besides the built-in `key` and `model`.
    pub(crate) fn labels(&self) -> impl Iterator<Item = &str> {
        self.claims.keys().map(String::as_str)
    }

    /// Returns the line of `check-config` that shows this issuer.
    pub(crate) fn describe(&self) -> String {
        let keys = match &self.keys {
            KeySource::Discovery(_) => "OIDC discovery".to_owned(),
            KeySource::Uri(endpoint) => endpoint.uri.to_string(),
            KeySource::File(path) => path.display().to_string(),
        };
        let labels: Vec<&str> = self.labels().collect();
        let name = &self.name;
        let audiences = self.audiences.join(", ");
        format!("  issuer {name}: audiences {audiences}; labels {}; keys from {keys}", labels.join(", "))
    }

    /// Returns the claim that `require` should have, if this issuer would otherwise admit everyone.
    pub(in crate::config) fn missing_requirement(&self) -> Option<&'static str> {
        let host = self.name.trim_start_matches("https://").trim_end_matches('/');
        PUBLIC.iter().find(|(public, _)| *public == host && self.require.is_empty()).map(|(_, claim)| *claim)
    }

    /// Returns a warning about each of the issuer's files that cannot be read now.
    pub(crate) fn warnings(&self, callers_file: &Path) -> Vec<String> {
        let file = callers_file.display();
        let name = &self.name;

        let files = match &self.keys {
            KeySource::Discovery(at) | KeySource::Uri(at) => {
                vec![("ca_file", at.ca_file.as_ref()), ("token_file", at.token_file.as_ref())]
            }
            KeySource::File(path) => vec![("jwks_file", Some(path))],
        };
        let warning = |(field, path): (&str, Option<&PathBuf>)| {
            let error = secret_files::read(path?).err()?;
            Some(format!(
                "{file}: {field} of the issuer {name}: {error}. Its signing keys cannot be loaded without it."
            ))
        };

        files.into_iter().filter_map(warning).collect()
    }
}

/// Parses a URL that signing keys may be fetched from. The error continues a sentence that starts with the URL's name.
pub(crate) fn key_url(text: &str) -> Result<Uri, &'static str> {
    let uri = input::endpoint(text, "")
        .map_err(|_| "is not a usable URL. Write it like https://HOST/PATH, without a user or password")?;
    if !input::is_https_or_loopback(&uri) {
        return Err(
            "is an http URL that is not on loopback, so anyone on the network could replace the keys. Use https",
        );
    }
    Ok(uri)
}
