//! Forward proxies.

use super::servers::{Authority, Proxy, Tls, upstream};
use super::{HOST, assert_contains, assert_unreachable, check, config, header, litellm, reload, succeeds};
use crate::harness::{Folder, Pod};

/// The credentials `user:s3@cret`, encoded for a URL and, below, for a Basic authorization header.
const CREDENTIALS: &str = "user:s3%40cret";
const BASIC: &str = "Basic dXNlcjpzM0BjcmV0";

fn at(scheme: &str) -> String {
    config(&[("m", &format!("{scheme}://{HOST}/v1"), "")])
}

fn assert_no_password(text: &str) {
    assert!(!text.contains("cret") && !text.contains(&BASIC[6..]), "{text}");
}

#[test]
fn https_is_tunnelled_with_http2_inside() {
    let (folder, ca) = (Folder::new(), Authority::new("ca"));
    folder.write("ca.pem", &ca.pem);
    let proxy = Proxy::start(None, Ok(upstream(Some(Tls::new(ca.issue())))));
    let url = format!("{CREDENTIALS}@{}", proxy.address());
    let variables = [("https_proxy", &*url), ("SSL_CERT_FILE", "ca.pem"), ("RUST_LOG", "trace")];
    let pod = Pod::start(&folder, &at("https"), &variables);
    let response = succeeds(&pod, "m");
    assert_eq!(header(&response, "x-seen-version"), "HTTP/2.0");
    assert_eq!(header(&response, "x-seen-proxy-credentials"), "false");
    assert_contains(&proxy.seen(), &format!("CONNECT {HOST}:443 HTTP/1.1\r\n"));
    assert_contains(&proxy.seen(), &format!("Proxy-Authorization: {BASIC}\r\n"));
    let (code, checked) = check(&folder, &at("https"), &variables);
    assert_eq!(code, 0);
    for text in [pod.log(), checked] {
        let line = format!("https://{HOST} is reached through the proxy http://{} (https_proxy)", proxy.address());
        assert_contains(&text, &line);
        assert_no_password(&text);
    }
}

#[test]
fn token_endpoint_uses_the_proxy_and_ca_of_its_deployment() {
    let (folder, ca) = (Folder::new(), Authority::new("ca"));
    folder.write("ca.pem", &ca.pem);
    let port = upstream(Some(Tls::new(ca.issue())));
    let proxy = Proxy::start(None, Ok(port));
    let config = config(&[("m", &format!("https://127.0.0.1:{port}/v1"), "auth: azure, tls: { ca: ca.pem }")]);
    let variables = [
        ("HTTPS_PROXY", &*proxy.address()),
        ("AZURE_AUTHORITY_HOST", &format!("https://{HOST}:8443/")),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_CLIENT_SECRET", "secret"),
    ];
    let response = succeeds(&Pod::start(&folder, &config, &variables), "m");
    assert_eq!(header(&response, "x-seen-token"), "Bearer t");
    assert_contains(&proxy.seen(), &format!("CONNECT {HOST}:8443 "));
}

#[test]
fn http_is_sent_in_absolute_form() {
    let folder = Folder::new();
    let proxy = Proxy::start(None, Ok(upstream(None)));
    let url = format!("http://{CREDENTIALS}@{}/", proxy.address());
    succeeds(&Pod::start(&folder, &at("http"), &[("HTTP_PROXY", &url)]), "m");
    assert_contains(&proxy.seen(), &format!("POST http://{HOST}/v1/chat/completions HTTP/1.1\r\n"));
    assert_contains(&proxy.seen(), &format!("proxy-authorization: {BASIC}\r\n"));
}

#[test]
fn connection_to_a_proxy_that_does_not_announce_keep_alive_is_not_reused() {
    let (folder, proxy) = (Folder::new(), Proxy::start(None, Ok(upstream(None))));
    let pod = Pod::start(&folder, &at("http"), &[("HTTP_PROXY", &format!("http://{}", proxy.address()))]);
    for _ in 0..20 {
        succeeds(&pod, "m");
    }
    assert_eq!(proxy.seen().matches("POST ").count(), 20);
}

#[test]
fn an_https_proxy_is_verified_and_is_not_shown_the_client_certificate() {
    let (folder, ca) = (Folder::new(), Authority::new("ca"));
    let client = ca.issue();
    folder.write("ca.pem", &ca.pem);
    folder.write("client.pem", &client.combined());
    let port = upstream(Some(Tls { clients: Some(&ca), ..Tls::new(ca.issue()) }));
    let tls = Tls { protocol: "http/1.1", clients: Some(&ca), allows_anonymous: true, ..Tls::new(ca.issue()) };
    let proxy = Proxy::start(Some(tls), Ok(port));
    let url = format!("https://{}", proxy.address());
    let variables = [("ALL_PROXY", &*url)];
    let reason = format!("forward proxy {url} (ALL_PROXY): certificate: its issuer is not trusted");
    assert_unreachable(&Pod::start(&folder, &at("https"), &variables), &reason);
    let config = config(&[("m", &format!("https://{HOST}/v1"), "tls: { ca: ca.pem, certificate: client.pem }")]);
    let response = succeeds(&Pod::start(&folder, &config, &variables), "m");
    assert_eq!(header(&response, "x-seen-client"), client.fingerprint());
    assert!(!proxy.seen().contains(&client.fingerprint()));
}

