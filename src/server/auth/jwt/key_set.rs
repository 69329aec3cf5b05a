//! An issuer's signing keys, parsed from a JSON Web Key Set (RFC 7517).
//!
//! Encryption keys, shared secrets and keys of unknown types are skipped, so that they do not make the others unusable.

use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde_json::Value;

use super::rejection::Rejection;

const RSA_BITS: RangeInclusive<usize> = 2_048..=8_192;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct KeySet(Vec<Key>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    id: Option<String>,
    public: PublicKey,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PublicKey {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An RSA key that is too short or too long. It is kept only to explain why its JWTs are rejected.
    UnusableRsa,
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

impl KeySet {
    /// Returns `None` if the document is not a key set.
    pub(super) fn parse(document: &Value) -> Option<Self> {
        let mut keys: Vec<Key> = document["keys"].as_array()?.iter().filter_map(Key::parse).collect();
        // Some issuers list the same keys in a different order each time.
        keys.sort();
        keys.dedup();
        Some(Self(keys))
    }

    /// Returns the number of keys that can verify a signature.
    pub(super) fn usable(&self) -> usize {
        self.0.iter().filter(|key| key.public != PublicKey::UnusableRsa).count()
    }

    /// Returns whether there is a key for a JWT with this `kid`.
    pub(super) fn has(&self, id: Option<&str>) -> bool {
        self.named(id).next().is_some()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|key| key.id.as_deref())
    }

    /// Returns the key for a JWT with this `kid` and `alg`.
    pub(super) fn select(&self, id: Option<&str>, algorithm: Algorithm) -> Result<DecodingKey, Rejection> {
        let mut rejection = if id.is_some() { Rejection::UnknownKey } else { Rejection::NoKeyId };
        let is_rsa = algorithm.family() == AlgorithmFamily::Rsa;

        // Keys of different types may have the same id.
        for key in self.named(id) {
            rejection = match (&key.public, algorithm) {
                (PublicKey::Rsa { n, e }, _) if is_rsa => return Ok(DecodingKey::from_rsa_raw_components(n, e)),
                (PublicKey::P256(point), Algorithm::ES256) | (PublicKey::P384(point), Algorithm::ES384) => {
                    return Ok(DecodingKey::from_ec_der(point));
                }
                (PublicKey::Ed25519(point), Algorithm::EdDSA) => return Ok(DecodingKey::from_ed_der(point)),
                (PublicKey::UnusableRsa, _) if is_rsa => Rejection::KeySize,
                _ => Rejection::KeyType,
            };
        }

        Err(rejection)
    }

    /// Returns the keys with this id. The only key also matches if either it or the JWT has no id.
    fn named(&self, id: Option<&str>) -> impl Iterator<Item = &Key> {
        self.0.iter().filter(move |key| match (key.id.as_deref(), id) {
            (Some(own), Some(id)) => own == id,
            _ => self.0.len() == 1,
        })
    }
}

impl Key {
    fn parse(jwk: &Value) -> Option<Self> {
        let has_other_use = jwk["use"].as_str().is_some_and(|usage| usage != "sig");
        let is_about_signatures = |operation: &Value| operation == "verify" || operation == "sign";
        let has_other_operations = jwk["key_ops"].as_array().is_some_and(|all| !all.iter().any(is_about_signatures));
        let is_for_encryption =
            jwk["alg"].as_str().is_some_and(|name| name.starts_with("RSA") || name.starts_with("ECDH"));
        if has_other_use || has_other_operations || is_for_encryption {
            return None;
        }

        let public = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("RSA", _) => {
                let n = integer(&jwk["n"])?;
                let e = integer(&jwk["e"])?;
                let bits = n.len() * 8 - n.first()?.leading_zeros() as usize;
                if RSA_BITS.contains(&bits) { PublicKey::Rsa { n, e } } else { PublicKey::UnusableRsa }
            }
            ("EC", Some("P-256")) => PublicKey::P256(point(jwk, 32)?),
            ("EC", Some("P-384")) => PublicKey::P384(point(jwk, 48)?),
            ("OKP", Some("Ed25519")) => PublicKey::Ed25519(bytes(&jwk["x"]).filter(|x| x.len() == 32)?),
            _ => return None,
        };

        Some(Self { id: jwk["kid"].as_str().map(str::to_owned), public })
    }
}

/// Decodes base64url. Some issuers use padding or the standard alphabet.
fn bytes(value: &Value) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(value.as_str()?.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

/// Decodes an unsigned integer without the leading zeros that some issuers add.
fn integer(value: &Value) -> Option<Vec<u8>> {
    Some(bytes(value)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

/// Returns a curve point in uncompressed form, with coordinates of `size` bytes.
fn point(jwk: &Value, size: usize) -> Option<Vec<u8>> {
    let mut point = vec![4];
    for name in ["x", "y"] {
        let coordinate = integer(&jwk[name])?;
        let padding = std::iter::repeat_n(0, size.checked_sub(coordinate.len())?);
        point.extend(padding.chain(coordinate));
    }

    Some(point)
}
