//! A mock of the AWS, Azure and Google token endpoints, and of an upstream that verifies the credentials they issue.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use axum::Router;
use axum::http::request::Parts;
use axum::http::{Request, StatusCode};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use ring::signature::{self, RsaKeyPair, UnparsedPublicKey};
use ring::{digest, hmac};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

use crate::harness::TIMEOUT;

pub const GOOGLE_KEY: &str = include_str!("../../../src/server/tests/service_account.pem");

/// The form parameters of a credential request, plus its `path`, its `authorization` header and its verified `signer`.
pub type Exchange = BTreeMap<String, String>;

#[derive(Default)]
pub struct State {
    pub exchanges: Vec<Exchange>,
    /// Credentials are numbered from 1. The upstream rejects those up to this number.
    pub revoked: usize,
    pub issued: usize,
    /// Lifetime of issued credentials, in seconds.
    pub lifetime: i64,
    /// Whether requests for credentials are denied.
    pub denies: bool,
    /// Number of upstream requests for the nonexistent file `missing`.
    pub lookups: usize,
}

pub struct Cloud {
    pub url: String,
    shared: Arc<(Mutex<State>, Condvar)>,
    _runtime: tokio::runtime::Runtime,
}

impl Cloud {
    pub fn start(lifetime: i64) -> Self {
        let shared = Arc::new((Mutex::new(State { lifetime, ..State::default() }), Condvar::new()));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let served = Arc::clone(&shared);
        let router = Router::new().fallback(move |request: Request<axum::body::Body>| async move {
            let (head, body) = request.into_parts();
            let body = axum::body::to_bytes(body, 1 << 20).await.unwrap();
            let (status, text) = served.0.lock().unwrap().respond(&head, str::from_utf8(&body).unwrap());
            served.1.notify_all();
            (StatusCode::from_u16(status).unwrap(), [("content-type", "application/json")], text)
        });
        runtime.spawn(async { axum::serve(listener, router).await });
        Self { url, shared, _runtime: runtime }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.shared.0.lock().unwrap()
    }

    /// Waits for a request for credentials that has this parameter.
    pub fn exchange_with(&self, name: &str, value: &str) -> Exchange {
        let find =
            |state: &State| state.exchanges.iter().find(|one| one.get(name).is_some_and(|v| v == value)).cloned();
        let (state, _) =
            self.shared.1.wait_timeout_while(self.state(), TIMEOUT, |state| find(state).is_none()).unwrap();
        find(&state).unwrap_or_else(|| panic!("no {name}={value} in {:?}", state.exchanges))
    }
}

impl State {
    fn respond(&mut self, head: &Parts, body: &str) -> (u16, String) {
        let path = head.uri.path();
        if path.starts_with("/openai/") || path.starts_with("/v1/") {
            return self.upstream(head, body);
        }
        let decode =
            |text: &str| percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into();
        let pairs = body.split('&').filter_map(|pair| pair.split_once('='));
        let mut form: Exchange = pairs.map(|(name, value)| (name.to_owned(), decode(value))).collect();
        assert!(form.is_empty() || header(head, "content-type") == "application/x-www-form-urlencoded");
        form.extend([("path".into(), path.into()), ("authorization".into(), header(head, "authorization").into())]);
        form.extend(signer(head, body, "sts").map(|signer| ("signer".to_owned(), signer)));
        form.extend(form.get("assertion").and_then(|jwt| claims(jwt)).map(|claims| ("claims".to_owned(), claims)));
        self.exchanges.push(form.clone());
        match (path, form.get("Action").map(String::as_str)) {
            (_, Some("GetCallerIdentity")) => {
                (200, "<R><Arn>arn:aws:sts::111:assumed-role/agent/eks-session</Arn></R>".into())
            }
            (_, Some(action)) => {
                let is_denied = form["RoleArn"].ends_with("/agent") || form["RoleArn"].ends_with("/forbidden");
                if self.denies || is_denied || (action == "AssumeRole" && !form.contains_key("signer")) {
                    let error = format!("<Code>AccessDenied</Code><Message>{}</Message>", body.replace('&', "&amp;"));
                    return (403, format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>"));
                }
                let fields = self.keys("SessionToken").map(|(name, value)| format!("<{name}>{value}</{name}>\n"));
                let namespace = "https://sts.amazonaws.com/doc/2011-06-15/";
                let result = format!("<{action}Result><Credentials>{}</Credentials></{action}Result>", fields.concat());
                (200, format!("<{action}Response xmlns=\"{namespace}\">{result}</{action}Response>"))
            }
            ("/agent", _) if self.denies => (400, "(ResourceNotFoundException): no association".into()),
            ("/agent", _) => (200, json!(BTreeMap::from(self.keys("Token"))).to_string()),
            _ if self.denies
                || (path.starts_with("/computeMetadata/") && header(head, "metadata-flavor") != "Google") =>
            {
                (
                    400,
                    json!({"error": "invalid_client", "error_codes": [700213], "error_description": body}).to_string(),
                )
            }
            _ => {
                self.issued += 1;
                (
                    200,
                    json!({"access_token": format!("token-{}", self.issued), "expires_in": self.lifetime}).to_string(),
                )
            }
        }
    }

    fn keys(&mut self, token_field: &'static str) -> [(&'static str, String); 4] {
        self.issued += 1;
        let id = format!("key-{}", self.issued);
        [
            ("SecretAccessKey", format!("secret/{id}")),
            (token_field, format!("session+{id}")),
            ("AccessKeyId", id),
            ("Expiration", (Timestamp::now() + SignedDuration::from_secs(self.lifetime)).to_string()),
        ]
    }