#[test]
fn proxy_failure_is_reported_and_not_charged() {
    let folder = Folder::new();
    for (scheme, status, reason) in [
        ("https", "407 No", "407 Proxy Authentication Required. Check the user and password in ALL_PROXY."),
        ("http", "407 No", "407 Proxy Authentication Required. Check the user and password in ALL_PROXY."),
        ("https", "403 No", "403 Forbidden for CONNECT upstream.test:443."),
        ("https", "503 No", "503 Service Unavailable for CONNECT upstream.test:443"),
        ("https", "", "timeout"),
    ] {
        let proxy = Proxy::start(None, Err(status));
        let url = format!("http://{CREDENTIALS}@{}", proxy.address());
        let timeouts = if status.is_empty() { "timeouts: { connect: 1s }" } else { "" };
        let config = config(&[("m", &format!("{scheme}://{HOST}/v1"), timeouts)]);
        let pod = Pod::start(&folder, &config, &[("ALL_PROXY", &url)]);
        assert_unreachable(&pod, &format!("forward proxy http://{} (ALL_PROXY): {reason}", proxy.address()));
        assert_no_password(&(pod.log() + &pod.get("admin", "/status")));
    }
}

#[test]
fn unreachable_proxy_is_reported() {
    // Bind without listening, so that connections are refused and no other process can take the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    assert_unreachable(
        &Pod::start(&Folder::new(), &at("http"), &[("HTTP_PROXY", &url)]),
        &format!("forward proxy {url} (HTTP_PROXY): connection refused"),
    );
}

#[test]
fn proxy_variable_that_does_not_apply_is_reported() {
    let config = config(&[("sidecar", "http://127.0.0.1:9/v1", "")]);
    let text = check(&Folder::new(), &config, &[("HTTP_PROXY", "http://proxy.test:3128")]).1;
    assert_contains(&text, "is reached directly (loopback), so HTTP_PROXY does not apply");
}

#[test]
fn an_unsupported_proxy_blocks_only_the_upstreams_that_need_it() {
    let folder = Folder::new();
    let sidecar = format!("http://127.0.0.1:{}/v1", upstream(None));
    let config = config(&[("m", &format!("https://{HOST}/v1"), ""), ("sidecar", &sidecar, "")]);
    let url = format!("socks5://{CREDENTIALS}@proxy.test:1080");
    let pod = Pod::start(&folder, &config, &[("ALL_PROXY", &url)]);
    assert_unreachable(&pod, "forward proxy: ALL_PROXY names a SOCKS proxy");
    succeeds(&pod, "sidecar");
    for text in [pod.log(), check(&folder, &config, &[("ALL_PROXY", &url)]).1] {
        assert_contains(&text, &format!("which is not supported, so requests to https://{HOST} fail."));
        assert_contains(&text, "is reached directly (loopback)");
        assert_no_password(&text);
    }
}

#[test]
fn every_switch_turns_the_variables_off() {
    let folder = Folder::new();
    let theirs = |sections| litellm(&format!("https://{HOST}/v1"), "", sections);
    let disabled = "litellm_settings: { disable_aiohttp_trust_env: true }";
    let (off, on) = ("directly (proxy variables are off)", "through the proxy");
    for (config, variable, expected) in [
        (at("https") + "proxy: { forward_proxy: none }", ("OTHER", "1"), off),
        (at("https"), ("no_proxy", "*.test"), "directly (no_proxy)"),
        (theirs(""), ("QUOTUM_FORWARD_PROXY", "none"), off),
        (theirs(""), ("DISABLE_AIOHTTP_TRUST_ENV", "True"), off),
        (theirs(disabled), ("OTHER", "1"), off),
        (theirs(disabled), ("AIOHTTP_TRUST_ENV", "True"), on),
        (theirs(disabled), ("QUOTUM_FORWARD_PROXY", "environment"), on),
    ] {
        let (code, output) = check(&folder, &config, &[("HTTPS_PROXY", "proxy.test:3128"), variable]);
        assert!(code == 0 && output.contains(expected) && !output.contains("not read"), "{config}: {output}");
    }
}

#[test]
fn litellms_file_can_name_the_proxy_and_a_reload_keeps_it() {
    let folder = Folder::new();
    let proxy = Proxy::start(None, Ok(upstream(None)));
    let config = |host: &str, url: &str| {
        litellm(&format!("http://{host}/v1"), "", &format!("environment_variables: {{ HTTP_PROXY: '{url}' }}"))
    };
    let pod = Pod::start(&folder, &config(HOST, &proxy.address()), &[]);
    succeeds(&pod, "m");
    folder.write("quotum.yaml", &config("second.test", "other.test:1"));
    reload(&pod, "config_changed");
    succeeds(&pod, "m");
    assert_contains(&proxy.seen(), "POST http://second.test/v1/");
    assert_contains(&pod.log(), &format!("http://second.test is reached through the proxy http://{}", proxy.address()));
    assert_contains(&pod.log(), "only after a restart: the proxy variables");
}
