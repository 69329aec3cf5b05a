//! The reasons for rejecting a JWT, and the responses that callers get.

use axum::http::{HeaderValue, StatusCode, header};

use crate::layer::parts::refusal::Refusal;

/// The `retry-after` of a request whose issuer is unavailable, in seconds.
const RETRY_AFTER: u64 = 5;

/// The check that a JWT failed. The fields come from the callers file, never from the JWT.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::server) enum Rejection {
    #[error("its header or claims are malformed, or contain a name twice")]
    Malformed,
    #[error("it is longer than 16 KiB. Have its issuer leave out large claims, such as unused groups")]
    TooLong,
    #[error("its issuer (`iss`) is not one of the `issuers` in the proxy's callers file")]
    Issuer,
    #[error("its issuer (`iss`) differs by a trailing slash from the one in the proxy's callers file")]
    IssuerSlash,
    #[error("its algorithm (`alg`) is not RS256, RS384, RS512, PS256, ES256, ES384 or EdDSA")]
    Algorithm,
    #[error("it has a `crit` header, which is not supported")]
    Critical,
    #[error("its issuer has no signing key with its key id (`kid`)")]
    UnknownKey,
    #[error("it has no key id (`kid`), which is required unless its issuer has exactly one signing key")]
    NoKeyId,
    #[error("its algorithm (`alg`) does not match the type of its issuer's signing key")]
    KeyType,
    #[error("its issuer's RSA key does not have 2,048 to 8,192 bits")]
    KeySize,
    #[error("its signature is invalid")]
    Signature,
    #[error("its audience (`aud`) is missing, or is not one of its issuer's `audiences` in the proxy's callers file")]
    Audience,
    #[error("its expiry time (`exp`) is missing or is not a number")]
    NoExpiry,
    #[error("it has expired (`exp`). Get a new one")]
    Expired,
    #[error("its start time (`nbf`) has not been reached or is not a number")]
    NotYetValid,
    #[error("its claim `{claim}` does not have the value that the proxy's callers file requires")]
    Required { claim: String },
    #[error("its claim `{claim}` is a list that contains none of its issuer's `teams` in the proxy's callers file")]
    NoTeam { claim: String },
    #[error("the label `{label}` needs the claim `{claim}` to be a string of 1 to 256 bytes or a number")]
    Label { label: String, claim: String },
    #[error("the proxy cannot get the signing keys of its issuer. Try again later")]
    IssuerUnavailable,
}

impl Rejection {
    /// Returns the `reason` label of the metric.
    pub(super) const fn reason(&self) -> &'static str {
        match self {
            Self::Malformed | Self::TooLong | Self::Critical => "malformed",
            Self::Issuer | Self::IssuerSlash => "issuer",
            Self::Algorithm | Self::KeyType => "algorithm",
            Self::UnknownKey | Self::NoKeyId | Self::KeySize => "key",
            Self::Signature => "signature",
            Self::Audience => "audience",
            Self::NoExpiry | Self::Expired | Self::NotYetValid => "time",
            Self::Required { .. } | Self::NoTeam { .. } | Self::Label { .. } => "claims",
            Self::IssuerUnavailable => "issuer_unavailable",
        }
    }
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::IssuerUnavailable => {
                let message = format!("The JWT cannot be verified: {rejection}.");
                let mut refusal = Self::upstream(StatusCode::SERVICE_UNAVAILABLE, &message, "issuer_unavailable");
                refusal.headers.insert(header::RETRY_AFTER, RETRY_AFTER.into());
                refusal
            }
            Rejection::Required { .. } | Rejection::NoTeam { .. } | Rejection::Label { .. } => {
                let message = format!("The JWT is valid, but does not give access: {rejection}.");
                Self::invalid(StatusCode::FORBIDDEN, message, None, Some("permission_denied"))
            }
            _ => {
                let message = format!("The JWT was rejected: {rejection}.");
                let mut refusal = Self::invalid(StatusCode::UNAUTHORIZED, message, None, Some("invalid_api_key"));

                // A credential that is too long was not read as a token.
                let challenge = HeaderValue::from_static(if rejection == Rejection::TooLong {
                    "Bearer"
                } else {
                    "Bearer error=\"invalid_token\""
                });
                refusal.headers.insert(header::WWW_AUTHENTICATE, challenge);
                refusal
            }
        }
    }
}
