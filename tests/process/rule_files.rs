//! Loading of Envoy rule files, and `check-config` on them: real processes on loopback.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::harness::{self, Folder, http_request, until};

const PORTS: &str = "admin: { listen: '127.0.0.1:0' }\nrls:\n  listen: '127.0.0.1:0'\n  http: '127.0.0.1:0'\n";

fn quotum(folder: &Folder, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
    command.env_clear().current_dir(folder.path("")).stdin(Stdio::null()).args(arguments);
    command
}

fn run(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Replaces a file atomically, and creates its directory.
fn write(folder: &Folder, name: &str, contents: impl AsRef<[u8]>) {
    fs::create_dir_all(Path::new(&folder.path(name)).parent().unwrap()).unwrap();
    fs::write(folder.path("next"), contents).unwrap();
    fs::rename(folder.path("next"), folder.path(name)).unwrap();
}

fn limit(unit: &str, hits: u64) -> String {
    format!("rate_limit: {{ unit: {unit}, requests_per_unit: {hits} }}")
}

/// Returns a rule file with one limit, for the key `k`.
fn domain(name: &str, hits: u64) -> String {
    format!("domain: {name}\ndescriptors:\n  - {{ key: k, {} }}\n", limit("hour", hits))
}

/// A pod whose rules are in `config`. It is killed on drop.
struct Pod<'a> {
    child: Child,
    addresses: Value,
    folder: &'a Folder,
}

