//! Prices and dollar limits across reloads: a real process on loopback.

use crate::harness::{Folder, Pod, until};

/// The SHA-256 hash of `alice`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const AS_ALICE: &str = "authorization: Bearer alice\r\n";

/// Returns a prices file in which a request to `model`, with its 20 output tokens, costs this much.
fn prices(model: &str, dollars: f64) -> String {
    format!(r#"{{"{model}": {{"input_cost_per_token": 0, "output_cost_per_token": {}}}}}"#, dollars / 20.0)
}

fn callers(limits: &str) -> String {
    format!("keys: [{{ sha256: {ALICE}, {limits} }}]")
}

#[test]
fn prices_are_reloaded_and_a_missing_one_is_never_accepted() {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let budget = callers("limits: [{ unit: usd, amount: 10, kind: year }]");
    let config = format!(
        "proxy: {{ callers_file: '{}' }}\nnode: {{ state_dir: state }}\n\
         prices_file: '{}'\ndeployments: [{{ model: m, upstream: 'http://{}/v1', unlimited: true }}]",
        folder.write("callers.yaml", &budget),
        folder.write("prices.json", &prices("other", 1.0)),
        stub.addr("stub")
    );
    assert_eq!(Pod::try_start(&folder, &config, &[]).unwrap_err(), Some(64));
    assert!(folder.read("pod.log").contains("needs a price for `m`"));

    folder.write("callers.yaml", &callers(""));
    let pod = Pod::start(&folder, &config, &[]);
    let reload = |name: &str, text: &str, refusal: Option<&str>| {
        let reloads = || pod.logged("configuration reload");
        let before = reloads();
        pod.reload(name, text);
        until(&format!("{name} is reloaded with the result {refusal:?}"), || {
            let status = pod.status();
            let shown = status["config_refused"].as_str();
            reloads() > before && refusal.map_or(shown.is_none(), |text| shown.is_some_and(|it| it.contains(text)))
        });
    };
    let is_admitted = || pod.chat(AS_ALICE).starts_with("HTTP/1.1 200");
    reload("callers.yaml", &budget, Some("has no price"));
    assert!(is_admitted());
    // The callers file takes effect with the price, although it has not changed again.
    reload("prices.json", &prices("m", 4.0), None);
    assert!(is_admitted());
    reload("prices.json", "{", Some("prices_file"));
    reload("prices.json", &prices("other", 1.0), Some("deployments[0].price"));
    assert!(is_admitted());
    let rejection = pod.chat(AS_ALICE);
    assert!(rejection.contains("insufficient_quota") && rejection.contains("$8.00 used"), "{rejection}");
    reload("prices.json", &prices("m", 1.0), None);
    assert_eq!([is_admitted(), is_admitted(), is_admitted()], [true, true, false]);
}
