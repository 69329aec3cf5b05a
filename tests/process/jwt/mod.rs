//! Authentication with JWTs: the real binary against stub issuers on loopback.

mod access;
mod directory;
mod issuer;
mod keys;
mod limits;
mod timing;
mod validation;

use std::fs;

use serde_json::{Value, json};

use crate::harness::{Folder, Pod, http_request, until};
use crate::networks::servers::upstream;

const API_KEY: &str = "alice";
const API_KEY_HASH: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";

const PYJWT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/jwt/fixtures/pyjwt.json");
const ALGORITHMS: [&str; 7] = ["RS256", "RS384", "RS512", "PS256", "ES256", "ES384", "EdDSA"];

/// Returns the entry of the callers file for the JWTs that PyJWT signed.
fn pyjwt_issuer() -> Value {
    json!({"issuer": "https://pyjwt.example.invalid", "audiences": "quotum", "jwks_file": PYJWT})
}

fn pyjwt(name: &str) -> String {
    let file: Value = serde_json::from_str(&fs::read_to_string(PYJWT).unwrap()).unwrap();
    file["jwts"][name].as_str().unwrap().to_owned()
}

fn bearer(credential: &str) -> String {
    format!("authorization: Bearer {credential}\r\n")
}

/// Returns a callers file with these issuers and one API key.
fn callers(issuers: &[Value]) -> Value {
    json!({"issuers": issuers, "keys": [{"sha256": API_KEY_HASH}]})
}

/// Writes a configuration with this callers file and further settings under `proxy`, and starts a pod with it.
fn serve(folder: &Folder, callers: &Value, proxy: Value) -> Result<Pod, Option<i32>> {
    let proxy = issuer::with(json!({"callers_file": folder.write("callers.yaml", &callers.to_string())}), proxy);
    let limits = json!([{"unit": "requests", "amount": 1_000_000, "window": "60s"}]);
    let deployment =
        json!({"model": "m", "upstream": format!("http://127.0.0.1:{}/v1", upstream(None)), "limits": limits});
    Pod::try_start(folder, &json!({"proxy": proxy, "deployments": [deployment]}).to_string(), &[])
}

fn start(issuers: &[Value]) -> Pod {
    start_with(&callers(issuers), json!({}))
}

fn start_with(callers: &Value, proxy: Value) -> Pod {
    let folder = Folder::new();
    serve(&folder, callers, proxy).unwrap_or_else(|code| panic!("{code:?}: {}", folder.read("pod.log")))
}

/// Returns the raw response to a request that no limit applies to.
fn list_models(pod: &Pod, credential: &str) -> String {
    http_request(pod.addr("proxy"), "GET", "/v1/models", &bearer(credential), "")
}

#[track_caller]
fn accepts(pod: &Pod, credential: &str) {
    responds(pod, credential, 200, "");
}

#[track_caller]
fn responds(pod: &Pod, credential: &str, status: u16, text: &str) -> String {
    let response = list_models(pod, credential);
    let is_expected = response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(text);
    assert!(is_expected, "expected {status} with `{text}`: {response}\n{}", pod.log());
    response
}

/// Waits until the status of an issuer has a failure with this text.
fn until_failing(pod: &Pod, issuer: &str, text: &str) {
    until(&format!("the status says `{text}`"), || {
        let status = pod.status();
        let own = status["issuers"].as_array().unwrap().iter().find(|status| status["issuer"] == issuer);
        own.unwrap()["failing"].as_str().is_some_and(|why| why.contains(text))
    });
}
