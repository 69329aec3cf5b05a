//! Every example on a page is one that works: each is tried in the way of its language.
//!
//! Knows what examples are written in. Must not know which there are: those of a new page are tried from its first day. What
//! a newcomer types is also typed, by `tests/examples/run`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Parser;
use quotum::config;
use serde_json::{Value, json};

use super::deploy::deploy;
use super::reference::{file, variables};
use crate::Cli;

/// A block of a page between two fences.
struct Example {
    page: String,
    line: usize,
    language: String,
    text: String,
}

/// Returns the pages below a folder, without what is built or hidden.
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
        assert!(open.is_none(), "{page} ends inside an example");
    }
    examples
}

#[test]
fn every_example_on_every_page_is_one_that_works() {
    let examples = examples();
    assert!(examples.len() > 30, "{}", examples.len());
    for example in &examples {
        let result = match example.language.as_str() {
            "" => Ok(()), // A drawing, or what a command prints.
            "rust" | "rust,no_run" => is_compiled(&example.page),
            "yaml" => is_configuration(&example.text),
            "toml" => has_our_features(&example.text),
            "console" => can_be_typed(&example.text),
            "dockerfile" => installs_our_wheel(&example.text),
            "python" => is_run(&example.page),
            "py" => is_run_with_the_stub(&example.page),
            other => Err(format!("say here how examples in `{other}` are tried")),
        };
        let known = unknown_variable(&example.text).map_or(Ok(()), |name| Err(format!("no {name} is read")));
        if let Err(why) = result.and(known) {
            panic!("{}:{}: {why}", example.page, example.line);
        }
    }
}

/// Rustdoc compiles the examples of the pages that the library includes.
fn is_compiled(page: &str) -> Result<(), String> {
    let is_included = file("src/lib.rs").contains(&format!("#[doc = include_str!(\"../{page}\")]"));
    if is_included { Ok(()) } else { Err("src/lib.rs does not include this page, so nothing compiles it".into()) }
}

/// Checks that the wrapper's tests run the examples of this page, which need an upstream.
fn is_run_with_the_stub(page: &str) -> Result<(), String> {
    let tests = "bindings/python/tests/test_wrap.py";
    if file(tests).contains(&format!("\"{page}\"")) { Ok(()) } else { Err(format!("{tests} does not run this page")) }
}

/// `bindings/python/tests/test_pages.py` runs the examples of these pages.
fn is_run(page: &str) -> Result<(), String> {
    let is_known = !page.contains('/') || page.starts_with("docs/") || page.starts_with("bindings/");
    if is_known { Ok(()) } else { Err("test_pages.py does not look there".into()) }
}

/// Returns the path of a file for a text. Several tests try texts at once.
fn place(name: &str, text: &str) -> PathBuf {
    std::env::temp_dir().join(format!("quotum-page-{name}-{}-{:x}.yaml", std::process::id(), text.as_ptr() as usize))
}

