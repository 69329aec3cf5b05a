//! One JWT: the parts that select its issuer and key, and its validation by `jsonwebtoken`.

use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::json;
use super::rejection::Rejection;
use crate::config::model::issuers::Issuer;

const MAX_BYTES: usize = 16 << 10;

/// How far the clocks of an issuer and a pod may differ, in seconds.
const LEEWAY: u64 = 60;

const ALGORITHMS: [Algorithm; 7] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

/// Returns whether a credential has three base64url parts. The signature may be empty.
pub(super) fn is_jwt(credential: &[u8]) -> bool {
    // Without branches, so that the compiler vectorises it: this runs for every request with a JWT.
    let is_allowed = |byte: u8| {
        ((byte | 32).wrapping_sub(b'a') < 26)
            | (byte.wrapping_sub(b'0') < 10)
            | (byte == b'-')
            | (byte == b'_')
            | (byte == b'.')
    };
    memchr::memchr_iter(b'.', credential).count() == 2
        && credential.iter().fold(true, |all, byte| all & is_allowed(*byte))
}

/// A JWT that is well-formed, but not verified.
pub(super) struct Token<'a> {
    encoded: &'a [u8],
    header: Value,
    claims: Value,
}

impl<'a> Token<'a> {
    pub(super) fn parse(encoded: &'a [u8]) -> Result<Self, Rejection> {
        if encoded.len() > MAX_BYTES {
            return Err(Rejection::TooLong);
        } else if !is_jwt(encoded) {
            return Err(Rejection::Malformed);
        }

        let mut parts = encoded.split(|byte| *byte == b'.');
        let mut next = || json::object(&URL_SAFE_NO_PAD.decode(parts.next()?).ok()?);
        let (header, claims) = next().zip(next()).ok_or(Rejection::Malformed)?;
        Ok(Self { encoded, header, claims })
    }

    pub(super) fn issuer(&self) -> Option<&str> {
        self.claims["iss"].as_str()
    }

    pub(super) fn key_id(&self) -> Option<&str> {
        self.header["kid"].as_str()
    }

    /// Returns the signature algorithm, if the header is acceptable.
    pub(super) fn algorithm(&self) -> Result<Algorithm, Rejection> {
        if self.header.get("crit").is_some() {
            return Err(Rejection::Critical);
        }

        let algorithm = self.header["alg"].as_str().and_then(|name| name.parse().ok());
        algorithm.filter(|algorithm| ALGORITHMS.contains(algorithm)).ok_or(Rejection::Algorithm)
    }

    /// Returns whether it is meant for one of an entry's audiences. Cognito's access tokens name only their client.
    pub(super) fn is_for(&self, issuer: &Issuer) -> bool {
        let is_by_client =
            self.claims.get("aud").is_none() && self.claims["token_use"] == "access" && issuer.is_cognito();
        let claim = &self.claims[if is_by_client { "client_id" } else { "aud" }];

        let values = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
        values.iter().any(|value| issuer.audiences.iter().any(|audience| value == audience))
    }

    /// Returns whether it would be rejected as expired, whatever its signature.
    pub(super) fn has_expired(&self) -> bool {
        let now = jsonwebtoken::get_current_timestamp();
        self.claims["exp"].as_u64().is_some_and(|expiry| expiry.saturating_add(LEEWAY) < now)
    }

    /// Checks the signature, `exp` and `nbf`, and returns the claims.
    pub(super) fn verify(&self, key: &DecodingKey, algorithm: Algorithm) -> Result<&Value, Rejection> {
        let mut validation = Validation::new(algorithm);
        validation.set_required_spec_claims(&["exp"]);
        validation.validate_aud = false;
        validation.validate_nbf = true;
        validation.leeway = LEEWAY;

        let Err(error) = jsonwebtoken::decode::<IgnoredAny>(self.encoded, key, &validation) else {
            return Ok(&self.claims);
        };

        Err(match error.kind() {
            ErrorKind::ExpiredSignature => Rejection::Expired,
            ErrorKind::ImmatureSignature => Rejection::NotYetValid,
            ErrorKind::MissingRequiredClaim(name) | ErrorKind::InvalidClaimFormat(name) => match name.as_str() {
                "exp" => Rejection::NoExpiry,
                "nbf" => Rejection::NotYetValid,
                _ => Rejection::Malformed,
            },
            ErrorKind::Json(_) => Rejection::Malformed,
            _ => Rejection::Signature,
        })
    }

    /// Returns the time until `exp`, or zero if it has passed.
    pub(super) fn lifetime(&self) -> Duration {
        let expiry = self.claims["exp"].as_f64().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        expiry.unwrap_or_default().saturating_sub(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
    }
}
