//! Names, expiry and allowed models of API keys, and `quotum key new`: real processes on loopback.

use serde_json::{Value, json};

use crate::harness::{Folder, Pod, combined_output, http_request, output, quotum, status_code, until};

/// The SHA-256 hashes of `alice` and `bob`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";

const ONE_MODEL: &str = "deployments: [{ model: m, upstream: 'STUB', unlimited: true }]";

/// Runs `quotum`, and returns its exit code, standard output and standard error.
fn run(arguments: &[&str]) -> (i32, String, String) {
    output(&mut quotum(arguments))
}

fn start(callers: &str, config: &str, files: &[(&str, &str)]) -> Pod {
    let config = format!("proxy: {{ callers_file: callers.yaml, uncharged: true }}\n{config}");
    Pod::with_stub(&config, &[&[("callers.yaml", callers)], files].concat())
}

/// Returns the status and the body of the response.
fn request(pod: &Pod, key: &str, (method, path): (&str, &str), headers: &str, body: &str) -> (u16, String) {
    let headers = format!("authorization: Bearer {key}\r\n{headers}");
    let response = http_request(pod.addr("proxy"), method, path, &headers, body);
    (status_code(&response), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

fn post(pod: &Pod, key: &str, path: &str, mut body: Value) -> (u16, String) {
    (body["messages"], body["max_tokens"]) = (json!([{"role": "user", "content": "hello"}]), json!(5));
    request(pod, key, ("POST", path), "", &body.to_string())
}

fn chat(pod: &Pod, key: &str, model: &str) -> u16 {
    post(pod, key, "/v1/chat/completions", json!({"model": model})).0
}

fn listed(pod: &Pod, key: &str) -> Vec<String> {
    let list: Value = serde_json::from_str(&request(pod, key, ("GET", "/v1/models"), "", "").1).unwrap();
    list["data"].as_array().unwrap().iter().map(|model| model["id"].as_str().unwrap().to_owned()).collect()
}

fn upstream_requests(pod: &Pod) -> usize {
    pod.stub().get_json("stub", "/_ledger").as_array().unwrap().len()
}

#[test]
fn new_key_works_and_is_shown_by_its_name() {
    let flags = ["key", "new", "--team", "search", "--name", "search prod", "--expires", "90d", "--models", "m, n"];
    let (code, entry, message) = run(&flags);
    let key = message.split_whitespace().find(|word| word.starts_with("sk-")).unwrap();
    assert!(code == 0 && !entry.contains(key) && !run(&flags).2.contains(key), "{entry}");
    let rule = "callers: [{ each: key, limits: [{ unit: requests, amount: 50, window: 60s }] }]";
    let pod = start(&format!("{rule}\nkeys:\n{entry}"), ONE_MODEL, &[]);
    assert_eq!([chat(&pod, key, "m"), chat(&pod, key, "other"), chat(&pod, "sk-other", "m")], [200, 403, 401]);
    assert!(pod.chat(&format!("x-goog-api-key: {key}\r\n")).starts_with("HTTP/1.1 200"));

    let admin = pod.addr("admin");
    until("the status shows the name", || run(&["status", "--admin", admin]).1.contains(" (search prod)"));
    let (code, table, _) = run(&["budget", "--admin", admin, "key=search prod"]);
    assert!(code == 0 && table.contains(" (search prod)"), "{table}");
    let (code, _, message) = run(&["budget", "--admin", admin, &format!("key={key}")]);
    assert!(code == 1 && message.contains("No key has this name") && !message.contains(key), "{message}");
}

#[test]
fn keys_added_in_parallel_all_work() {
    let folder = Folder::new();
    let path = folder.write("callers.yaml", "");
    std::fs::remove_file(&path).unwrap();
    let add = || run(&["key", "new", "--team", "search", "--add-to", &path]);
    let results = std::thread::scope(|scope| [(); 8].map(|()| scope.spawn(add)).map(|it| it.join().unwrap()));
    let file = std::fs::read_to_string(&path).unwrap();
    let pod = start(&file, ONE_MODEL, &[]);
    for (code, key, message) in results {
        assert_eq!((code, message.as_str(), chat(&pod, key.trim_end(), "m")), (0, "", 200));
        assert!(!file.contains(key.trim_end()));
    }
    assert!(run(&["check-config", "--config", &path]).1.contains("callers file with 8 keys"));
}

#[test]
fn no_key_is_printed_unless_it_was_added() {
    let folder = Folder::new();
    let path = folder.write("quotum.yaml", ONE_MODEL);
    for (path, expected) in [(path.clone(), 64), (format!("{path}/callers.yaml"), 1)] {
        let (code, key, message) = run(&["key", "new", "--add-to", &path]);
        assert!(code == expected && key.is_empty() && message.contains("no key was added"), "{message}");
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), ONE_MODEL);
}

#[test]
fn entry_keeps_any_text() {
    let folder = Folder::new();
    for text in ["007", "null", "<<", "a: b #c", "\"'\\\n\t\u{1b}\u{85}\u{2028}\u{ffff}é🔑", "*a &b {[", " x "] {
        let flags = ["--name", text, "--team", text, "--label", &format!("{text}={text}"), "--json"];
        let printed: Value = serde_json::from_str(&run(&[&["key", "new"], &flags[..]].concat()).1).unwrap();
        let file = format!("keys:\n{}\n", printed["yaml"].as_str().unwrap());
        let entry = json!({"sha256": printed["entry"]["sha256"], "name": text, "team": text, "labels": {text: text}});
        assert_eq!(printed["entry"], entry);
        assert_eq!(serde_saphyr::from_str::<Value>(&file).unwrap(), json!({"keys": [entry]}));
        assert_eq!(run(&["check-config", &folder.write("callers.yaml", &file)]).0, 0, "{file}");
    }
}

#[test]
fn invalid_flags_create_no_key() {
    for (flags, said) in [
        (&["--expires", "2001-01-01"][..], "has passed"),
        (&["--expires", "soon"], "write a duration or a time"),
        (&["--expires", "99999999d"], "too far"),
        (&["--models", "a,,b"], "empty name"),
        (&["--models", "*-mini"], "not at the end"),
        (&["--label", "model=x"], "built-in label"),
        (&["--label", "tier"], "a label and its value"),
        (&["--team", "a", "--label", "team=b"], "given twice"),
        (&["--team", ""], "not blank"),
    ] {
        let (code, entry, message) = run(&[&["key", "new"], flags].concat());
        assert!(code == 64 && entry.is_empty() && message.contains(said) && !message.contains("sk-"), "{message}");
    }
}

#[test]
fn key_expires_without_a_reload() {
    let printed: Value = serde_json::from_str(&run(&["key", "new", "--expires", "2s", "--json"]).1).unwrap();
    let (key, entry) = (printed["key"].as_str().unwrap(), &printed["entry"]);
    let others = format!("{{ sha256: {ALICE}, expires: 2001-02-03 }}, {{ sha256: {BOB}, expires: 2999-01-01 }}");
    let pod = start(&format!("keys: [{entry}, {others}]"), ONE_MODEL, &[]);
    assert_eq!(chat(&pod, "bob", "m"), 200);
    for route in [("POST", "/v1/messages"), ("GET", "/v1/models"), ("GET", "/v1/files/f"), ("GET", "/nowhere")] {
        let (status, body) = request(&pod, "alice", route, "", "");
        assert!(status == 401 && body.contains("expired at 2001-02-03T00:00:00Z"), "{route:?}: {body}");
    }
    let said = format!("expired at {}", entry["expires"].as_str().unwrap());
    until("the key expires", || request(&pod, key, ("GET", "/v1/models"), "", "").1.contains(&said));
}

#[test]
fn check_config_reports_expiry_and_models() {
    let folder = Folder::new();
    let config = format!("proxy: {{ callers_file: '{}' }}\n{ONE_MODEL}", folder.path("callers.yaml"));
    let config = folder.write("quotum.yaml", &config.replace("STUB", "http://127.0.0.1:1/v1"));
    let check = |fields: &str| {
        folder.write("callers.yaml", &format!("keys:\n  - {{ sha256: {ALICE}, {fields} }}"));
        combined_output(&mut quotum(&["check-config", &config]))
    };
    let soon = format!("expires: {}", jiff::Timestamp::now() + jiff::SignedDuration::from_hours(13 * 24));
    for (fields, code, said) in [
        ("name: 007, expires: '2001-02-03 04:05:06+01:00'", 0, "have expired: 2bd806c9 (007) at 2001-02-03T03:05:06Z"),
        (&soon, 0, "expire within 14 days: 2bd806c9 at"),
        ("models: [m, m*, 4.10]", 0, "in `models`: `4.10` of key 2bd806c9."),
        ("models: ", 0, "can use no model"),
        ("expires: 2027-02-30", 64, "keys[0].expires: is not a date"),
        ("expires: 2027-02-03T04:05:06", 64, "a time with an offset"),
        ("expires: 90d", 64, "keys[0].expires: is not a date"),
        ("models: { a: b }", 64, "keys[0].models: is not a list"),
        ("name: ''", 64, "keys[0].name: must be"),
    ] {
        let result = check(fields);
        assert!(result.0 == code && result.1.contains(said), "{fields}: {result:?}");
    }
    let (code, text) = check("expires: 2999-01-01, models: m");
    assert!(code == 0 && !text.contains("2bd806c9"), "{text}");
}

#[test]
fn no_route_leads_to_a_model_that_is_not_listed() {
    let deployments = "deployments:
  - { model: small, aliases: [cheap], upstream: STUB, unlimited: true }
  - { model: large, aliases: [best], upstream: STUB, api_key: other, unlimited: true }";
    let keys = |models| format!("keys: [{{ sha256: {ALICE}, models: {models} }}, {{ sha256: {BOB}, models: best }}]");
    let pod = start(&keys("[sm*]"), deployments, &[]);
    let completions = "/v1/chat/completions";
    for (path, body) in [
        (completions, json!({"model": "large"})),
        (completions, json!({"model": "best"})),
        (completions, json!({"model": "unknown"})),
        (completions, json!({"model": "small", "Model": "large"})),
        (completions, json!({"model": "small", "models": ["large"]})),
        (completions, json!({"model": "small", "fallbacks": ["large"]})),
        ("/openai/deployments/large/chat/completions", json!({"model": "small"})),
        ("/v1/responses/input_tokens", json!({"model": "large"})),
        ("/v1/deployments/large/files", json!({})),
        ("/v1/conversations", json!({"model": "large"})),
        ("/v1/deployments/small/batches", json!({})),
        ("/v1/realtime/sessions", json!({"model": "small"})),
    ] {
        let (status, text) = post(&pod, "alice", path, body.clone());
        assert!(status == 403 && text.contains("model_not_allowed"), "{path} {body}: {text}");
    }
    let (status, text) = post(&pod, "alice", "/v1/messages/count_tokens", json!({"model": "large"}));
    assert!(status == 403 && text.contains("permission_error") && text.contains("It may use: cheap, small."), "{text}");
    let form = |models: &[&str]| {
        let part = |model| format!("--b\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\n{model}\r\n");
        let body = models.iter().map(part).collect::<String>() + "--b--\r\n";
        let headers = "content-type: multipart/form-data; boundary=b\r\n";
        request(&pod, "alice", ("POST", "/v1/audio/transcriptions"), headers, &body).0
    };
    assert_eq!([form(&["large"]), form(&["small", "large"])], [403, 403]);
    assert_eq!(upstream_requests(&pod), 0);

    assert_ne!(form(&["small"]), 403);
    assert_eq!([chat(&pod, "alice", "small"), chat(&pod, "alice", "cheap")], [200, 200]);
    assert_eq!([chat(&pod, "bob", "best"), chat(&pod, "bob", "large")], [200, 403]);
    assert_eq!([listed(&pod, "alice"), listed(&pod, "bob")], [&["cheap", "small"][..], &["best"]]);
    let retrieve = |model: &str| request(&pod, "alice", ("GET", &format!("/v1/models/{model}")), "", "").0;
    assert_eq!([retrieve("small"), retrieve("large"), retrieve("smile")], [200, 403, 404]);
    // Only one of the two accounts serves a model of this key.
    assert!(!post(&pod, "alice", "/v1/files", json!({})).1.contains("several_accounts"));

    pod.reload("callers.yaml", &keys("[large, lrage]"));
    until("the new list applies", || chat(&pod, "alice", "large") == 200);
    assert_eq!(chat(&pod, "alice", "small"), 403);
    until("the typo is logged", || pod.log().contains("`lrage` of key 2bd806c9"));
}

#[test]
fn fallbacks_and_wildcards_respect_the_list() {
    let litellm = "model_list:
  - { model_name: full, litellm_params: { model: openai/full, api_base: STUB, api_key: k, tpm: 1 } }
  - { model_name: paused, litellm_params: { model: openai/paused, api_base: STUB, api_key: k, rpm: 0 } }
  - { model_name: large, litellm_params: { model: openai/large, api_base: STUB, api_key: k } }
  - { model_name: 'openai/*', litellm_params: { model: 'openai/*', api_base: STUB, api_key: k } }
router_settings: { num_retries: 0, fallbacks: [{ full: [large] }, { paused: [large] }] }";
    let keys = format!(
        "keys: [{{ sha256: {ALICE}, models: [full, paused, openai/o3] }}, {{ sha256: {BOB}, models: [full, paused, large] }}]"
    );
    let pod = start(&keys, "litellm_config: litellm.yaml", &[("litellm.yaml", litellm)]);
    let with_fallback =
        |model: &str| post(&pod, "alice", "/v1/chat/completions", json!({"model": "full", "fallbacks": [model]})).0;
    assert_eq!(["full", "paused", "openai/o1"].map(|model| chat(&pod, "alice", model)), [429, 403, 403]);
    assert_eq!([with_fallback("large"), with_fallback("openai/o1")], [429, 429]);
    assert_eq!(upstream_requests(&pod), 0);
    assert_eq!([with_fallback("openai/o3"), chat(&pod, "bob", "full"), chat(&pod, "bob", "paused")], [200; 3]);
    assert_eq!(listed(&pod, "alice"), ["full", "openai/o3"]);
}
