//! Dollar limits and prices, in quotum's own file and in LiteLLM's.

use super::*;

const PRICES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/prices/prices.json");
const MONTHLY: &str = "limits: [{ unit: usd, amount: 12.5, kind: month }]";
const PRICE: &str = "price: { input: 2.5, output: 10 }";

fn own(fields: &str) -> String {
    format!("deployments:\n  - {{ id: a, model: m, upstream: 'http://127.0.0.1:1/v1', {fields} }}\n")
}

/// Returns what `check-config` prints.
fn shown(text: &str, prices: Option<&str>) -> String {
    let env = |name: &str| prices.filter(|_| name == "QUOTUM_PRICES_FILE").map(str::to_owned);
    let Checked { understood, remarks, .. } = checked(parse(text, "q.yaml", &env, &Flags::default()).unwrap());
    [understood, remarks].concat().join("\n")
}

#[test]
fn a_price_is_written_or_found_in_the_file() {
    for (fields, expected) in [
        (format!("{PRICE}, upstream_model: sample-gpt"), "costs $2.50 input, $10.00 output per million"),
        ("upstream_model: sample-gpt-2026-01-02".into(), "costs $1.30 input, $0.137 cached input, $11.00 output"),
        ("provider: azure, base_model: sample-gpt".into(), "costs $1.30 input"),
        ("upstream_model: my-embedding, price: { input: $0.02 }".into(), "costs $0.02 input per"),
        ("upstream_model: sample-painter".into(), "not priced by tokens"),
    ] {
        let shown = shown(&own(&format!("{MONTHLY}, {fields}")), Some(PRICES));
        assert!(shown.contains(expected) && shown.contains("$12.50 per month"), "{shown}");
    }
}

#[test]
fn invalid_dollar_settings_are_reported() {
    let limit = |limit: &str| own(&format!("{PRICE}, limits: [{{ unit: usd, {limit} }}]"));
    let shared = own(&format!("{PRICE}, {MONTHLY}, budget_id: x"));
    let other = shared.replace("deployments:\n", "").replace("id: a", "id: b").replace("12.5", "13");
    for (text, expected) in [
        (own(MONTHLY), "q.yaml:2:5: deployments[0].price: is missing. The deployment needs a price for `m`"),
        (format!("prices_file: {PRICES}\n{}", own(MONTHLY)), "or set base_model to a model that"),
        (format!("prices_file: /none\n{}", own(MONTHLY)), "prices_file: /none cannot be read"),
        (own("unlimited: true, price: { input: 1 }"), "price.output: is missing"),
        (own("unlimited: true, price: { input: -1, output: 1 }"), "price.input: is not a price"),
        (own("unlimited: true, price: { input: 1, output: 1, cached: 1 }"), "price.cached: unknown field"),
        (own("unlimited: true, price: { input: 1, output: 1, long_context: { input: 2 } }"), "above: is missing"),
        (own("unlimited: true, price: { input: 2.5e-6, output: 1e-5 }"), "looks like a price per token"),
        (own("unlimited: true, budget_id: x"), "budget_id: has no effect"),
        (own("limits: [{ unit: tokens, amount: 1.5, window: 60s }]"), "amount: is not a number"),
        (limit("amount: 1, window: 60s"), "limits[0].window: the budget of $1.00"),
        (limit("amount: 0, kind: day"), "limits[0].amount: the budget is $0"),
        (limit("amount: much, kind: day"), "is not an amount of dollars"),
        (limit("amount: 1"), "limits[0].window: is missing"),
        (limit("amount: 1, kind: day }, { unit: usd, amount: 2, kind: day"), "two budgets with the same window"),
        (shared + &other, "deployments[1].limits: shares the budget `x`"),
    ] {
        let problems = problems(&text);
        assert!(problems.contains(expected) && problems.lines().count() == 1, "{text}: {problems}");
    }
}

#[test]
fn a_budget_for_one_model_needs_prices_only_for_it_and_its_fallbacks() {
    let rule = "callers: [{ each: [user, model], only: [[alice, m]], limits: [{ unit: usd, amount: 1, kind: day }] }]";
    let callers = read_callers(Path::new("callers.yaml"), rule.as_bytes()).unwrap();
    let other = |model| format!("  - {{ model: {model}, upstream: 'http://127.0.0.1:1/v1', unlimited: true }}\n");
    let config = read(&[own("unlimited: true, fallbacks: [f]"), other("f"), other("g")].concat()).unwrap();
    let all = || config.deployments.iter().map(|deployment| &**deployment);
    assert_eq!(all().map(callers.budgets_apply(all())).collect::<Vec<_>>(), [true, true, false]);
}

const LITELLM: &str = "
model_list:
  - { model_name: a, litellm_params: { model: openai/sample-gpt, api_key: k, max_budget: 10, budget_duration: 1d }, model_info: { id: a } }
  - model_name: b
    litellm_params: { model: anthropic/sample-claude, api_key: k, input_cost_per_token: 1.0e-6, max_budget: 3, budget_duration: 30s }
    model_info: { input_cost_per_token: 9.0e-6, output_cost_per_token: 2.0e-6 }
  - model_name: c
    litellm_params: { model: azure/mine, api_base: 'https://example.invalid', api_key: k, max_budget: 2, budget_duration: 2h }
    model_info: { base_model: azure/sample-gpt, id: c }
router_settings:
  provider_budget_config: { openai: { budget_limit: 100, time_period: 7d }, groq: { budget_limit: 1, time_period: 1d } }
litellm_settings: { max_budget: 500, budget_duration: 30d, timezone: '+09:00' }
";

#[test]
fn litellm_budgets_need_a_prices_file_and_an_id() {
    let with = shown(LITELLM, Some(PRICES));
    for expected in [
        "$10.00 per day",
        "$100.00 per week",
        "(budget provider:openai)",
        "$500.00 per month",
        "(budget litellm-proxy-budget)",
        "$2.00 per 2 h",
        "costs $1.00 input, $0.29 cached input, $3.83 cache write, $6.10 1h cache write, $2.00 output",
        "model_list[1].litellm_params.max_budget (the budget of $3.00",
        "provider_budget_config.groq (no model of this provider is served)",
    ] {
        assert!(with.contains(expected), "{expected}: {with}");
    }
    assert_eq!((with.matches("provider:openai").count(), with.matches("$500.00").count()), (1, 3), "{with}");
    assert!(!with.contains("not read") && !with.contains("not enforced"), "{with}");
    let unpriced = LITELLM.replace("openai/sample-gpt", "openai/new");
    let without = problems(LITELLM);
    assert_eq!(without.matches("needs a prices file. Set QUOTUM_PRICES_FILE").count(), 4, "{without}");
    assert!(problems(&LITELLM.replace(", id: c", "")).contains("keeps the usage so far: id: c-74a4734a555cbb6a"));
    let problems = problems(&format!("{unpriced}quotum: {{ prices_file: {PRICES} }}"));
    assert!(problems.contains("model_list[0].litellm_params.input_cost_per_token: is missing"), "{problems}");
}
