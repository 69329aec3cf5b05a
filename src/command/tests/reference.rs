//! Tests that the reference pages match the program: config fields, variables, flags and exit codes.
//!
//! The expected names come from the program instead of a list in this file. A new field, variable or flag therefore
//! fails a test until it is documented.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use clap::CommandFactory;
use quotum::config::{self, Flags, scalar};
use serde_json::{Value, json};

use super::deploy::deploy;
use crate::Cli;

pub(crate) type Names = BTreeSet<String>;

pub(crate) fn file(path: &str) -> String {
    let path = deploy().join("..").join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn config_page() -> String {
    file("docs/configuration.md")
}

fn cli_page() -> String {
    file("docs/cli.md")
}

/// Returns the body rows of all Markdown tables whose header row starts with the cells in `head`.
pub(crate) fn rows(text: &str, head: &str) -> Vec<Vec<String>> {
    let text = text.replace("\\|", "/");
    let mut rows = Vec::new();
    for table in text.split(&format!("\n| {head} |")).skip(1) {
        let lines = table.lines().skip(2).take_while(|line| line.starts_with('|'));
        rows.extend(lines.map(|line| {
            let cells: Vec<String> = line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect();
            cells
        }));
    }
    assert!(!rows.is_empty(), "no table has a header row that starts with {head}");
    rows
}

/// Returns the contents of all inline code spans in the text.
pub(crate) fn quoted(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns the cell's contents if the whole cell is a single inline code span.
fn value(cell: &str) -> Option<&str> {
    cell.strip_prefix('`')?.strip_suffix('`').filter(|inner| !inner.contains('`'))
}

/// For each occurrence of `before` in `source`, returns the text that follows it up to the next double quote.
pub(crate) fn after<'a>(source: &'a str, before: &'a str) -> impl Iterator<Item = &'a str> {
    source.split(before).skip(1).filter_map(|rest| rest.split('"').next())
}

fn empty_env(_: &str) -> Option<String> {
    None
}

/// Returns the error message for a configuration, or an empty string if it is valid.
fn problems(config: &Value) -> String {
    match config::parse(&config.to_string(), "q.yaml", &empty_env, &Flags::default()) {
        Ok(_) => String::new(),
        Err(error) => error.to_string(),
    }
}

/// Returns the `Debug` output of the parsed configuration, so that two configurations can be compared.
pub(crate) fn parsed_debug(config: &Value) -> String {
    let parsed = config::parse(&config.to_string(), "q.yaml", &empty_env, &Flags::default());
    let mut shown = format!("{:?}", parsed.unwrap_or_else(|error| panic!("{error}: {config}")));
    for port in [4000, 7946, 8080, 8081, 9090] {
        // Treat the default listen address as `[::]`. It differs only in falling back to IPv4.
        shown = shown.replace(&format!("Everywhere({port})"), &format!("At([::]:{port})"));
    }
    shown
}

/// Returns a valid configuration with one deployment and one limit.
pub(crate) fn minimal_config() -> Value {
    let limit = json!({"unit": "tokens", "amount": 100_000, "window": "60s"});
    json!({"deployments": [{"id": "a", "model": "m", "upstream": "http://127.0.0.1:1/v1", "limits": [limit]}]})
}

/// Returns the value at a field path such as `deployments[].wait`, where `[]` selects the first element.
fn field_mut<'a>(config: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(config, |config, name| match name.strip_suffix("[]") {
        Some(list) => &mut config[list][0],
        None => &mut config[name],
    })
}

/// Converts a documented field path to the form used in error messages.
fn error_path(path: &str) -> String {
    path.replace("[]", "[0]")
}

/// Parses a documented value as JSON, or as a plain string if it is not valid JSON.
fn parse_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| json!(text))
}

/// Returns the field names of the section at `path`, or `None` if it is not a section. The names are taken from the
/// parser's error message for an unknown field.
pub(crate) fn section_fields(path: &str) -> Option<Vec<String>> {
    let unknown = json!({"zzz": 1});
    let config = path.split('.').rev().filter(|name| !name.is_empty()).fold(unknown, |inner, name| {
        let mut map = serde_json::Map::new();
        match name.strip_suffix("[]") {
            Some(list) => map.insert(list.to_owned(), json!([inner])),
            None => map.insert(name.to_owned(), inner),
        };
        Value::Object(map)
    });
    let message = problems(&config);
    let (_, known) = message.split_once("unknown field `zzz`, expected one of ")?;
    Some(known.lines().next()?.split(", ").map(str::to_owned).collect())
}

/// Recursively collects the paths of all fields and subsections of a section.
fn find(section: &str, fields: &mut Names, sections: &mut Names) {
    for name in section_fields(section).unwrap() {
        let path = if section.is_empty() { name } else { format!("{section}.{name}") };
        let inside = [path.clone(), format!("{path}[]")].into_iter().find(|path| section_fields(path).is_some());
        match inside {
            Some(inside) => {
                sections.insert(path);
                find(&inside, fields, sections);
            }
            None => {
                fields.insert(path);
            }
        }
    }
}

