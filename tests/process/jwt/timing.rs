//! The cost of a JWT, compared with an API key. docs/internals/measurements.md has the command.

use serde_json::json;

use super::issuer::with;
use super::{ALGORITHMS, API_KEY, bearer, pyjwt, pyjwt_issuer, start};
use crate::harness::timing::{ROUNDS, time};

#[test]
#[ignore = "a measurement, for a release build"]
fn cost_of_a_jwt() {
    let accepting = start(&[pyjwt_issuer()]);
    // `require` is checked last and rejected JWTs are not cached, so this pod verifies every request in full.
    let verifying = start(&[with(pyjwt_issuer(), json!({"require": {"roles": "none"}}))]);
    let mut cases = vec![("API key".to_owned(), &accepting, API_KEY.to_owned(), 200)];
    cases.push(("cached JWT".to_owned(), &accepting, pyjwt("RS256"), 200));
    cases.extend(ALGORITHMS.map(|name| (format!("new JWT, {name}"), &verifying, pyjwt(name), 403)));
    let mut best = vec![f64::MAX; cases.len()];
    for _ in 0..ROUNDS {
        for ((_, pod, credential, status), best) in cases.iter().zip(&mut best) {
            let head = format!("GET /v1/models HTTP/1.1\r\n{}", bearer(credential));
            *best = best.min(time(pod, &head, "", *status));
        }
    }
    for ((name, ..), time) in cases.iter().zip(&best) {
        println!("{name:16} {time:7.1} us, {:+7.1} us and {:5.2} times an API key", time - best[0], time / best[0]);
    }
}
