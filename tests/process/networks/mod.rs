//! Forward proxies, private CAs and client certificates: the real binary against servers on loopback.
//!
//! Proxied upstreams have the name [`HOST`], which only the proxies of these tests resolve.

mod certificates;
mod proxies;
pub(crate) mod servers;
mod tinyproxy;

use crate::harness::{Folder, Pod, Variables, combined_output, until};

const HOST: &str = "upstream.test";

/// Returns a config with one deployment for each tuple of model, upstream URL and extra YAML fields.
fn config(deployments: &[(&str, &str, &str)]) -> String {
    let limits = "limits: [{ unit: requests, amount: 100000, window: 1h, at_once: true }]";
    let line = |(model, upstream, more): &(&str, &str, &str)| {
        format!("  - {{ id: {model}, model: {model}, upstream: '{upstream}', {limits}, {more} }}\n")
    };
    format!("deployments:\n{}", deployments.iter().map(line).collect::<String>())
}

/// Returns a LiteLLM configuration with the model `m`.
fn litellm(upstream: &str, params: &str, sections: &str) -> String {
    let params = format!("{{ model: openai/m, api_base: '{upstream}', api_key: k, rpm: 100000, {params} }}");
    format!("model_list: [{{ model_name: m, litellm_params: {params} }}]\n{sections}\n")
}

/// Returns the exit code and the output of `check-config`.
fn check(folder: &Folder, config: &str, variables: Variables<'_>) -> (i32, String) {
    folder.write("quotum.yaml", config);
    combined_output(folder.quotum(&["check-config", "quotum.yaml"]).envs(variables.iter().copied()))
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

/// Returns the whole response to a chat request.
fn chat(pod: &Pod, model: &str) -> String {
    let body = format!(r#"{{"model": "{model}", "max_tokens": 1, "messages": [{{"role": "user", "content": "a"}}]}}"#);
    pod.post_chat("", &body)
}

#[track_caller]
fn succeeds(pod: &Pod, model: &str) -> String {
    let response = chat(pod, model);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}\n{}", pod.log());
    response
}

/// Asserts that a request fails as unreachable for this reason, and that nothing has been charged.
#[track_caller]
fn assert_unreachable(pod: &Pod, reason: &str) {
    let response = chat(pod, "m");
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    assert!(response.contains("upstream_unreachable"), "{response}\n{}", pod.log());
    assert_eq!(header(&response, "x-ratelimit-remaining-requests"), "100000", "{response}");
    assert_contains(&pod.log(), reason);
}

/// Sends SIGHUP and waits for one more log line with this event.
fn reload(pod: &Pod, event: &str) {
    let before = pod.logged(event);
    pod.signal("HUP");
    until(event, || pod.logged(event) > before);
}

fn header<'a>(response: &'a str, name: &str) -> &'a str {
    response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
}
