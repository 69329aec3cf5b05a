//! Validation of JWTs, and the error response for each failed check.

use ring::hmac;
use serde_json::json;

use super::issuer::{Issuer, Key, encode, from_now, with};
use super::{ALGORITHMS, API_KEY, accepts, bearer, pyjwt, pyjwt_issuer, responds, serve, start, start_with};
use crate::harness::{Folder, Pod, http_request};

#[test]
fn every_algorithm_verifies_the_jwts_of_another_library() {
    let pod = start(&[pyjwt_issuer()]);
    for algorithm in ALGORITHMS {
        let jwt = pyjwt(algorithm);
        accepts(&pod, &jwt);
        let [header, _, signature] = jwt.split('.').collect::<Vec<_>>()[..] else { panic!("three parts") };
        let claims = json!({"iss": pyjwt_issuer()["issuer"], "aud": "quotum", "sub": "bob", "exp": from_now(3_600)});
        responds(&pod, &format!("{header}.{}.{signature}", encode(claims.to_string())), 401, "signature is invalid");
    }
    responds(&pod, &pyjwt("PS512"), 401, "(`alg`) is not RS256");
    responds(&pod, &pyjwt("short key"), 401, "2,048 to 8,192 bits");
}

#[test]
fn a_rejection_names_the_failed_check_and_nothing_of_the_jwt() {
    let (issuer, other) = (Issuer::start(), Issuer::start());
    other.publish(Key(2));
    let pod = start(&[issuer.entry(json!({})), other.entry(json!({}))]);
    let claims = issuer.claims(json!({"sub": "MARKER"})).to_string();
    let of_other = other.claims(json!({"sub": "MARKER"})).to_string();
    let unsigned = |alg: &str| format!("{}.{}", encode(json!({"alg": alg, "kid": "1"}).to_string()), encode(&claims));
    let hmac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &Key(1).public()), unsigned("HS256").as_bytes());
    let own_key = json!({"kid": "1", "jwk": Key(2).jwk(), "jku": format!("{}/jku", other.url)});
    let twice = |member: &str| Key(1).sign_text(json!({}), &claims.replacen('{', &format!("{{{member},"), 1));
    let cases = [
        (format!("{}.", unsigned("none")), "(`alg`) is not RS256"),
        (format!("{}.{}", unsigned("HS256"), encode(hmac)), "(`alg`) is not RS256"),
        (Key(1).sign_text(json!({"alg": "RS256"}), &claims), "does not match the type"),
        (Key(1).sign_text(json!({"crit": ["MARKER"], "MARKER": 1}), &claims), "`crit`"),
        // For the other issuer, because a second unknown key id at one issuer would wait 10 s for its fetch.
        (Key(2).sign_text(json!({"kid": "MARKER"}), &of_other), "no signing key with its key id"),
        // The other issuer's key, under its own id and under this issuer's.
        (Key(2).sign_text(json!({}), &claims), "no signing key with its key id"),
        (Key(2).sign_text(own_key, &claims), "signature is invalid"),
        (issuer.jwt(json!({"iss": "https://MARKER.invalid"})), "(`iss`) is not one of"),
        (issuer.jwt(json!({"iss": [issuer.url]})), "(`iss`) is not one of"),
        (issuer.jwt(json!({"iss": format!("{}/", issuer.url)})), "trailing slash"),
        (issuer.jwt(json!({"aud": "MARKER"})), "(`aud`)"),
        (issuer.jwt(json!({"aud": []})), "(`aud`)"),
        (issuer.jwt(json!({"aud": null})), "(`aud`)"),
        (issuer.jwt(json!({"exp": null})), "(`exp`) is missing"),
        (issuer.jwt(json!({"exp": "MARKER"})), "(`exp`) is missing"),
        (issuer.jwt(json!({"exp": from_now(-62)})), "has expired"),
        (issuer.jwt(json!({"nbf": from_now(600)})), "(`nbf`)"),
        (twice(r#""sub":"bob""#), "a name twice"),
        (twice(r#""app":{"tier":1,"ti\u0065r":2}"#), "a name twice"),
        ("not.a.jwt".to_owned(), "malformed"),
    ];
    for (jwt, said) in &cases {
        let response = responds(&pod, jwt, 401, said);
        assert!(response.contains("www-authenticate: Bearer error=\"invalid_token\"\r\n"), "{response}");
        assert!(response.contains("\"invalid_api_key\"") && !response.contains("MARKER"), "{response}");
    }
    assert!(!pod.log().contains("MARKER") && !pod.log().contains("eyJ"), "{}", pod.log());
    assert!(other.state().requests.iter().all(|(path, _)| path != "/jku"));
    assert_eq!(pod.metric("quotum_jwt_rejected_total{reason=\"audience\"}"), 3.0);
    // A longer credential is not treated as a JWT.
    responds(&pod, &issuer.jwt(json!({"padding": "x".repeat(12_300)})), 401, "www-authenticate: Bearer\r\n");
    accepts(&pod, API_KEY);
}

#[test]
fn usual_variations_are_accepted() {
    let issuer = Issuer::start();
    // Auth0 ends its name with a slash, and other keys may stand beside the signing key.
    let name = format!("{}/", issuer.url);
    issuer.state().discovery["issuer"] = json!(name);
    issuer.state().keys = json!({"keys": [
        with(Key(2).jwk(), json!({"use": "enc"})), {"kty": "AKP", "alg": "ML-DSA-44"}, {"kty": "oct", "k": "AA"}, 7,
        with(Key(1).jwk(), json!({"x5c": ["AA=="], "use": "sig"})),
    ]});
    let pod = start(&[issuer.entry(json!({"issuer": name, "audiences": ["other", "quotum"]}))]);
    let claims = |changes| with(issuer.claims(json!({"iss": name})), changes);
    for changes in [
        json!({"aud": "quotum"}),
        json!({"aud": ["account", "quotum"]}),
        json!({"sub": 42}),
        json!({"exp": from_now(3_600) as f64 + 0.5}),
        json!({"nbf": from_now(59)}),
        json!({"padding": "x".repeat(12_000)}),
    ] {
        accepts(&pod, &Key(1).sign(&claims(changes)));
    }
    accepts(&pod, &Key(1).sign(&claims(json!({"exp": from_now(-2)}))));
    let usual = claims(json!({})).to_string();
    accepts(&pod, &Key(1).sign_text(json!({"kid": null, "typ": "at+jwt", "nonce": "n", "ver": 2}), &usual));
    responds(&pod, &Key(2).sign_text(json!({}), &usual), 401, "no signing key");
    for header in ["x-api-key", "api-key"] {
        let headers = format!("{header}: {}\r\n", Key(1).sign_text(json!({}), &usual));
        assert!(http_request(pod.addr("proxy"), "GET", "/v1/models", &headers, "").starts_with("HTTP/1.1 200"));
    }
}

#[test]
fn claims_that_give_no_access_get_403() {
    let issuer = Issuer::start();
    let pod = start(&[issuer.entry(json!({
        "claims": {"user": "https://example.invalid/email", "team": "groups", "class": ["app", "tier"]},
        "require": {"groups": "ai-users", "email_verified": true, "realm_access": {"roles": "llm"}},
        "teams": ["research", "sales"],
    }))]);
    // Entra ID lists up to 200 groups.
    let mut groups: Vec<String> = (0..198).map(|number| format!("{number:036}")).collect();
    groups.extend(["sales", "ai-users"].map(str::to_owned));
    let valid = json!({
        "https://example.invalid/email": "a@example.invalid", "groups": groups, "app": {"tier": 1},
        "email_verified": true, "realm_access": {"roles": ["offline", "llm"]},
    });
    accepts(&pod, &issuer.jwt(valid.clone()));
    for (changes, said) in [
        (json!({"groups": ["sales"]}), "claim `groups` does not have the value"),
        (json!({"email_verified": false}), "claim `email_verified` does not have the value"),
        (json!({"realm_access": "llm"}), "claim `[realm_access, roles]` does not have the value"),
        (json!({"groups": ["ai-users"]}), "none of its issuer's `teams`"),
        (json!({"app": {}}), "label `class` needs the claim `[app, tier]`"),
        (json!({"app": {"tier": 1e30}}), "label `class`"),
        (json!({"app": {"tier": ["gold"]}}), "label `class`"),
        (json!({"https://example.invalid/email": ""}), "label `user`"),
        (json!({"https://example.invalid/email": "x".repeat(257)}), "label `user`"),
        (json!({"sub": null}), "claim `sub`"),
    ] {
        let jwt = Key(1).sign(&with(issuer.claims(valid.clone()), changes));
        assert!(responds(&pod, &jwt, 403, said).contains("\"permission_denied\""));
    }
}

#[test]
fn a_jwt_is_not_forwarded_upstream() {
    let pod = start_with(&json!({"issuers": [pyjwt_issuer()]}), json!({}));
    let response = pod.chat(&bearer(&pyjwt("RS256")));
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("x-seen-token: \r\n"), "{response}");
}

#[test]
fn invalid_issuers_and_litellms_jwt_setting_prevent_startup() {
    let (folder, changed) = (Folder::new(), |changes| with(pyjwt_issuer(), changes));
    for (issuers, said) in [
        (json!([changed(json!({"audiences": null}))]), "issuers[0].audiences: is missing"),
        (json!([pyjwt_issuer(), pyjwt_issuer()]), "issuers[1].issuer: appears twice"),
        (json!([changed(json!({"issuer": "http://example.invalid"}))]), "not on loopback"),
        (json!([changed(json!({"audience": "a"}))]), "did you mean audiences?"),
    ] {
        assert!(serve(&folder, &json!({"issuers": issuers}), json!({})).is_err());
        assert!(folder.read("pod.log").contains(said), "{}", folder.read("pod.log"));
    }
    let model = json!({"model_name": "m", "litellm_params": {"model": "openai/m", "api_key": "k"}});
    let litellm = json!({"model_list": [model], "general_settings": {"enable_jwt_auth": true}});
    assert!(Pod::try_start(&folder, &litellm.to_string(), &[]).is_err());
    assert!(folder.read("pod.log").contains("list their `issuers`"), "{}", folder.read("pod.log"));
}
