//! A `usage.log` that the released proxy wrote. The names that the proxy gives to accounts are part of its format.

use std::fs;
use std::path::Path;

use super::*;

/// A clock stopped shortly after the file was written.
struct AfterWriting;

impl Clock for AfterWriting {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_798_422_030_000)
    }
}

#[tokio::test]
async fn every_account_keeps_the_usage_that_the_released_proxy_stored() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/contract/files/usage-log");
    let read = |name| fs::read_to_string(fixture.join(name)).unwrap();
    let state = std::env::temp_dir().join(format!("quotum-released-log-{}", std::process::id()));
    fs::create_dir(&state).unwrap();
    fs::copy(fixture.join("usage.log"), state.join("usage.log")).unwrap();
    let config = format!("{}node: {{ state_dir: '{}' }}", read("quotum.yaml"), state.display());
    let bench = Bench::with_clock(stub().await, &config, Extra::default(), AfterWriting);
    let callers = crate::config::read_callers(Path::new("callers.yaml"), read("callers.yaml").as_bytes()).unwrap();
    bench.proxy.callers.replace(&callers).unwrap();
    for key in ["daily", "hourly", "dollars", "team", "own", "free"] {
        let (mut body, bearer) = (hello(), format!("Bearer {key}"));
        body["model"] = json!(if key == "free" { "paid" } else { "m" });
        for expected in [200, 200, 200, 429] {
            let response =
                bench.chat(body.clone(), &[("authorization", &bearer), ("x-stub-completion-tokens", "100")]).await;
            assert_eq!(response.status, expected, "{key}: {}", response.text);
        }
    }
    drop(bench);
    fs::remove_dir_all(state).unwrap();
}
