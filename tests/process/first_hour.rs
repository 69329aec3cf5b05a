//! Tests of what a new user sees first: the output at start-up, and the reports of common mistakes.

use crate::harness::{Folder, LOOPBACK, Pod, output, quotum, status_code, until};

const BODY: &str = r#"{"model": "gpt", "max_tokens": 900, "messages": [{"role": "user", "content": "hello"}]}"#;

/// Returns a config with one deployment of the model `gpt`, which has these further `settings`.
fn config(upstream: &str, settings: &str) -> String {
    format!("deployments: [{{ model: gpt, upstream: '{upstream}', {settings} }}]\n")
}

/// Starts a pod in front of a stub, at this path of the stub. The stub is returned so that it keeps running.
fn pod_and_stub(folder: &Folder, path: &str, settings: &str) -> (Pod, Pod) {
    let stub = Pod::start_stub(folder);
    let upstream = format!("http://{}{path}", stub.addr("stub"));
    let file = folder.write("quotum.yaml", &config(&upstream, settings));
    let pod = Pod::spawn(folder, "pod", quotum(&["serve", &file]).envs(LOOPBACK));
    (pod, stub)
}

#[test]
fn status_reports_an_upstream_that_rejects_every_request() {
    let folder = Folder::new();
    let (pod, _stub) = pod_and_stub(&folder, "/wrong", "unlimited: true");

    for _ in 0..4 {
        assert_eq!(status_code(&pod.post_chat("", BODY)), 404);
    }
    assert!(pod.status().get("rejecting_upstreams").is_none(), "a few invalid requests are normal");

    assert_eq!(status_code(&pod.post_chat("", BODY)), 404);
    let printed = pod.printed_status();
    assert!(printed.contains("has rejected the last 5 requests, most recently with status 404."), "{printed}");
    assert!(printed.contains("such as /v1"), "{printed}");
    pod.await_log("upstream_rejecting");

    let status = pod.status();
    assert_eq!(status["traffic"][0]["invalid"], 5);
    assert_eq!(status["upstreams"], serde_json::json!([]), "the upstream itself has not failed");
}

#[test]
fn success_ends_the_report_of_a_rejecting_upstream() {
    let folder = Folder::new();
    let (pod, _stub) = pod_and_stub(&folder, "/v1", "unlimited: true");
    let reject = |count| {
        for _ in 0..count {
            assert_eq!(status_code(&pod.post_chat("x-stub-fault: 400\r\n", BODY)), 400);
        }
    };

    reject(5);
    assert_eq!(pod.status()["rejecting_upstreams"][0]["status"], 400);

    assert_eq!(status_code(&pod.post_chat("", BODY)), 200);
    until("the report has ended", || pod.status().get("rejecting_upstreams").is_none());

    reject(4);
    assert!(pod.status().get("rejecting_upstreams").is_none(), "the count starts again");
}

#[test]
fn corrected_url_ends_the_reports_of_the_old_deployment() {
    for (wrong, field) in [("STUB/wrong", "rejecting_upstreams"), ("127.0.0.1:1/v1", "upstreams")] {
        let folder = Folder::new();
        let stub = Pod::start_stub(&folder);
        let at = |address: &str| {
            config(&format!("http://{}", address.replace("STUB", stub.addr("stub"))), "unlimited: true")
        };
        let file = folder.write("quotum.yaml", &at(wrong));
        let pod = Pod::spawn(&folder, "pod", quotum(&["serve", &file]).envs(LOOPBACK));
        for _ in 0..5 {
            pod.post_chat("", BODY);
        }
        assert!(pod.status()[field][0].is_object(), "{field}");

        pod.reload("quotum.yaml", &at("STUB/v1"));

        until("the report has ended", || pod.status()[field][0].is_null());
    }
}

