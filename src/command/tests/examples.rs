//! Checks of every fenced code block in the Markdown files, with one rule per language.
//!
//! Pages are found by walking the repository, so new ones are covered automatically. `tests/examples/run` also executes
//! the commands in the README and the quickstart.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Parser;
use quotum::config;
use serde_json::{Value, json};

use super::deploy::deploy;
use super::reference::{file, variables};
use crate::Cli;

/// A fenced code block in a Markdown file.
struct Example {
    page: String,
    line: usize,
    language: String,
    text: String,
}

/// Recursively collects the Markdown files in a folder, skipping `target` and hidden directories.
fn pages(folder: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let (path, name) = (entry.path(), entry.file_name().into_string().unwrap());
        if path.is_dir() && !name.starts_with('.') && name != "target" {
            pages(&path, found);
        } else if name.ends_with(".md") {
            found.push(path.strip_prefix(deploy().join("..")).unwrap().to_str().unwrap().to_owned());
        }
    }
}

fn examples() -> Vec<Example> {
    let mut found = Vec::new();
    pages(&deploy().join(".."), &mut found);
    let mut examples = Vec::new();
    for page in found {
        let text = file(&page);
        let mut open: Option<Example> = None;
        for (number, line) in text.lines().enumerate() {
            match (line.trim_start().strip_prefix("```"), open.take()) {
                (Some(_), Some(example)) => examples.push(example),
                (Some(language), None) => {
                    let (page, language) = (page.clone(), language.to_owned());
                    open = Some(Example { page, line: number + 1, language, text: String::new() });
                }
                (None, Some(example)) => open = Some(Example { text: format!("{}{line}\n", example.text), ..example }),
                (None, None) => {}
            }
        }
        assert!(open.is_none(), "{page} has an unclosed code block");
    }
    examples
}

#[test]
fn all_documented_examples_are_valid() {
    let examples = examples();
    assert!(examples.len() > 30, "{}", examples.len());
    for example in &examples {
        let result = match example.language.as_str() {
            "" | "text" => Ok(()), // A diagram or command output.
            "rust" | "rust,no_run" => check_rust(&example.page),
            "rust,ignore" if is_compiled_elsewhere(&example.text) => Ok(()),
            "yaml" => check_yaml(&example.text),
            "json" => {
                serde_json::from_str::<serde_json::Value>(&example.text).map(drop).map_err(|error| error.to_string())
            }
            "diff" => check_diff(&example.text),
            "toml" => check_cargo_features(&example.text),
            "console" => check_console(&example.text),
            "dockerfile" => check_wheel_name(&example.text),
            "python" => check_python(&example.page),
            "py" => check_python_with_stub(&example.page),
            other => Err(format!("there is no check for `{other}` code blocks. Add one to this test")),
        };
        let known = unknown_variable(&example.text)
            .map_or(Ok(()), |name| Err(format!("the program does not read the variable {name}")));
        if let Err(why) = result.and(known) {
            panic!("{}:{}: {why}", example.page, example.line);
        }
    }
}

/// Checks that LiteLLM's values have each line that a diff removes.
fn check_diff(text: &str) -> Result<(), String> {
    let values = file("deploy/litellm/callback.yaml");
    let missing = text.lines().filter_map(|line| line.strip_prefix('-')).find(|line| !values.contains(line));
    missing.map_or(Ok(()), |line| Err(format!("deploy/litellm/callback.yaml has no line `{line}`")))
}

fn is_compiled_elsewhere(excerpt: &str) -> bool {
    let compact = |text: &str| text.replace(char::is_whitespace, "");
    ["examples/axum_proxy.rs", "tests/layer/order.rs"]
        .iter()
        .any(|path| compact(&file(path)).contains(&compact(excerpt)))
}

/// Checks that src/lib.rs includes this page, so that rustdoc compiles its examples.
fn check_rust(page: &str) -> Result<(), String> {
    let is_included = file("src/lib.rs").contains(&format!("#[doc = include_str!(\"../{page}\")]"));
    if is_included { Ok(()) } else { Err("src/lib.rs does not include this page, so nothing compiles it".into()) }
}

/// Checks that a test runs the examples of this page, which need an upstream.
fn check_python_with_stub(page: &str) -> Result<(), String> {
    let tests = [
        "bindings/python/tests/test_wrap.py",
        "bindings/python/tests/test_router.py",
        "tests/sdk/long/test_recipes.py",
    ];
    let is_run = tests.iter().any(|test| file(test).contains(&format!("\"{page}\"")));
    if is_run { Ok(()) } else { Err(format!("none of {tests:?} runs this page")) }
}

/// Checks that the page is in a folder whose Python examples `bindings/python/tests/test_pages.py` runs.
fn check_python(page: &str) -> Result<(), String> {
    let is_known = !page.contains('/') || page.starts_with("docs/") || page.starts_with("bindings/");
    if is_known { Ok(()) } else { Err("test_pages.py does not search this folder".into()) }
}

