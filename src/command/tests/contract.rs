//! Compatibility tests: every released name listed in `tests/contract/` must still exist in the program.
//!
//! Each file there has one name per line, and the `reference` module collects the current names. Users' config files,
//! scripts, dashboards and alerts depend on these names, so removing one needs an upgrade step in the changelog.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;

use clap::CommandFactory;
use quotum::config::{self, Flags};
use quotum::telemetry::PodStatus;
use serde_json::{Value, json};

use super::deploy::deploy;
use super::examples::{load_yaml, temp_path};
use super::http_reference::{UNITS, error_codes, headers, routes};
use super::monitoring::{every_event, every_metric};
use super::reference::{Names, choices, exit_codes, fields, file, flags, section_fields, variables};
use crate::Cli;

const FOLDER: &str = "tests/contract";

/// The files of `configs/` that deliberately no longer load, each with the words of its upgrade step in the changelog.
const BROKEN_CONFIGS: &[(&str, &str)] = &[
    ("docs-budgets-3.yaml", STATE_DIR_STEP),
    ("examples-budgets-quotum.yaml", STATE_DIR_STEP),
    ("examples-company-gateway-quotum.yaml", STATE_DIR_STEP),
];

const STATE_DIR_STEP: &str = "Set `node.state_dir`, `QUOTUM_STATE_DIR`";

/// A kind of file that 0.8.0 ran, mostly with a warning, and that a pod now rejects.
struct Break {
    file: &'static str,
    error: &'static str,
    /// The words of its upgrade step in the changelog.
    step: &'static str,
}

const BREAKS: [Break; 6] = [
    Break {
        file: "deployments: [{ model: m, upstream: 'http://a/v1', price: { input: 1, output: 1 }, \
               limits: [{ unit: usd, amount: 1, kind: month }] }]",
        error: "budget_id: m-",
        step: "Add the `budget_id` that the error prints",
    },
    Break {
        file: "model_list: [{ model_name: m, litellm_params: { model: openai/m, api_key: k, max_budget: 1, \
               budget_duration: 1d } }]",
        error: "no model_info.id",
        step: "it prints a `model_info.id`",
    },
    Break {
        file: "model_list: [{ model_name: m, litellm_params: { model: openai/m, api_key: k } }]\n\
               litellm_settings: { max_budget: 1, budget_duration: 1d }",
        error: "max_budget needs a prices file",
        step: "Set `QUOTUM_PRICES_FILE`",
    },
    Break {
        file: "deployments: [{ model: m, upstream: 'http://a/v1', unlimited: true, price: { input: 1e-6, output: 1e-6 } }]",
        error: "multiply it by a million",
        step: "Multiply a price per token by a million",
    },
    Break {
        file: "issuers: [{ issuer: 'https://accounts.google.com', audiences: [a] }]",
        error: "Add require: { hd: YOURS }",
        step: "Add the `require` that the error prints",
    },
    Break {
        file: "deployments: [{ model: a, upstream: 'http://a/v1', unlimited: true, auth: passthrough }, \
               { model: '*', upstream: 'http://b/v1', unlimited: true, auth: passthrough }]",
        error: "Write a pattern for each provider",
        step: "Write a pattern for each provider",
    },
];

/// Asserts that every name in the contract file `file` is among the program's current names.
///
/// With `QUOTUM_CONTRACT=add`, also adds new names to the file. Use that when preparing a release.
fn assert_contract(file: &str, program: Names) {
    let path = deploy().join("..").join(FOLDER).join(file);
    let text = fs::read_to_string(&path).unwrap_or_default();
    let released: Names = text.lines().map(str::to_owned).collect();
    let gone: Vec<&String> = released.difference(&program).collect();
    assert!(
        gone.is_empty(),
        "\n\nThese released names are missing from the program:\n\n    {}\n\nRestore them. For a deliberate \
         break, remove their lines from {FOLDER}/{file}, and add the upgrade step to CHANGELOG.md.\n",
        gone.iter().map(|name| name.as_str()).collect::<Vec<_>>().join("\n    ")
    );
    if std::env::var("QUOTUM_CONTRACT").is_ok_and(|action| action == "add") {
        let all: Vec<&str> = released.union(&program).map(String::as_str).collect();
        fs::write(&path, all.join("\n") + "\n").unwrap();
    } else {
        assert!(!released.is_empty(), "{} is empty or missing", path.display());
    }
}

#[test]
fn released_config_fields_exist() {
    let (mut known, sections) = fields();
    known.extend(sections);
    assert!(section_fields("deployments[].limits[]").is_some());
    assert_contract("fields.txt", known);
    let choices = choices();
    assert!(choices.contains("deployments[].limits[].unit: tokens"), "{choices:?}");
    assert_contract("choices.txt", choices);
}

