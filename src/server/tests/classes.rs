//! Assignment of callers to classes, and per-class status and metrics.

use super::*;

use std::collections::BTreeMap;
use std::path::Path;

use crate::config;

/// SHA-256 of `alice`, `bob` and `gateway`.
const KEYS: &str = "keys:
  - { sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90, labels: { class: prod } }
  - { sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9 }
  - { sha256: 4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889, gateway: { class: x-class } }
";

async fn bench(class_from: &str) -> Bench {
    let classes = format!("classes: {{ prod: 7, batch: 0 }}, class_from: {class_from}");
    let bench = Bench::with(Extra { deployment: &classes, has_callers_file: true, ..Extra::default() }).await;
    let read = config::read_callers(Path::new("callers.yaml"), KEYS.as_bytes()).unwrap();
    bench.proxy.callers.replace(&read).unwrap();
    bench
}

/// Returns how many requests each class has made.
async fn requests(bench: &Bench) -> BTreeMap<String, u64> {
    let status = TestResponse::of(bench.admin.clone().oneshot(request("GET", "/status", &[], "")).await.unwrap()).await;
    let classes = status.json()["limits"][0]["classes"].take();
    let used = classes.as_array().unwrap().iter().map(|class| {
        let quotas = class["quotas"].as_array().unwrap();
        let requests = quotas.iter().find(|quota| quota["unit"] == "requests").unwrap();
        (class["name"].as_str().unwrap().to_owned(), requests["used"].as_u64().unwrap())
    });
    used.collect()
}

fn counted(default: u64, prod: u64, batch: u64) -> BTreeMap<String, u64> {
    [("default", default), ("prod", prod), ("batch", batch)].map(|(class, used)| (class.to_owned(), used)).into()
}

#[tokio::test]
async fn class_comes_from_the_key_or_a_gateways_header() {
    let bench = bench("key").await;
    for headers in [
        &[("authorization", "Bearer alice"), ("x-class", "batch")][..],
        &[("authorization", "Bearer bob"), ("x-class", "prod")],
        &[("authorization", "Bearer gateway"), ("x-class", "batch")],
        &[("authorization", "Bearer gateway"), ("x-class", "prod")],
        &[("authorization", "Bearer gateway"), ("x-class", "no class of this name")],
    ] {
        assert_eq!(bench.chat(hello(), headers).await.status, 200);
    }
    assert_eq!(requests(&bench).await, counted(2, 2, 1));
    let metrics = bench.metrics().await;
    assert!(metrics.contains("quotum_class_used{deployment=\"a\",class=\"batch\",unit=\"requests\"} 1\n"), "{metrics}");
}

#[tokio::test]
async fn rejection_is_counted_for_the_callers_class() {
    let bench = bench("key").await;
    let mut large = hello();
    large["max_tokens"] = 2_000_000_000.into();
    for (key, times) in [("Bearer alice", 2), ("Bearer bob", 1)] {
        for _ in 0..times {
            assert_ne!(bench.chat(large.clone(), &[("authorization", key)]).await.status, 200);
        }
    }
    let metrics = bench.metrics().await;
    for (class, refused) in [("default", 1), ("prod", 2), ("batch", 0)] {
        let line = format!("quotum_class_refused_total{{deployment=\"a\",class=\"{class}\"}} {refused}\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
}

#[tokio::test]
async fn class_header_is_trusted_only_from_a_gateway() {
    let bench = bench("header X-Priority").await;
    for key in ["alice", "bob", "gateway"] {
        let headers = [("x-api-key", key), ("x-priority", "prod")];
        assert_eq!(bench.chat(hello(), &headers).await.status, 200);
    }
    assert_eq!(requests(&bench).await, counted(2, 1, 0));
}
