//! Checks of the list of envoyproxy/ratelimit variables against the upstream projects, the config loader and the docs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use quotum::config::ratelimit::{Support, VARIABLES};
use quotum::config::{self, Config, ConfigError, Flags};

use super::{SECRET, Variables};
use crate::harness::Folder;

const XDS: (&str, &str) = ("CONFIG_TYPE", "GRPC_XDS_SOTW");

/// Returns each variable with its support level, as worded in the documentation.
fn listed() -> BTreeMap<&'static str, &'static str> {
    let mut listed = BTreeMap::new();
    for group in VARIABLES {
        let word = match group.support {
            Support::Honoured => "honoured",
            Support::StoreOnly => "not needed",
            Support::Unsupported { .. } => "warning",
            Support::Refused { .. } => "error",
            _ => unreachable!(),
        };
        for name in group.names {
            assert_eq!(listed.insert(*name, word), None, "{name} is listed twice");
        }
    }
    listed
}

/// Loads the config as the `ratelimit` command does. Also returns the names of the variables that were read.
fn load(variables: Variables<'_>) -> (Result<Config, ConfigError>, BTreeSet<String>) {
    let (read, empty) = (RefCell::new(BTreeSet::new()), super::folder());
    let env = |name: &str| {
        read.borrow_mut().insert(name.to_owned());
        let value = variables.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned());
        value.or_else(|| (name == "RUNTIME_ROOT").then(|| empty.path("")))
    };
    (config::load(None, &env, &Flags { is_ratelimit: true, ..Flags::default() }), read.into_inner())
}

fn warnings(variables: Variables<'_>) -> Vec<String> {
    load(variables).0.unwrap_or_else(|error| panic!("{variables:?}: {error}")).remarks
}

/// Writes a certificate with its key, and returns the path.
fn certificate(folder: &Folder) -> String {
    let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    folder.write("tls.pem", &(pair.cert.pem() + &pair.signing_key.serialize_pem()))
}

#[test]
fn the_list_has_every_variable_of_both_projects() {
    let names: BTreeSet<&str> = include_str!("names.txt").lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(listed().into_keys().collect::<BTreeSet<_>>(), names);
}

#[test]
fn the_documentation_has_the_list() {
    let mut documented = BTreeMap::new();
    let (_, list) = include_str!("../../../docs/envoy-settings.md").split_once("\n## Variables\n").unwrap();
    for row in list.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        documented.extend(cells[1].split('`').skip(1).step_by(2).map(|name| (name, cells[2])));
    }
    assert_eq!(documented, listed());
}

#[test]
fn every_honoured_variable_is_read() {
    let folder = Folder::new();
    let pem = certificate(&folder);
    let mut read = load(&[]).1;
    let switches = ["GRPC_SERVER_USE_TLS", "CONFIG_GRPC_XDS_SERVER_USE_TLS", "USE_PROMETHEUS"].map(|name| (name, "1"));
    let files = ["GRPC_SERVER_TLS_CERT", "GRPC_SERVER_TLS_KEY"].map(|name| (name, pem.as_str()));
    read.extend(load(&[&[XDS][..], &switches, &files].concat()).1);
    let unread = listed().into_iter().filter(|(name, word)| *word == "honoured" && !read.contains(*name));
    assert_eq!(unread.collect::<Vec<_>>(), []);
}

#[test]
fn every_other_variable_is_reported_or_belongs_to_the_store() {
    for (name, word) in listed() {
        let variables = [XDS, (name, SECRET)];
        let messages = match word {
            "honoured" => continue,
            "error" => vec![load(&variables).0.unwrap_err().to_string()],
            _ => warnings(&variables),
        };
        assert_eq!(messages.len(), usize::from(word != "not needed"), "{name}: {messages:?}");
        assert!(messages.iter().all(|message| message.contains(name) && !message.contains(SECRET)), "{messages:?}");
    }
}