#[test]
fn released_commands_flags_and_exit_codes_exist() {
    let commands: Vec<String> = Cli::command().get_subcommands().map(|command| command.get_name().to_owned()).collect();
    let flags = flags().into_keys().map(|(command, flag)| format!("{command} {flag}"));
    assert_contract("flags.txt", commands.iter().cloned().chain(flags).collect());
    let codes =
        |command: &String| exit_codes(command).into_iter().map(|code| format!("{command} {code}")).collect::<Names>();
    assert_contract("exit-codes.txt", commands.iter().flat_map(codes).collect());
}

/// Returns the environment variables that are looked up for a configuration when only `set` are defined.
fn variables_for(text: &str, set: &[(&str, &str)]) -> Names {
    let looked_up = RefCell::new(Names::new());
    let env = |name: &str| {
        looked_up.borrow_mut().insert(name.to_owned());
        set.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
    };
    // Only the lookups matter. The configuration may be incomplete without the variables.
    let _ = config::parse(text, "q.yaml", &env, &Flags::default());
    looked_up.into_inner()
}

#[test]
fn released_variables_are_read() {
    // The client CA is looked up only after the server's certificate has been read.
    let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let pem = std::env::temp_dir().join(format!("quotum-contract-{}.pem", std::process::id()));
    fs::write(&pem, pair.cert.pem() + &pair.signing_key.serialize_pem()).unwrap();
    let xds_with_tls = [
        ("CONFIG_TYPE", "GRPC_XDS_SOTW"),
        ("CONFIG_GRPC_XDS_SERVER_USE_TLS", "true"),
        ("GRPC_SERVER_USE_TLS", "true"),
        ("GRPC_SERVER_TLS_CERT", pem.to_str().unwrap()),
        ("GRPC_SERVER_TLS_KEY", pem.to_str().unwrap()),
    ];
    let mut names = variables_for("rls: {}", &xds_with_tls);
    fs::remove_file(pem).unwrap();
    for model in [
        "openai/a",
        "anthropic/a",
        "azure/a",
        "bedrock/openai.gpt-oss-120b-1:0",
        "vertex_ai/gemini-2.5-pro",
        "gemini/a",
        "ollama/a",
    ] {
        for base in [Value::Null, json!("https://example.com")] {
            let about = json!({"supported_environments": ["production"]});
            let entry =
                json!({"model_name": "m", "litellm_params": {"model": model, "api_base": base}, "model_info": about});
            let set = [("LITELLM_ENVIRONMENT", "production"), ("VERTEXAI_PROJECT", "p")];
            names.extend(variables_for(&format!("model_list: [{entry}]"), &set[..1]));
            names.extend(variables_for(&format!("model_list: [{entry}]"), &set));
        }
    }
    names.extend(variables());
    names.extend(python_literals("QUOTUM_"));
    assert_contract("variables.txt", names);
}

/// Returns the string literals of the Python package's modules that are one word with this prefix.
fn python_literals(prefix: &str) -> Names {
    let modules = fs::read_dir(deploy().join("../bindings/python/python/quotum")).unwrap();
    let paths =
        modules.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|end| end == "py"));
    let source: String = paths.map(|path| fs::read_to_string(path).unwrap()).collect();
    source.split('"').filter(|word| word.starts_with(prefix) && !word.contains(' ')).map(str::to_owned).collect()
}

/// Covers the formats that `fields.txt` does not: the callers file, Envoy's rules and quotum's settings in LiteLLM's
/// file.
#[test]
fn released_file_formats_are_accepted() {
    let folder = deploy().join("..").join(FOLDER).join("files");
    for (name, deployments) in [("quotum.yaml", 1), ("litellm.yaml", 3)] {
        let text = file(&format!("{FOLDER}/files/{name}")).replace("FOLDER", &folder.display().to_string());
        let parsed = config::parse(&text, name, &|_| None, &Flags::default());
        assert_eq!(parsed.unwrap_or_else(|error| panic!("{error}")).deployments.len(), deployments, "{name}");
    }
}

#[test]
fn documented_configs_of_the_release_load_or_have_an_upgrade_step() {
    let entries = fs::read_dir(deploy().join("..").join(FOLDER).join("configs")).unwrap();
    let names: Names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert!(names.len() > 50, "{names:?}");

    let error = |name: &String| startup_error(&file(&format!("{FOLDER}/configs/{name}")));
    let errors: BTreeMap<_, _> = names.iter().filter_map(|name| Some((name.clone(), error(name)?))).collect();
    let listed: Names = BROKEN_CONFIGS.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert!(errors.keys().eq(&listed), "BROKEN_CONFIGS must list exactly the configs that fail: {errors:#?}");

    let changelog = file("CHANGELOG.md").split_whitespace().collect::<Vec<_>>().join(" ");
    for (name, step) in BROKEN_CONFIGS {
        assert!(changelog.contains(step), "CHANGELOG.md lacks the upgrade step for {name}: {step}");
    }

    for Break { file, error, step } in BREAKS {
        let found = startup_error(file).unwrap_or_default();
        assert!(found.contains(error), "{file}: {found}");
        assert!(changelog.contains(step), "CHANGELOG.md lacks the upgrade step: {step}");
    }
}

