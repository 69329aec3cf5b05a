//! The fuzz target for JWTs and key sets.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::key_set::KeySet;
use super::token::Token;
use super::{claims, json, provider};
use crate::config::model::issuers::{ClaimPath, Issuer, KeySource};

/// Parses the input as a JWT. Then parses its lines as a header, claims and a key set, because mutations of base64
/// would rarely be JSON.
///
/// # Panics
/// If a JWT without a real signature is accepted, or a parser returns an impossible result.
pub fn jwt(bytes: &[u8]) {
    let _ = Token::parse(bytes).map(|token| (token.algorithm(), token.lifetime()));

    let mut lines = bytes.split(|byte| *byte == b'\n');
    let [header, payload, keys] = [(); 3].map(|()| lines.next().unwrap_or_default());

    let path = |names: &[&str]| ClaimPath(names.iter().map(|name| (*name).to_owned()).collect());
    let labels = [("user", path(&["sub"])), ("team", path(&["groups"])), ("class", path(&["app", "tier"]))];
    let issuer = Issuer {
        name: "i".into(),
        audiences: vec!["a".into()],
        keys: KeySource::File("keys".into()),
        claims: labels.map(|(label, claim)| (label.to_owned(), claim)).into(),
        require: vec![(path(&["groups"]), vec!["g".into()])],
        teams: vec!["g".into()],
        shared_names: false,
    };

    if let Some(parsed) = json::object(payload) {
        assert!(serde_json::from_slice::<serde::de::IgnoredAny>(payload).is_ok());
        if let Ok((_, entry)) = claims::caller(&issuer, &parsed, false) {
            let is_valid = |label| entry.labels.get(label).is_some_and(|value| (1..=256).contains(&value.len()));
            assert!(issuer.labels().all(is_valid) && entry.headers.is_empty());
        }
    }

    let encoded = [header, payload, &[7; 64]].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let keys = KeySet::parse(&serde_json::from_slice::<Value>(keys).unwrap_or_default());
    if let (Ok(token), Some(keys)) = (Token::parse(encoded.as_bytes()), keys)
        && let Ok(algorithm) = token.algorithm()
        && let Ok(key) = keys.select(token.key_id(), algorithm)
    {
        provider::install();
        let _ = token.lifetime();
        assert!(token.verify(&key, algorithm).is_err());
    }
}
