//! `/budgets` and `quotum budget`: seeing and correcting usage, with real processes on loopback.

use serde_json::{Value, json};

use crate::harness::fleet::{Fleet, LIMIT};
use crate::harness::{Folder, Pod, combined_output, http_request, quotum, until};

/// The API keys `alice`, `bob` and `gateway`.
const KEYS: &str = "keys:
  - { sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90, user: alice, team: red }
  - sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9
    user: bob
    limits: [{ unit: requests, amount: 7, window: 100d }]
  - { sha256: 4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889, gateway: { user: x-user } }
";
const ALICE: &str = "authorization: Bearer alice\r\n";
const BOB: &str = "authorization: Bearer bob\r\n";

/// The windows outlast any test.
const USERS: &str = "  - each: user
    limits: [{ unit: requests, amount: 10, window: 100d }, { unit: tokens, amount: 3000, window: 100d }]
";

/// Runs `quotum budget` against a pod, and returns the exit code and the output.
fn budget(pod: &Pod, arguments: &str) -> (i32, String) {
    combined_output(quotum(&["budget", "--admin", pod.addr("admin")]).args(arguments.split_terminator(' ')))
}

#[track_caller]
fn assert_prints(pod: &Pod, arguments: &str, code: i32, text: &str) {
    let (actual, printed) = budget(pod, arguments);
    assert!(actual == code && printed.contains(text), "{arguments} exited with {actual}: {printed}");
}

fn get(pod: &Pod, query: &str) -> Value {
    pod.get_json("admin", &format!("/budgets?{query}"))
}

/// Returns `[used, limit]` of the first account in a response, by `UNIT/WINDOW`.
fn usage(pod: &Pod, query: &str) -> Value {
    let report = get(pod, query);
    let limits = report["callers"][0]["limits"].as_array().or(report["deployments"][0]["limits"].as_array());
    let entry = |it: &Value| {
        let name = format!("{}/{}", it["unit"].as_str().unwrap(), it["window"].as_str().unwrap());
        (name, json!([it["used"], it["limit"]]))
    };
    Value::Object(limits.unwrap_or_else(|| panic!("{report}")).iter().map(entry).collect())
}

fn served(pod: &Pod, headers: &str, max: usize) -> usize {
    (0..max).take_while(|_| pod.chat(headers).starts_with("HTTP/1.1 200")).count()
}

/// Starts one pod. `deployment` has further fields of the deployment, and `settings` further top-level fields.
fn start(rules: &str, deployment: &str, settings: &str) -> Pod {
    let config = format!(
        "proxy: {{ callers_file: callers.yaml }}\n\
         deployments: [{{ id: east, model: m, aliases: [best], upstream: STUB, {deployment} }}]\n{settings}"
    );
    Pod::with_stub(&config, &[("callers.yaml", &format!("callers:\n{rules}{KEYS}"))])
}

