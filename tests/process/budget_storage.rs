//! A pod enforces a budget only if it can find its usage again: real processes on loopback.

use crate::harness::{Folder, Pod, combined_output, until};

const ALICE: &str = "keys: [{ sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90 }]";
const AS_ALICE: &str = "authorization: Bearer alice\r\n";
const BUDGET: &str = "limits: [{ unit: usd, amount: 0.05, kind: year }]";
const STATE: (&str, &str) = ("QUOTUM_STATE_DIR", "state");

/// Returns a config in which a request costs 2 cents.
fn config(fields: &str) -> String {
    format!("deployments: [{{ model: m, upstream: STUB, price: {{ input: 0, output: 1000 }}, {fields} }}]\n")
}

fn check(folder: &Folder) -> (i32, String) {
    combined_output(&mut folder.quotum(&["check-config", "quotum.yaml"]))
}

#[test]
fn budget_without_a_state_directory_stops_the_start_but_only_warns_in_the_check() {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let config = stub.expand(&config(&format!("id: m, {BUDGET}")));

    assert_eq!(Pod::try_start(&folder, &config, &[]).unwrap_err(), Some(64));
    assert!(folder.read("pod.log").contains("Set node.state_dir or QUOTUM_STATE_DIR"));
    let (code, checked) = check(&folder);
    assert!(code == 0 && checked.contains("warning: a dollar limit would count from zero"), "{checked}");

    assert!(Pod::start(&folder, &config, &[STATE]).serves());
    assert!(Pod::start(&folder, &config, &[("QUOTUM_DRY_RUN", "true")]).serves());
    assert!(Pod::start(&folder, &config.replace("id: m", "id: m, mode: observe"), &[]).serves());
}

#[test]
#[cfg(target_os = "linux")]
fn state_directory_in_memory_is_rejected_only_on_kubernetes() {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let config = stub.expand(&config(&format!("id: m, {BUDGET}")));
    let path = format!("/dev/shm/quotum-test-{}", std::process::id());
    let in_memory = ("QUOTUM_STATE_DIR", path.as_str());

    let on_kubernetes = [in_memory, ("KUBERNETES_SERVICE_HOST", "127.0.0.1")];
    assert_eq!(Pod::try_start(&folder, &config, &on_kubernetes).unwrap_err(), Some(64));
    assert!(folder.read("pod.log").contains("persistence.enabled"));

    assert!(Pod::start(&folder, &config, &[in_memory]).serves());
    std::fs::remove_dir_all(path).unwrap();
}

#[test]
fn reload_cannot_add_a_budget_to_a_pod_without_a_state_directory() {
    let with_callers = |fields: &str| config(fields) + "proxy: { callers_file: callers.yaml }\n";
    let pod = Pod::with_stub(&with_callers("id: m, unlimited: true"), &[("callers.yaml", ALICE)]);
    let await_rejection = |file: &str| {
        until(&format!("{file} is rejected"), || {
            let status = pod.status();
            let mut lines = status["config_refused"].as_str().unwrap_or_default().lines();
            lines.any(|line| line.contains(file) && line.contains("state directory"))
        });
    };

    pod.reload("quotum.yaml", &(with_callers(&format!("id: m, {BUDGET}")) + "node: { state_dir: state }"));
    await_rejection("quotum.yaml");
    pod.reload("callers.yaml", &format!("callers: [{{ each: key, {BUDGET} }}]\n{ALICE}"));
    await_rejection("callers.yaml");

    assert!((0..5).all(|_| pod.chat(AS_ALICE).starts_with("HTTP/1.1 200")));
}

#[test]
fn budget_needs_a_fixed_id_and_the_suggested_one_keeps_its_usage() {
    for model in ["m", "'*'"] {
        let folder = Folder::new();
        let stub = Pod::start_stub(&folder);
        let config = |fields: &str| {
            stub.expand(&config(&format!("{fields}{BUDGET}"))).replace("model: m", &format!("model: {model}"))
        };

        assert_eq!(Pod::try_start(&folder, &config(""), &[STATE]).unwrap_err(), Some(64));
        let (code, checked) = check(&folder);
        assert_eq!(code, 64);
        let id = checked.trim().rsplit_once("budget_id: ").unwrap().1;

        // A deployment with this `id` stores its budget where 0.8.0 did without one.
        let mut pod = Pod::start(&folder, &config(&format!("id: {id}, ")), &[STATE]);
        assert!(pod.serves());
        pod.signal("TERM");
        pod.wait_for_exit();

        let pod = Pod::start(&folder, &config(&format!("budget_id: {id}, ")), &[STATE]);
        assert_eq!(pod.status()["budgets"][0]["deployments"][0], id.trim_matches('"'));
        assert_eq!([pod.serves(), pod.serves()], [true, false]);
    }
}
