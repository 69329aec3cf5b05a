//! AWS's signatures, which take the place of a key.
//!
//! Knows how AWS's Signature Version 4 is written for Bedrock. Must not know where the keys stand. The invariant it
//! keeps: the secret key never leaves this process.

use axum::body::Bytes;
use axum::http::{HeaderValue, Request, header};
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};

use crate::config::AwsKeys;

/// What stands in a signed path as it is.
const PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

const DATE: &str = "x-amz-date";
const SESSION: &str = "x-amz-security-token";

/// Returns the digest of a body that is signed. Other tasks run between its chunks.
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

/// Signs a request to Bedrock whose body has this digest, for the next five minutes. Returns
/// `None` if a key is not a valid header value.
pub(in crate::server) fn sign<B>(
    request: &mut Request<B>,
    body_digest: &[u8],
    keys: &AwsKeys,
    now: Timestamp,
) -> Option<()> {
    sign_for("bedrock", request, body_digest, keys, now)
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
    let is_usual = uri.port_u16() == Some(if uri.scheme_str() == Some("http") { 80 } else { 443 });
    let host = if is_usual { uri.host()? } else { uri.authority()?.as_str() };
    let mut signed = vec![("host", host), (DATE, &date)];
    signed.extend(keys.session.as_ref().map(|session| (SESSION, session.reveal())));
    let names = signed.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let lines: String = signed.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let mut query: Vec<(&str, &str)> = uri.query().into_iter().flat_map(|query| query.split('&')).map(pair).collect();
    query.sort_unstable();
    let query = query.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&");
    let path = utf8_percent_encode(uri.path(), PATH);
    let content = hex(body_digest);
    let whole = format!("{}\n{path}\n{query}\n{lines}\n{names}\n{content}", request.method());
    let whole = hex(digest::digest(&digest::SHA256, whole.as_bytes()).as_ref());
    let mut key = format!("AWS4{}", keys.secret.reveal()).into_bytes();
    for part in scope.split('/') {
        key = mac(&key, part);
    }
    let signature = hex(&mac(&key, &format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{whole}")));
    let id = &keys.id;
    let said = format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
    let mut authorization = HeaderValue::from_str(&said).ok()?;
    authorization.set_sensitive(true);
    let session = keys.session.as_ref().map(|session| HeaderValue::from_str(session.reveal())).transpose().ok()?;
    let headers = request.headers_mut();
    headers.insert(DATE, HeaderValue::from_str(&date).ok()?);
    headers.insert(header::AUTHORIZATION, authorization);
    // One of the caller's would be taken for ours.
    headers.remove(SESSION);
    if let Some(mut session) = session {
        session.set_sensitive(true);
        headers.insert(SESSION, session);
    }
    Some(())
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

    /// The signatures are what botocore 1.45.2 makes of the same requests.
    #[tokio::test]
    async fn a_request_is_signed_as_by_awss_own_library() {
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