/// Returns why a pod would not start with this file and without variables.
fn startup_error(text: &str) -> Option<String> {
    let path = temp_path("released", text);
    fs::write(&path, text).unwrap();
    let lines = config::check_path(&path, true).unwrap_or_default();
    fs::remove_file(path).unwrap();

    load_yaml(text).err().or_else(|| lines.into_iter().find(|line| line.contains("A pod does not start")))
}

#[test]
fn released_paths_headers_and_error_codes_exist() {
    let of =
        |port: &str, source| routes(source).into_iter().map(move |path| format!("{port} {path}")).collect::<Names>();
    let python = of("python", "src/pod/admin.rs");
    let all = of("proxy", "src/server/proxy/mod.rs").into_iter().chain(of("admin", "src/pod/admin.rs")).chain(python);
    let envoy = file("src/envoy/routes.rs");
    let envoy = envoy.split(".route(").skip(1).filter_map(|rest| rest.split('"').nth(1));
    let address = file("src/server/proxy/path.rs");
    let bases = address.split_once("const BASES").unwrap().1.split_once("];").unwrap().0.split('"').skip(1).step_by(2);
    let more = envoy.map(|path| format!("rls {path}")).chain(bases.map(|base| format!("proxy-base {base}/")));
    assert_contract("routes.txt", all.chain(more).collect());
    let of_each = |name: String| match name.contains("ratelimit") {
        true => UNITS.map(|unit| name.replace("tokens", unit)).into(),
        false => vec![name],
    };
    assert_contract(
        "headers.txt",
        headers().into_iter().flat_map(of_each).chain(python_literals("x-quotum-")).collect(),
    );
    assert_contract("refusal-codes.txt", error_codes());
}

#[test]
fn released_metrics_and_log_events_exist() {
    let with_labels = every_metric().into_iter().flat_map(|(name, labels)| {
        let labels: Vec<String> = labels.iter().map(|label| format!("{name}{{{label}}}")).collect();
        [name].into_iter().chain(labels)
    });
    assert_contract("metrics.txt", with_labels.collect());
    assert_contract("events.txt", every_event());
}

#[test]
fn released_status_keys_exist() {
    // Fill every list and optional section, so that serializing the status emits all possible keys.
    let status = json!({
        "blocked": [{"kind": "discovery"}], "silent": [{"kind": "unreachable_peer"}],
        "peers": [{}], "discovery_fallback": {}, "gossip": {}, "decision_ns": {}, "pod": {},
        "rejecting_upstreams": [{}], "hints": [{}], "taken_over": [{}], "takes_over": true, "dry_run": true,
        "upstreams": [{}], "callers": [{"busiest": [{}]}], "issuers": [{}], "usage_log": {}, "traffic": [{}],
        "caller_kinds": [""], "caller_slots": [{"observed": true, "unreachable": 1}], "would_refuse": [{"callers": [{}]}],
        "budgets": [{"deployments": [""], "limits": [{"unreachable": 1, "observed": true}]}], "counted_since_unix_ms": 1,
        "limits": [{
            "quotas": [{}], "switches": [{}], "mismatches": [{}], "learned": [{}], "classes": [{"quotas": [{}]}],
            "slots": {"unreachable": 1}, "models": [""], "underused_percent": 1, "unexpected_429s": 1
        }]
    });
    let status: PodStatus = serde_json::from_value(status).unwrap();
    let mut keys = Names::new();
    find_keys("", &serde_json::to_value(status).unwrap(), &mut keys);
    assert!(keys.contains("limits[].quotas[].used"), "{keys:?}");
    assert_contract("status.txt", keys);
}

#[test]
fn the_manuals_status_document_has_only_real_keys() {
    let page = file("docs/status.md");
    let (_, example) = page.split_once("```json\n").unwrap();
    let example: Value = serde_json::from_str(example.split_once("```").unwrap().0).unwrap();
    let status: PodStatus = serde_json::from_value(example.clone()).unwrap();
    let (mut shown, mut known) = (Names::new(), Names::new());
    find_keys("", &example, &mut shown);
    find_keys("", &serde_json::to_value(status).unwrap(), &mut known);
    assert!(shown.contains("limits[].quotas[].used"), "{shown:?}");
    assert!(shown.is_subset(&known), "{:?}", shown.difference(&known));
}

fn find_keys(path: &str, value: &Value, keys: &mut Names) {
    match value {
        Value::Object(map) => map.iter().for_each(|(key, value)| {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            keys.insert(path.clone());
            find_keys(&path, value, keys);
        }),
        Value::Array(list) => list.iter().for_each(|value| find_keys(&format!("{path}[]"), value, keys)),
        _ => {}
    }
}
