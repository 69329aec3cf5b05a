//! Tests for parsing and validating config files.

mod deployments;
mod dollars;
mod envoy;
mod errors;
mod gossip;
mod offline;
mod promises;
mod providers;
mod sizes;
mod slots;

use std::time::Duration;

use super::*;
use crate::cluster::Seeds;
use crate::layer::parts::Counting;
use crate::ledger::{FirstWindow, OnSilence};
use crate::{Mode, Quota};

fn nothing(_: &str) -> Option<String> {
    None
}

fn read(text: &str) -> Result<Config, ConfigError> {
    parse(text, "q.yaml", &nothing, &Flags::default())
}

/// Returns the problems as lines.
fn problems(text: &str) -> String {
    read(text).expect_err("the file should be rejected").to_string()
}

fn one_deployment(extra: &str) -> String {
    format!(
        "deployments:\n  - id: a\n    model: m\n    upstream: http://127.0.0.1:1/v1\n    limits:\n      - {{ unit: tokens, amount: 100, window: 60s }}\n{extra}"
    )
}

const FULL: &str = r#"
node: { name: pod-a }
gossip:
  cluster: prod
  listen: "127.0.0.1:7946"
  advertise: 127.0.0.1:7946
  seeds: ["127.0.0.1:7946", "127.0.0.1:7947"]
  interval: 100ms
  insecure: false
  absent_for: 5m
  on_silence: closed
  patience: 30s
  first_window: wait
proxy: { listen: "127.0.0.1:4000", open: false, max_body: 32MiB }
admin: { listen: "[::]:9090" }
deployments:
  - id: gpt-4o-eastus
    model: gpt-4o
    upstream: https://example.invalid/v1
    api_key: os.environ/AZURE_KEY
    timeouts: { connect: 5s, first_byte: 60s, idle: 120s }
    limits:
      - { unit: tokens,   amount: 100000, window: 60s, kind: fixed }
      - { unit: requests, amount: 600,    window: 60s }
    limit_id: null
    mode: strict
    wait: 20ms
    edge: 50ms
    reserve: auto
    tokenizer: auto
    default_max_tokens: 4096
    unreported: reserved
    weight: 1
    order: 1
"#;

#[test]
fn full_config_is_parsed() {
    let env = |name: &str| (name == "AZURE_KEY").then(|| "sk-azure".to_owned());
    let config = parse(FULL, "q.yaml", &env, &Flags::default()).unwrap();
    assert_eq!(config.node, "pod-a");
    assert_eq!(config.gossip.on_silence, OnSilence::Closed);
    assert_eq!(config.gossip.first_window, FirstWindow::Wait);
    assert!(matches!(&config.gossip.seeds, Seeds::Static(list) if list.len() == 2));
    let deployment = &config.deployments[0];
    assert_eq!(deployment.quotas.len(), 2);
    assert_eq!(deployment.api_key.as_ref().unwrap().reveal(), "sk-azure");
    assert!(!format!("{config:?}").contains("sk-azure"));
}

#[test]
fn without_a_file_the_stub_is_served_on_loopback() {
    let config = load(None, &nothing, &Flags::default()).unwrap();
    assert!(config.embedded_stub);
    assert_eq!(config.proxy.listen, Listen::At("127.0.0.1:4000".parse().unwrap()));
    assert_eq!(config.admin, Listen::At("127.0.0.1:9090".parse().unwrap()));
    assert_eq!(config.gossip.seeds, Seeds::Alone);
}

#[test]
fn file_without_deployments_does_not_serve_the_stub() {
    for text in ["", "proxy: { listen: '127.0.0.1:0' }\n", "deployments: []\n"] {
        let message = problems(text);
        assert!(message.contains("deployments"), "{message}");
    }
}

#[test]
fn flags_override_variables_and_variables_override_the_file() {
    let env = |name: &str| match name {
        "QUOTUM_NODE" => Some("from-env".to_owned()),
        "QUOTUM_CLUSTER" => Some("from-env".to_owned()),
        _ => None,
    };
    let flags = Flags { node: Some("from-flag".into()), ..Flags::default() };
    let text =
        format!("node: {{ name: from-file }}\ngossip: {{ cluster: from-file, interval: 1s }}\n{}", one_deployment(""));
    let config = parse(&text, "q.yaml", &env, &flags).unwrap();
    assert_eq!(config.node, "from-flag");
    assert_eq!(config.gossip.cluster, "from-env");
    assert_eq!(config.gossip.interval, Duration::from_secs(1));
}

#[test]
fn empty_section_uses_defaults() {
    let usual = format!("{:?}", read(&one_deployment("")).unwrap());
    let emptied = "node:\ngossip:\n  # seeds: [a]\nproxy:\n  tls:\n  timeouts:\n  open:\n  max_body:\nadmin: null\n";
    let text = format!("{emptied}{}", one_deployment("    timeouts:\n    weights: ~\n    mode:\n    order:\n"));
    assert_eq!(format!("{:?}", read(&text).unwrap()), usual);
    let message = problems("deployments:\n");
    assert!(message.contains("deployments: no deployment is listed"), "{message}");
    let message = problems("---\n");
    assert!(message.contains("deployments: no deployment is listed"), "{message}");
}

