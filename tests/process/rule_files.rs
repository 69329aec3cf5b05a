//! Loading of Envoy rule files, and `check-config` on them: real processes on loopback.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Folder, Pod, Variables, combined_output, http_request, until};

fn limit(unit: &str, hits: u64) -> String {
    format!("rate_limit: {{ unit: {unit}, requests_per_unit: {hits} }}")
}

/// Returns a rule file with one limit, for the key `k`.
fn domain(name: &str, hits: u64) -> String {
    format!("domain: {name}\ndescriptors:\n  - {{ key: k, {} }}\n", limit("hour", hits))
}

/// Starts a pod whose rules are in `config`.
fn start(folder: &Folder, variables: Variables<'_>) -> Pod {
    let config = "rls: { listen: '127.0.0.1:0', http: '127.0.0.1:0' }";
    Pod::start(folder, config, &[&[("RUNTIME_ROOT", ".")], variables].concat())
}

/// Returns the limit of a descriptor, written as `key=value,key=value`.
fn limit_of(pod: &Pod, domain: &str, entries: &str) -> Option<u64> {
    let entries = entries.split(',').map(|entry| entry.split_once('=').unwrap());
    let entries: Vec<Value> = entries.map(|(key, value)| json!({ "key": key, "value": value })).collect();
    let body = json!({ "domain": domain, "descriptors": [{ "entries": entries }] }).to_string();
    let response = http_request(pod.addr("rls/http"), "POST", "/json", "", &body);
    let response: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap_or_default();
    response["statuses"][0]["currentLimit"]["requestsPerUnit"].as_u64()
}

/// Triggers a reload, then waits until the domain's new limit applies and the reload is logged.
fn reload(pod: &Pod, name: &str, hits: u64) {
    pod.signal("HUP");
    until("the new limit applies", || limit_of(pod, name, "k=v") == Some(hits));
    let seen = pod.folder.read("seen").matches("file_changed").count();
    until("the reload has ended", || pod.logged("file_changed") > seen);
    pod.folder.write("seen", &pod.log());
}

fn refused(pod: &Pod) -> String {
    pod.status()["config_refused"].as_str().unwrap_or_default().to_owned()
}

fn assert_skipped(pod: &Pod, rules: usize) {
    assert!(pod.metrics().contains(&format!("\nquotum_rules_skipped {rules}\n")), "{}", refused(pod));
}

#[test]
fn an_invalid_rule_keeps_its_last_version_and_affects_nothing_else() {
    let folder = Folder::new();
    let rules = |unit: &str, hits: u64| {
        let (own, child) = (limit(unit, hits), limit("hour", hits));
        let rule = format!("  - {{ key: user, value: SECRET, {own}, descriptors: [{{ key: path, {child} }}] }}\n");
        folder.replace("config/a.yaml", "\n".repeat(hits as usize) + &domain("a", hits) + &rule);
    };
    let limits = |pod: &Pod| ["user=SECRET", "user=SECRET,path=p"].map(|entries| limit_of(pod, "a", entries));
    rules("hour", 1);
    let pod = start(&folder, &[]);
    for hits in [2, 3] {
        rules("fortnight", hits);
        reload(&pod, "a", hits);
        assert_eq!(limits(&pod), [Some(1), Some(hits)]);
    }
    assert_eq!(pod.logged("rule_skipped"), 1);
    assert_skipped(&pod, 1);
    let shown = pod.printed_status();
    assert!(shown.contains("config/a.yaml:7:") && shown.contains("known unit") && shown.contains("keeps"), "{shown}");
    assert!(![shown, pod.get("admin", "/status"), pod.metrics(), pod.log()].concat().contains("SECRET"));

    // Deleting a rule discards its last valid version, so a later invalid rule does not bring it back.
    folder.replace("config/a.yaml", domain("a", 4));
    reload(&pod, "a", 4);
    assert_eq!((limits(&pod), refused(&pod)), ([None, None], String::new()));
    rules("decade", 5);
    reload(&pod, "a", 5);
    assert_eq!(limits(&pod), [None, Some(5)]);
    drop(pod);

    folder.write("seen", "");
    let pod = start(&folder, &[]);
    assert!(limits(&pod) == [None, Some(5)] && refused(&pod).contains("is skipped"), "{}", refused(&pod));
    rules("day", 6);
    reload(&pod, "a", 6);
    assert_eq!((limits(&pod), refused(&pod)), ([Some(6), Some(6)], String::new()));
    assert_skipped(&pod, 0);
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
    let rules = |hits, rule: &str| folder.replace("config/a.yaml", format!("{}  - {{ {rule} }}\n", domain("a", hits)));
    rules(1, &format!("key: x, {}", limit("hour", 1)));
    let pod = start(&folder, &[]);
    for (hits, (rule, cause)) in (2..).zip(cases) {
        rules(hits, &rule);
        reload(&pod, "a", hits);
        assert!(limit_of(&pod, "a", "x=v") == Some(1) && refused(&pod).contains(cause), "{rule}: {}", refused(&pod));
        assert_skipped(&pod, 1);
        let (code, printed) = combined_output(&mut folder.quotum(&["check-config", "config/a.yaml"]));
        assert!(code == 64 && printed.contains(cause), "{printed}");
        assert!(![printed, refused(&pod), pod.log()].concat().contains("SECRET"), "{rule}");
    }
    // The field name `value` is misspelled here. A rule without a value matches every value, but this rule's children
    // must not.
    rules(99, &format!("key: y, vlaue: v, descriptors: [{{ key: z, {hour} }}] }}\n  - {{ value: v"));
    reload(&pod, "a", 99);
    assert!(limit_of(&pod, "a", "y=other,z=v").is_none() && refused(&pod).contains("has no key"));
    assert_eq!(limit_of(&pod, "a", "y=v,z=v"), Some(9));
    assert_skipped(&pod, 2);
}