/// A part of LiteLLM's file is checked within a whole one, and of Helm's values for LiteLLM the file in them.
fn is_configuration(text: &str) -> Result<(), String> {
    let mut value: Value = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
    if value.get("keys").is_some() {
        return is_file_of_callers(text);
    }
    if value.get("domain").is_some() {
        return is_rule_file(text);
    }
    if let Some(inner) = value.get("proxy_config") {
        value = inner.clone();
    }
    let entry = json!({"model_name": "m", "litellm_params": {"model": "openai/m", "api_key": "sk-a", "tpm": 1000}});
    let is_part = value.get("model_info").or(value.get("quotum")).is_some();
    if is_part || value["model_list"] == json!([]) {
        value["model_list"] = json!([entry]);
        if let Some(about) = value.as_object_mut().and_then(|file| file.remove("model_info")) {
            value["model_list"][0]["model_info"] = about;
        }
    }
    let path = place("whole", text);
    fs::write(&path, value.to_string()).unwrap();
    let checked = config::check_offline(&path);
    fs::remove_file(&path).unwrap();
    match checked {
        // What it does not read of LiteLLM's file it says, and the entry is not served.
        Ok(checked)
            if checked.deployments == 0 && ["litellm_config", "rls"].iter().all(|name| value.get(name).is_none()) =>
        {
            Err(checked.remarks.join("\n"))
        }
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

fn is_file_of_callers(text: &str) -> Result<(), String> {
    let [callers, whole] = ["callers", "with"].map(|name| place(name, text));
    let limits = json!([{"unit": "requests", "amount": 1, "window": "1s"}]);
    let deployment = json!({"model": "m", "upstream": "http://127.0.0.1:1/v1", "limits": limits});
    fs::write(&callers, text).unwrap();
    fs::write(&whole, json!({"proxy": {"callers_file": callers}, "deployments": [deployment]}).to_string()).unwrap();
    let read = config::Source { path: Some(whole.clone()), ..config::Source::default() }.load();
    [callers, whole].iter().for_each(|path| fs::remove_file(path).unwrap());
    match read {
        Ok(read) if read.proxy.callers.keys.is_empty() => Err("nobody is known by it".into()),
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// One of Envoy's rate limit service.
fn is_rule_file(text: &str) -> Result<(), String> {
    let rules = place("rules", text);
    fs::write(&rules, text).unwrap();
    let checked = config::check_path(&rules, true);
    fs::remove_file(rules).unwrap();
    checked.map(drop).map_err(|error| error.to_string())
}

fn has_our_features(text: &str) -> Result<(), String> {
    let ours = file("Cargo.toml");
    let mut named = text.split("features = [").skip(1).flat_map(|rest| {
        let list = rest.split(']').next().unwrap_or_default();
        list.split(',').map(|name| name.trim().trim_matches('"'))
    });
    match named.find(|name| !ours.contains(&format!("\n{name} = ["))) {
        Some(name) => Err(format!("there is no feature {name}")),
        None => Ok(()),
    }
}

fn installs_our_wheel(text: &str) -> Result<(), String> {
    let wheel = format!("quotum-{}-cp310-abi3-", env!("CARGO_PKG_VERSION"));
    if text.contains(&wheel) { Ok(()) } else { Err(format!("the wheel is called {wheel}...")) }
}

/// The shell reads it, this command knows its commands and flags, and the repository has the files that are named.
fn can_be_typed(text: &str) -> Result<(), String> {
    // Where a prompt is shown, so is what is printed.
    let typed: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    let text = if typed.is_empty() { text.to_owned() } else { typed.join("\n") };
    let read = Command::new("bash").args(["-n", "-c", &text]).output().unwrap();
    if !read.status.success() {
        return Err(String::from_utf8_lossy(&read.stderr).into_owned());
    }
    let text = text.replace("\\\n", " ");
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
        if words.first().is_some_and(|name| ["quotum", "/quotum"].contains(name))
            && let Err(error) = Cli::try_parse_from(&words)
        {
            return Err(error.to_string());
        }
        for path in words.iter().map(|word| word.trim_start_matches("./").trim_end_matches([')', '"'])) {
            let is_ours = ["bindings/", "tests/", "release/", "deploy/", "docs/", ".ci/"]
                .iter()
                .any(|folder| path.starts_with(folder));
            // The second is Kubernetes' name of the Deployment.
            let is_made = text.contains(&format!("> {path}")) || path == "deploy/quotum";
            if is_ours && !is_made && !deploy().join("..").join(path).exists() {
                return Err(format!("there is no {path}"));
            }
        }
    }
    Ok(())
}

/// Returns a variable of quotum's name that nothing reads.
fn unknown_variable(text: &str) -> Option<String> {
    let known = variables();
    let mut names =
        text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("QUOTUM_"));
    // The gates read this one.
    names.find(|name| *name != "QUOTUM_CI" && !known.contains(*name)).map(str::to_owned)
}

#[test]
fn an_example_that_is_broken_is_noticed() {
    for text in [
        "quotum serv --config quotum.yaml\n",
        "quotum status --wach\n",
        "for n in 1 2; do\n",
        "$ quotum dev --pod 3\nprinted\n",
        "tests/nothing/run\n",
    ] {
        assert!(can_be_typed(text).is_err(), "{text}");
    }
    for text in ["deployments: [{ model: m }]\n", "quotum: { withot: [guardrails] }\n", "model_list: [\n"] {
        assert!(is_configuration(text).is_err(), "{text}");
    }
    assert!(has_our_features("quotum = { features = [\"clusters\"] }").is_err());
    assert!(is_compiled("docs/quickstart.md").is_err());
    assert_eq!(unknown_variable("QUOTUM_SEED=a:1 quotum serve").as_deref(), Some("QUOTUM_SEED"));
}
