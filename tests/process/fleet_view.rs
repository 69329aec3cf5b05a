//! The data behind the admin page, and `quotum status`: real processes on loopback.

use serde_json::{Value, json};

use crate::harness::fleet::{Fleet, LIMIT};
use crate::harness::{Folder, Pod, combined_output, until};

/// The API keys `alice` and `gateway`. The windows outlast any test.
const CALLERS: &str = "callers:
  - { each: team, limits: [{ unit: requests, amount: 1000, window: 100d }] }
  - { each: team, only: red, max_parallel_requests: 9, mode: observe }
  - { each: key, max_parallel_requests: 8 }
keys:
  - sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90
    team: red
    limits: [{ unit: requests, amount: 2, window: 100d }]
  - { sha256: 4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889, gateway: { team: x-team } }
";

fn budgets(pod: &Pod, query: &str) -> Value {
    pod.get_json("admin", &format!("/budgets?{query}"))
}

/// Returns the name and usage of each listed caller.
fn listed(pod: &Pod, query: &str) -> Value {
    let report = budgets(pod, query);
    report["callers"].as_array().unwrap().iter().map(|it| json!([it["name"], it["limits"][0]["used"]])).collect()
}

#[test]
fn a_team_that_only_a_gateway_names_is_listed_with_the_usage_of_all_pods() {
    let files = Folder::new();
    let callers = files.write("callers.yaml", CALLERS);
    let fleet = Fleet::start_with(&[LIMIT; 2], &format!("proxy: {{ callers_file: '{callers}' }}\n"));
    for pod in &fleet.pods {
        until("a request is served", || {
            pod.chat("authorization: Bearer gateway\r\nx-team: <b>blue</b>\r\n").starts_with("HTTP/1.1 200")
        });
    }
    for pod in &fleet.pods {
        let expected = json!([["team=<b>blue</b>", 2], ["team=red", 0]]);
        until("the pod lists both teams", || listed(pod, "each=team&active=true") == expected);
        assert_eq!(listed(pod, "each=team"), json!([["team=red", 0]]));
    }
    for query in ["active=true", "each=team&active=yes", "each=team&value=red&active=true"] {
        assert!(budgets(&fleet.pods[0], query)["error"]["message"].as_str().unwrap().contains("`active`"), "{query}");
    }
}

#[test]
fn quota_that_an_unreachable_pod_holds_is_marked_as_unreported() {
    let files = Folder::new();
    let callers = CALLERS.replace("amount: 1000, window: 100d", "amount: 1000, window: 1s");
    let settings = format!("proxy: {{ callers_file: '{}' }}\n", files.write("callers.yaml", &callers));
    let fleet = Fleet::start_with(&[LIMIT; 2], &settings);
    fleet.pods[1].signal("KILL");
    until("the dead pod's share is missing", || {
        let usage = budgets(&fleet.pods[0], "each=team&value=red")["callers"][0]["limits"][0].take();
        let [used, unreported] = ["used", "unreported"].map(|field| usage[field].as_u64().unwrap_or(0));
        assert_eq!(used, unreported, "the team has sent no request: {usage}");
        unreported > 0
    });
}

#[test]
fn another_pod_shows_names_and_resets_a_debt() {
    const ALICE: &str = "authorization: Bearer alice\r\n";
    let files = Folder::new();
    let callers = CALLERS.replace("requests, amount: 1000, window: 100d", "tokens, amount: 100, window: 2s");
    let callers = files.write("callers.yaml", &callers.replace("amount: 2,", "amount: 9000,"));
    let mut fleet = Fleet::without_pods("");
    let config = format!(
        "proxy: {{ callers_file: '{callers}' }}\n\
         deployments: [{{ model: m, upstream: 'http://{}/v1', limits: [{{ unit: requests, amount: 900, window: 1s }}] }}]",
        fleet.stub.addr("stub")
    );
    for name in ["pod-0.yaml", "pod-1.yaml"] {
        fleet.folder.write(name, &config);
    }
    fleet.start_pods(2);
    let [debtor, other] = [&fleet.pods[0], &fleet.pods[1]];
    let uncapped = json!({ "model": "m", "messages": [{ "role": "user", "content": "hi" }] }).to_string();
    until("a long response is served", || {
        debtor.post_chat(&format!("{ALICE}x-stub-completion-tokens: 4000\r\n"), &uncapped).starts_with("HTTP/1.1 200")
    });
    let usage = |pod| budgets(pod, "each=team&value=red")["callers"][0]["limits"][0].take();
    until("the other pod shows the debt", || usage(other)["debt_ends_in_ms"].as_u64() > Some(10_000));
    until("its rejections name the debt", || other.chat(ALICE).contains("has a debt"));

    let admin = other.addr("admin").to_string();
    let (_, printed) = combined_output(&mut files.quotum(&["budget", "team=red", "--reset", "--admin", &admin]));
    assert!(printed.contains("Cleared a debt of"), "{printed}");
    assert_eq!(usage(debtor)["debt"], Value::Null);
    until("the debtor serves again", || debtor.chat(ALICE).starts_with("HTTP/1.1 200"));
}