#[test]
fn a_broken_or_duplicate_file_does_not_block_other_files() {
    let folder = Folder::new();
    folder.replace("config/b.yaml", domain("b", 1));
    folder.replace("config/c.yaml", domain("c", 1));
    folder.replace("config/never.yaml", "domain: [");
    let pod = start(&folder, &[]);
    folder.replace("config/a.yaml", domain("b", 7));
    folder.replace("config/b.yaml", "domain: b\ndescriptors: {");
    folder.replace("config/c.yaml", domain("c", 2));
    reload(&pod, "c", 2);
    assert_eq!((limit_of(&pod, "b", "k=v"), refused(&pod).lines().count()), (Some(1), 3), "{}", refused(&pod));
    assert_eq!(pod.logged("never.yaml"), 1);
    for name in ["a", "b", "never"] {
        fs::remove_file(folder.path(&format!("config/{name}.yaml"))).unwrap();
    }
    folder.replace("config/c.yaml", domain("c", 3));
    reload(&pod, "c", 3);
    until("only the last file is left", || limit_of(&pod, "b", "k=v").is_none() && refused(&pod).is_empty());
}

#[test]
fn a_truncated_file_keeps_its_rules_until_it_is_deleted() {
    let folder = Folder::new();
    folder.replace("config/a.yaml", domain("a", 1));
    let pod = start(&folder, &[]);
    folder.replace("config/a.yaml", "");
    folder.replace("config/b.yaml", domain("b", 1));
    reload(&pod, "b", 1);
    assert_eq!(limit_of(&pod, "a", "k=v"), Some(1));
    assert!(refused(&pod).contains("is empty"), "{}", refused(&pod));

    fs::remove_file(folder.path("config/a.yaml")).unwrap();
    folder.replace("config/b.yaml", domain("b", 2));
    reload(&pod, "b", 2);
    assert_eq!((limit_of(&pod, "a", "k=v"), refused(&pod)), (None, String::new()));
}

