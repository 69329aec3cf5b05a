//! Tests that the config files and commands in README.md and docs/quickstart.md work as written.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::harness::{Folder, http_request};

const README: &str = include_str!("../../README.md");
const QUICKSTART: &str = include_str!("../../docs/quickstart.md");
const CONFIGURATION: &str = include_str!("../../docs/configuration.md");

fn quotum() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
    command.env_clear().stdin(Stdio::null());
    command
}

/// Returns the text between the first `from` and the next `to`.
fn between<'a>(page: &'a str, from: &str, to: &str) -> &'a str {
    let (_, rest) = page.split_once(from).unwrap_or_else(|| panic!("the page lacks {from:?}"));
    rest.split_once(to).unwrap().0
}

#[test]
fn readme_and_quickstart_configs_are_valid() {
    for page in [README, QUICKSTART] {
        let folder = Folder::new();
        let file = folder.write("quotum.yaml", between(page, "```yaml\n", "```"));
        let checked = quotum().args(["check-config", &file]).env("OPENAI_API_KEY", "sk-test").output().unwrap();
        assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    }
}

/// The example uses an OpenAI model, and OpenAI counts cached tokens in full against its rate limits.
#[test]
fn the_example_counts_cached_tokens_in_full() {
    let example = between(CONFIGURATION, "model: gpt-4o ", "```");
    assert_eq!(between(example, "cached_input:", "\n").trim(), "1");
}

#[test]
fn readme_request_succeeds() {
    let mut pod = quotum()
        .arg("serve")
        .env("QUOTUM_PROXY_LISTEN", "127.0.0.1:0")
        .env("QUOTUM_ADMIN_LISTEN", "127.0.0.1:0")
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(pod.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let listens: Value = serde_json::from_str(&line).unwrap();

    let body = between(README, "-d '", "'\n");
    let response = http_request(
        listens["proxy"].as_str().unwrap(),
        "POST",
        "/v1/chat/completions",
        "content-type: application/json\r\n",
        body,
    );
    pod.kill().unwrap();
    pod.wait().unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("\"usage\""), "{response}");
}

#[test]
fn help_prints_the_embedded_manual() {
    let help = |topic: &[&str]| quotum().arg("help").args(topic).output().unwrap();
    let commands = String::from_utf8(help(&["help"]).stdout).unwrap();
    let pages = between(&commands, "or one of: ", "\n");
    for page in pages.trim_end_matches('.').split(", ") {
        let printed = help(&[page]);
        let text = std::fs::read_to_string(format!("docs/{page}.md")).unwrap();
        assert!(
            printed.status.success() && String::from_utf8_lossy(&printed.stdout).trim_end() == text.trim_end(),
            "{page}"
        );
    }
    assert_eq!(help(&["nothing"]).status.code(), Some(64));
    assert!(String::from_utf8_lossy(&help(&["serve"]).stdout).contains("Usage: quotum serve"));
}