    /// Acts as the upstream, and echoes the request's credential if it is accepted.
    fn upstream(&mut self, head: &Parts, body: &str) -> (u16, String) {
        let bearer = header(head, "authorization").strip_prefix("Bearer ").map(str::to_owned);
        let rejection = if bearer.is_some() { 401 } else { 403 };
        let Some(credential) = bearer.or_else(|| signer(head, body, "bedrock")) else { return (403, "{}".into()) };
        let number = credential.split(['-', ' ']).nth(1).and_then(|number| number.parse::<usize>().ok());
        if number.is_some_and(|number| number <= self.revoked) {
            return (rejection, "{}".into());
        }
        if head.uri.path().ends_with("/files/missing") {
            self.lookups += 1;
            return (404, "{}".into());
        }
        (200, json!({"credential": credential}).to_string())
    }
}

fn header<'a>(head: &'a Parts, name: &str) -> &'a str {
    head.headers.get(name).map_or("", |value| value.to_str().unwrap())
}

/// Verifies the request's AWS Signature Version 4, and returns its access key id and region.
fn signer(head: &Parts, body: &str, service: &str) -> Option<String> {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let hash = |text: &str| hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
    let mac = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    let rest = header(head, "authorization").strip_prefix("AWS4-HMAC-SHA256 Credential=")?;
    let (credential, rest) = rest.split_once(", SignedHeaders=")?;
    let (names, signature) = rest.split_once(", Signature=")?;
    let (id, scope) = credential.split_once('/')?;
    let (date, region) = (header(head, "x-amz-date"), scope.split('/').nth(1)?);
    let session = if id.starts_with("key-") { format!("session+{id}") } else { String::new() };
    let lines: String = names.split(';').map(|name| format!("{name}:{}\n", header(head, name))).collect();
    let query = head.uri.query().unwrap_or_default();
    let canonical = format!("{}\n{}\n{query}\n{lines}\n{names}\n{}", head.method, head.uri.path(), hash(body));
    let key = [&date[..8], region, service, "aws4_request"].into_iter().fold(format!("AWS4secret/{id}").into(), mac);
    let expected = hex(&mac(key, &format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hash(&canonical))));
    (signature == expected && header(head, "x-amz-security-token") == session).then(|| format!("{id} {region}"))
}

/// Verifies a JWT with the service account's public key, and returns its claims.
fn claims(jwt: &str) -> Option<String> {
    let key = PrivatePkcs8KeyDer::from_pem_slice(GOOGLE_KEY.as_bytes()).unwrap();
    let key = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).unwrap();
    let (message, signed) = jwt.rsplit_once('.')?;
    let public = UnparsedPublicKey::new(&signature::RSA_PKCS1_2048_8192_SHA256, key.public().as_ref());
    public.verify(message.as_bytes(), &URL_SAFE_NO_PAD.decode(signed).ok()?).ok()?;
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(message.split_once('.')?.1).ok()?).ok()?;
    Some(claims.to_string())
}
