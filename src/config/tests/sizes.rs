//! Large files, and files that use many aliases.

use std::fmt::Write;

use super::*;

fn keys(count: usize, fields: &str) -> String {
    (0..count).map(|number| format!("  - {{ sha256: a{number:063x}{fields} }}\n")).collect()
}

fn callers(text: &str) -> Result<callers::Callers, String> {
    read_callers(Path::new("callers.yaml"), text.as_bytes()).map_err(|error| error.to_string())
}

#[test]
fn every_kind_of_file_can_use_one_anchor_many_times() {
    let limits = "&usual [{ unit: tokens, amount: 100, window: 60s }]";
    let deployment = |n: usize| {
        let limits = if n == 0 { limits } else { "*usual" };
        format!("  - {{ model: m{n}, upstream: 'http://127.0.0.1:1/v1', limits: {limits} }}\n")
    };
    let own = read(&format!("deployments:\n{}", (0..200).map(deployment).collect::<String>())).unwrap();
    assert_eq!(own.deployments.len(), 200);

    let entry = |n| format!("  - {{ model_name: m{n}, litellm_params: {{ <<: *usual, model: openai/m{n} }} }}\n");
    let entries: String = (0..200).map(entry).collect();
    let litellm = format!("x: &usual {{ api_base: 'http://127.0.0.1:1/v1', rpm: 60 }}\nmodel_list:\n{entries}");
    assert_eq!(read(&litellm).unwrap().deployments.len(), 200);

    let text = format!("callers: [{{ each: team, limits: {limits} }}]\nkeys:\n{}", keys(200, ", limits: *usual"));
    assert!(callers(&text).unwrap().keys.values().all(|key| key.quotas.len() == 1));
}

#[test]
fn many_entries_can_be_commented_out() {
    let commented = "  # - { sha256: revoked }\n".repeat(200);
    assert_eq!(callers(&format!("keys:\n{commented}{}{commented}", keys(1, ""))).unwrap().keys.len(), 1);
    assert_eq!(callers(&format!("keys:\n  -\n{commented}    {}", &keys(1, "")[4..])).unwrap().keys.len(), 1);
}

#[test]
fn aliases_that_expand_without_bound_are_rejected_in_plain_words() {
    let mut text = "a0: &a0 [x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        writeln!(text, "a{level}: &a{level} [{}]", format!("*a{}, ", level - 1).repeat(8)).unwrap();
    }
    let problems = problems(&format!("{text}model_list: []\n"));
    assert!(problems.contains("is too large. With its aliases expanded"), "{problems}");
}

#[test]
fn callers_file_has_at_most_100_000_keys() {
    // Reaching the last key shows that the parser's own limits allow 100,000.
    let error = callers(&format!("keys:\n{}", keys(100_001, ""))).unwrap_err();
    assert!(error.contains("lists more than 100,000 keys"), "{error}");
}
