//! AWS Signature Version 4 request signing, used instead of an API key for Bedrock and STS.
//!
//! Invariant: the secret key never leaves this process.

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};

use crate::config::AwsKeys;

/// The bytes that are percent-encoded in the canonical path: all but unreserved characters and `/`.
const PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// The services besides Bedrock that serve models. Each has its signing name in its host name.
const SERVICES: [&str; 4] = ["aws-external-anthropic", "bedrock-mantle", "sagemaker", "execute-api"];

const DATE: &str = "x-amz-date";
const SESSION: &str = "x-amz-security-token";

/// Returns the SHA-256 digest of a body. Yields to other tasks between chunks.
pub(in crate::server) async fn digest_of(chunks: impl Iterator<Item = Bytes>) -> Vec<u8> {
    let mut context = digest::Context::new(&digest::SHA256);
    for (number, chunk) in chunks.enumerate() {
        if number > 0 {
            tokio::task::yield_now().await;
        }
        context.update(&chunk);
    }
    context.finish().as_ref().to_vec()
}

/// Signs a model request whose body has this digest. The signature is valid for five minutes. Returns `None` if a key
/// is not a valid header value.
pub(in crate::server) fn sign<B>(
    request: &mut Request<B>,
    body_digest: &[u8],
    keys: &AwsKeys,
    now: Timestamp,
) -> Option<()> {
    let labels = || request.uri().host().unwrap_or_default().split('.').map(|label| label.trim_end_matches("-fips"));
    let service = SERVICES.into_iter().find(|service| labels().any(|label| label == *service));
    sign_for(service.unwrap_or("bedrock"), request, body_digest, keys, now)
}

/// Signs a request to any AWS service.
pub(in crate::server) fn sign_for<B>(
    service: &str,
    request: &mut Request<B>,
    body_digest: &[u8],
    keys: &AwsKeys,
    now: Timestamp,
) -> Option<()> {
    let date = now.strftime("%Y%m%dT%H%M%SZ").to_string();
    let scope = format!("{}/{}/{service}/aws4_request", &date[..8], keys.region);

    let uri = request.uri();
    let default_port = if uri.scheme_str() == Some("http") { 80 } else { 443 };
    let host = if uri.port_u16() == Some(default_port) { uri.host()? } else { uri.authority()?.as_str() };
    let mut signed = vec![("host", host), (DATE, &date)];
    signed.extend(keys.session.as_ref().map(|session| (SESSION, session.reveal())));
    let of_bedrock = bedrock_headers(request.headers());
    signed.extend(of_bedrock.iter().map(|(name, value)| (*name, value.as_str())));
    let names = signed.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let lines: String = signed.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();

    let mut query: Vec<(&str, &str)> = uri.query().into_iter().flat_map(|query| query.split('&')).map(pair).collect();
    query.sort_unstable();
    let query = query.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&");

    let path = utf8_percent_encode(uri.path(), PATH);
    let content = hex(body_digest);
    let canonical_request = format!("{}\n{path}\n{query}\n{lines}\n{names}\n{content}", request.method());
    let request_digest = hex(digest::digest(&digest::SHA256, canonical_request.as_bytes()).as_ref());

    let mut key = format!("AWS4{}", keys.secret.reveal()).into_bytes();
    for part in scope.split('/') {
        key = mac(&key, part);
    }
    let signature = hex(&mac(&key, &format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{request_digest}")));

    let id = &keys.id;
    let header_value =
        format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
    let mut authorization = HeaderValue::from_str(&header_value).ok()?;
    authorization.set_sensitive(true);
    let session = keys.session.as_ref().map(|session| HeaderValue::from_str(session.reveal())).transpose().ok()?;

    let headers = request.headers_mut();
    headers.insert(DATE, HeaderValue::from_str(&date).ok()?);
    headers.insert(header::AUTHORIZATION, authorization);

    // Remove any session token that the caller sent, which AWS would treat as ours.
    headers.remove(SESSION);
    if let Some(mut session) = session {
        session.set_sensitive(true);
        headers.insert(SESSION, session);
    }
    Some(())
}

/// Returns Bedrock's own headers in their canonical form. AWS rejects some of them unless they are signed.
fn bedrock_headers(headers: &HeaderMap) -> BTreeMap<&str, String> {
    let trimmed = |value: &HeaderValue| {
        Vec::from_iter(String::from_utf8_lossy(value.as_bytes()).split_ascii_whitespace()).join(" ")
    };

    let names = headers.keys().map(HeaderName::as_str).filter(|name| name.starts_with("x-amzn-bedrock-"));
    names.map(|name| (name, Vec::from_iter(headers.get_all(name).iter().map(trimmed)).join(","))).collect()
}

fn pair(written: &str) -> (&str, &str) {
    written.split_once('=').unwrap_or((written, ""))
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    #[test]
    fn the_signing_name_follows_the_host() {
        let keys = AwsKeys { id: "a".into(), secret: Secret::new("b"), session: None, region: "r".into() };
        for (host, scope) in [("runtime.sagemaker", "/r/sagemaker/"), ("bedrock-runtime-fips", "/r/bedrock/")] {
            let mut request = Request::post(format!("https://{host}.invalid/")).body(()).unwrap();
            sign(&mut request, &[], &keys, Timestamp::UNIX_EPOCH).unwrap();
            assert!(request.headers()[header::AUTHORIZATION].to_str().unwrap().contains(scope), "{host}");
        }
    }

    /// The expected signatures were generated by botocore 1.45.2 for the same requests.
    #[tokio::test]
    async fn signature_matches_botocore() {
        let body = &digest_of([r#"{"model":"#, r#""m"}"#].into_iter().map(Bytes::from)).await;
        for (address, session, signature) in [
            (
                "https://bedrock-runtime.eu-west-1.amazonaws.com/anthropic/v1/messages",
                None,
                "SignedHeaders=host;x-amz-date, \
                 Signature=33a339878ffc1a845064eb196394ae14e1449e6832e5d23510b77d5bcb528e61",
            ),
            (
                "http://127.0.0.1:8080/openai/v1/responses/a%20b?limit=2&after=x&after-b",
                Some("session/token+="),
                "SignedHeaders=host;x-amz-date;x-amz-security-token, \
                 Signature=38539f07a769f64669fc545598cc3b89a7f87c99bb95b132ae571a8c8b9e2c29",
            ),
        ] {
            let keys = AwsKeys {
                id: "AKIDEXAMPLE".into(),
                secret: Secret::new("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"),
                session: session.map(Secret::new),
                region: "eu-west-1".into(),
            };
            let mut request = Request::post(address).header(SESSION, "a caller's").body(()).unwrap();
            sign(&mut request, body, &keys, "2026-01-02T03:04:05Z".parse().unwrap()).unwrap();
            let headers = request.headers();
            let credential = "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20260102/eu-west-1/bedrock/aws4_request";
            assert_eq!(headers[header::AUTHORIZATION], format!("{credential}, {signature}"), "{address}");
            assert_eq!(headers[DATE], "20260102T030405Z");
            assert_eq!(headers.get(SESSION).map(|session| session.to_str().unwrap()), session);
        }
    }
}
