//! Tests for `max_parallel_requests` in quotum's own file and in LiteLLM's.

use super::*;

fn own(deployments: &[&str]) -> String {
    let line = |(i, fields)| format!("  - {{ id: d{i}, model: m, upstream: 'http://h/v1', {fields} }}\n");
    format!("deployments:\n{}", deployments.iter().enumerate().map(line).collect::<String>())
}

/// Returns a LiteLLM file whose entries have these extra `litellm_params` and these `model_info.quotum` settings.
fn litellm(entries: &[(&str, &str)], rest: &str) -> String {
    let entry = |(i, (params, terms)): (usize, &(&str, &str))| {
        format!(
            "  - model_name: m{i}\n    litellm_params: {{ model: openai/m, api_key: k, {params} }}\n    \
             model_info: {{ id: d{i}, quotum: {{ {terms} }} }}\n"
        )
    };
    format!("model_list:\n{}{rest}", entries.iter().enumerate().map(entry).collect::<String>())
}

fn read_with(parallel: &str, text: &str) -> Result<Config, ConfigError> {
    let env = |name: &str| match name {
        "QUOTUM_PARALLEL" => Some(parallel.to_owned()),
        "SLOTS" => Some("7".to_owned()),
        _ => None,
    };
    parse(text, "q.yaml", &env, &Flags::default())
}

fn limits(config: &Config) -> Vec<Option<u32>> {
    config.deployments.iter().map(|deployment| deployment.max_parallel_requests).collect()
}

const ROUTER: &str = "router_settings: { default_max_parallel_requests: 5 }\n";

#[test]
fn limits_are_optional_with_a_limit_on_requests_in_flight() {
    for (fields, limit) in [
        ("max_parallel_requests: 1", 1),
        ("max_parallel_requests: 1_000_000, limits: []", 1_000_000),
        ("max_parallel_requests: '8', unlimited: true", 8),
        ("max_parallel_requests: 8.0, limits: [{ unit: tokens, amount: 9, window: 60s }]", 8),
    ] {
        let config = read(&own(&[fields])).unwrap();
        assert_eq!((limits(&config), &config.remarks), (vec![Some(limit)], &Vec::new()), "{fields}");
        let summary = checked(config).understood.concat();
        assert!(summary.contains(&format!("max_parallel_requests {limit} across all pods")), "{summary}");
    }
    assert!(problems(&own(&["max_parallel_requests: "])).contains("limits: is missing"));
}

#[test]
fn invalid_values_are_errors_with_their_location() {
    for (value, message) in [
        ("0", "0 is out of range; it must lie between 1 and 1000000"),
        ("-1", "-1 is out of range"),
        ("1000001", "1000001 is out of range"),
        ("4294967297", "4294967297 is out of range"),
        ("2.5", "2.5 is not a whole number"),
        ("sk-secret", "is not a number"),
        ("true", "is not a number"),
        ("[2]", "is not a number"),
    ] {
        let field = format!("max_parallel_requests: {value}");
        let router = format!("router_settings: {{ default_{field} }}");
        for (text, place) in [
            (own(&[&field]), "2:73: deployments[0].max_parallel_requests"),
            (litellm(&[("", &field)], ""), "4:60: model_list[0].model_info.quotum.max_parallel_requests"),
            (litellm(&[(&field, "")], ""), "3:75: model_list[0].litellm_params.max_parallel_requests"),
            (litellm(&[("", ""), ("", "")], &router), "8:51: router_settings.default_max_parallel_requests"),
        ] {
            let is_litellms = place.contains("litellm_params") || place.contains("router_settings");
            assert_eq!(read(&text).is_ok(), is_litellms, "{text}");
            if is_litellms && value == "0" {
                continue;
            }
            let error = read_with("fleet", &text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("q.yaml:{place}: {message}")), "{error}");
            assert!(error.lines().count() == 1 && !error.contains("sk-secret"), "{error}");
        }
    }
}

#[test]
fn deployments_with_one_limit_id_have_one_value() {
    let [two, three] = [2, 3].map(|limit| format!("limit_id: gpu, max_parallel_requests: {limit}"));
    let config = read(&own(&["limit_id: gpu, unlimited: true, aliases: [a]", &two, &two, "unlimited: true"])).unwrap();
    assert_eq!(limits(&config)[..5], [Some(2), Some(2), Some(2), None, Some(2)]);
    let conflict = "is 3, but this deployment shares the limit `gpu` with deployment `d0`, whose max_parallel_requests";
    let error = problems(&own(&[&two, &three]));
    assert!(error.starts_with(&format!("q.yaml:3:88: deployments[1].max_parallel_requests: {conflict}")), "{error}");

    let text = litellm(
        &[("", &two), ("max_parallel_requests: 3", "limit_id: gpu")],
        "router_settings: { model_group_alias: { a: m1 } }",
    );
    let config = read(&text).unwrap();
    assert_eq!(limits(&config), [Some(2); 3]);
    assert!(!config.remarks.concat().contains("without a limit"), "{:?}", config.remarks);
    let error = read_with("fleet", &text).unwrap_err().to_string();
    assert!(error.starts_with("q.yaml:6:75: model_list[1].litellm_params.max_parallel_requests: is 3"), "{error}");
    assert_eq!(error.lines().count(), 1);
}

