//! The caller that the claims of a verified JWT describe.

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::Value;

use super::rejection::Rejection;
use crate::config::model::callers::{KEY, KeyEntry, KeyHash, USER};
use crate::config::model::issuers::{ClaimPath, Issuer, TEAM};

const MAX_LABEL_BYTES: usize = 256;

/// Beyond this, different JSON numbers are parsed as the same `f64`, and their callers would share limits.
const MAX_EXACT_FLOAT: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;

/// Checks `require`, and returns the caller's hash and labels. `is_one_of_several` says whether there are other issuers.
pub(super) fn caller(
    issuer: &Issuer,
    claims: &Value,
    is_one_of_several: bool,
) -> Result<(KeyHash, Arc<KeyEntry>), Rejection> {
    let find = |path: &ClaimPath| path.0.iter().fold(claims, |value, name| &value[name]);
    let has = |path: &ClaimPath, wanted: &str| {
        // OAuth separates scopes by spaces.
        let is_scope = path.0 == ["scope"] || path.0 == ["scp"];
        let scopes = if is_scope { find(path).as_str() } else { None };
        contains(find(path), wanted) || scopes.is_some_and(|scopes| scopes.split(' ').any(|scope| scope == wanted))
    };

    let unmet = issuer.require.iter().find(|(path, wanted)| !wanted.iter().any(|value| has(path, value)));
    if let Some((path, _)) = unmet {
        return Err(Rejection::Required { claim: path.to_string() });
    }

    let mut labels = Vec::with_capacity(issuer.claims.len());
    for (label, path) in &issuer.claims {
        let value = match find(path) {
            groups @ Value::Array(_) if label == TEAM => {
                let team = issuer.teams.iter().find(|team| contains(groups, team));
                Cow::from(team.ok_or_else(|| Rejection::NoTeam { claim: path.to_string() })?)
            }
            value => text(value).ok_or_else(|| Rejection::Label { label: label.clone(), claim: path.to_string() })?,
        };

        let has_prefix = label == USER && is_one_of_several && !issuer.shared_names;
        let value = if has_prefix { format!("{}#{value}", issuer.name) } else { value.into_owned() };
        labels.push((label.clone(), value));
    }

    let subject = text(&claims["sub"]).ok_or_else(|| Rejection::Label { label: KEY.into(), claim: "sub".into() })?;
    // API keys are hashed with SHA-256, so no API key has this hash. An issuer's name contains no `#`.
    let hash = blake3::derive_key("quotum JWT caller 1", format!("{}#{subject}", issuer.name).as_bytes());
    Ok((hash, Arc::new(KeyEntry { labels: labels.into(), ..KeyEntry::default() })))
}

/// Returns a claim as the value of a label.
fn text(claim: &Value) -> Option<Cow<'_, str>> {
    match claim {
        Value::String(text) if (1..=MAX_LABEL_BYTES).contains(&text.len()) => Some(text.into()),
        Value::Number(number) if !number.is_f64() || number.as_f64()?.abs() < MAX_EXACT_FLOAT => {
            Some(number.to_string().into())
        }
        _ => None,
    }
}

/// Returns whether a claim equals a value of the callers file, or is a list that contains it.
fn contains(claim: &Value, wanted: &str) -> bool {
    let equals = |value: &Value| match value {
        Value::String(text) => text == wanted,
        Value::Bool(flag) => wanted.eq_ignore_ascii_case(if *flag { "true" } else { "false" }),
        other => text(other).is_some_and(|number| number == wanted),
    };
    claim.as_array().map_or_else(|| equals(claim), |values| values.iter().any(equals))
}
