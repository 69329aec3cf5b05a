//! Authentication across reloads, and how rejected files are reported: real processes on loopback.

use std::fs;

use crate::harness::{Pod, combined_output, status_code, until};

/// The SHA-256 hashes of `alice` and `bob`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";

const LIMITS: &str = "limits: [{ unit: requests, amount: 1000000, window: 60s }]";
const CALLERS_FILE: &str = "callers_file: callers.yaml";
const EMPTY_FILES: [&str; 6] = ["", " \n\n", "\u{feff}", "# keys: []\n", "\u{feff}# none\r\n", "---\n"];

fn alice_only() -> String {
    format!("keys: [{{ sha256: {ALICE} }}]\n")
}

/// Returns a config with these `proxy` fields and further sections.
fn config(proxy: &str, more: &str) -> String {
    format!("proxy: {{ {proxy} }}\ndeployments: [{{ model: m, upstream: STUB, {LIMITS} }}]\n{more}")
}

fn start(proxy: &str, more: &str, files: &[(&str, &str)]) -> Pod {
    Pod::with_stub(&config(proxy, more), files)
}

/// Returns the status code of a chat request.
fn chat(pod: &Pod, key: Option<&str>) -> u16 {
    status_code(&pod.chat(&key.map(|key| format!("authorization: Bearer {key}\r\n")).unwrap_or_default()))
}

fn assert_closed(pod: &Pod) {
    assert_eq!([None, Some(""), Some("stranger")].map(|key| chat(pod, key)), [401; 3]);
    for path in ["/v1/models", "/v1/responses/resp_1"] {
        let response = pod.get("proxy", path);
        assert!(response.starts_with("HTTP/1.1 401"), "{path}: {response}");
    }
}

fn refused(pod: &Pod) -> Option<String> {
    pod.status()["config_refused"].as_str().map(str::to_owned)
}

fn is_rejected(pod: &Pod, file: &str) -> bool {
    pod.metrics().contains(&format!("\nquotum_file_refused{{file={file:?}}} 1\n"))
}

/// Waits until `/status` reports a rejected file with this error text, then checks that the metrics and
/// `quotum status` report it too.
fn await_rejection(pod: &Pod, file: &str, text: &str) {
    until(&format!("the status has {text:?}"), || refused(pod).is_some_and(|refused| refused.contains(text)));
    let metrics = pod.metrics();
    assert!(is_rejected(pod, file) && metrics.contains("\nquotum_config_refused 1\n"), "{file}: {metrics}");
    let shown = pod.printed_status();
    assert!(shown.contains(text), "{shown}");
}

fn await_no_rejection(pod: &Pod) {
    until("no file is rejected", || refused(pod).is_none());
    let metrics = pod.metrics();
    assert!(metrics.contains("\nquotum_config_refused 0\n") && !metrics.contains("file_refused{"), "{metrics}");
}

#[test]
fn a_callers_file_without_keys_revokes_every_key() {
    let pod = start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    for text in ["keys: []\n".into(), "keys:\n# - none\n".into(), format!("callers: [{{ each: team, {LIMITS} }}]")] {
        pod.reload("callers.yaml", &alice_only());
        until("the key works", || chat(&pod, Some("alice")) == 200);
        pod.reload("callers.yaml", &text);
        until("the key is revoked", || chat(&pod, Some("alice")) == 401);
        assert_closed(&pod);
        assert_eq!(refused(&pod), None);
    }
    pod.await_log("callers.yaml lists no keys");
}

#[test]
fn a_key_that_a_rejected_file_lacks_stops_working() {
    let both = format!("keys:\n  - sha256: {ALICE}\n  - sha256: {BOB}\n");
    let pod = start(CALLERS_FILE, "", &[("callers.yaml", &both)]);
    let statuses = || ["alice", "bob"].map(|key| chat(&pod, Some(key)));

    for mistake in [
        "callers: [{ each: key, limits: [{ unit: tokens, amount: 9, widow: 60s }] }]",
        "callers: [{ each: key, limits: [{ unit: usd, amount: 9, kind: month }] }]",
        "callers: [{ each: key",
    ] {
        pod.reload("callers.yaml", &format!("{mistake}\n{}", alice_only()));
        await_rejection(&pod, "callers.yaml", "callers.yaml");
        assert_eq!(statuses(), [200, 401], "{mistake}");

        pod.reload("callers.yaml", &both);
        await_no_rejection(&pod);
        assert_eq!(statuses(), [200, 200]);
    }

    pod.reload("callers.yaml", &both[..both.len() - 9]);
    await_rejection(&pod, "callers.yaml", "not a SHA-256 hash");
    assert_eq!(statuses(), [200, 200]);
}

