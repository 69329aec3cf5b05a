//! Tests of requests that SDKs send with an unusual base URL, or for an API that the proxy does not serve.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::thread;

use serde_json::Value;

use crate::harness::{Folder, Pod, http_request};

const KEY: &str = "authorization: Bearer sk-0123456789abcdef0123456789abcdef\r\n";
const ANTHROPIC: &str = "anthropic-version: 2023-06-01\r\n";

/// Starts an upstream that responds with the path that it was asked for. Returns its URL.
fn echo_upstream() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let head: Vec<_> = stream.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
            let response =
                format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{path}", path.len());
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    url
}

/// Starts a pod whose models `gpt`, `claude` and `bare` are in three accounts of one upstream.
fn start(uncharged: bool) -> Pod {
    let (folder, upstream) = (Folder::new(), echo_upstream());
    let config = format!(
        "proxy: {{ credentials_file: '{}', uncharged: {uncharged} }}\n\
         deployments:\n\
         - {{ model: gpt, upstream: '{upstream}/gpt/v1', unlimited: true }}\n\
         - {{ model: claude, upstream: '{upstream}/claude/v1', provider: anthropic, unlimited: true }}\n\
         - {{ model: bare, upstream: '{upstream}/bare', unlimited: true }}",
        folder.write("credentials", KEY.rsplit(' ').next().unwrap()),
    );
    Pod::start(&folder, &config, &[])
}

/// Returns the head and the body of the response to a request such as `GET /v1/files`.
fn ask(pod: &Pod, request: &str, headers: &str, body: &str) -> (String, String) {
    let (method, path) = request.split_once(' ').unwrap();
    let response = http_request(pod.addr("proxy"), method, path, headers, body);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

#[test]
fn version_that_an_sdk_adds_to_the_base_url_is_ignored() {
    let pod = start(false);
    for (path, model, forwarded) in [
        ("/v1/v1/messages", "claude", "/claude/v1/messages"),
        ("/v1/v1/messages/count_tokens?beta=true", "claude", "/claude/v1/messages/count_tokens?beta=true"),
        ("/anthropic/v1/v1/messages", "claude", "/claude/v1/messages"),
        ("/v1/v1/chat/completions", "gpt", "/gpt/v1/chat/completions"),
        ("/v1/deployments/gpt/v1/files", "", "/gpt/v1/files"),
        // An upstream that is configured without the version still gets it from the client.
        ("/v1/v1/messages", "bare", "/bare/v1/messages"),
        ("/v1/messages", "bare", "/bare/messages"),
    ] {
        let body =
            format!(r#"{{"model": "{model}", "max_tokens": 5, "messages": [{{"role": "user", "content": "a"}}]}}"#);
        let (_, response) = ask(&pod, &format!("POST {path}"), &format!("{KEY}{ANTHROPIC}"), &body);
        assert!(response.contains(forwarded), "{path}: {response}");
    }
    assert!(ask(&pod, "GET /v1/v1/models", KEY, "").1.contains("\"claude\""));
    assert!(ask(&pod, "POST /v1/v1/messages", "", "{}").1.contains("authentication_error"));
    assert!(ask(&pod, "POST /v1/v1/batches", KEY, r#"{"model": "gpt"}"#).1.contains("proxy.uncharged"));
}

#[test]
fn anthropic_files_go_to_the_deployment_with_that_provider() {
    let (_, response) = ask(&start(false), "POST /v1/files", &format!("{KEY}{ANTHROPIC}"), "{}");
    assert_eq!(response, "/claude/v1/files");
}

#[test]
fn unsupported_requests_get_their_own_reason() {
    let websocket = &*format!("{KEY}upgrade: WebSocket\r\n");
    for uncharged in [false, true] {
        let pod = start(uncharged);
        for (request, headers, status, reason) in [
            ("GET /v1/realtime?model=gpt", websocket, 426, "WebSocket is not supported"),
            // A load balancer may remove the header.
            ("GET /openai/realtime", KEY, 426, "WebSocket is not supported"),
            ("GET /v1/responses", websocket, 426, "WebSocket is not supported"),
            ("GET /v1/files?purpose=batch", KEY, 404, "Listing files is disabled"),
            ("GET /v1/vector_stores/", KEY, 404, "Listing vector stores is disabled"),
            ("GET /v1/messages/batches", KEY, 404, "Listing batches is disabled"),
            ("GET /v1/chat/completions", KEY, 405, "Listing stored chat completions is disabled"),
            ("GET /v1/fine_tuning/jobs", KEY, 404, "only POST"),
            ("POST /v1beta/models/gemini-2.5-pro:predictLongRunning?key=k", "", 404, "Gemini API"),
            ("POST /v1/models/gemini-2.5-pro:predictLongRunning", "", 404, "Gemini API"),
            ("POST /v1/v1beta/models/gemini-2.5-pro:predictLongRunning", KEY, 404, "Gemini API"),
            ("POST /v1/projects/p/locations/l/publishers/google/models/g:predictLongRunning", KEY, 404, "Gemini API"),
            ("POST /upload/v1beta/files", "", 404, "Gemini API"),
        ] {
            let (head, body) = ask(&pod, request, headers, "{}");
            assert!(head.starts_with(&format!("HTTP/1.1 {status}")) && body.contains(reason), "{request}: {body}");
            assert!(!body.contains("proxy.uncharged"), "{request}: {body}");
        }
        let (_, body) = ask(&pod, "POST /v1/evals", KEY, "{}");
        assert_eq!(body.contains("proxy.uncharged"), !uncharged, "{body}");
    }
}

#[test]
fn bedrock_error_is_in_the_format_of_aws() {
    let pod = start(false);
    let signed = "authorization: AWS4-HMAC-SHA256 Credential=a\r\n";
    for (path, headers) in [
        ("/model/a%3A0/invoke-with-bidirectional-stream", signed),
        ("/async-invoke", signed),
        ("/v1/model/a/invoke-with-bidirectional-stream", KEY),
    ] {
        let (head, body) = ask(&pod, &format!("POST {path}"), headers, "{}");
        assert!(head.starts_with("HTTP/1.1 404") && head.contains("x-amzn-errortype: "), "{head}");
        let body: Value = serde_json::from_str(&body).unwrap();
        assert!(body["message"].as_str().unwrap().contains("Bedrock API"), "{body}");
        assert_eq!(body["error"]["code"], "unknown_url");
    }
}