#[test]
fn excess_of_a_dry_run_is_reported_neither_during_it_nor_afterwards() {
    let folder = Folder::new();
    let limits = "limits: [{ unit: tokens, amount: 10000, window: 100d, at_once: true }]";
    let (pod, stub) = pod_and_stub(&folder, "/v1", &format!("mode: observe, {limits}"));
    assert_eq!(status_code(&pod.post_chat("x-stub-prompt-tokens: 20000\r\n", BODY)), 200);
    until("the overrun is charged", || pod.status()["limits"][0]["quotas"][0]["used"].as_u64() > Some(10_000));
    assert!(pod.status()["limits"][0]["excess"].is_null());

    pod.reload("quotum.yaml", &config(&format!("http://{}/v1", stub.addr("stub")), limits));

    until("the limit is enforced", || pod.status()["limits"][0]["mode"] == "strict");
    assert!(pod.status()["limits"][0]["excess"].is_null());
}

#[test]
fn rejection_says_that_max_tokens_counts_in_full_only_where_it_does() {
    for (provider, counts_in_full) in [("provider: openai, ", true), ("", false)] {
        let folder = Folder::new();
        let settings = format!("{provider}reserve: bound, limits: [{{ unit: tokens, amount: 800, window: 60s }}]");
        let (pod, _stub) = pod_and_stub(&folder, "/v1", &settings);

        let response = pod.post_chat("", BODY);

        assert_eq!(status_code(&response), 429);
        assert_eq!(response.contains("All of max_tokens counts against this limit"), counts_in_full, "{response}");
    }
}

#[test]
fn startup_log_has_the_urls_and_the_limits() {
    let folder = Folder::new();
    let (pod, _stub) = pod_and_stub(&folder, "/v1", "limits: [{ unit: tokens, amount: 800, window: 60s }]");

    pod.await_log(&format!("http://{}/v1", pod.addr("proxy")));
    pod.await_log(&format!("http://{}/", pod.addr("admin")));
    pod.await_log("gpt: 800 tokens per 60s");
}

#[test]
fn check_config_starts_with_its_verdict_and_warns_of_a_variables_name_as_a_key() {
    let folder = Folder::new();
    let litellm = |key: &str| {
        format!(
            "model_list: [{{ model_name: gpt, litellm_params: {{ model: openai/gpt, tpm: 9000, api_key: {key} }} }}]"
        )
    };
    let native = |key: &str| config("http://127.0.0.1:1/v1", &format!("unlimited: true, api_key: {key}"));

    for (key, is_name) in [("OPENAI_API_KEY", true), ("HF_TOKEN", true), ("sk-test", false), ("EMPTY", false)] {
        for text in [native(key), litellm(key)] {
            let file = folder.write("quotum.yaml", &text);
            let (code, printed, _) = output(&mut quotum(&["check-config", &file]));

            assert_eq!(code, 0, "{printed}");
            assert!(printed.starts_with(&format!("{file}: fine, 1 deployment\n")), "{printed}");
            assert_eq!(printed.contains("os.environ/"), is_name, "{printed}");
            assert!(!printed.contains(key), "the value may be a real key: {printed}");
        }
    }
}

#[test]
fn check_config_lists_the_rate_limits_of_callers() {
    let folder = Folder::new();
    let file = folder.write(
        "callers.yaml",
        "callers:\n\
         - each: team\n  \
           limits: [{ unit: tokens, amount: 300, window: 60s }, { unit: requests, amount: 7, window: 60s, mode: observe }]\n",
    );

    let (_, printed, _) = output(&mut quotum(&["check-config", &file]));

    assert!(printed.starts_with(&format!("{file}: fine, callers file")), "{printed}");
    assert!(printed.contains("\n  each team: 300 tokens per 60s\n"), "{printed}");
}

#[test]
fn completions_name_the_commands_and_their_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, _) = output(&mut quotum(&["completions", shell]));

        assert_eq!(code, 0);
        assert!(script.contains("check-config") && script.contains("offline"), "{shell}: {script}");
    }
    assert_eq!(output(&mut quotum(&["completions", "cmd"])).0, 64);
}
