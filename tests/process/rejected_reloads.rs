//! Authentication across reloads, and how rejected files are reported: real processes on loopback.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;

use crate::harness::{self, Folder, http_request, until};

/// The SHA-256 hashes of `alice` and `bob`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";

const LIMITS: &str = "limits: [{ unit: requests, amount: 1000000, window: 60s }]";
const CALLERS_FILE: &str = "callers_file: callers.yaml";
const EMPTY_FILES: [&str; 6] = ["", " \n\n", "\u{feff}", "# keys: []\n", "\u{feff}# none\r\n", "---\n"];

fn quotum(folder: &Folder, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
    command.env_clear().current_dir(folder.path("")).stdin(Stdio::null()).args(arguments);
    command
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

fn alice_only() -> String {
    format!("keys: [{{ sha256: {ALICE} }}]\n")
}

/// A process and the addresses that it printed. It is killed on drop.
struct Server {
    child: Child,
    addresses: Value,
}

impl Server {
    fn start(folder: &Folder, log: &str, arguments: &[&str]) -> Self {
        let stderr = File::create(folder.path(log)).unwrap();
        let child = quotum(folder, arguments).stdout(Stdio::piped()).stderr(stderr).spawn().unwrap();
        let mut server = Self { child, addresses: Value::Null };
        let mut line = String::new();
        BufReader::new(server.child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        server.addresses = serde_json::from_str(&line).unwrap_or_else(|_| panic!("{}", folder.read(log)));
        server
    }

    fn address(&self, name: &str) -> &str {
        self.addresses[name].as_str().unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A pod in front of a stub upstream.
struct Pod {
    server: Server,
    stub: Server,
    folder: Folder,
}

fn config(stub: &Server, proxy: &str, more: &str) -> String {
    format!(
        "proxy: {{ listen: '127.0.0.1:0', {proxy} }}\nadmin: {{ listen: '127.0.0.1:0' }}\n\
         deployments: [{{ model: m, upstream: 'http://{}/v1', {LIMITS} }}]\n{more}",
        stub.address("stub")
    )
}

impl Pod {
    /// Starts a pod with extra `proxy` fields, extra config sections and extra files. `STUB` in a file is replaced by
    /// the stub's address.
    fn start(proxy: &str, more: &str, files: &[(&str, &str)]) -> Self {
        let folder = Folder::new();
        let stub = Server::start(&folder, "stub.log", &["stub", "--listen", "127.0.0.1:0"]);
        for (name, text) in files {
            folder.write(name, &text.replace("STUB", stub.address("stub")));
        }
        folder.write("quotum.yaml", &config(&stub, proxy, more));
        Self { server: Server::start(&folder, "log", &["serve", "--config", "quotum.yaml"]), stub, folder }
    }

    /// Replaces a file atomically.
    fn replace(&self, name: &str, text: &str) {
        fs::rename(self.folder.write("next", text), self.folder.path(name)).unwrap();
    }

    fn reload(&self, name: &str, text: &str) {
        self.replace(name, text);
        harness::signal(&self.server.child, "HUP");
    }

    /// Returns the status code of a chat request.
    fn chat(&self, key: Option<&str>) -> u16 {
        let headers = key.map(|key| format!("authorization: Bearer {key}\r\n")).unwrap_or_default();
        let body = r#"{"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "hi"}]}"#;
        http_request(self.server.address("proxy"), "POST", "/v1/chat/completions", &headers, body)[9..12]
            .parse()
            .unwrap()
    }

    fn assert_closed(&self) {
        assert_eq!([None, Some(""), Some("stranger")].map(|key| self.chat(key)), [401; 3]);
        for path in ["/v1/models", "/v1/responses/resp_1"] {
            let response = http_request(self.server.address("proxy"), "GET", path, "", "");
            assert!(response.starts_with("HTTP/1.1 401"), "{path}: {response}");
        }
    }

    fn admin(&self, path: &str) -> String {
        http_request(self.server.address("admin"), "GET", path, "", "").split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    fn refused(&self) -> Option<String> {
        serde_json::from_str::<Value>(&self.admin("/status")).unwrap()["config_refused"].as_str().map(str::to_owned)
    }

    fn is_rejected(&self, file: &str) -> bool {
        self.admin("/metrics").contains(&format!("\nquotum_file_refused{{file={file:?}}} 1\n"))
    }

    /// Waits until `/status` reports a rejected file with this error text, then checks that the metrics and
    /// `quotum status` report it too.
    fn await_rejection(&self, file: &str, text: &str) {
        until(&format!("the status has {text:?}"), || self.refused().is_some_and(|refused| refused.contains(text)));
        let metrics = self.admin("/metrics");
        assert!(self.is_rejected(file) && metrics.contains("\nquotum_config_refused 1\n"), "{file}: {metrics}");
        let admin = format!("http://{}", self.server.address("admin"));
        let shown = printed(&quotum(&self.folder, &["status", "--admin", &admin]).output().unwrap());
        assert!(shown.contains(text), "{shown}");
    }

    fn await_no_rejection(&self) {
        until("no file is rejected", || self.refused().is_none());
        let metrics = self.admin("/metrics");
        assert!(metrics.contains("\nquotum_config_refused 0\n") && !metrics.contains("file_refused{"), "{metrics}");
    }

    fn await_log(&self, text: &str) {
        until(&format!("the log has {text:?}"), || self.folder.read("log").contains(text));
    }
}

#[test]
fn a_callers_file_without_keys_revokes_every_key() {
    let pod = Pod::start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    for text in ["keys: []\n".into(), "keys:\n# - none\n".into(), format!("callers: [{{ each: team, {LIMITS} }}]")] {
        pod.reload("callers.yaml", &alice_only());
        until("the key works", || pod.chat(Some("alice")) == 200);
        pod.reload("callers.yaml", &text);
        until("the key is revoked", || pod.chat(Some("alice")) == 401);
        pod.assert_closed();
        assert_eq!(pod.refused(), None);
    }
    pod.await_log("callers.yaml lists no keys");
}

#[test]
fn a_proxy_that_starts_without_keys_is_closed() {
    for open in ["false", "true"] {
        let pod = Pod::start(&format!("{CALLERS_FILE}, open: {open}"), "", &[("callers.yaml", "keys: []")]);
        pod.assert_closed();
        assert_eq!(pod.folder.read("log").contains("proxy.open has no effect"), open == "true");
        pod.reload("callers.yaml", &alice_only());
        until("the key works", || pod.chat(Some("alice")) == 200);
    }
}

#[test]
fn an_empty_callers_file_is_rejected_on_reload_and_at_startup() {
    let pod = Pod::start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    for text in EMPTY_FILES {
        pod.reload("callers.yaml", text);
        pod.await_rejection("callers.yaml", "callers.yaml is empty");
        pod.assert_closed();
        assert_eq!(pod.chat(Some("alice")), 200);
        let checked = quotum(&pod.folder, &["check-config", "quotum.yaml"]).output().unwrap();
        assert!(checked.status.code() == Some(64) && printed(&checked).contains("`keys: []`"), "{checked:?}");
        pod.reload("callers.yaml", &alice_only());
        pod.await_no_rejection();
    }
}

#[test]
fn revoking_the_last_key_of_a_rule_takes_effect_with_a_warning() {
    let bob = format!("callers: [{{ each: search, {LIMITS} }}]\nkeys:\n  - {{ sha256: {BOB} }}\n");
    let both = format!("{bob}  - {{ sha256: {ALICE}, labels: {{ search: web }} }}\n");
    let pod = Pod::start(CALLERS_FILE, "", &[("callers.yaml", &both)]);
    let warning = "callers.yaml: callers[0].each: no key has the label `search`";
    assert_eq!(pod.chat(Some("alice")), 200);
    assert!(!pod.folder.read("log").contains(warning));
    pod.reload("callers.yaml", &bob);
    pod.await_log(warning);
    assert_eq!((pod.chat(Some("alice")), pod.chat(Some("bob")), pod.refused()), (401, 200, None));
    let checked = quotum(&pod.folder, &["check-config", "quotum.yaml"]).output().unwrap();
    assert!(checked.status.success() && printed(&checked).contains(warning), "{checked:?}");
}

#[test]
fn a_configuration_that_loses_its_key_files_does_not_open_the_proxy() {
    for proxy in [CALLERS_FILE, "credentials_file: credentials"] {
        let pod = Pod::start(proxy, "", &[("callers.yaml", &alice_only()), ("credentials", "alice\n")]);
        pod.reload("quotum.yaml", &config(&pod.stub, "open: true", ""));
        pod.await_log("restart_needed");
        pod.assert_closed();
        assert_eq!(pod.chat(Some("alice")), 200);
    }
}

#[test]
fn each_file_is_reported_until_that_file_is_valid_again() {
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
    let pod = Pod::start(proxy, &more, &[&valid[..], &[("tls.crt", &certificate)]].concat());
    pod.await_no_rejection();
    for (name, _, invalid, cause) in files {
        pod.reload(name, invalid);
        pod.await_rejection(name, &format!("{name}{cause}"));
    }
    for shown in [pod.admin("/status"), pod.admin("/metrics"), pod.folder.read("log")] {
        assert!(!shown.contains("SECRET"), "{shown}");
    }
    for (i, (name, valid, ..)) in files.iter().enumerate() {
        pod.reload(name, valid);
        until("the file is accepted", || !pod.is_rejected(name));
        for (name, _, _, cause) in &files[i + 1..] {
            pod.await_rejection(name, &format!("{name}{cause}"));
        }
    }
    pod.await_no_rejection();

    // Files that vanish are reported without a signal.
    let names = [&files.map(|(name, ..)| name)[..4], &["tls.crt", "quotum.yaml"]].concat();
    let path = |name: &str, suffix: &str| pod.folder.path(&format!("{name}{suffix}"));
    names.iter().for_each(|name| fs::rename(path(name, ""), path(name, ".away")).unwrap());
    names[..5].iter().for_each(|name| pod.await_rejection(name, &format!("{name} cannot be read: No such file")));
    pod.await_rejection("quotum.yaml", "quotum.yaml: (the file): the file does not exist");
    names.iter().for_each(|name| fs::rename(path(name, ".away"), path(name, "")).unwrap());
    pod.await_no_rejection();
}

#[test]
fn a_valid_configuration_and_a_valid_callers_file_do_not_clear_each_other() {
    let pod = Pod::start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    pod.reload("quotum.yaml", &config(&pod.stub, CALLERS_FILE, "gossip: { on_silence: SECRET }"));
    pod.await_rejection("quotum.yaml", "gossip.on_silence: not one of the allowed values");
    pod.reload("callers.yaml", "keys: []");
    until("the key is revoked", || pod.chat(Some("alice")) == 401);
    pod.await_rejection("quotum.yaml", "gossip.on_silence");
    assert!(!pod.admin("/status").contains("SECRET"));
    // The new config has no callers file and is valid, but the pod keeps using the old callers file until it restarts.
    pod.replace("callers.yaml", "");
    pod.reload("quotum.yaml", &config(&pod.stub, "", ""));
    until("the configuration is accepted", || !pod.is_rejected("quotum.yaml"));
    pod.await_rejection("callers.yaml", "callers.yaml is empty");
}

#[test]
fn misplaced_api_key_in_the_callers_file_is_not_leaked() {
    let pod = Pod::start(CALLERS_FILE, "", &[("callers.yaml", &alice_only())]);
    let texts =
        ["sk_SECRET", "sk_SECRET: a", "keys: [sk_SECRET]", "keys: { sk_SECRET: a }", "keys: [{ sk_SECRET: a }]"];
    for text in texts {
        pod.reload("callers.yaml", text);
        pod.await_rejection("callers.yaml", "callers.yaml:1:");
        let status = pod.admin("/status");
        assert!(!status.contains("SECRET"), "{status}");
        pod.reload("callers.yaml", &alice_only());
        pod.await_no_rejection();
    }
    assert!(!pod.folder.read("log").contains("SECRET"), "{}", pod.folder.read("log"));
}

#[test]
fn included_files_and_token_files_are_reported() {
    let litellm = "include: [models.yaml]\nquotum: { tokens: { azure: { file: token } } }";
    let models = "model_list:\n  - model_name: a\n    \
                  litellm_params: { model: azure/a, api_base: 'http://STUB', api_version: v1, tenant_id: t }";
    let files = [("litellm.yaml", litellm), ("models.yaml", models), ("token", "")];
    let pod = Pod::start("", "litellm_config: litellm.yaml", &files);
    pod.await_rejection("token", "`token` did not provide a token");
    pod.replace("token", "t.1");
    pod.await_no_rejection();

    let models = pod.folder.read("models.yaml");
    pod.reload("models.yaml", "model_list: [");
    pod.await_rejection("quotum.yaml", "models.yaml:");
    fs::remove_file(pod.folder.path("token")).unwrap();
    fs::remove_file(pod.folder.path("models.yaml")).unwrap();
    pod.await_rejection("quotum.yaml", "models.yaml cannot be read");
    pod.reload("models.yaml", &models);
    until("the configuration is accepted", || !pod.is_rejected("quotum.yaml"));
    pod.await_rejection("token", "token: No such file");
    // A file's error is cleared once no deployment uses the file.
    pod.reload("quotum.yaml", &config(&pod.stub, "", ""));
    pod.await_no_rejection();
}