#[test]
fn a_proxy_that_starts_without_keys_is_closed() {
    for open in ["false", "true"] {
        let pod = start(&format!("{CALLERS_FILE}, open: {open}"), "", &[("callers.yaml", "keys: []")]);
        assert_closed(&pod);
        assert_eq!(pod.log().contains("proxy.open has no effect"), open == "true");
        pod.reload("callers.yaml", &alice_only());
        until("the key works", || chat(&pod, Some("alice")) == 200);
    }
}

#[test]
fn an_empty_callers_file_is_rejected_on_reload_and_at_startup() {
    let pod = start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    for text in EMPTY_FILES {
        pod.reload("callers.yaml", text);
        await_rejection(&pod, "callers.yaml", "callers.yaml is empty");
        assert_closed(&pod);
        assert_eq!(chat(&pod, Some("alice")), 200);
        let (code, checked) = combined_output(&mut pod.folder.quotum(&["check-config", "quotum.yaml"]));
        assert!(code == 64 && checked.contains("`keys: []`"), "{checked}");
        pod.reload("callers.yaml", &alice_only());
        await_no_rejection(&pod);
    }
}

#[test]
fn revoking_the_last_key_of_a_rule_takes_effect_with_a_warning() {
    let bob = format!("callers: [{{ each: search, {LIMITS} }}]\nkeys:\n  - {{ sha256: {BOB} }}\n");
    let both = format!("{bob}  - {{ sha256: {ALICE}, labels: {{ search: web }} }}\n");
    let pod = start(CALLERS_FILE, "", &[("callers.yaml", &both)]);
    let warning = "callers.yaml: callers[0].each: no key has the label `search`";
    assert_eq!(chat(&pod, Some("alice")), 200);
    assert!(!pod.log().contains(warning));
    pod.reload("callers.yaml", &bob);
    pod.await_log(warning);
    assert_eq!((chat(&pod, Some("alice")), chat(&pod, Some("bob")), refused(&pod)), (401, 200, None));
    let (code, checked) = combined_output(&mut pod.folder.quotum(&["check-config", "quotum.yaml"]));
    assert!(code == 0 && checked.contains(warning), "{checked}");
}

#[test]
fn a_configuration_that_loses_its_key_files_does_not_open_the_proxy() {
    for proxy in [CALLERS_FILE, "credentials_file: credentials"] {
        let pod = start(proxy, "", &[("callers.yaml", &alice_only()), ("credentials", "alice\n")]);
        pod.reload("quotum.yaml", &config("open: true", ""));
        pod.await_log("restart_needed");
        assert_closed(&pod);
        assert_eq!(chat(&pod, Some("alice")), 200);
    }
}

#[test]
fn each_file_is_reported_until_that_file_is_valid_again() {
    break_and_remove_each_file(|pod| pod.signal("HUP"));
}

#[test]
#[ignore = "study: waits for two polls of 5 s"]
fn files_that_vanish_are_reported_without_a_signal() {
    break_and_remove_each_file(|_| {});
}

fn break_and_remove_each_file(notify: fn(&Pod)) {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    let (callers, gossip_key) = (alice_only(), "5a".repeat(32));
    // Each entry has a file name, valid contents, invalid contents and the expected error.
    let files = [
        ("callers.yaml", &*callers, "keys: [{ sha256: SECRET }]", ":1:18: keys[0].sha256: not a SHA-256 hash"),
        ("creden\"tials", "alice", "# SECRET", " holds no credential"),
        ("gossip.key", &gossip_key, "SECRET", " cannot be used: line 1 of the key file is not 64 hex digits"),
        ("rules.yaml", "domain: d", "domain: d\ndescriptors: SECRET", ":2:14: descriptors: not a list"),
        ("tls.key", &key, "SECRET", " holds no private key"),
    ];
    let proxy = "callers_file: callers.yaml, credentials_file: 'creden\"tials', \
                 tls: { certificate: tls.crt, key: tls.key }";
    let gossip = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let more = format!(
        "gossip: {{ listen: '{gossip}', seeds: ['{gossip}'], key_file: gossip.key }}\n\
         rls: {{ listen: '127.0.0.1:0', http: '127.0.0.1:0', rules: rules.yaml }}"
    );
    let valid = files.map(|(name, valid, ..)| (name, valid));
    let pod = start(proxy, &more, &[&valid[..], &[("tls.crt", &certificate)]].concat());
    await_no_rejection(&pod);
    for (name, _, invalid, cause) in files {
        pod.reload(name, invalid);
        await_rejection(&pod, name, &format!("{name}{cause}"));
    }
    for shown in [pod.get("admin", "/status"), pod.metrics(), pod.log()] {
        assert!(!shown.contains("SECRET"), "{shown}");
    }
    for (i, (name, valid, ..)) in files.iter().enumerate() {
        pod.reload(name, valid);
        until("the file is accepted", || !is_rejected(&pod, name));
        for (name, _, _, cause) in &files[i + 1..] {
            await_rejection(&pod, name, &format!("{name}{cause}"));
        }
    }
    await_no_rejection(&pod);

    let names = [&files.map(|(name, ..)| name)[..4], &["tls.crt", "quotum.yaml"]].concat();
    let path = |name: &str, suffix: &str| pod.folder.path(&format!("{name}{suffix}"));
    names.iter().for_each(|name| fs::rename(path(name, ""), path(name, ".away")).unwrap());
    notify(&pod);
    names[..5].iter().for_each(|name| await_rejection(&pod, name, &format!("{name} cannot be read: No such file")));
    await_rejection(&pod, "quotum.yaml", "quotum.yaml: (the file): the file does not exist");
    names.iter().for_each(|name| fs::rename(path(name, ".away"), path(name, "")).unwrap());
    notify(&pod);
    await_no_rejection(&pod);
}

