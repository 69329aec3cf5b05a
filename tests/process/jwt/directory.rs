//! Callers with JWTs in `/budgets`, and in the warnings about the callers file.

use serde_json::{Value, json};

use super::issuer::with;
use super::{bearer, pyjwt, pyjwt_issuer, start_with};
use crate::harness::until;

fn rule(each: &str) -> Value {
    json!({"each": each, "limits": [{"unit": "requests", "amount": 50, "window": "100d", "at_once": true}]})
}

#[test]
fn budgets_know_callers_that_the_file_does_not_list() {
    let pod = start_with(&json!({"issuers": [pyjwt_issuer()], "callers": [rule("user"), rule("key")]}), json!({}));
    let callers = |query: &str| pod.get_json("admin", &format!("/budgets?{query}"))["callers"].take();
    assert_eq!(callers("each=user&value=alice")[0]["limits"][0]["used"].as_f64(), Some(0.0));
    until("a request is served", || pod.chat(&bearer(&pyjwt("ES256"))).starts_with("HTTP/1.1 200"));
    assert_eq!(callers("each=user")[0]["name"], "user=alice");
    let prefix = callers("each=key")[0]["value"][0].take();
    let key = callers(&format!("each=key&value={}", prefix.as_str().unwrap()));
    assert_eq!(key[0]["limits"][0]["used"].as_f64(), Some(1.0));
    assert!(!pod.log().contains("no effect") && !pod.log().contains("lists no keys"), "{}", pod.log());
}

#[test]
fn rules_that_no_jwt_can_match_cause_a_warning() {
    let issuers = [pyjwt_issuer(), with(pyjwt_issuer(), json!({"issuer": "other"}))];
    let rules = [with(rule("user"), json!({"only": ["alice", "other#bob"]})), rule("team")];
    let log = start_with(&json!({"issuers": issuers, "callers": rules}), json!({})).log();
    assert!(log.contains("no key or JWT has user `alice`, so") && log.contains("ISSUER#NAME"), "{log}");
    assert!(log.contains("no key or JWT has the label `team`"), "{log}");
}