#[test]
fn default_weights_follow_the_slots_of_deployments_without_quotas() {
    let weights = |deployments: &[&str]| -> Vec<u32> {
        read(&own(deployments)).unwrap().deployments.iter().map(|deployment| deployment.weight).collect()
    };
    assert_eq!(weights(&["max_parallel_requests: 8", "max_parallel_requests: 2"]), [100, 25]);
    let with_quota =
        |slots| format!("max_parallel_requests: {slots}, limits: [{{ unit: tokens, amount: 9, window: 1s }}]");
    assert_eq!(weights(&[&with_quota(8), &with_quota(2)]), [100, 100]);
}

#[test]
fn classes_without_quotas_cause_a_warning() {
    let config = read(&own(&["max_parallel_requests: 8, classes: { prod: 9 }"])).unwrap();
    assert!(config.remarks.concat().contains("deployments[0].classes has no effect"), "{:?}", config.remarks);
}

#[test]
fn litellms_own_settings_are_fleet_wide_only_on_request() {
    let entries = [
        ("max_parallel_requests: 3", "max_parallel_requests: 2"),
        ("max_parallel_requests: 3", ""),
        ("max_parallel_requests: os.environ/SLOTS", ""),
        ("max_parallel_requests: null, rpm: 600", ""),
        ("max_parallel_requests: 0", ""),
    ];
    let text = litellm(&entries, ROUTER);
    let config = read(&text).unwrap();
    assert_eq!(limits(&config), [Some(2), None, None, None, None]);
    let per_pod = config.deployments.iter().map(|deployment| Some(deployment.pod_slots.as_ref()?.limit));
    assert_eq!(Vec::from_iter(per_pod), [None, Some(3), Some(5), Some(5), None]);
    let remarks = config.remarks.concat();
    for part in [
        "litellm_params.max_parallel_requests (m1) and router_settings.default_max_parallel_requests (m2, m3) are counted on each pod",
        "set QUOTUM_PARALLEL=fleet, or set model_info.quotum.max_parallel_requests",
        "divided by the number of pods",
        "models without a limit (set tpm or rpm): m1, m2, m4",
    ] {
        assert!(remarks.contains(part), "{part}: {remarks}");
    }
    let in_file = format!("{text}environment_variables: {{ QUOTUM_PARALLEL: fleet }}");
    // Without `SLOTS`, the entry gets the router's default.
    for (config, from_variable) in [(read_with("fleet", &text).unwrap(), 7), (read(&in_file).unwrap(), 5)] {
        assert_eq!(limits(&config), [Some(2), Some(3), Some(from_variable), Some(5), None]);
        let remarks = config.remarks.concat();
        assert_eq!(remarks.contains("SLOTS is not set"), from_variable == 5);
        assert!(!remarks.contains("on each pod") && remarks.contains("0 means no limit"), "{remarks}");
    }
}

#[test]
fn no_limit_is_derived_from_rpm_or_read_where_litellm_ignores_it() {
    let rest = "router_settings: { default_litellm_params: { max_parallel_requests: 2 } }\n\
                general_settings: { max_parallel_requests: 2, global_max_parallel_requests: 2 }";
    let config = read_with("fleet", &litellm(&[("rpm: 60", ""), ("tpm: 6000", "")], rest)).unwrap();
    assert_eq!(limits(&config), [None, None]);
    let remarks = config.remarks.concat();
    for name in ["litellm_params.max_parallel_requests", "general_settings.max_", "general_settings.global_max_"] {
        assert!(remarks.contains(name), "{name}: {remarks}");
    }
}

#[test]
fn invalid_variable_is_an_error_with_every_kind_of_file() {
    for text in [own(&["unlimited: true"]), litellm(&[("", "")], "")] {
        let error = read_with("true", &text).unwrap_err().to_string();
        assert!(error.starts_with("environment: QUOTUM_PARALLEL: `true` is not one of: fleet. Set it"), "{error}");
        assert_eq!(error.lines().count(), 1);
    }
    let error = problems(&litellm(&[("", "")], "environment_variables: { QUOTUM_PARALLEL: pod }"));
    assert!(error.starts_with("q.yaml:5:43: environment_variables.QUOTUM_PARALLEL: `pod` is not"), "{error}");
}

#[test]
fn envoy_rules_report_the_field() {
    let text = "domain: d\ndescriptors: [{ key: k, rate_limit: { max_parallel_requests: 2 } }]";
    let problems = read_rules(&[("r.yaml".into(), text.into())], false).unwrap_err().concat();
    assert!(problems.contains("rate_limit.max_parallel_requests: is not supported by the rate limit"), "{problems}");
}