/// Returns the paths of all fields and of all sections in the config file.
pub(crate) fn fields() -> (Names, Names) {
    let (mut fields, mut sections) = (Names::new(), Names::new());
    find("", &mut fields, &mut sections);
    (fields, sections)
}

#[test]
fn documented_fields_match_parser() {
    let (fields, sections) = fields();
    assert!(fields.len() > 55 && sections.contains("deployments[].limits"), "{fields:?} {sections:?}");
    let listed: Vec<String> = rows(&config_page(), "field").iter().map(|row| quoted(&row[0]).remove(0)).collect();
    let unique: Names = listed.iter().filter(|path| !sections.contains(*path)).cloned().collect();
    assert_eq!(unique, fields);
    assert_eq!(listed.iter().collect::<BTreeSet<_>>().len(), listed.len(), "a field is documented twice");
}

#[test]
fn documented_defaults_match_parser() {
    let mut compared = 0;
    for row in rows(&config_page(), "field") {
        let (path, default) = (&quoted(&row[0])[0], &row[2]);
        let mut config = minimal_config();
        // Some documented defaults apply only when another field is set.
        match path.rsplit('.').next().unwrap() {
            "parts" => config["deployments"][0]["limits"][0]["kind"] = json!("sliding"),
            "time_zone" => {
                config["deployments"][0]["limits"][0] = json!({"unit": "tokens", "amount": 5, "kind": "day"})
            }
            "listen" => config["proxy"]["open"] = json!(true),
            "wait" => config["deployments"][0]["burst_wait"] = json!("10s"),
            _ => {}
        }
        if path.starts_with("rls.") {
            config["rls"] = json!({});
        }
        if let Some(default) = value(default) {
            let absent = parsed_debug(&config);
            *field_mut(&mut config, path) = parse_value(default);
            // A written `wait` also overrides that of a caller's slots.
            let written = parsed_debug(&config).replace("has_default_wait: false", "has_default_wait: true");
            // A written `max_bodies` also applies under a memory limit.
            let written = written.replace("is_max_bodies_set: true", "is_max_bodies_set: false");
            // A written weight also overrides an inferred one.
            let written = written.replace("has_cached_weight: true", "has_cached_weight: false");
            let written = written.replace("output_weight: Some(1)", "output_weight: None");
            assert_eq!(written, absent, "{path}: {default}");
            compared += 1;
        } else if default == "required" {
            let both = json!({"certificate": "/none", "key": "/none"});
            if path.starts_with("proxy.tls.") {
                config["proxy"]["tls"] = both;
            }
            *field_mut(&mut config, path) = Value::Null;
            let message = problems(&config);
            let missing =
                message.contains(&format!("{}: is missing", error_path(path))) || message.contains("needs both files");
            assert!(missing, "{path}: {message}");
        } else {
            assert!(!default.is_empty() && !default.starts_with('`'), "{path} has no default");
        }
    }
    assert!(compared > 35, "{compared}");
}

#[test]
fn documented_ranges_match_error_messages() {
    let mut compared = 0;
    for row in rows(&config_page(), "field") {
        let (path, range) = (&quoted(&row[0])[0], &row[3]);
        let values = quoted(range);
        let (wrong, message) = match range.contains("` to `") {
            true => {
                let shown = |text: &String| scalar::duration(text).map_or(text.clone(), |value| format!("{value:?}"));
                let wrong = match (scalar::duration(&values[1]), values[1].parse::<i64>()) {
                    (Ok(_), _) => "9999d",
                    (_, Ok(_)) => "999999999999",
                    _ => "999GiB",
                };
                (wrong, format!("must lie between {} and {}", shown(&values[0]), shown(&values[1])))
            }
            false if !values.is_empty() => ("zzz", format!("is not one of: {}", values.join(", "))),
            false => continue,
        };
        let mut config = minimal_config();
        *field_mut(&mut config, path) = parse_value(wrong);
        let problems = problems(&config);
        assert!(problems.contains(&error_path(path)) && problems.contains(&message), "{path}: {message}: {problems}");
        compared += 1;
    }
    assert!(compared > 25, "{compared}");
}

/// Returns the allowed values of all enum fields, each as `field: value`.
pub(crate) fn choices() -> Names {
    let of = |path: &String| {
        let mut config = minimal_config();
        *field_mut(&mut config, path) = json!("zzz");
        let message = problems(&config);
        let (_, choices) = message.split_once("is not one of: ").unwrap_or_default();
        let choices = choices.lines().next().unwrap_or_default().split(", ");
        choices.filter(|choice| !choice.is_empty()).map(|choice| format!("{path}: {choice}")).collect::<Names>()
    };
    fields().0.iter().flat_map(of).collect()
}

