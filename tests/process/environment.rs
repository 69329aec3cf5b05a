//! Tests that environment variables mean the same to `quotum serve`, with or without a config file, and to an embedded
//! pod.

use std::time::Duration;

use quotum::config::{self, Flags};
use quotum::ledger::{FirstWindow, OnSilence};
use quotum::pod::settings;

const FILE: &str = "
gossip: { first_window: admit, on_silence: fair_share, absent_for: 9m, patience: 9s }
deployments: [{ model: m, upstream: 'http://127.0.0.1/v1', limits: [{ unit: tokens, amount: 1000, window: 60s }] }]
";

fn environment(variables: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
    |name| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

#[test]
fn variables_set_how_a_pod_joins_and_override_the_file() {
    let env = environment(&[
        ("QUOTUM_FIRST_WINDOW", "wait"),
        ("QUOTUM_ON_SILENCE", "closed"),
        ("QUOTUM_ABSENT_FOR", "2m"),
        ("QUOTUM_PATIENCE", "45s"),
        ("QUOTUM_GOSSIP_INTERVAL", "1s"),
    ]);
    let expected = (FirstWindow::Wait, OnSilence::Closed, Duration::from_secs(120), Duration::from_secs(45));
    for config in [config::load(None, &env, &Flags::default()), config::parse(FILE, "q.yaml", &env, &Flags::default())]
    {
        let served = config.unwrap().gossip;
        assert_eq!((served.first_window, served.on_silence, served.absent_for, served.patience), expected);
        assert_eq!(served.interval, Duration::from_secs(1));
    }
    let (embedded, _) = settings::cluster(&env).unwrap();
    assert_eq!((embedded.first_window, embedded.on_silence, embedded.absent_for, embedded.patience), expected);
    assert_eq!(embedded.interval, Duration::from_secs(1));
}

#[test]
fn invalid_value_gets_the_same_message_everywhere() {
    for (variable, value, problem) in [
        ("QUOTUM_FIRST_WINDOW", "later", "`later` is not one of: admit, wait"),
        ("QUOTUM_ON_SILENCE", "open", "`open` is not one of: fair_share, closed"),
        ("QUOTUM_ABSENT_FOR", "10s", "`10s` is out of range"),
        ("QUOTUM_GOSSIP_INTERVAL", "1ms", "`1ms` is out of range"),
        ("QUOTUM_PATIENCE", "30", "`30` is not a duration"),
    ] {
        let variables = [(variable, value)];
        let env = environment(&variables);
        let embedded = settings::cluster(&env).unwrap_err().to_string();
        assert!(embedded.starts_with(&format!("{variable}: {problem}")), "{embedded}");
        let served = config::parse(FILE, "q.yaml", &env, &Flags::default()).unwrap_err().to_string();
        assert!(served.contains(&embedded), "{served}");
    }
}

#[test]
fn an_embedded_pod_advertises_its_ip_with_the_gossip_port() {
    let env = environment(&[
        ("QUOTUM_SEEDS", "quotum-headless:7000"),
        ("QUOTUM_GOSSIP_LISTEN", ":7000"),
        ("QUOTUM_GOSSIP_ADVERTISE", "10.0.0.7"),
        ("QUOTUM_NODE", "app-1"),
    ]);
    let (config, key_file) = settings::cluster(&env).unwrap();
    assert_eq!((config.advertise, config.node.as_str(), key_file), ("10.0.0.7:7000".parse().ok(), "app-1", None));
}