/// Returns a temporary file path that includes the address of `text`, so that parallel tests do not collide.
pub(super) fn temp_path(name: &str, text: &str) -> PathBuf {
    std::env::temp_dir().join(format!("quotum-page-{name}-{}-{:x}.yaml", std::process::id(), text.as_ptr() as usize))
}

/// Validates a YAML example, which must also leave `check-config` no hint to set `provider`.
fn check_yaml(text: &str) -> Result<(), String> {
    // The hint for LiteLLM's files has another form. Their examples keep LiteLLM's way of counting.
    load_yaml(text)?.into_iter().find(|it| it.contains("hint: set `provider")).map_or(Ok(()), Err)
}

/// Loads YAML as a callers file, an Envoy rule file or a config file, depending on its fields. Returns the lines that
/// describe a config file.
///
/// A fragment of a LiteLLM config is first completed to a full file. For Helm values of LiteLLM's chart, the config
/// under `proxy_config` is validated.
pub(super) fn load_yaml(text: &str) -> Result<Vec<String>, String> {
    let mut value: Value = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
    if ["keys", "issuers", "callers"].iter().any(|name| value.get(name).is_some()) {
        return check_callers_file(text).map(|()| Vec::new());
    }
    if value.get("domain").is_some() {
        return check_rule_file(text).map(|()| Vec::new());
    }
    if value.get("receivers").is_some() {
        return check_collector(text).map(|()| Vec::new());
    }
    if let Some(inner) = value.get("proxy_config") {
        value = inner.clone();
    }
    let entry = json!({"model_name": "m", "litellm_params": {"model": "openai/m", "api_key": "sk-a", "tpm": 1000}});
    let is_part = value.get("model_info").or(value.get("quotum")).is_some();
    let has_only_settings = value.get("litellm_settings").is_some() && value.get("model_list").is_none();
    if is_part || has_only_settings || value["model_list"] == json!([]) {
        value["model_list"] = json!([entry]);
        if let Some(about) = value.as_object_mut().and_then(|file| file.remove("model_info")) {
            value["model_list"][0]["model_info"] = about;
        }
    }
    let path = temp_path("whole", text);
    fs::write(&path, value.to_string()).unwrap();
    let checked = config::check_offline(&path);
    fs::remove_file(&path).unwrap();
    match checked {
        // An unsupported LiteLLM entry is skipped with only a warning, so treat having no deployments as an error.
        Ok(checked)
            if checked.deployments == 0 && ["litellm_config", "rls"].iter().all(|name| value.get(name).is_none()) =>
        {
            Err(checked.remarks.join("\n"))
        }
        Ok(checked) => Ok(checked.understood),
        Err(error) => Err(error.to_string()),
    }
}