#[test]
fn documented_modes_exist() {
    let settings = rows(&config_page(), "setting").into_iter().map(|row| quoted(&row[0]).remove(0)).collect::<Names>();
    let mut config = minimal_config();
    config["deployments"][0]["mode"] = json!("zzz");
    let message = problems(&config);
    let error_path = |mode: &str| settings.iter().any(|setting| setting.split('.').next() == Some(mode));
    for mode in ["strict", "observe", "elastic", "sum"] {
        assert!(message.contains(mode) && error_path(mode), "{mode}: {message}");
    }
    for (mode, setting) in settings.iter().filter_map(|setting| setting.split_once('.')) {
        config["deployments"][0]["mode"] = json!({mode: {}});
        let message = problems(&config);
        assert!(message.contains(&format!("mode.{mode}.{setting}: is missing")), "{message}");
    }
}

#[test]
fn documented_reload_behaviour_matches_code() {
    // The reload code does not list `proxy.open`, because it only affects the default of `proxy.listen`.
    let mut known: Names = ["proxy.open".to_owned()].into();
    let source = file("src/server/reload.rs");
    let (_, body) = source.split_once("fn needs_restart(").unwrap();
    known.extend(after(body.split("parts.into_iter()").next().unwrap(), "        (\"").map(str::to_owned));
    // This field belongs to LiteLLM's config file, so the page does not list it.
    assert!(known.remove("general_settings.master_key"));
    assert!(known.remove("proxy timeouts or size limits"));
    let is_bound = |path: &str| path.starts_with("proxy.timeouts.") || BOUNDS.contains(&path);
    const BOUNDS: [&str; 4] =
        ["proxy.max_connections", "proxy.max_streams", "proxy.max_headers", "proxy.max_header_bytes"];
    let mut listed = Names::new();
    for row in rows(&config_page(), "field") {
        let path = quoted(&row[0]).remove(0);
        let is_deployments = ["litellm_config", "prices_file"].contains(&&*path) || path.starts_with("deployments");
        if !is_deployments && !is_bound(&path) && !path.starts_with("proxy.tls.") {
            listed.insert(path);
        }
    }
    assert_eq!(listed, known);
}

#[test]
fn example_config_is_valid_and_has_every_field() {
    let page = config_page();
    let example = page.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    let path = std::env::temp_dir().join(format!("quotum-example-{}.yaml", std::process::id()));
    fs::write(&path, example).unwrap();
    let checked = config::check_offline(&path);
    fs::remove_file(&path).unwrap();
    assert_eq!(checked.unwrap_or_else(|error| panic!("{error}")).deployments, 1);
    fn flat(value: &Value, path: &str, found: &mut Names) {
        match value {
            // The keys of these maps are chosen by the user or listed on another page, so they are not fields.
            Value::Object(_)
                if [
                    "rls.domains",
                    "deployments[].classes",
                    "deployments[].headers",
                    "deployments[].retries_by_status",
                    "deployments[].price",
                ]
                .contains(&path) =>
            {
                found.insert(path.to_owned());
            }
            Value::Object(map) => map.iter().for_each(|(name, value)| {
                let dot = if path.is_empty() { "" } else { "." };
                flat(value, &format!("{path}{dot}{name}"), found);
            }),
            Value::Array(list) if list.iter().any(Value::is_object) => {
                list.iter().for_each(|value| flat(value, &format!("{path}[]"), found));
            }
            _ => {
                found.insert(path.to_owned());
            }
        }
    }
    // A limit can have this field only in the callers file.
    let mut in_example = Names::from(["deployments[].limits[].mode".to_owned()]);
    flat(&serde_saphyr::from_str(example).unwrap(), "", &mut in_example);
    assert_eq!(in_example, fields().0);
}

/// Returns the names of the environment variables that the config loader and the commands read.
pub(crate) fn variables() -> Names {
    let looked_up = RefCell::new(Names::new());
    let env = |name: &str| {
        looked_up.borrow_mut().insert(name.to_owned());
        name.starts_with("KUBERNETES_").then(|| "h".to_owned())
    };
    let mut config = minimal_config();
    config["gossip"] = json!({"insecure": true, "seeds": ["a:7946"], "pods": "app=quotum"});
    let entry = |model: &str| json!({"model_name": "m", "litellm_params": {"model": model, "api_base": "http://h", "api_version": "2024-10-21"}});
    let litellm = ["openai/a", "anthropic/a", "azure/a", "groq/a"].map(entry);
    for text in [config.to_string(), format!("model_list: {}", json!(litellm))] {
        // Only the lookups matter, so a parse error is ignored.
        let _ = config::parse(&text, "q.yaml", &env, &Flags::default());
    }
    let _ = config::load(None, &env, &Flags::default());
    let mut looked_up = looked_up.into_inner();
    for source in [
        "src/command/main.rs",
        "src/command/client.rs",
        "src/pod/commands/client.rs",
        "src/command/demo/mod.rs",
        "src/server/mod.rs",
    ] {
        looked_up.extend(after(&file(source), "environment(\"").map(str::to_owned));
    }
    looked_up
}