#[test]
fn files_of_any_name_and_depth_are_loaded_and_other_files_only_warn() {
    let folder = Folder::new();
    let names = ["config/z.yaml", "config/plain", "config/t/u/a.yml", "config/.hidden/a", "config.yaml", "out/linked"];
    names.iter().enumerate().for_each(|(i, name)| folder.replace(name, domain(&format!("d{i}"), 1)));
    folder.replace("config/a.yaml~", domain("d0", 7));
    folder.replace("config/a/a.yaml", domain("d0", 7));
    folder.replace("config/README.md", "# Rules\n\nOne file for each team: see below.\n");
    folder.replace("config/binary", [0x7f, 0, 0xff, 1]);
    folder.replace("unrelated.yaml", domain("unrelated", 1));
    File::create(folder.path("config/huge")).unwrap().set_len(1 << 30).unwrap();
    assert!(Command::new("mkfifo").arg(folder.path("config/pipe.yaml")).status().unwrap().success());
    for (target, link) in [("../out", "out"), ("loop", "loop"), (".", "self"), ("..", "up"), ("z.yaml", "y.yaml")] {
        symlink(target, folder.path(&format!("config/{link}"))).unwrap();
    }
    let loaded = |pod: &Pod| [0, 1, 2, 3, 4, 5].map(|i| limit_of(pod, &format!("d{i}"), "k=v").unwrap_or(0));
    let pod = start(&folder, &[]);
    assert_eq!((loaded(&pod), limit_of(&pod, "unrelated", "k=v"), refused(&pod)), ([1; 6], None, String::new()));
    for name in ["a.yaml~", "a/a.yaml", "README.md", "binary", "huge", "pipe.yaml", "loop"] {
        assert_eq!(pod.logged(&format!("config/{name}")), 1, "{name}: {}", pod.log());
    }
    assert_eq!(combined_output(&mut folder.quotum(&["check-config", "config"])).0, 0);
    let merged = [("RUNTIME_IGNOREDOTFILES", "true"), ("RUNTIME_WATCH_ROOT", "false"), ("MERGE_DOMAIN_CONFIG", "true")];
    let pod = start(&folder, &merged);
    assert_eq!((loaded(&pod), refused(&pod)), ([1, 1, 1, 0, 0, 1], String::new()));
}

#[test]
fn a_config_map_volume_is_loaded_once_and_swapped_atomically() {
    for ignores in ["true", "false"] {
        let folder = Folder::new();
        let publish = |hits: u64, names: [&str; 2]| {
            folder.replace(&format!("config/..2026_{hits}/{}", names[0]), domain("a", hits));
            folder.replace(&format!("config/..2026_{hits}/{}", names[1]), domain("b", hits));
            symlink(format!("..2026_{hits}"), folder.path("config/..data_tmp")).unwrap();
            fs::rename(folder.path("config/..data_tmp"), folder.path("config/..data")).unwrap();
        };
        publish(1, ["a.yaml", "team/b"]);
        for name in ["a.yaml", "team"] {
            symlink(format!("..data/{name}"), folder.path(&format!("config/{name}"))).unwrap();
        }
        let pod = start(&folder, &[("RUNTIME_IGNOREDOTFILES", ignores)]);
        assert_eq!([limit_of(&pod, "a", "k=v"), limit_of(&pod, "b", "k=v")], [Some(1); 2]);
        // Rename the ConfigMap's keys. Mid-update, the old directory and links still exist and the new links do not
        // yet.
        publish(2, ["renamed.yaml", "b.yaml"]);
        reload(&pod, "a", 2);
        assert_eq!((limit_of(&pod, "b", "k=v"), refused(&pod)), (Some(2), String::new()));
        assert_eq!(pod.logged("config/"), 0, "{}", pod.log());
    }
}

