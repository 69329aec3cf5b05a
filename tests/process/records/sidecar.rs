//! `auth: passthrough` in three pods, across a reload and with a pod down.

use axum::http::{HeaderMap, StatusCode};

use super::*;
use crate::harness::{Upstream, http_request, status_code};

#[test]
fn accounts_stay_independent_and_a_gateways_headers_stop_at_quotum() {
    let upstream = Upstream::start(axum::Router::new().fallback(async |headers: HeaderMap, _: String| {
        let status = if headers["authorization"] == "spent" { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
        (status, [("retry-after", "60")], format!("provider saw {headers:?}"))
    }));
    let deployment = format!("id: d, model: m, upstream: '{}/v1', auth: passthrough, AMPLE", upstream.url);
    let mut fleet = start(3, "", &[&deployment], "");
    let labels = "x-user: private\r\nx-litellm-user_api_key_spend: private\r\nx-kept: public";
    let headers = |key| format!("x-quotum-key: gateway-MARKER\r\nauthorization: {key}\r\n{labels}\r\n");
    let check = |fleet: &Fleet| {
        for pod in &fleet.pods {
            let file = http_request(pod.addr("proxy"), "GET", "/v1/files/f", &headers("fresh"), "");
            for response in [pod.chat(&headers("fresh")), file] {
                assert!(status_code(&response) == 200 && response.contains("public"), "{response}");
                assert!(!response.contains("private") && !response.contains(MARKER), "{response}");
            }
        }
        let paused = fleet.pods[0].chat(&headers("spent"));
        assert!(status_code(&paused) == 429 && !paused.contains("provider saw"), "{paused}");
    };
    assert!(fleet.pods[0].chat(&headers("spent")).contains("provider saw"));
    check(&fleet);
    fleet.pods[0].reload("pod-0.yaml", &fleet.folder.read("pod-0.yaml").replace("id: d", "id: d, aliases: [n]"));
    fleet.pods[0].await_log("configuration reload");
    check(&fleet);
    fleet.pods.pop();
    check(&fleet);

    let shown = fleet.pods[0].printed_status();
    assert!(shown.contains("no usage reported: /chat/completions at d, for 3 requests"), "{shown}");
    assert!(fleet.log(0).lines().any(|line| line.contains("usage_unreported") && line.contains("/chat/completions")));
}