#[test]
fn an_adjustment_on_one_pod_is_enforced_by_another() {
    let files = Folder::new();
    let callers = files.write("callers.yaml", &format!("callers:\n{USERS}{KEYS}"));
    let fleet = Fleet::start_with(&[LIMIT; 2], &format!("proxy: {{ callers_file: '{callers}' }}\n"));
    let [a, b] = &fleet.pods[..] else { panic!("two pods") };
    let shows = |pod, used: u64| {
        until("the pod shows the usage", || usage(pod, "each=user&value=alice")["requests/100d"][0] == used);
    };
    until("a request is served", || served(a, ALICE, 1) == 1);
    shows(b, 1);
    assert_prints(b, "user=alice --unit requests --add 9", 0, "Changed usage (requests, 100d) from 1 to 10.");
    shows(a, 10);
    assert_eq!([served(a, ALICE, 1), served(b, ALICE, 1)], [0, 0]);

    assert_prints(a, "user=alice --unit requests --subtract 2", 0, "from 10 to 8.");
    shows(b, 8);
    for _ in 0..2 {
        until("the refunded quota is available", || served(b, ALICE, 1) == 1);
    }
    assert_eq!(served(b, ALICE, 1), 0);

    // Usage above the limit is shown, and is part of what a reset removes.
    assert_prints(b, "user=alice --unit requests --set 25", 0, "to 25.");
    shows(a, 25);
    assert_prints(a, "user=alice --unit requests --reset", 0, "from 25 to 0.");
    shows(b, 0);
    assert_eq!(usage(b, "each=user&value=alice")["tokens/100d"], json!([90, 3000]), "other limits are unchanged");
    let log = fleet.log(1);
    let logged = log.lines().find(|line| line.contains("usage_adjusted")).unwrap();
    assert!(logged.contains(r#""account":"user=alice""#) && logged.contains(r#""change":9"#), "{logged}");
}

#[test]
fn usage_follows_a_caller_into_an_only_rule_and_back() {
    let pod = &start(USERS, "unlimited: true", "");
    assert_eq!(served(pod, ALICE, 4), 4);
    let reload = |rules: &str, expected: Value| {
        pod.reload("callers.yaml", &format!("callers:\n{rules}{KEYS}"));
        until("the pod has reloaded", || usage(pod, "each=user&value=alice") == expected);
    };
    let only = "  - { each: user, only: alice, limits: [{ unit: requests, amount: 12, window: 100d }] }\n";
    reload(&format!("{USERS}{only}"), json!({"requests/100d": [4, 12]}));
    assert_eq!(served(pod, ALICE, 99), 8);
    reload(USERS, json!({"requests/100d": [12, 10], "tokens/100d": [120, 3000]}));
    assert_prints(pod, "user=alice --unit requests --subtract 1000", 0, "from 12 to 0.");
    assert_eq!(served(pod, ALICE, 99), 10);
}

#[test]
fn callers_are_named_by_labels_or_by_the_hash_of_a_key() {
    let rules = format!(
        "{USERS}  - each: [team, model]\n    limits: [{{ unit: requests, amount: 5, kind: month }}, \
         {{ unit: requests, amount: 6, kind: year }}, {{ unit: requests, amount: 4, kind: day }}]\n"
    );
    let pod = &start(&rules, "unlimited: true", "");
    let gateway = "authorization: Bearer gateway\r\nx-user: r&d=é\r\n";
    assert_eq!([served(pod, BOB, 2), served(pod, gateway, 3)], [2, 3]);
    assert_prints(pod, "user=r&d=é --json", 0, r#""used": 3,"#);
    for hash in ["81b637d8", "81B637D8+(bob)", "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9"] {
        assert_eq!(usage(pod, &format!("each=key&value={hash}")), json!({"requests/100d": [2, 7]}));
    }
    assert_prints(pod, "team=red model=best --window month --add 2", 0, "model=m team=red");
    let expected = json!({"requests/day": [0, 4], "requests/month": [2, 5], "requests/year": [0, 6]});
    assert_eq!(usage(pod, "each=team,model&value=red&value=m"), expected);

    let listed = get(pod, "");
    let names: Vec<&Value> = listed["callers"].as_array().unwrap().iter().map(|caller| &caller["name"]).collect();
    assert_eq!(names, ["key=81b637d8 (bob)", "user=bob", "user=alice"]);
    assert_eq!(get(pod, "each=user")["callers"].as_array().unwrap().len(), 2);

    for (arguments, code, text) in [
        ("user=alice --reset", 1, "Choose one of: unit tokens and window 100d"),
        ("user=alice --add $1", 1, "has no such limit"),
        ("user=alice --unit tokens --add 1.5", 1, "not a whole number"),
        ("user=alice --unit tokens --add 1e30", 1, "too large"),
        ("usr=alice", 1, "Choose one of: key; model with team; user."),
        ("team=blue model=m", 1, "No key has model `m` with team `blue`"),
        ("team=red model=x", 1, "Choose one of: best; m."),
        ("key=2bd806c9", 1, "No limit applies to key `2bd806c9`. Choose one of: key=81b637d8 (bob)."),
        ("--deployment east", 1, "None is configured"),
        ("--reset", 64, "required"),
        ("user=alice --add -1", 64, "not negative"),
        ("user=alice --add 1 --reset", 64, "cannot be used with"),
    ] {
        assert_prints(pod, arguments, code, text);
    }
    for secret in ["sk-secret", "5ec2e75ec2e7"] {
        let (code, printed) = budget(pod, &format!("key={secret}"));
        assert!(code == 1 && !printed.contains(secret), "{printed}");
    }
}

#[test]
fn a_caller_shows_its_rejections_and_one_that_nothing_has_named_is_marked() {
    let pod = &start(USERS, "unlimited: true", "");
    assert_eq!(served(pod, BOB, 9), 7);
    assert_eq!(get(pod, "each=key&value=81b637d8")["callers"][0]["rejected"], 1);
    assert_prints(pod, "", 0, "WOULD REJECT\nkey=81b637d8 (bob)         1             0");

    let is_known = |user: &str| get(pod, &format!("each=user&value={user}"))["callers"][0]["is_known"] != false;
    assert!(is_known("alice") && !is_known("carol"));
    assert_prints(pod, "user=carol", 0, "No such caller has been seen: user=carol");

    assert_eq!(served(pod, "authorization: Bearer gateway\r\nx-user: carol\r\n", 1), 1);
    assert!(is_known("carol"));
}

#[test]
fn envoy_descriptors_are_named_by_domain_and_entries() {
    let folder = Folder::new();
    std::fs::create_dir(folder.path("rules")).unwrap();
    let rules = "domain: api\ndescriptors: [{ key: token, rate_limit: { unit: day, requests_per_unit: 3 } }]\n";
    folder.write("rules/api.yaml", rules);
    let config = format!("rls: {{ listen: '127.0.0.1:0', http: '127.0.0.1:0', rules: '{}' }}\n", folder.path("rules"));
    let pod = &Pod::start(&folder, &config, &[]);
    let is_admitted = || {
        let body = json!({"domain": "api", "descriptors": [{"entries": [{"key": "token", "value": "t0p"}]}]});
        let response = http_request(pod.addr("rls/http"), "POST", "/json", "", &body.to_string());
        response.starts_with("HTTP/1.1 200")
    };
    assert!(is_admitted());
    assert_prints(pod, "--domain api token=t0p --add 2", 0, "from 1 to 3.");
    assert!(!is_admitted());
    assert_prints(pod, "--domain api token=t0p --reset", 0, "to 0.");
    assert!(is_admitted());
    assert_prints(pod, "--domain apo token=t0p", 1, "Choose one of: api.");
    assert_prints(pod, "--domain api user=t0p", 1, "No rule of domain api");
    assert!(!folder.read("pod.log").contains("t0p"), "a descriptor's value may be a credential");
}

#[test]
fn dollars_of_callers_and_deployments_are_shown_and_corrected() {
    let rules = "  - { each: user, limits: [{ unit: usd, amount: 200, kind: year }] }\n";
    // A request uses 10 input and 20 output tokens, which cost $0.50.
    let deployment = "price: { input: 10000, output: 20000 }, budget_id: openai, \
                      limits: [{ unit: usd, amount: 1000, kind: year }]";
    let pod = &start(rules, deployment, "node: { max_callers: 1000, state_dir: state }");
    assert_eq!(served(pod, ALICE, 2), 2);
    until("both requests are settled", || usage(pod, "each=user&value=alice") == json!({"usd/year": [1, 200]}));
    assert_prints(pod, "user=alice --add $11.50", 0, "Changed usage (usd, year) from $1.00 to $12.50.");
    assert_prints(pod, "", 0, "$187.50");
    for name in ["openai", "east", "m"] {
        assert_eq!(usage(pod, &format!("deployment={name}")), json!({"usd/year": [1, 1000]}));
    }

    assert_prints(pod, "--deployment openai --set 1000", 0, "to $1,000.00.");
    assert!(pod.chat(BOB).contains("insufficient_quota"));
    assert_prints(pod, "--deployment openai --subtract 49.75", 0, "to $950.25.");
    let metric = |name: &str| pod.metric(&format!(r#"quotum_budget_{name}_dollars{{budget="openai",window="year"}}"#));
    assert_eq!([metric("used"), metric("limit")], [950.25, 1000.0]);
    let status = pod.printed_status();
    assert!(status.contains("budget of openai\n  95% of $1000.00 per year (UTC) used ($950.25)"), "{status}");
    assert!(status.contains("\n  no limit on tokens or requests\n"), "{status}");
    assert!(status.contains("have been counted since 20"), "{status}");
    let fill = pod.metric(r#"quotum_callers_fill_ratio{each="user",unit="usd",window="365d"}"#);
    assert!((0.001..=0.002).contains(&fill), "one or two of 1,000 callers: {fill}");
    assert_eq!(served(pod, BOB, 1), 1);
}

#[test]
fn max_callers_bounds_the_callers_of_a_limit() {
    let pod = &start(USERS, "unlimited: true", "node: { max_callers: 2 }");
    let as_user = |user: &str| served(pod, &format!("authorization: Bearer gateway\r\nx-user: {user}\r\n"), 1);
    assert_eq!(["a", "b", "c", "a"].map(as_user), [1, 1, 0, 1]);
    assert_prints(pod, "user=c --unit requests --add 1", 1, "node.max_callers");
}

#[test]
fn clients_and_scrapers_keys_make_no_operator_and_only_a_scraper_sees_teams() {
    let config = "proxy: { callers_file: callers.yaml, credentials_file: clients }\n\
                  admin: { metrics_credentials_file: scrapers }\n\
                  deployments: [{ model: m, upstream: STUB, unlimited: true }]";
    let callers = format!("callers:\n{USERS}{}", KEYS.replace("team: red", "team: falcon"));
    let pod = Pod::with_stub(config, &[("callers.yaml", &callers), ("clients", "client")]);
    assert_eq!(served(&pod, ALICE, 1), 1);

    // A forwarding header makes a request count as remote.
    let remote = |key: &str, method: &str, path: &str| {
        let headers = format!("via: 1.1 relay\r\nauthorization: Bearer {key}\r\n");
        crate::harness::http_request(pod.addr("admin"), method, path, &headers, "{}")
    };
    until("the team's request is counted", || pod.metrics().contains("falcon"));
    assert!(!remote("scraper", "GET", "/metrics").contains("falcon"));
    pod.await_log("A scraper got no metrics of teams. Its file of keys is unusable");

    pod.folder.write("scrapers", "scraper");
    assert!(remote("scraper", "GET", "/metrics").contains("falcon"));
    for key in ["client", "alice", "stranger"] {
        let metrics = remote(key, "GET", "/metrics");
        assert!(metrics.contains("\nquotum_ready 1") && !metrics.contains("falcon"), "{metrics}");
    }

    for key in ["client", "scraper"] {
        for path in ["/budgets", "/forget"] {
            assert!(remote(key, "POST", path).starts_with("HTTP/1.1 401"), "{key} {path}");
        }
        assert!(!remote(key, "GET", "/status").contains("alice"));
    }
    assert!(pod.chat("authorization: Bearer scraper\r\n").starts_with("HTTP/1.1 401"));
}