fn check_callers_file(text: &str) -> Result<(), String> {
    let [callers, whole] = ["callers", "with"].map(|name| temp_path(name, text));
    let limits = json!([{"unit": "requests", "amount": 1, "window": "1s"}]);
    let deployment = json!({"price": {"input": 1, "output": 1}, "model": "m", "upstream": "http://127.0.0.1:1/v1", "limits": limits});
    fs::write(&callers, text).unwrap();
    fs::write(&whole, json!({"proxy": {"callers_file": callers}, "deployments": [deployment]}).to_string()).unwrap();
    let read = config::load(Some(&whole), &|_| None, &config::Flags::default());
    [callers, whole].iter().for_each(|path| fs::remove_file(path).unwrap());
    match read {
        Ok(read) if read.proxy.callers == Default::default() => Err("the callers file is empty".into()),
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Checks that an OpenTelemetry Collector configuration reads only fields that usage records have.
fn check_collector(text: &str) -> Result<(), String> {
    let page = file("docs/usage-records.md");
    let mut fields = text.split("from: attributes.").skip(1).filter_map(|rest| rest.split([',', ' ']).next());
    match fields.find(|field| !page.contains(&format!("`{field}`"))) {
        Some(field) => Err(format!("usage records have no field {field}")),
        None => Ok(()),
    }
}

/// Validates a rule file for Envoy's rate limit service.
fn check_rule_file(text: &str) -> Result<(), String> {
    let rules = temp_path("rules", text);
    fs::write(&rules, text).unwrap();
    let checked = config::check_path(&rules, true);
    fs::remove_file(rules).unwrap();
    checked.map(drop).map_err(|error| error.to_string())
}

fn check_cargo_features(text: &str) -> Result<(), String> {
    let ours = file("Cargo.toml");
    let text: String = text.lines().filter(|line| line.contains("quotum")).collect();
    let mut named = text.split("features = [").skip(1).flat_map(|rest| {
        let list = rest.split(']').next().unwrap_or_default();
        list.split(',').map(|name| name.trim().trim_matches('"'))
    });
    match named.find(|name| !ours.contains(&format!("\n{name} = ["))) {
        Some(name) => Err(format!("there is no feature {name}")),
        None => Ok(()),
    }
}

fn check_wheel_name(text: &str) -> Result<(), String> {
    let wheel = format!("quotum-{}-cp310-abi3-", env!("CARGO_PKG_VERSION"));
    if text.contains(&wheel) { Ok(()) } else { Err(format!("the wheel is called {wheel}...")) }
}

/// Checks a console example: the shell syntax is valid, its `quotum` commands parse, and the repository paths in it
/// exist.
fn check_console(text: &str) -> Result<(), String> {
    // In a block with `$ ` prompts, the other lines are output.
    let typed: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    let text = if typed.is_empty() { text.to_owned() } else { typed.join("\n") };
    let read = Command::new("bash").args(["-n", "-c", &text]).output().unwrap();
    if !read.status.success() {
        return Err(String::from_utf8_lossy(&read.stderr).into_owned());
    }
    // A quoted argument is one word.
    let join_quoted =
        |(index, part): (usize, &str)| if index % 2 == 1 { part.replace(' ', "_") } else { part.to_owned() };
    let join_line = |line: &str| String::from_iter(line.split_inclusive('"').enumerate().map(join_quoted)) + "\n";
    let text: String = text.replace("\\\n", " ").lines().map(join_line).collect();
    let commands = text.lines().flat_map(|line| line.split(" #").next().unwrap_or_default().split(['|', ';', '&']));
    for command in commands {
        let words: Vec<&str> = command.split_whitespace().collect();
        let is_setting = |word: &&str| {
            word.split_once('=')
                .is_some_and(|(name, _)| name.bytes().all(|byte| byte == b'_' || byte.is_ascii_uppercase()))
        };
        let start = words.iter().position(|word| *word == "--").map_or(0, |end| end + 1);
        let words: Vec<&str> =
            words[start..].iter().copied().skip_while(|word| *word == "do" || is_setting(word)).collect();
        let arguments = words.iter().take_while(|word| !word.starts_with('>'));
        if words.first().is_some_and(|name| ["quotum", "/quotum"].contains(name))
            && let Err(error) = Cli::try_parse_from(arguments)
        {
            return Err(error.to_string());
        }
        for path in words.iter().map(|word| word.trim_start_matches("./").trim_end_matches([')', '"'])) {
            let is_ours = ["bindings/", "tests/", "release/", "deploy/", "docs/", ".ci/"]
                .iter()
                .any(|folder| path.starts_with(folder));
            // Skip files that the example creates, and `deploy/quotum`, which is kubectl's name for the Deployment.
            let is_made = text.contains(&format!("> {path}")) || path == "deploy/quotum";
            if is_ours && !is_made && !deploy().join("..").join(path).exists() {
                return Err(format!("there is no {path}"));
            }
        }
    }
    Ok(())
}

/// Returns the first `QUOTUM_*` variable in the text that the program does not read.
fn unknown_variable(text: &str) -> Option<String> {
    let known = variables();
    let mut names =
        text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("QUOTUM_"));
    // `QUOTUM_CI` is read by the CI checks, not by the program.
    names.find(|name| *name != "QUOTUM_CI" && !known.contains(*name)).map(str::to_owned)
}

#[test]
fn broken_examples_are_detected() {
    for text in [
        "quotum serv --config quotum.yaml\n",
        "quotum status --wach\n",
        "for n in 1 2; do\n",
        "$ quotum dev --pod 3\nprinted\n",
        "tests/nothing/run\n",
    ] {
        assert!(check_console(text).is_err(), "{text}");
    }
    for text in ["deployments: [{ model: m }]\n", "quotum: { withot: [guardrails] }\n", "model_list: [\n"] {
        assert!(check_yaml(text).is_err(), "{text}");
    }
    let real = |more: &str| {
        let limits = "limits: [{ unit: tokens, amount: 100k, window: 60s }]";
        check_yaml(&format!("deployments: [{{ model: m, upstream: 'https://api.openai.com/v1', {limits}, {more} }}]"))
    };
    assert!(real("").unwrap_err().contains("provider: openai"));
    assert_eq!(real("provider: openai"), Ok(()));
    assert!(check_cargo_features("quotum = { features = [\"clusters\"] }").is_err());
    assert!(check_rust("docs/quickstart.md").is_err());
    assert_eq!(unknown_variable("QUOTUM_SEED=a:1 quotum serve").as_deref(), Some("QUOTUM_SEED"));
}

#[test]
fn commands_accept_each_others_spellings() {
    let parsed = |line: &str| format!("{:?}", Cli::try_parse_from(line.split(' ')).unwrap());
    assert_eq!(parsed("quotum demo --pods 5 --limit 1M"), parsed("quotum demo --replicas 5 --limit 1000000"));
    let verify = |limit: &str| parsed(&format!("quotum verify --url http://127.0.0.1:1 --model m --limit {limit}"));
    assert_eq!(verify("100k"), verify("100000"));
}
