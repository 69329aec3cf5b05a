//! Tests that the reference pages match the program: endpoints, headers and error codes.

use serde_json::json;

use super::reference::{Names, after, file, minimal_config, parsed_debug, quoted, rows};

fn http_page() -> String {
    file("docs/http-api.md")
}

/// Returns the HTTP routes defined in a source file.
pub(crate) fn routes(source: &str) -> Names {
    let text = file(source);
    let mut routes: Names = after(&text, ".route(\"").map(str::to_owned).collect();
    // The proxy lists its routes in tables without a prefix. The docs show them under `/v1`.
    routes.extend(after(&text, "    (\"/").map(|path| format!("/v1/{path}")));
    assert!(routes.len() >= 5, "{source}: {routes:?}");
    routes
}

#[test]
fn every_endpoint_and_port_is_documented() {
    let page = http_page();
    for route in ["src/server/proxy/mod.rs", "src/pod/admin.rs"].into_iter().flat_map(routes) {
        assert!(page.contains(&format!(" {route}`")) || page.contains(&format!("`{route}`")), "{route}");
    }
    let usual = parsed_debug(&json!({"proxy": {"open": true}, "deployments": minimal_config()["deployments"]}));
    for row in rows(&page, "port | default") {
        assert!(usual.contains(&format!("At([::]:{})", row[1])), "{row:?}");
    }
}

/// Returns the response headers that quotum sets. Per-unit headers are listed only for the unit `tokens`.
pub(crate) fn headers() -> Names {
    let source = file("src/layer/refusal.rs");
    let (source, _) = source.split_once("#[cfg(test)]").unwrap();
    let is_header = |name: &&str| ["x-", "retry-"].iter().any(|start| name.starts_with(start));
    let mut known: Names = after(source, "from_static(\"").filter(is_header).map(str::to_owned).collect();
    for unit in UNITS {
        for word in ["limit", "remaining", "reset"] {
            assert!(source.contains(&format!("\"x-ratelimit-{word}-{unit}\"")));
            assert!(source.contains(&format!("\"anthropic-ratelimit-{unit}-{word}\"")));
        }
    }
    let limits = ["limit", "remaining", "reset"];
    known.extend(limits.map(|word| format!("x-ratelimit-{word}-tokens")));
    known.extend(limits.map(|word| format!("anthropic-ratelimit-tokens-{word}")));
    known.extend(Some("x-ratelimit-renewalperiod-tokens".to_owned()).filter(|name| source.contains(name)));
    let proxy = file("src/server/auth/credentials.rs");
    for (source, name) in [(source, "retry-after"), (&proxy, "www-authenticate"), (source, "accept-encoding")] {
        let constant = name.to_ascii_uppercase().replace('-', "_");
        known.extend(source.contains(&format!("insert(header::{constant}, ")).then(|| name.to_owned()));
    }
    known
}

/// The limit units, as spelled in header names.
pub(crate) const UNITS: [&str; 4] = ["tokens", "requests", "input-tokens", "output-tokens"];

/// Returns every `code` that can appear in an error response.
pub(crate) fn error_codes() -> Names {
    let mut codes = Names::new();
    for path in [
        "layer/refusal.rs",
        "layer/price/blocked.rs",
        "server/auth/callers.rs",
        "server/auth/callers/access.rs",
        "server/auth/credentials.rs",
        "server/auth/jwt/rejection.rs",
        "server/auth/model_access.rs",
        "server/proxy/mod.rs",
        "server/proxy/authentication.rs",
        "server/proxy/forward.rs",
        "server/proxy/recipient.rs",
        "server/proxy/resources.rs",
        "server/proxy/resource_ids.rs",
        "server/proxy/unsupported.rs",
        "server/downstream/request_body.rs",
        "pod/admin.rs",
        "server/downstream/listener.rs",
        "server/downstream/connection/mod.rs",
        "server/downstream/connection/body.rs",
    ] {
        let source = file(&format!("src/{path}"));
        let source = source.split("#[cfg(test)]").next().unwrap();
        codes.extend(after(source, "Some(\"").filter(|word| word.contains('_')).map(str::to_owned));
        codes.extend(source.split("\\\"code\\\":\\\"").skip(1).map(|rest| rest.split('\\').next().unwrap().to_owned()));
        let starts = |word: &&str| ["upstream_", "too_many_", "issuer_"].iter().any(|start| word.starts_with(start));
        codes.extend(source.split('"').filter(starts).map(str::to_owned));
    }
    codes.retain(|code| code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'));
    // This matches the `upstream_` prefix, but is a `/status` field and not an error code.
    codes.remove("upstream_paused_ms");
    codes
}

#[test]
fn every_header_and_error_code_is_documented() {
    let page = http_page();
    let mut listed: Names = rows(&page, "header").iter().flat_map(|row| quoted(&row[0])).collect();
    for unit in UNITS {
        assert!(unit == "tokens" || listed.remove(unit), "{unit}");
    }
    assert_eq!(listed, headers());
    let listed: Names = rows(&page, "status | `code`").iter().flat_map(|row| quoted(&row[1])).collect();
    assert_eq!(listed, error_codes());
}