#[test]
fn a_valid_configuration_and_a_valid_callers_file_do_not_clear_each_other() {
    let pod = start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    pod.reload("quotum.yaml", &config(CALLERS_FILE, "gossip: { on_silence: SECRET }"));
    await_rejection(&pod, "quotum.yaml", "gossip.on_silence: not one of the allowed values");
    pod.reload("callers.yaml", "keys: []");
    until("the key is revoked", || chat(&pod, Some("alice")) == 401);
    await_rejection(&pod, "quotum.yaml", "gossip.on_silence");
    assert!(!pod.get("admin", "/status").contains("SECRET"));
    // The new config has no callers file and is valid, but the pod keeps using the old callers file until it restarts.
    pod.folder.replace("callers.yaml", "");
    pod.reload("quotum.yaml", &config("", ""));
    until("the configuration is accepted", || !is_rejected(&pod, "quotum.yaml"));
    await_rejection(&pod, "callers.yaml", "callers.yaml is empty");
}

#[test]
fn misplaced_api_key_in_the_callers_file_is_not_leaked() {
    let pod = start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    let texts =
        ["sk_SECRET", "sk_SECRET: a", "keys: [sk_SECRET]", "keys: { sk_SECRET: a }", "keys: [{ sk_SECRET: a }]"];
    for text in texts {
        pod.reload("callers.yaml", text);
        await_rejection(&pod, "callers.yaml", "callers.yaml:1:");
        let status = pod.get("admin", "/status");
        assert!(!status.contains("SECRET"), "{status}");
        pod.reload("callers.yaml", &alice_only());
        await_no_rejection(&pod);
    }
    assert!(!pod.log().contains("SECRET"), "{}", pod.log());
}

#[test]
fn included_files_and_token_files_are_reported() {
    break_included_file_and_token_file(false);
}

#[test]
#[ignore = "study: a valid token file is read again after 10 s"]
fn included_files_and_token_files_that_vanish_are_reported() {
    break_included_file_and_token_file(true);
}

fn break_included_file_and_token_file(waits_for_polls: bool) {
    let litellm = "include: [models.yaml]\nquotum: { tokens: { azure: { file: token } } }";
    let models = "model_list:\n  - model_name: a\n    \
                  litellm_params: { model: azure/a, api_base: STUB, api_version: v1, tenant_id: t }";
    let files = [("litellm.yaml", litellm), ("models.yaml", models), ("token", "")];
    let pod = start("", "litellm_config: litellm.yaml", &files);
    await_rejection(&pod, "token", "`token` did not provide a token");
    if waits_for_polls {
        pod.folder.replace("token", "t.1");
        await_no_rejection(&pod);
    }

    let models = pod.folder.read("models.yaml");
    pod.reload("models.yaml", "model_list: [");
    await_rejection(&pod, "quotum.yaml", "models.yaml:");
    fs::remove_file(pod.folder.path("token")).unwrap();
    fs::remove_file(pod.folder.path("models.yaml")).unwrap();
    if !waits_for_polls {
        pod.signal("HUP");
    }
    await_rejection(&pod, "quotum.yaml", "models.yaml cannot be read");
    pod.reload("models.yaml", &models);
    until("the configuration is accepted", || !is_rejected(&pod, "quotum.yaml"));
    await_rejection(&pod, "token", "token: No such file");
    // A file's error is cleared once no deployment uses the file.
    pod.reload("quotum.yaml", &config("", ""));
    await_no_rejection(&pod);
}
