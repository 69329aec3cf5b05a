//! The state directory that a pod of 0.8.0 left. Its `quotum.yaml` describes the requests that the pod served.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::*;
use crate::quota::StableHash;
use crate::server::background_files;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/contract/files/state-0.8.0");

/// A clock fixed 58 s after the pod stopped, in the middle of a minute.
struct AfterStopping;

impl Clock for AfterStopping {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_799_375_130_000)
    }
}

/// Copies the state directory, with another boot id in the header of `quotum.state`.
fn copy_state(to: &Path, boot_id: u128) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(Path::new(FIXTURE).join("state")).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }

    let mut bytes = fs::read(to.join("quotum.state")).unwrap();
    bytes[16..32].copy_from_slice(&boot_id.to_le_bytes());
    let mut checksum = StableHash::new();
    bytes[..56].as_chunks().0.iter().for_each(|word| checksum.write_u64(u64::from_le_bytes(*word)));
    checksum.write_u64(0); // The header's index.
    bytes[56..64].copy_from_slice(&checksum.finish().to_le_bytes());
    fs::write(to.join("quotum.state"), bytes).unwrap();
}

async fn assert_each_limit_admits_the_rest(boot_id: u128) {
    let state = std::env::temp_dir().join(format!("quotum-released-state-{}-{boot_id:x}", std::process::id()));
    copy_state(&state, boot_id);

    // The background response ends with half of the output that it reserved, so it costs as much as two requests.
    let ended = r#"{"id": "r", "status": "completed", "usage": {"input_tokens": 1, "output_tokens": 200}}"#;
    let (stub, jobs) = (stub().await, upstream(Router::new().fallback(async move || ended)).await);
    let read = |name| fs::read_to_string(Path::new(FIXTURE).join(name)).unwrap();
    let text = read("quotum.yaml").replace("STUB", &stub).replace("JOBS", &jobs);
    let config = parse(&text, "quotum.yaml", &|_| None, &Flags::default()).unwrap();
    let limiter = crate::server::limits(&config).clock(AfterStopping).state_dir(&state).build().unwrap();
    let bench = Bench::with_limiter(stub, &config, Extra::default(), limiter);
    let callers = crate::config::read_callers(Path::new("callers.yaml"), read("callers.yaml").as_bytes()).unwrap();
    bench.proxy.callers.replace(&callers).unwrap();

    // A pod without peers runs this every second.
    bench.limiter.with_ledger(|ledger, now| ledger.close_all_old(now));
    let resumed = background_files::resume(state.clone(), bench.limiter.clone(), bench.proxy.clone());
    tokio::time::timeout(Duration::from_secs(60), resumed).await.expect("the voucher is redeemed");
    assert!(bench.proxy.recorder.pending.close().await.is_empty(), "the last poll settles the response");

    for (key, model) in [("free", "daily"), ("free", "paid"), ("hourly", "m"), ("dollars", "m"), ("jobs", "m")] {
        let (mut body, bearer) = (hello(), format!("Bearer {key}"));
        body["model"] = json!(model);
        for expected in [200, 200, 200, 429] {
            let headers = [("authorization", bearer.as_str()), ("x-stub-completion-tokens", "100")];
            let response = bench.chat(body.clone(), &headers).await;
            assert_eq!(response.status, expected, "{key}, {model}: {}", response.text);
        }
    }
    drop(bench);
    fs::remove_dir_all(state).unwrap();
}

#[tokio::test]
async fn stored_usage_counts_after_a_restart() {
    assert_each_limit_admits_the_rest(crate::platform::boot_id().unwrap()).await;
}

#[tokio::test]
async fn stored_usage_counts_after_a_reboot() {
    assert_each_limit_admits_the_rest(!crate::platform::boot_id().unwrap()).await;
}
