//! The values and the precedence of a `Preset` in the Rust library.

use quotum::Preset::{NeverExceed, WholeLimit};
use quotum::cluster::{ClusterConfig, Seeds};
use quotum::layer::Route;
use quotum::{Builder, Pod, Policy, Preset};
use serde_json::{Value, json};

use super::routes::{app, builder};
use crate::*;

fn with(preset: Option<Preset>) -> Builder {
    preset.into_iter().fold(builder(), Builder::preset)
}

async fn alone(limiter: &Limiter) -> Pod {
    Pod::start(limiter, ClusterConfig::new(Seeds::Alone)).await.unwrap()
}

/// Returns how many of 10 requests are admitted while none of their responses has been read.
async fn admitted_at_once(limit: LimitLayer, max_tokens: u64) -> usize {
    let (app, body, mut responses) = (app(limit), CHAT.replace("100", &max_tokens.to_string()), Vec::new());
    for _ in 0..10 {
        responses.push(app.clone().oneshot(Request::post("/").body(Body::from(body.clone())).unwrap()).await.unwrap());
    }
    responses.iter().filter(|response| response.status() == 200).count()
}

#[tokio::test(start_paused = true)]
async fn never_exceed_reserves_bounds_unless_a_metering_is_written() {
    let layer = |preset| LimitLayer::new(OpenAiChat, with(preset).build().unwrap().handle("d").unwrap());
    assert_eq!(admitted_at_once(layer(Some(NeverExceed)), 30_000).await, 3);
    for estimating in [layer(None), layer(Some(WholeLimit)), layer(Some(NeverExceed)).metering(Metering::default())] {
        assert_eq!(admitted_at_once(estimating, 30_000).await, 10);
    }
}

#[tokio::test(start_paused = true)]
async fn default_reserves_a_callers_expected_usage() {
    for (preset, expected) in [(None, 10), (Some(WholeLimit), 10), (Some(NeverExceed), 2)] {
        for has_pod in [false, true] {
            let policy = Policy { wait: Duration::ZERO, ..Policy::default() };
            let limiter =
                with(preset).deployment_with("a", [Quota::requests(99).per_minute()], policy).build().unwrap();
            let teams = limiter.callers("team", [Quota::tokens(20_000).per_minute()]).unwrap();
            let (pod, handle) = (alone(&limiter).await, limiter.handle("a").unwrap());
            let limit = if has_pod { pod.layer(OpenAiChat, handle) } else { LimitLayer::new(OpenAiChat, handle) };
            let limit = limit.route(move |_, _| Route::new().caller(&teams, ["red"]));
            assert_eq!(admitted_at_once(limit, 8_000).await, expected, "{preset:?}, {has_pod}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_waits_for_refunds_unless_a_policy_is_written() {
    let quotas = [Quota::tokens(100_000).per_minute()];
    let slow = || async {
        tokio::time::sleep(Duration::from_secs(8)).await;
        NON_STREAMING[0]
    };
    for preset in [None, Some(WholeLimit), Some(NeverExceed)] {
        let limiter = with(preset).build().unwrap();
        let pod = alone(&limiter).await;
        // This builder has no preset, so the running one applies.
        let quick = Policy { wait: Duration::from_millis(20), ..Policy::default() };
        let changed = builder().deployment("usual", quotas).deployment_with("written", quotas, quick);
        let limiter = pod.reconfigure(changed).unwrap();
        for (id, waits) in [("written", false), ("usual", true)] {
            let handle = limiter.handle(id).unwrap();
            assert_eq!(handle.policy().wait, Duration::from_millis(if waits { 5_000 } else { 20 }));
            let limit =
                pod.layer(OpenAiChat, handle).metering(Metering { reserve: Reserve::Bound, ..Metering::default() });
            let app = axum::Router::new().fallback(slow).layer(limit);
            let is_served = || async {
                let request = Request::post("/").body(Body::from(CHAT.replace("100", "40000"))).unwrap();
                to_bytes(app.clone().oneshot(request).await.unwrap().into_body(), 1 << 20).await.unwrap()
                    == NON_STREAMING[0]
            };
            assert_eq!(tokio::join!(is_served(), is_served(), is_served()), (true, true, waits), "{preset:?}, {id}");
        }
    }
}

/// Runs itself in a child process, because a test cannot set its own variables safely.
#[tokio::test]
async fn own_variables_override_the_argument_which_overrides_the_presets_variable() {
    if std::env::var_os("IS_CHILD").is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("own_variables_override_the_argument").env_clear().env("IS_CHILD", "1");
        let output =
            child.env("QUOTUM_PRESET", "never_exceed").env("QUOTUM_ON_SILENCE", "fair_share").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }
    let from_env = || Builder::from_env().unwrap();
    for (builder, expected) in [
        (from_env().preset(WholeLimit), json!(["whole_limit", "failover", null])),
        (from_env(), json!(["never_exceed", "keep", ["on_silence: fair_share"]])),
    ] {
        let pod = Pod::from_env(&builder.build().unwrap()).await.unwrap();
        let response = pod.router().oneshot(Request::get("/status").body(Body::empty()).unwrap()).await.unwrap();
        let status: Value = serde_json::from_slice(&to_bytes(response.into_body(), 1 << 20).await.unwrap()).unwrap();
        assert_eq!(json!([status["preset"], status["lost_pods"], status["preset_exceptions"]]), expected);
    }
    let error = Pod::from_env(&builder().build().unwrap()).await.unwrap_err().to_string();
    assert!(error.starts_with("QUOTUM_PRESET: ") && error.contains("Builder::from_env"), "{error}");
}
