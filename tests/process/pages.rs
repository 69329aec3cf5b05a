//! Tests that the config files and commands in README.md and docs/quickstart.md work as written.

use crate::harness::{Folder, LOOPBACK, Pod, quotum};

const README: &str = include_str!("../../README.md");
const QUICKSTART: &str = include_str!("../../docs/quickstart.md");
const CONFIGURATION: &str = include_str!("../../docs/configuration.md");

/// Returns the text between the first `from` and the next `to`.
fn between<'a>(page: &'a str, from: &str, to: &str) -> &'a str {
    let (_, rest) = page.split_once(from).unwrap_or_else(|| panic!("the page lacks {from:?}"));
    rest.split_once(to).unwrap().0
}

#[test]
fn quickstart_config_is_valid() {
    let folder = Folder::new();
    let file = folder.write("quotum.yaml", between(QUICKSTART, "```yaml\n", "```"));
    let checked = quotum(&["check-config", &file]).output().unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
}

/// The example uses an OpenAI model, and OpenAI counts cached tokens in full against its rate limits.
#[test]
fn the_example_counts_cached_tokens_in_full() {
    let example = between(CONFIGURATION, "model: gpt-4o ", "```");
    assert_eq!(between(example, "cached_input:", "\n").trim(), "1");
}

#[test]
fn readme_request_succeeds() {
    let pod = Pod::spawn(&Folder::new(), "pod", quotum(&["serve"]).envs(LOOPBACK));
    let response = pod.post_chat("content-type: application/json\r\n", between(README, "-d '", "'\n"));
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("\"usage\""), "{response}");
}

#[test]
fn help_prints_the_embedded_manual() {
    let help = |topic: &[&str]| quotum(&["help"]).args(topic).output().unwrap();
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
