//! Tests for error messages: they give the file, line, field and a fix, and never reveal a secret.

use super::*;

#[test]
fn every_problem_names_file_line_and_field() {
    let message = problems(&one_deployment("    wait: soon\n    mode: lax\n"));
    assert!(message.contains("q.yaml:7:11: deployments[0].wait: `soon` is not a duration"), "{message}");
    assert!(message.contains("q.yaml:8:11: deployments[0].mode: `lax` is not one of"), "{message}");
}

#[test]
fn unknown_field_is_an_error_with_its_line() {
    let message = problems(&one_deployment("    limit: 5\n"));
    assert!(message.starts_with("q.yaml:7:") && message.contains("limit"), "{message}");
}

#[test]
fn wrong_type_gives_line_and_field() {
    let message = problems(&one_deployment("    default_max_tokens: many\n"));
    assert!(message.starts_with("q.yaml:7:") && message.contains("default_max_tokens"), "{message}");
}

#[test]
fn error_names_the_right_field_within_a_line() {
    let message = problems(&one_deployment("").replace("100", "1x3"));
    assert!(message.starts_with("q.yaml:6:33: deployments[0].limits[0].amount: "), "{message}");
}

#[test]
fn short_forms_mean_the_same_as_digits() {
    let deployment = |amount: &str, window: &str| {
        let text = one_deployment(&format!("    default_max_tokens: {amount}\n"));
        let limit = format!("amount: {amount}, window: {window}, kind: bucket, burst: {amount}");
        let it = read(&text.replace("amount: 100, window: 60s", &limit)).unwrap().deployments.remove(0);
        format!("{it:?}")
    };
    for (amount, window) in [("100k", "1min"), ("0.1M", "minute"), ("1e5", "60 seconds")] {
        assert_eq!(deployment(amount, window), deployment("100000", "60s"));
    }
}

#[test]
fn litellms_limit_fields_get_a_line_that_works() {
    for (field, limit) in [
        ("tpm: 100k # east", "unit: tokens, amount: 100000, window: 60s"),
        ("rpm: 600", "unit: requests, amount: 600, window: 60s"),
        ("otpm: 5", "unit: output_tokens, amount: 5, window: 60s"),
        ("rpd: 9000", "unit: requests, amount: 9000, kind: day"),
    ] {
        let file = |line: &str| format!("deployments:\n  - model: m\n    upstream: http://h/v1\n    {line}\n");
        let (message, line) = (problems(&file(field)), format!("limits: [{{ {limit} }}]"));
        assert!(message.contains(&line) && !message.contains("expected one of"), "{message}");
        read(&file(&line)).unwrap();
    }
}

#[test]
fn misplaced_or_misspelled_field_gets_advice_instead_of_a_list() {
    for (extra, advice) in [
        ("    lost_pods: reclaim", "unknown field `lost_pods`. It belongs under the top-level `gossip:`"),
        ("state_dir: /state", "It belongs under the top-level `node:`"),
        ("credentials_file: f", "under the top-level `proxy:` or under the top-level `admin:`"),
        ("gossip: { reserve: bound }", "It belongs in an entry of `deployments:`"),
        ("    gossip: {}", "It belongs at the top level"),
        ("    kind: day", "in an entry of `limits:`"),
        ("overruns: repay", "`proxy.callers_file`"),
        ("keys: []", "`proxy.callers_file`"),
        ("    reserv: bound", "unknown field `reserv`; did you mean reserve?"),
        ("    api_base: x", "unknown field `api_base`. Write upstream instead"),
    ] {
        let message = problems(&one_deployment(extra));
        assert!(message.contains(advice) && !message.contains("expected"), "{message}");
    }
}