#[test]
fn missing_directory_is_reported_until_it_appears() {
    let folder = Folder::new();
    let variables =
        [("RUNTIME_ROOT", "absent/../root/"), ("RUNTIME_SUBDIRECTORY", "/sub"), ("RUNTIME_APPDIRECTORY", "/app")];
    let pod = start(&folder, &variables);
    assert!(refused(&pod).starts_with("root/sub/app cannot be read") && pod.logged("root/sub/app") == 1);
    let (code, printed) = combined_output(folder.quotum(&["check-config", "quotum.yaml"]).envs(variables));
    assert!(code == 69 && printed.contains("root/sub/app cannot be read"), "{printed}");
    folder.replace("root/sub/app/a.yaml", domain("a", 1));
    reload(&pod, "a", 1);
    assert_eq!(refused(&pod), "");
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
    files.iter().enumerate().for_each(|(i, text)| folder.replace(&format!("config/{i}.yaml"), text));
    let wide: Vec<u8> = format!("\u{feff}{}", plain("d7")).encode_utf16().flat_map(u16::to_le_bytes).collect();
    folder.replace("config/7.yaml", wide);
    folder.replace("config/empty.yaml", "");
    folder.replace("config/comments.yaml", "---\n# none\n---\n");
    let values = ["007", "1.10", "no", "True", "0x1F", "1e3", ".inf", "123456789012345678901234567890"];
    let rules: String = values.iter().map(|value| format!("  - {{ key: é, value: {value}, {hour} }}\n")).collect();
    let aliases = format!(
        "  - &rule\n    key: a\n    value: &v 010 # comment\n    {hour}\n  - {{ <<: *rule, key: b }}\n  \
         - {{ key: c, value: *v, {hour} }}\n  - {{ key: d, descriptors: [*rule] }}\n"
    );
    folder.replace("config/values.yaml", format!("domain: 404\ndescriptors:\n{rules}{aliases}"));
    let pod = start(&folder, &[]);
    assert_eq!(refused(&pod), "");
    (0..8).for_each(|i| assert_eq!(limit_of(&pod, &format!("d{i}"), "k=v"), Some(2), "{i}"));
    let entries = values.map(|value| format!("é={value}"));
    for entries in entries.iter().map(String::as_str).chain(["a=010", "b=010", "c=010", "d=v,a=010"]) {
        assert_eq!(limit_of(&pod, "404", entries), Some(2), "{entries}");
    }
    assert_eq!(limit_of(&pod, "second", "k=v"), None);
    assert_eq!([pod.logged("only the first YAML document"), pod.logged("no effect at this level")], [2, 3]);
}

#[test]
fn utf16_rule_file_is_read_or_its_encoding_is_named() {
    let text = format!("\u{feff}{}", domain("a", 1).replace('\n', "\r\n"));
    let folder = Folder::new();
    for unit in [u16::to_le_bytes, u16::to_be_bytes] {
        let wide: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
        for (bytes, code, message) in [
            (&wide[..], 0, "domain a: 1 limit"),
            (&wide[2..], 64, "is in UTF-16 or binary; save it as UTF-8"),
            (&wide[..wide.len() - 1], 64, "is not valid UTF-16"),
        ] {
            folder.replace("rules/a.yaml", bytes);
            let (exit, printed) = combined_output(&mut folder.quotum(&["check-config", "rules"]));
            assert!(exit == code && printed.contains(message), "{message}: {printed}");
        }
    }
}

#[test]
fn check_config_detects_the_kind_of_file() {
    let folder = Folder::new();
    folder.replace("rules/a.yaml", domain("a", 1));
    folder.replace("callers.yaml", format!("keys: [{{ sha256: {} }}]", "2b".repeat(32)));
    folder.replace("quotum.yaml", "rls: { rules: rules }\nproxy: { callers_file: callers.yaml }");
    folder.replace("bad-rules", "domain: a\ndescriptors: [");
    folder.replace("bad-callers", "keys: [{ sha256: SECRET }]");
    for (name, code, text) in [
        ("rules/a.yaml", 0, "fine, rule file with 1 domain"),
        ("callers.yaml", 0, "fine, callers file with 1 key and 0 rules"),
        ("bad-rules", 64, "not valid YAML"),
        ("bad-callers", 64, ":1:18: keys[0].sha256"),
    ] {
        for arguments in [&["check-config", name][..], &["check-config", "--offline", name], &["check-config", "-"]] {
            let (exit, printed) =
                combined_output(folder.quotum(arguments).stdin(File::open(folder.path(name)).unwrap()));
            assert!(exit == code && printed.contains(text) && !printed.contains("SECRET"), "{arguments:?}: {printed}");
        }
    }
    let (code, printed) = combined_output(&mut folder.quotum(&["check-config", "quotum.yaml"]));
    let expected = ["callers file with 1 key", "domain a: 1 limit", "directory of rule files with 1 domain"];
    assert!(code == 0 && expected.iter().all(|text| printed.contains(text)), "{printed}");
    folder.replace("rules/team/b", domain("b", 1).replace("hour", "fortnight"));
    for name in ["quotum.yaml", "rules"] {
        let (code, printed) = combined_output(&mut folder.quotum(&["check-config", name]));
        assert!(code == 64 && printed.starts_with("rules/team/b:3:"), "{printed}");
    }
    let released = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/contract/files/rules.yaml");
    assert_eq!(combined_output(&mut folder.quotum(&["check-config", released])).0, 0);
}
