//! The fetching of signing keys, from issuers that rotate them, fail or misbehave.

use std::io::Read;

use serde_json::json;

use super::issuer::{Issuer, Key, with};
use super::{API_KEY, accepts, bearer, callers, list_models, responds, start, start_with, until_failing};
use crate::harness::{Folder, send, until};
use crate::networks::servers::Authority;

#[test]
fn a_new_key_is_fetched_once_for_all_requests_and_retires_the_old_one() {
    let issuer = Issuer::start();
    let pod = start(&[issuer.entry(json!({}))]);
    let (old, new) = (issuer.jwt(json!({})), Key(2).sign(&issuer.claims(json!({}))));
    accepts(&pod, &old);
    issuer.publish(Key(2));
    issuer.is_stalled.send_replace(true);
    let before = issuer.state().requests.len();
    let waiting: Vec<_> = (0..8).map(|_| send(pod.addr("proxy"), "GET", "/v1/models", &bearer(&new), "")).collect();
    until("the pod asks the issuer", || issuer.state().requests.len() > before);
    // Requests with a known key do not wait.
    accepts(&pod, &old);
    issuer.is_stalled.send_replace(false);
    for mut stream in waiting {
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    responds(&pod, &old, 401, "no signing key");
    assert_eq!(issuer.fetches(), 2);
}

#[test]
fn an_issuer_that_is_down_at_startup_gets_503_until_it_is_back() {
    let issuer = Issuer::start();
    issuer.state().is_down = true;
    let pod = start(&[issuer.entry(json!({}))]);
    let (jwt, failing) = (issuer.jwt(json!({})), format!("quotum_issuer_failing{{issuer=\"{}\"}}", issuer.url));
    accepts(&pod, API_KEY);
    assert!(responds(&pod, &jwt, 503, "\"issuer_unavailable\"").contains("retry-after: 5\r\n"));
    assert_eq!(pod.metric(&failing), 1.0);
    let shown = pod.printed_status();
    assert!(shown.contains(&format!("issuer {} (its JWTs are rejected)", issuer.url)), "{shown}");
    issuer.state().is_down = false;
    until("the JWT is accepted", || list_models(&pod, &jwt).starts_with("HTTP/1.1 200"));
    assert_eq!(pod.metric(&failing), 0.0);
    assert_eq!(pod.status()["issuers"][0]["keys"], 1);
}

#[test]
fn fetched_keys_outlive_an_outage_and_a_reload() {
    let issuer = Issuer::start();
    let pod = start(&[issuer.entry(json!({}))]);
    let jwt = issuer.jwt(json!({}));
    accepts(&pod, &jwt);
    issuer.state().is_down = true;
    responds(&pod, &Key(2).sign(&issuer.claims(json!({}))), 503, "cannot get the signing keys");
    until_failing(&pod, &issuer.url, "127.0.0.1");
    // The cached JWT is checked against the new file.
    pod.reload("callers.yaml", &callers(&[issuer.entry(json!({"audiences": "other"}))]).to_string());
    until("the old audience is rejected", || list_models(&pod, &jwt).contains("(`aud`)"));
    let other = issuer.jwt(json!({"aud": "other"}));
    accepts(&pod, &other);
    pod.reload("callers.yaml", &callers(&[]).to_string());
    until("the issuer is removed", || list_models(&pod, &other).starts_with("HTTP/1.1 401"));
    assert!(pod.status()["issuers"].is_null());
}

#[test]
fn a_misbehaving_issuer_is_reported_and_not_trusted() {
    check_misbehaving_issuers(false);
}

#[test]
#[ignore = "study: waits for the fetch timeout of 5 s"]
fn a_stalled_issuer_is_reported_and_not_trusted() {
    check_misbehaving_issuers(true);
}

fn check_misbehaving_issuers(waits_for_timeout: bool) {
    let [good, slow, moved, renamed, large, insecure, empty] = [(); 7].map(|()| Issuer::start());
    slow.is_stalled.send_replace(true);
    moved.state().redirect = Some(format!("{}/keys", good.url));
    renamed.state().discovery["issuer"] = json!("https://other.invalid/\n");
    large.state().keys["padding"] = json!("x".repeat(1 << 20));
    // Not a loopback address, though a connection to it would stay on this machine.
    insecure.state().discovery["jwks_uri"] = json!(format!("{}/keys", good.url.replace("127.0.0.1", "0.0.0.0")));
    empty.state().keys = json!({"keys": [with(Key(1).jwk(), json!({"use": "enc"}))]});
    let cases = [
        (&moved, 503, "returned 302. Redirects are not followed"),
        (&renamed, 503, r"names the issuer `https://other.invalid/\n`"),
        (&large, 503, "too large"),
        (&insecure, 503, "not on loopback"),
        (&empty, 401, "its key set has no RSA"),
        (&slow, 503, "no complete response in 5s"),
    ];
    let pod = start(&cases.map(|(issuer, ..)| issuer.entry(json!({}))));
    for (issuer, status, said) in cases.into_iter().filter(|case| waits_for_timeout || case.0.url != slow.url) {
        responds(&pod, &issuer.jwt(json!({})), status, "");
        until_failing(&pod, &issuer.url, said);
    }
    assert_eq!(good.state().requests, []);
}

#[test]
fn https_needs_a_trusted_ca_and_the_token_goes_only_to_the_configured_origin() {
    let (folder, [own, common]) = (Folder::new(), ["own", "common"].map(Authority::new));
    let [protected, pointing, untrusted, downgrading] = [(); 4].map(|()| Issuer::start_with(Some(own.issue())));
    let (elsewhere, plain) = (Issuer::start_with(Some(common.issue())), Issuer::start());
    protected.state().token = Some("secret");
    pointing.state().discovery["jwks_uri"] = json!(format!("{}/keys", elsewhere.url));
    downgrading.state().discovery["jwks_uri"] = json!(format!("{}/keys", plain.url));
    let files = json!({"ca_file": folder.write("own", &own.pem), "token_file": folder.write("token", "secret\r\n")});
    let [with_token, with_pointer, with_http] = [&protected, &pointing, &downgrading].map(|it| it.entry(files.clone()));
    let issuers = [with_token, with_pointer, with_http, untrusted.entry(json!({})), elsewhere.entry(json!({}))];
    let pod = start_with(&callers(&issuers), json!({"upstream_ca": folder.write("common", &common.pem)}));
    for issuer in [&protected, &pointing, &elsewhere] {
        accepts(&pod, &issuer.jwt(json!({})));
    }
    until_failing(&pod, &untrusted.url, "to the issuer's ca_file");
    until_failing(&pod, &downgrading.url, "is an http URL, but the issuer uses https");
    assert!(elsewhere.state().requests.iter().all(|(_, authorization)| authorization.is_empty()));
    assert_eq!(plain.state().requests, []);
    // The token is read again for each fetch.
    protected.state().token = Some("rotated");
    protected.publish(Key(2));
    folder.write("token", "rotated");
    accepts(&pod, &Key(2).sign(&protected.claims(json!({}))));
    assert!(!pod.log().contains("secret"), "{}", pod.log());
}

#[test]
fn a_key_file_may_appear_late() {
    write_key_file_late(false);
}

#[test]
#[ignore = "study: waits for a poll of 5 s"]
fn a_key_file_may_appear_late_and_change() {
    write_key_file_late(true);
}

fn write_key_file_late(changes: bool) {
    let (folder, issuer) = (Folder::new(), Issuer::start());
    let pod = start(&[issuer.entry(json!({"jwks_file": folder.path("keys")}))]);
    let (old, new) = (issuer.jwt(json!({})), Key(2).sign(&issuer.claims(json!({}))));
    until_failing(&pod, &issuer.url, "cannot be read");
    assert!(pod.log().contains("jwks_file of the issuer"), "{}", pod.log());
    folder.write("keys", &format!("\u{feff}{}\r\n", json!({"keys": [Key(1).jwk()]})));
    until("the first key is used", || list_models(&pod, &old).starts_with("HTTP/1.1 200"));
    if changes {
        folder.write("keys", &json!({"keys": [Key(2).jwk()]}).to_string());
        until("the removed key is rejected", || list_models(&pod, &old).starts_with("HTTP/1.1 401"));
        accepts(&pod, &new);
    }
    assert_eq!(issuer.state().requests, []);
}