#[test]
fn a_team_counts_the_rejections_of_its_keys_and_of_deployments() {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let config = format!(
        "proxy: {{ callers_file: '{}' }}\n\
         deployments: [{{ id: east, model: m, aliases: [best], upstream: 'http://{}/v1', \
         limits: [{{ unit: requests, amount: 3, window: 30d, at_once: true }}] }}]",
        folder.write("callers.yaml", CALLERS),
        stub.addr("stub")
    );
    let pod = Pod::start(&folder, &config, &[]);
    let statuses = |headers: &str, count| (0..count).map(|_| pod.chat(headers)[9..12].to_owned()).collect::<Vec<_>>();
    assert_eq!(statuses("authorization: Bearer alice\r\n", 4), ["200", "200", "429", "429"]);
    assert_eq!(statuses("authorization: Bearer gateway\r\nx-team: blue\r\n", 2), ["200", "429"]);
    until("all requests are settled", || pod.status()["callers"][1]["requests"] == 3);

    let status = pod.status();
    let [keys, teams] =
        [0, 1].map(|at| json!([status["callers"][at]["refused"], status["callers"][at]["refused_any"]]));
    assert_eq!([keys, teams], [json!([2, 2]), json!([0, 3])]);
    assert_eq!([&status["caller_kinds"], &status["limits"][0]["models"]], [&json!(["key", "team"]), &json!(["m"])]);
    assert!(status["version"].as_str().unwrap().starts_with(env!("CARGO_PKG_VERSION")));

    let shown = pod.printed_status();
    for text in [
        "(3 requests per 30d): 3 used, 0 left\n",
        "per team (up to 9 each, dry run)",
        "per key (up to 8 each)",
        "red: 2 requests, 60 tokens, 2 rejected (2 by other limits) since ",
        "blue: 1 request, 30 tokens, 1 rejected (1 by other limits) since ",
        "2bd806c9: 2 requests, 60 tokens, 2 rejected since ",
    ] {
        assert!(shown.contains(text), "{shown}");
    }
}

#[test]
fn status_shows_an_excess_with_the_settings_that_prevent_it() {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let no_bound = "leave room for server-side history and tools, which have no bound";
    let max_tokens = "send `max_tokens` with every request";
    for (settings, unit, amount, excess, advice) in [
        ("", "tokens", 10_000, "14,000 (140%)", format!("use `reserve: bound`, and {max_tokens}")),
        ("", "input_tokens", 11_999, "1 (under 1%)", "use `reserve: bound`".to_owned()),
        ("reserve: bound", "tokens", 10_000, "14,000 (140%)", format!("{max_tokens}, and {no_bound}")),
        ("reserve: bound", "output_tokens", 10_000, "2,000 (20%)", max_tokens.to_owned()),
    ] {
        let config = format!(
            "deployments: [{{ id: east, model: m, upstream: 'http://{}/v1', \
             limits: [{{ unit: {unit}, amount: {amount}, window: 100d, at_once: true }}], {settings} }}]",
            stub.addr("stub")
        );
        let pod = Pod::start(&folder, &config, &[]);
        let body = json!({"model": "m", "messages": [{"role": "user", "content": "hello"}]}).to_string();
        for tokens in [10, 11_990] {
            assert_eq!(pod.status()["limits"][0]["excess"], Value::Null);
            let usage = format!("x-stub-prompt-tokens: {tokens}\r\nx-stub-completion-tokens: {tokens}\r\n");
            let response = pod.post_chat(&usage, &body);
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        }
        until("the excess is reported", || pod.status()["limits"][0]["excess"].is_object());
        let shown = pod.printed_status();
        assert!(shown.contains(&format!(": east exceeded {amount} {unit} per 100d by {excess} in")), "{shown}");
        assert!(shown.contains(&format!("\n  To prevent it, {advice}.\n")), "{shown}");
    }
}