#[test]
fn missing_field_is_named() {
    for (line, field, why) in [
        ("    model: m\n", "q.yaml:2:5: deployments[0].model: is missing", "the model name that callers use"),
        ("    upstream: http://127.0.0.1:1/v1\n", "q.yaml:2:5: deployments[0].upstream: is missing", "https://"),
        (
            "    limits:\n      - { unit: tokens, amount: 100, window: 60s }\n",
            "q.yaml:2:5: deployments[0].limits: is missing",
            "{ unit: tokens, amount: 100000, window: 60s }",
        ),
        ("unit: tokens, ", "q.yaml:6:9: deployments[0].limits[0].unit: is missing", "tokens, requests"),
        ("amount: 100, ", "q.yaml:6:9: deployments[0].limits[0].amount: is missing", "at least 1"),
        (", window: 60s", "q.yaml:6:9: deployments[0].limits[0].window: is missing", "60s"),
    ] {
        let text = one_deployment("    wait: 20ms\n");
        assert!(text.contains(line), "{line}");
        let message = problems(&text.replace(line, ""));
        assert!(message.starts_with(field) && message.contains(why), "{message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
}

#[test]
fn all_missing_fields_are_reported() {
    let message = problems("deployments:\n  - id: a\n    limits: [{}]\n");
    let fields: Vec<&str> = message.lines().map(|line| line.split(": ").nth(1).unwrap()).collect();
    let (model, upstream) = ("deployments[0].model", "deployments[0].upstream");
    let limit = ["unit", "amount", "window"].map(|field| format!("deployments[0].limits[0].{field}"));
    assert_eq!(fields, [model, upstream, &limit[0], &limit[1], &limit[2]]);
}

#[test]
fn error_gives_the_full_field_path() {
    let two = format!("{}  - {{ id: b, model: m, upstream: 'http://h/v1', limits: [ {{", one_deployment(""));
    for (text, place) in [
        ("foo: 1\n".to_owned(), "q.yaml:1:1: foo: unknown field"),
        ("proxy: { timeouts: { boddy: 5s } }\n".into(), "q.yaml:1:22: proxy.timeouts.boddy: unknown field"),
        ("proxy:\n  timeouts:\n    body: [5s]\n".into(), "q.yaml:3:11: proxy.timeouts.body: "),
        ("gossip:\n  seeds:\n    - a:1\n    - { b: 1 }\n".into(), "q.yaml:4:7: gossip.seeds[1]: "),
        ("gossip:\n  cluster:\n    name: a\n".into(), "q.yaml:3:5: gossip.cluster: "),
        ("gossip:\n  insecure: maybe\n".into(), "q.yaml:2:13: gossip.insecure: "),
        ("node: pod-a\n".into(), "q.yaml:1:7: node: "),
        ("node: { name: a, name: b }\n".into(), "q.yaml:1:18: node.name: duplicate"),
        (one_deployment("    limit: 5\n"), "q.yaml:7:5: deployments[0].limit: unknown field"),
        (format!("{two} unit: tokens, amount: 5, windows: 1s }}] }}\n"), "deployments[1].limits[0].windows: unknown"),
        (format!("{two} unit: tokens, amount: many, window: 1s }}] }}\n"), "deployments[1].limits[0].amount: "),
    ] {
        let message = problems(&text);
        assert!(message.contains(place), "{message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
    // A key that is not a plain identifier may be a misplaced secret.
    let message = read("node: { 'sk-secret 1': { a: 1 } }\n").unwrap_err().places();
    assert_eq!(message, "q.yaml:1:9: node");
    assert!(problems("node: {\n").starts_with("q.yaml:"));
}

#[test]
fn all_typos_are_reported_with_suggestions() {
    let text = "deployment: []\ngossip:\n  cluste: a\nadmin:\n  listen: [1]\ndeployments:\n  - model: m\n    tpm: 5\n";
    let message = problems(text);
    for (field, advice) in [("deployment", "did you mean deployments?"), ("gossip.cluste", "did you mean cluster?")] {
        assert!(
            message.lines().any(|line| line.contains(&format!(" {field}: ")) && line.contains(advice)),
            "{message}"
        );
    }
    let message = problems(&one_deployment("    tpm: 5\n"));
    assert!(message.contains("Write `limits: [{ unit: tokens"), "{message}");
    let message = problems(&one_deployment("").replace("/v1", "/v1/chat/completions"));
    assert!(message.contains("Remove `/chat/completions` from the end"), "{message}");
}

#[test]
fn common_syntax_errors_get_one_plain_message() {
    for (text, message) in [
        (
            one_deployment("").replace("amount: 100", "amount: 100,000"),
            "q.yaml:6:37: deployments[0].limits[0].000: looks like part of a number with a comma. Write only digits, such as 100000",
        ),
        (one_deployment("").replace("    upstream", "\tupstream"), "is indented with a tab. Use spaces"),
        (format!("```yaml\n{}```\n", one_deployment("")), "line 1 is a Markdown code fence, not YAML. Remove it"),
        ("- a\n".into(), "is not a YAML mapping. Start the file with `deployments:`"),
    ] {
        let problems = problems(&text);
        assert!(problems.contains(message) && problems.lines().count() == 1, "{problems}");
    }
}

#[test]
fn config_can_be_read_from_a_pipe() {
    let (output, mut input) = std::io::pipe().unwrap();
    std::io::Write::write_all(&mut input, one_deployment("").as_bytes()).unwrap();
    drop(input);
    let path = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&output));
    assert_eq!(load(Some(Path::new(&path)), &nothing, &Flags::default()).unwrap().deployments.len(), 1);
}

#[test]
fn missing_variable_is_named() {
    let message = problems(&one_deployment("    api_key: os.environ/NO_SUCH_KEY\n"));
    assert!(message.contains("deployments[0].api_key") && message.contains("NO_SUCH_KEY"), "{message}");
}

#[test]
fn errors_never_show_secrets() {
    let message = problems(
        &one_deployment("    api_key: sk-secret\n    wait: soon\n").replace("http://", "http://user:sk-pass@"),
    );
    assert!(!message.contains("sk-secret") && !message.contains("sk-pass"), "{message}");
}

#[test]
fn unreadable_key_file_exits_with_69() {
    let text = format!("gossip: {{ key_file: /nonexistent/key }}\n{}", one_deployment(""));
    let error = read(&text).unwrap_err();
    assert_eq!(error.exit_code(), 69);
    assert!(error.to_string().contains("gossip.key_file: /nonexistent/key cannot be read"), "{error}");
}

#[test]
fn binary_key_file_exits_with_64() {
    let path = std::env::temp_dir().join(format!("quotum-key-{}", std::process::id()));
    std::fs::write(&path, [0xff, 0xfe, 0x00]).unwrap();
    let text = format!("gossip: {{ key_file: {} }}\n{}", path.display(), one_deployment(""));
    let error = read(&text).unwrap_err();
    std::fs::remove_file(&path).unwrap();
    assert_eq!(error.exit_code(), 64, "{error}");
    let message = format!("gossip.key_file: {} is in UTF-16", path.display());
    assert!(error.to_string().contains(&message), "{error}");
}

#[test]
fn wrong_encoding_is_explained() {
    let path = std::env::temp_dir().join(format!("quotum-encoding-{}.yaml", std::process::id()));
    let message = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        load(Some(&path), &|_| None, &Flags::default()).map(|config| config.deployments.len())
    };
    let text = one_deployment("");
    let wide: Vec<u8> = "\u{feff}a: 1".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let results = [windows.as_bytes(), &wide, &wide[2..], b"a: 1\n# caf\xe9\n"].map(message);
    std::fs::remove_file(&path).unwrap();
    let [marked, wide, unmarked, old] = results;
    assert_eq!(marked, Ok(1));
    for result in [wide, unmarked] {
        assert!(result.unwrap_err().to_string().contains("is in UTF-16 or binary; save it as UTF-8"));
    }
    assert!(old.unwrap_err().to_string().contains("line 2 holds a character of another encoding"));
}

#[test]
fn invalid_clock_ahead_names_its_source() {
    for (wrong, why) in [("soon", "is not a duration"), ("3s", "2s")] {
        let message = problems(&format!("node: {{ clock_ahead: {wrong} }}\n{}", one_deployment("")));
        assert!(
            message.starts_with("q.yaml:1:") && message.contains("node.clock_ahead") && message.contains(why),
            "{message}"
        );
        let env = |name: &str| (name == "QUOTUM_CLOCK_AHEAD").then(|| wrong.to_owned());
        let message = parse(&one_deployment(""), "q.yaml", &env, &Flags::default())
            .expect_err("the value should be rejected")
            .to_string();
        assert!(message.contains("QUOTUM_CLOCK_AHEAD") && message.contains(why), "{message}");
    }
}
