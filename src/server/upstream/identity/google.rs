//! Access tokens from Google: a credentials file, the metadata server or `gcloud`.

use std::path::PathBuf;

use axum::http::{HeaderValue, Uri};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

use super::credential::{Fetched, trimmed};
use super::{bearer, endpoint};
use crate::config::environment;
use crate::server::upstream::client::Client;

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const TOKEN_URI: &str = "https://oauth2.googleapis.com/token";
const METADATA_HOST: &str = "metadata.google.internal";

/// How long a signed assertion is valid, in seconds. Google accepts at most an hour.
const ASSERTION_LIFETIME: i64 = 3_595;

/// Fetches a token. `credentials` is JSON or the path of a JSON file. Errors never include it, because a value that was
/// taken for a path may be a key.
pub(super) async fn fetch(credentials: Option<&str>, client: &Client) -> Result<Fetched, String> {
    match credentials {
        Some(json) if json.trim_start().starts_with('{') => exchange(json.as_bytes(), client).await,
        Some(path) => match tokio::fs::read(path).await {
            Ok(json) => exchange(&json, client).await,
            Err(error) => Err(format!("the credentials file cannot be read: {error}")),
        },
        None => default_credentials(client).await,
    }
}

/// Uses the login of `gcloud auth application-default` if there is one, or else the metadata server or `gcloud` itself.
async fn default_credentials(client: &Client) -> Result<Fetched, String> {
    let folder = environment("CLOUDSDK_CONFIG").map(PathBuf::from);
    let folder = folder.or_else(|| Some(std::env::home_dir()?.join(".config/gcloud")));
    let login = folder.map(|folder| folder.join("application_default_credentials.json"));
    if let Some(path) = login
        && path.exists()
    {
        // The other sources may be another identity.
        let json =
            tokio::fs::read(path).await.map_err(|error| format!("the credentials file cannot be read: {error}"))?;
        return exchange(&json, client).await;
    }

    let of_metadata = match metadata(client).await {
        Err(why) => why,
        token => return token,
    };

    bearer::from_command(&["gcloud", "auth", "print-access-token", "--quiet"]).await.map_err(|why| {
        format!(
            "no credentials were found ({of_metadata}; {why}). Set GOOGLE_APPLICATION_CREDENTIALS, or give the pod a \
             service account"
        )
    })
}

async fn metadata(client: &Client) -> Result<Fetched, String> {
    let host = environment("GCE_METADATA_HOST").unwrap_or_else(|| METADATA_HOST.into());
    let uri = format!("http://{host}/computeMetadata/v1/instance/service-accounts/default/token");
    let mut request = endpoint::get(uri.parse().map_err(|_| "GCE_METADATA_HOST is not a host name")?);
    request.headers_mut().insert("metadata-flavor", HeaderValue::from_static("Google"));

    endpoint::access_token(client, request).await
}

/// Exchanges a service account key or a user's refresh token.
async fn exchange(json: &[u8], client: &Client) -> Result<Fetched, String> {
    let json: Value = serde_json::from_str(&trimmed(json)).map_err(|_| "the credentials are not valid JSON")?;
    let field = |name: &str| json[name].as_str().ok_or_else(|| format!("the credentials have no {name}"));
    let audience = field("token_uri").unwrap_or(TOKEN_URI);
    let uri: Uri = audience.parse().map_err(|_| "the token_uri of the credentials is not a URL")?;

    let request = if let Ok(key) = field("private_key") {
        let assertion = assertion(field("client_email")?, key, audience)
            .ok_or("the private_key of the credentials is not an RSA key in PKCS #8")?;
        endpoint::form(uri, &[("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"), ("assertion", &assertion)])
    } else if let Ok(token) = field("refresh_token") {
        let client = [("client_id", field("client_id")?), ("client_secret", field("client_secret")?)];
        endpoint::form(uri, &[[("grant_type", "refresh_token"), ("refresh_token", token)], client].concat())
    } else {
        return Err("the credentials are neither a service account key nor a user's login. For other kinds, use a \
                    token file or a token command"
            .into());
    };

    endpoint::access_token(client, request).await
}

/// Returns a JWT that is signed with a service account's key (RFC 7523).
fn assertion(email: &str, pem: &str, audience: &str) -> Option<String> {
    let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok()?;
    let key = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).ok()?;

    let now = Timestamp::now().as_second();
    let claims = json!({"iss": email, "aud": audience, "scope": SCOPE, "iat": now, "exp": now + ASSERTION_LIFETIME});
    let parts = [json!({"alg": "RS256", "typ": "JWT"}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let message = parts.join(".");

    let mut signature = vec![0; key.public().modulus_len()];
    key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message.as_bytes(), &mut signature).ok()?;
    Some(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
}