impl<'a> Pod<'a> {
    fn start(folder: &'a Folder, variables: &[(&str, &str)]) -> Self {
        folder.write("quotum.yaml", PORTS);
        let mut command = quotum(folder, &["serve", "--config", "quotum.yaml"]);
        command.env("RUNTIME_ROOT", ".").envs(variables.iter().copied());
        let child = command.stdout(Stdio::piped()).stderr(File::create(folder.path("log")).unwrap()).spawn().unwrap();
        let (mut pod, mut line) = (Self { child, addresses: Value::Null, folder }, String::new());
        BufReader::new(pod.child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        pod.addresses = serde_json::from_str(&line).unwrap_or_else(|_| panic!("{}", folder.read("log")));
        pod
    }

    /// Returns the limit of a descriptor, written as `key=value,key=value`.
    fn limit(&self, domain: &str, entries: &str) -> Option<u64> {
        let entries = entries.split(',').map(|entry| entry.split_once('=').unwrap());
        let entries: Vec<Value> = entries.map(|(key, value)| json!({ "key": key, "value": value })).collect();
        let body = json!({ "domain": domain, "descriptors": [{ "entries": entries }] }).to_string();
        let response = http_request(self.addresses["rls"]["http"].as_str().unwrap(), "POST", "/json", "", &body);
        let response: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap_or_default();
        response["statuses"][0]["currentLimit"]["requestsPerUnit"].as_u64()
    }

    /// Triggers a reload, then waits until the domain's new limit applies and the reload is logged.
    fn reload(&self, name: &str, hits: u64) {
        harness::signal(&self.child, "HUP");
        until("the new limit applies", || self.limit(name, "k=v") == Some(hits));
        until("the reload has ended", || {
            let log = self.folder.read("log");
            log.matches("file_changed").count() > self.folder.read("seen").matches("file_changed").count()
        });
        self.folder.write("seen", &self.folder.read("log"));
    }

    fn admin(&self, path: &str) -> String {
        let response = http_request(self.addresses["admin"].as_str().unwrap(), "GET", path, "", "");
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    fn refused(&self) -> String {
        let status: Value = serde_json::from_str(&self.admin("/status")).unwrap();
        status["config_refused"].as_str().unwrap_or_default().to_owned()
    }

    fn assert_skipped(&self, rules: usize) {
        assert!(self.admin("/metrics").contains(&format!("\nquotum_rules_skipped {rules}\n")), "{}", self.refused());
    }

    fn logged(&self, text: &str) -> usize {
        self.folder.read("log").lines().filter(|line| line.contains(text)).count()
    }
}

impl Drop for Pod<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn an_invalid_rule_keeps_its_last_version_and_affects_nothing_else() {
    let folder = Folder::new();
    let rules = |unit: &str, hits: u64| {
        let (own, child) = (limit(unit, hits), limit("hour", hits));
        let rule = format!("  - {{ key: user, value: SECRET, {own}, descriptors: [{{ key: path, {child} }}] }}\n");
        write(&folder, "config/a.yaml", "\n".repeat(hits as usize) + &domain("a", hits) + &rule);
    };
    let limits = |pod: &Pod<'_>| ["user=SECRET", "user=SECRET,path=p"].map(|entries| pod.limit("a", entries));
    rules("hour", 1);
    let pod = Pod::start(&folder, &[]);
    for hits in [2, 3] {
        rules("fortnight", hits);
        pod.reload("a", hits);
        assert_eq!(limits(&pod), [Some(1), Some(hits)]);
    }
    assert_eq!(pod.logged("rule_skipped"), 1);
    pod.assert_skipped(1);
    let admin = format!("http://{}", pod.addresses["admin"].as_str().unwrap());
    let shown = run(&mut quotum(&folder, &["status", "--admin", &admin])).1;
    assert!(shown.contains("config/a.yaml:7:") && shown.contains("known unit") && shown.contains("keeps"), "{shown}");
    assert!(![shown, pod.admin("/status"), pod.admin("/metrics"), folder.read("log")].concat().contains("SECRET"));

    // Deleting a rule discards its last valid version, so a later invalid rule does not bring it back.
    write(&folder, "config/a.yaml", domain("a", 4));
    pod.reload("a", 4);
    assert_eq!((limits(&pod), pod.refused()), ([None, None], String::new()));
    rules("decade", 5);
    pod.reload("a", 5);
    assert_eq!(limits(&pod), [None, Some(5)]);
    drop(pod);

    folder.write("seen", "");
    let pod = Pod::start(&folder, &[]);
    assert!(limits(&pod) == [None, Some(5)] && pod.refused().contains("is skipped"), "{}", pod.refused());
    rules("day", 6);
    pod.reload("a", 6);
    assert_eq!((limits(&pod), pod.refused()), ([Some(6), Some(6)], String::new()));
    pod.assert_skipped(0);
}

#[test]
fn every_kind_of_invalid_rule_is_isolated() {
    let hour = limit("hour", 9);
    let cases = [
        (format!("key: x, {}", limit("unknown", 9)), "not a known unit"),
        (format!("key: x, {}", limit("SECRET", 9)), "not a known unit"),
        ("key: x, rate_limit: { requests_per_unit: 9 }".into(), "rate_limit.unit: is missing"),
        ("key: x, rate_limit: { unit: hour, requests_per_unit: -1 }".into(), "between 0 and 4294967295"),
        ("key: x, rate_limit: { unit: hour, requests_per_unit: SECRET }".into(), "whole number"),
        ("key: x, rate_limit: { unit: hour, request_per_unit: 9 }".into(), "did you mean requests_per_unit?"),
        ("key: x, rate_limit: { unit: hour, unlimited: true }".into(), "beside unlimited"),
        ("key: x, rate_limit: { unit: hour, name: n, replaces: [{ name: n }] }".into(), "replaces itself"),
        (format!("kye: x, {hour}"), "did you mean key?"),
        ("key: x, rate_limit: SECRET".into(), "not a mapping"),
        (format!("key: x, {hour}, SECRET"), "unknown field"),
        (format!("key: x, {hour}, shadow_mode: SECRET"), "not a boolean"),
        (format!("key: x, {hour}, share_threshold: true"), "needs a wildcard"),
        (format!("key: x, {hour}, descriptors: SECRET"), "not a list"),
        (format!("key: x, {hour} }}\n  - {{ key: x, {}", limit("hour", 1)), "duplicate"),
    ];
    let folder = Folder::new();
    let rules = |hits, rule: &str| write(&folder, "config/a.yaml", format!("{}  - {{ {rule} }}\n", domain("a", hits)));
    rules(1, &format!("key: x, {}", limit("hour", 1)));
    let pod = Pod::start(&folder, &[]);
    for (hits, (rule, cause)) in (2..).zip(cases) {
        rules(hits, &rule);
        pod.reload("a", hits);
        assert!(pod.limit("a", "x=v") == Some(1) && pod.refused().contains(cause), "{rule}: {}", pod.refused());
        pod.assert_skipped(1);
        let (code, printed) = run(&mut quotum(&folder, &["check-config", "config/a.yaml"]));
        assert!(code == 64 && printed.contains(cause), "{printed}");
        assert!(![printed, pod.refused(), folder.read("log")].concat().contains("SECRET"), "{rule}");
    }
    // The field name `value` is misspelled here. A rule without a value matches every value, but this rule's children
    // must not.
    rules(99, &format!("key: y, vlaue: v, descriptors: [{{ key: z, {hour} }}] }}\n  - {{ value: v"));
    pod.reload("a", 99);
    assert!(pod.limit("a", "y=other,z=v").is_none() && pod.refused().contains("has no key"));
    assert_eq!(pod.limit("a", "y=v,z=v"), Some(9));
    pod.assert_skipped(2);
}

#[test]
fn a_broken_or_duplicate_file_does_not_block_other_files() {
    let folder = Folder::new();
    write(&folder, "config/b.yaml", domain("b", 1));
    write(&folder, "config/c.yaml", domain("c", 1));
    write(&folder, "config/never.yaml", "domain: [");
    let pod = Pod::start(&folder, &[]);
    write(&folder, "config/a.yaml", domain("b", 7));
    write(&folder, "config/b.yaml", "domain: b\ndescriptors: {");
    write(&folder, "config/c.yaml", domain("c", 2));
    pod.reload("c", 2);
    assert_eq!((pod.limit("b", "k=v"), pod.refused().lines().count()), (Some(1), 3), "{}", pod.refused());
    assert_eq!(pod.logged("never.yaml"), 1);
    for name in ["a", "b", "never"] {
        fs::remove_file(folder.path(&format!("config/{name}.yaml"))).unwrap();
    }
    write(&folder, "config/c.yaml", domain("c", 3));
    pod.reload("c", 3);
    until("only the last file is left", || pod.limit("b", "k=v").is_none() && pod.refused().is_empty());
}

#[test]
fn a_truncated_file_keeps_its_rules_until_it_is_deleted() {
    let folder = Folder::new();
    write(&folder, "config/a.yaml", domain("a", 1));
    let pod = Pod::start(&folder, &[]);
    write(&folder, "config/a.yaml", "");
    write(&folder, "config/b.yaml", domain("b", 1));
    pod.reload("b", 1);
    assert_eq!(pod.limit("a", "k=v"), Some(1));
    assert!(pod.refused().contains("is empty"), "{}", pod.refused());

    fs::remove_file(folder.path("config/a.yaml")).unwrap();
    write(&folder, "config/b.yaml", domain("b", 2));
    pod.reload("b", 2);
    assert_eq!((pod.limit("a", "k=v"), pod.refused()), (None, String::new()));
}

#[test]
fn files_of_any_name_and_depth_are_loaded_and_other_files_only_warn() {
    let folder = Folder::new();
    let names = ["config/z.yaml", "config/plain", "config/t/u/a.yml", "config/.hidden/a", "config.yaml", "out/linked"];
    names.iter().enumerate().for_each(|(i, name)| write(&folder, name, domain(&format!("d{i}"), 1)));
    write(&folder, "config/a.yaml~", domain("d0", 7));
    write(&folder, "config/a/a.yaml", domain("d0", 7));
    write(&folder, "config/README.md", "# Rules\n\nOne file for each team: see below.\n");
    write(&folder, "config/binary", [0x7f, 0, 0xff, 1]);
    write(&folder, "unrelated.yaml", domain("unrelated", 1));
    File::create(folder.path("config/huge")).unwrap().set_len(1 << 30).unwrap();
    assert!(Command::new("mkfifo").arg(folder.path("config/pipe.yaml")).status().unwrap().success());
    for (target, link) in [("../out", "out"), ("loop", "loop"), (".", "self"), ("..", "up"), ("z.yaml", "y.yaml")] {
        symlink(target, folder.path(&format!("config/{link}"))).unwrap();
    }
    let loaded = |pod: &Pod<'_>| [0, 1, 2, 3, 4, 5].map(|i| pod.limit(&format!("d{i}"), "k=v").unwrap_or(0));
    let pod = Pod::start(&folder, &[]);
    assert_eq!((loaded(&pod), pod.limit("unrelated", "k=v"), pod.refused()), ([1; 6], None, String::new()));
    for name in ["a.yaml~", "a/a.yaml", "README.md", "binary", "huge", "pipe.yaml", "loop"] {
        assert_eq!(pod.logged(&format!("config/{name}")), 1, "{name}: {}", folder.read("log"));
    }
    assert_eq!(run(&mut quotum(&folder, &["check-config", "config"])).0, 0);
    let merged = [("RUNTIME_IGNOREDOTFILES", "true"), ("RUNTIME_WATCH_ROOT", "false"), ("MERGE_DOMAIN_CONFIG", "true")];
    let pod = Pod::start(&folder, &merged);
    assert_eq!((loaded(&pod), pod.refused()), ([1, 1, 1, 0, 0, 1], String::new()));
}

#[test]
fn a_config_map_volume_is_loaded_once_and_swapped_atomically() {
    for ignores in ["true", "false"] {
        let folder = Folder::new();
        let publish = |hits: u64, names: [&str; 2]| {
            write(&folder, &format!("config/..2026_{hits}/{}", names[0]), domain("a", hits));
            write(&folder, &format!("config/..2026_{hits}/{}", names[1]), domain("b", hits));
            symlink(format!("..2026_{hits}"), folder.path("config/..data_tmp")).unwrap();
            fs::rename(folder.path("config/..data_tmp"), folder.path("config/..data")).unwrap();
        };
        publish(1, ["a.yaml", "team/b"]);
        for name in ["a.yaml", "team"] {
            symlink(format!("..data/{name}"), folder.path(&format!("config/{name}"))).unwrap();
        }
        let pod = Pod::start(&folder, &[("RUNTIME_IGNOREDOTFILES", ignores)]);
        assert_eq!([pod.limit("a", "k=v"), pod.limit("b", "k=v")], [Some(1); 2]);
        // Rename the ConfigMap's keys. Mid-update, the old directory and links still exist and the new links do not
        // yet.
        publish(2, ["renamed.yaml", "b.yaml"]);
        pod.reload("a", 2);
        assert_eq!((pod.limit("b", "k=v"), pod.refused()), (Some(2), String::new()));
        assert_eq!(pod.logged("config/"), 0, "{}", folder.read("log"));
    }
}

#[test]
fn missing_directory_is_reported_until_it_appears() {
    let folder = Folder::new();
    let variables =
        [("RUNTIME_ROOT", "absent/../root/"), ("RUNTIME_SUBDIRECTORY", "/sub"), ("RUNTIME_APPDIRECTORY", "/app")];
    let pod = Pod::start(&folder, &variables);
    assert!(pod.refused().starts_with("root/sub/app cannot be read") && pod.logged("root/sub/app") == 1);
    let (code, printed) = run(quotum(&folder, &["check-config", "quotum.yaml"]).envs(variables));
    assert!(code == 69 && printed.contains("root/sub/app cannot be read"), "{printed}");
    write(&folder, "root/sub/app/a.yaml", domain("a", 1));
    pod.reload("a", 1);
    assert_eq!(pod.refused(), "");
}

#[test]
fn files_accepted_by_envoy_ratelimit_are_accepted() {
    let plain = |name| domain(name, 2);
    let hour = limit("hour", 2);
    let files = [
        format!("---\n{}---\n", plain("d0")),
        format!("%YAML 1.1\n---\n# comment\n{}...\n", plain("d1")),
        format!("{}---\n{}", plain("d2"), plain("second")),
        format!("{}---\n@ not YAML", plain("d3")),
        plain("d4").replace("unit: hour", "unit: HOUR, shadow_mode: true, key: x") + "unit: day\n",
        plain("d5").replace("unit: hour", "unit: day, unit: hour").replace('\n', "\r\n"),
        format!("\u{feff}{}  - {{ key: free, rate_limit: {{ unlimited: yes, unit: unknown }} }}", plain("d6")),
    ];
    let folder = Folder::new();
    files.iter().enumerate().for_each(|(i, text)| write(&folder, &format!("config/{i}.yaml"), text));
    let wide: Vec<u8> = format!("\u{feff}{}", plain("d7")).encode_utf16().flat_map(u16::to_le_bytes).collect();
    write(&folder, "config/7.yaml", wide);
    write(&folder, "config/empty.yaml", "");
    write(&folder, "config/comments.yaml", "---\n# none\n---\n");
    let values = ["007", "1.10", "no", "True", "0x1F", "1e3", ".inf", "123456789012345678901234567890"];
    let rules: String = values.iter().map(|value| format!("  - {{ key: é, value: {value}, {hour} }}\n")).collect();
    let aliases = format!(
        "  - &rule\n    key: a\n    value: &v 010 # comment\n    {hour}\n  - {{ <<: *rule, key: b }}\n  \
         - {{ key: c, value: *v, {hour} }}\n  - {{ key: d, descriptors: [*rule] }}\n"
    );
    write(&folder, "config/values.yaml", format!("domain: 404\ndescriptors:\n{rules}{aliases}"));
    let pod = Pod::start(&folder, &[]);
    assert_eq!(pod.refused(), "");
    (0..8).for_each(|i| assert_eq!(pod.limit(&format!("d{i}"), "k=v"), Some(2), "{i}"));
    let entries = values.map(|value| format!("é={value}"));
    for entries in entries.iter().map(String::as_str).chain(["a=010", "b=010", "c=010", "d=v,a=010"]) {
        assert_eq!(pod.limit("404", entries), Some(2), "{entries}");
    }
    assert_eq!(pod.limit("second", "k=v"), None);
    assert_eq!([pod.logged("only the first YAML document"), pod.logged("no effect at this level")], [2, 3]);
}

#[test]
fn check_config_detects_the_kind_of_file() {
    let folder = Folder::new();
    write(&folder, "rules/a.yaml", domain("a", 1));
    write(&folder, "callers.yaml", format!("keys: [{{ sha256: {} }}]", "2b".repeat(32)));
    write(&folder, "quotum.yaml", "rls: { rules: rules }\nproxy: { callers_file: callers.yaml }");
    write(&folder, "bad-rules", "domain: a\ndescriptors: [");
    write(&folder, "bad-callers", "keys: [{ sha256: SECRET }]");
    for (name, code, text) in [
        ("rules/a.yaml", 0, "fine, rule file with 1 domain"),
        ("callers.yaml", 0, "fine, callers file with 1 key and 0 rules"),
        ("bad-rules", 64, "not valid YAML"),
        ("bad-callers", 64, ":1:18: keys[0].sha256"),
    ] {
        for arguments in [&["check-config", name][..], &["check-config", "--offline", name], &["check-config", "-"]] {
            let (exit, printed) = run(quotum(&folder, arguments).stdin(File::open(folder.path(name)).unwrap()));
            assert!(exit == code && printed.contains(text) && !printed.contains("SECRET"), "{arguments:?}: {printed}");
        }
    }
    let (code, printed) = run(&mut quotum(&folder, &["check-config", "quotum.yaml"]));
    let expected = ["callers file with 1 key", "domain a: 1 limit", "directory of rule files with 1 domain"];
    assert!(code == 0 && expected.iter().all(|text| printed.contains(text)), "{printed}");
    write(&folder, "rules/team/b", domain("b", 1).replace("hour", "fortnight"));
    for name in ["quotum.yaml", "rules"] {
        let (code, printed) = run(&mut quotum(&folder, &["check-config", name]));
        assert!(code == 64 && printed.starts_with("rules/team/b:3:"), "{printed}");
    }
    let released = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/contract/files/rules.yaml");
    assert_eq!(run(&mut quotum(&folder, &["check-config", released])).0, 0);
}