#[test]
fn unauthenticated_public_port_requires_open() {
    let message = problems(&format!("proxy: {{ listen: '0.0.0.0:4000' }}\n{}", one_deployment("")));
    assert!(message.contains("proxy.listen") && message.contains("proxy.open: true"), "{message}");
    assert!(read(&format!("proxy: {{ listen: '0.0.0.0:4000', open: true }}\n{}", one_deployment(""))).is_ok());
}

#[test]
fn linger_and_drain_come_from_file_and_environment() {
    let config = read(&one_deployment("")).unwrap();
    assert_eq!((config.proxy.linger, config.proxy.drain), (Duration::ZERO, None));
    let text = format!("proxy: {{ linger: 5s, drain: 10s }}\n{}", one_deployment(""));
    let env = |name: &str| (name == "QUOTUM_DRAIN").then(|| "2m".to_owned());
    let config = parse(&text, "q.yaml", &env, &Flags::default()).unwrap();
    assert_eq!((config.proxy.linger, config.proxy.drain), (Duration::from_secs(5), Some(Duration::from_secs(120))));
    let message = problems(&format!("proxy: {{ linger: 2h, drain: 1ms }}\n{}", one_deployment("")));
    assert!(message.contains("proxy.linger: `2h` is out of range"), "{message}");
    assert!(message.contains("proxy.drain: `1ms` is out of range"), "{message}");
}

#[test]
fn fuzz_corpus_parses_or_fails_with_a_location() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/config");
    let mut paths: Vec<_> = std::fs::read_dir(&corpus).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() >= 10);
    for path in paths {
        let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
        // Try the whole file, and prefixes of it, as if it were still being written.
        for end in (0..=text.len()).rev().step_by(11).filter(|end| text.is_char_boundary(*end)) {
            match read(&text[..end]) {
                Ok(config) => assert!(!config.deployments.is_empty(), "{}", path.display()),
                Err(error) => assert!(error.problems.iter().all(|problem| !problem.place.is_empty())),
            }
        }
    }
}

#[test]
fn precedence_holds_for_every_flag() {
    type Set = fn(&mut Flags, Option<String>);
    // Invalid as a name, an address, a seed and a file path.
    const WRONG: &str = "/none/\u{1}";
    let flags: [(Set, &str, &str, &str); 8] = [
        (|flags, text| flags.node = text, "QUOTUM_NODE", "--node", "node.name"),
        (|flags, text| flags.cluster = text, "QUOTUM_CLUSTER", "--cluster", "gossip.cluster"),
        (|flags, text| flags.gossip_listen = text, "QUOTUM_GOSSIP_LISTEN", "--gossip-listen", "gossip.listen"),
        (
            |flags, text| flags.gossip_advertise = text,
            "QUOTUM_GOSSIP_ADVERTISE",
            "--gossip-advertise",
            "gossip.advertise",
        ),
        (|flags, text| flags.seeds = text, "QUOTUM_SEEDS", "--seeds", "gossip.seeds[0]"),
        (|flags, text| flags.gossip_key_file = text, "QUOTUM_GOSSIP_KEY_FILE", "--gossip-key-file", "gossip.key_file"),
        (|flags, text| flags.admin_listen = text, "QUOTUM_ADMIN_LISTEN", "--admin-listen", "admin.listen"),
        (|flags, text| flags.proxy_listen = text, "QUOTUM_PROXY_LISTEN", "--proxy-listen", "proxy.listen"),
    ];
    for (set, variable, flag, field) in flags {
        let (section, name) = field.split_once('.').unwrap();
        let written = if name.starts_with("seeds") { "seeds: [\"/none/\\x01\"]" } else { "\"/none/\\x01\"" };
        let written = if name.starts_with("seeds") { written.to_owned() } else { format!("{name}: {written}") };
        let text = format!("{section}: {{ {written} }}\n{}", one_deployment(""));
        let message = |has_flag: bool, in_env: &'static str| {
            let mut flags = Flags::default();
            set(&mut flags, has_flag.then(|| WRONG.to_owned()));
            let env = |name: &str| (name == variable && !in_env.is_empty()).then(|| in_env.to_owned());
            parse(&text, "q.yaml", &env, &flags).unwrap_err().to_string()
        };
        assert!(message(true, WRONG).starts_with(&format!("flag: {flag}: ")), "{}", message(true, WRONG));
        assert!(message(false, WRONG).starts_with(&format!("environment: {variable}: ")), "{}", message(false, WRONG));
        let by_file = message(false, "");
        assert!(by_file.starts_with("q.yaml:1:") && by_file.contains(field), "{by_file}");
    }
}