#[test]
fn empty_or_disabling_values_cause_no_warning() {
    let empty: Vec<_> = listed().into_keys().filter(|name| *name != "RUNTIME_ROOT").map(|name| (name, "")).collect();
    let (code, output) = super::run("quotum", &["check-config", "quotum.yaml"], &empty);
    assert!(code == 0 && !output.contains("environment:"), "{output}");
    let link = "tcp://10.0.0.1:6379";
    for variables in [
        &[("USE_STATSD", "false"), ("STATSD_HOST", "statsd"), ("USE_DOG_STATSD", "0")][..],
        &[("USE_STATSD", "true"), ("EXTRA_TAGS", "a:b"), ("DISABLE_STATS", "true")],
        &[("TRACING_ENABLED", "F"), ("TRACING_SERVICE_NAME", "ratelimit")],
        &[("REDIS_PORT", link), ("GRPC_PORT", link), ("DEBUG_PORT", link), ("STATSD_PORT", "udp://10.0.0.1:8125")],
        &[XDS, ("GRPC_MAX_CONNECTION_AGE", "0"), ("XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", "0")],
    ] {
        assert_eq!(warnings(variables), Vec::<String>::new(), "{variables:?}");
    }
    let warnings = warnings(&[("USE_STATSD", "false"), ("USE_DOG_STATSD", "true"), ("STATSD_HOST", "agent")]);
    assert!(warnings[0].contains(": USE_DOG_STATSD, STATSD_HOST are unsupported."), "{warnings:?}");
}

#[test]
fn the_variables_do_not_apply_to_a_proxy() {
    let names = listed();
    let env = |name: &str| names.contains_key(name).then(|| "invalid".to_owned());
    assert_eq!(config::load(None, &env, &Flags::default()).unwrap().remarks, Vec::<String>::new());
}

#[test]
fn envoy_gateways_pod_spec_is_warned_only_that_clients_are_not_verified() {
    let folder = Folder::new();
    let pem = certificate(&folder);
    let mut variables = vec![
        XDS,
        ("RUNTIME_ROOT", "/data"),
        ("RUNTIME_SUBDIRECTORY", "ratelimit"),
        ("RUNTIME_IGNOREDOTFILES", "true"),
        ("RUNTIME_WATCH_ROOT", "false"),
        ("LOG_LEVEL", "info"),
        ("USE_STATSD", "false"),
        ("CONFIG_GRPC_XDS_SERVER_URL", "envoy-gateway:18001"),
        ("CONFIG_GRPC_XDS_NODE_ID", "envoy-ratelimit"),
        ("GRPC_SERVER_USE_TLS", "true"),
        ("GRPC_SERVER_TLS_CERT", pem.as_str()),
        ("GRPC_SERVER_TLS_KEY", pem.as_str()),
        ("GRPC_SERVER_TLS_CA_CERT", pem.as_str()),
        ("CONFIG_GRPC_XDS_SERVER_USE_TLS", "true"),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_CERT", pem.as_str()),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_KEY", pem.as_str()),
        ("CONFIG_GRPC_XDS_SERVER_TLS_CACERT", pem.as_str()),
        ("FORCE_START_WITHOUT_INITIAL_CONFIG", "true"),
        ("REDIS_SOCKET_TYPE", "tcp"),
        ("REDIS_URL", "redis.redis.svc:6379"),
        ("USE_PROMETHEUS", "true"),
        ("PROMETHEUS_ADDR", ":19001"),
    ];
    let found = warnings(&variables);
    assert!(found.len() == 1 && found[0].contains("GRPC_SERVER_TLS_CA_CERT"), "{found:?}");
    variables.push(("GRPC_CLIENT_TLS_CACERT", pem.as_str()));
    assert_eq!(warnings(&variables), Vec::<String>::new());
}

#[test]
fn an_invalid_value_stops_the_start_only_if_it_concerns_security() {
    for name in [
        "LOG_LEVEL",
        "LOG_FORMAT",
        "GRPC_MAX_CONNECTION_AGE",
        "GRPC_MAX_CONNECTION_AGE_GRACE",
        "CONFIG_GRPC_XDS_NODE_METADATA",
        "XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES",
        "XDS_CLIENT_BACKOFF_INITIAL_INTERVAL",
        "XDS_CLIENT_BACKOFF_MAX_INTERVAL",
        "XDS_CLIENT_BACKOFF_RANDOM_FACTOR",
        "XDS_CLIENT_BACKOFF_JITTER",
    ] {
        let found = warnings(&[XDS, (name, SECRET)]);
        assert!(found.len() == 1 && found[0].contains(name), "{name}: {found:?}");
    }
    let headers = "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS";
    for (name, value) in [(headers, SECRET), (headers, "a b:hunter2"), ("GRPC_CLIENT_TLS_SAN", "envoy")] {
        let error = load(&[XDS, (name, value)]).0.unwrap_err().to_string();
        assert!(error.contains(name) && !error.contains(SECRET), "{error}");
    }
    let valid = format!("{:?}", load(&[XDS, (headers, "authorization:hunter2")]).0.unwrap());
    assert!(valid.contains("authorization") && !valid.contains(SECRET), "{valid}");
}