#[test]
fn documented_variables_match_lookups() {
    let listed: Names = rows(&cli_page(), "variable").iter().flat_map(|row| quoted(&row[0])).collect();
    assert_eq!(listed, variables().into_iter().filter(|name| !name.starts_with("QUOTUM_")).collect());
}

/// Returns the default value of every flag, keyed by command and flag.
pub(crate) fn flags() -> BTreeMap<(String, String), String> {
    let command = Cli::command();
    let mut flags = BTreeMap::new();
    let nested = command.get_subcommands().flat_map(|outer| {
        outer.get_subcommands().map(|inner| (format!("{} {}", outer.get_name(), inner.get_name()), inner))
    });
    for (name, command) in command.get_subcommands().map(|it| (it.get_name().to_owned(), it)).chain(nested) {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let Some(long) = arg.get_long().filter(|long| *long != "help") else { continue };
            let is_switch = !arg.get_action().takes_values();
            let default: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
            let default = if is_switch { String::new() } else { default.join(",") };
            flags.insert((name.clone(), format!("--{long}")), default);
        }
    }
    flags
}

#[test]
fn serve_help_lists_every_variable_and_default() {
    let mut command = Cli::command();
    let serve = command.find_subcommand_mut("serve").unwrap();
    let text = serve.render_long_help().to_string();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').map(str::to_owned);
    let is_ours = |name: &String| name.starts_with("QUOTUM_");
    assert_eq!(words.filter(is_ours).collect::<Names>(), variables().into_iter().filter(is_ours).collect());
    for arg in serve.get_arguments().filter(|arg| arg.get_id() != "help" && !arg.is_hide_set() && !arg.is_positional())
    {
        let help = arg.get_help().unwrap().to_string();
        assert!(help.contains("[env: QUOTUM_") && help.contains("[default: "), "{help}");
    }
    // The defaults in the help text must match the real ones.
    let config = config::parse(&minimal_config().to_string(), "q.yaml", &empty_env, &Flags::default()).unwrap();
    assert!(text.contains(&format!("[default: {}]", config.gossip.cluster)), "{text}");
    let mut open = minimal_config();
    open["proxy"] = json!({"open": true});
    for (listen, port) in [("gossip", 7946), ("admin", 9090), ("proxy", 4000)] {
        assert!(text.contains(&format!("[default: [::]:{port}")), "{listen}: {text}");
        assert!(parsed_debug(&open).contains(&format!("At([::]:{port})")), "{listen}");
    }
}

/// Returns the numbers in the text that are whole words and fit in a `u8`.
fn numbers(text: &str) -> impl Iterator<Item = u8> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter_map(|word| word.parse().ok())
}

#[test]
fn help_lists_every_exit_code() {
    // `ExitCode::SUCCESS` and `ExitCode::FAILURE`, which do not appear as numbers in the source.
    let mut codes: BTreeSet<u8> = [0, 1].into();
    for path in [
        "src/command/main.rs",
        "src/command/demo/mod.rs",
        "src/command/demo/report.rs",
        "src/server/mod.rs",
        "src/config/model/problem.rs",
    ] {
        let source = file(path);
        for name in ["fn exit_code(", "async fn interrupted("] {
            for body in source.split(name).skip(1) {
                codes.extend(numbers(
                    body.split_once('{').unwrap().1.split("\n    }\n").next().unwrap().split("\n}\n").next().unwrap(),
                ));
            }
        }
        for before in ["ExitCode::from(", "const BAD_CONFIG: u8 = "] {
            codes
                .extend(source.split(before).skip(1).filter_map(|rest| numbers(rest.split([')', ';']).next()?).next()));
        }
    }
    assert!(file("src/server/mod.rs").contains("std::process::exit(128 + number)"));
    let listed: BTreeSet<u8> = Cli::command().get_subcommands().flat_map(|it| exit_codes(it.get_name())).collect();
    assert_eq!(listed, codes);
}

/// Returns the exit codes listed in a command's help text.
pub(crate) fn exit_codes(command: &str) -> BTreeSet<u8> {
    let shown = Cli::command().find_subcommand_mut(command).unwrap().render_long_help().to_string();
    let (_, codes) = shown.split_once("Exit codes: ").unwrap();
    assert!(codes.starts_with("0 "), "{shown}");
    numbers(codes.split("\n\n").next().unwrap()).collect()
}
