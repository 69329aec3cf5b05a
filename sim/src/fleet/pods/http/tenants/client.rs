//! A client: sends one request of the script on a connection of its own, and records the response.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::sync::mpsc;

use super::files::{GATEWAY_KEY, key, sha256};
use super::net::{Address, BUFFER, Chunks, Time, pause};
use super::upstream::ID;
use crate::tenants::{Api, Credential, Request, Script};

/// The result of a request, as its client sees it.
#[derive(Clone, Debug, Default)]
pub(super) struct Reply {
    /// `None` if no response began.
    pub(super) status: Option<u16>,
    /// When the response headers arrived, in ms since the script began. Equal to `ended` if there was no response.
    pub(super) began: u64,
    /// When the response was read, the connection broke, or the client hung up.
    pub(super) ended: u64,
    /// Whether the body was read to its end.
    pub(super) is_complete: bool,
    /// The headers and the error message of a response that is not a 2xx. Both are empty otherwise.
    pub(super) headers: HeaderMap,
    pub(super) message: String,
}

impl Reply {
    pub(super) fn is_served(&self) -> bool {
        self.status == Some(200) && self.is_complete
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

pub(super) async fn send(script: &Script, id: usize, pod: &Address, time: Time) -> Reply {
    let request = &script.requests[id];
    let (near, far) = tokio::io::duplex(BUFFER);
    let from = SocketAddr::from(([10, 99, 0, 1 + (id % script.addresses) as u8], 40_000));
    pod.send((far, from)).expect("pods serve until the run ends");
    let mut reply = Reply::default();
    let exchange = async {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.ok()?;
        let reading = async {
            let (head, body) = sender.send_request(build(script, id)).await.ok()?.into_parts();
            (reply.status, reply.began) = (Some(head.status.as_u16()), time.ms());
            pause(request.read_pause).await;
            let body = body.collect().await.ok()?.to_bytes();
            if !head.status.is_success() {
                let error: Value = serde_json::from_slice(&body).unwrap_or_default();
                error["error"]["message"].as_str().unwrap_or_default().clone_into(&mut reply.message);
                reply.headers = head.headers;
            }
            Some(())
        };
        let driving = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            read = reading => read,
            never = driving => never,
        }
    };
    let read = tokio::time::timeout(Duration::from_millis(request.patience), exchange).await;
    (reply.is_complete, reply.ended) = (read == Ok(Some(())), time.ms());
    if reply.status.is_none() {
        reply.began = reply.ended;
    }
    reply
}

fn build(script: &Script, id: usize) -> http::Request<Body> {
    let (request, tenants) = (&script.requests[id], &script.versions[0].setup.tenants);
    let path = match request.api {
        Api::Chat => "/v1/chat/completions",
        Api::Messages => "/v1/messages",
        Api::Mistyped => "/v1/chat/completion",
    };
    let mut body = body(request);
    let mut head = http::Request::post(path)
        .header("host", "proxy")
        .header("content-type", "application/json")
        .header("content-length", body.len())
        .header(ID, id);
    let is_behind_gateway = tenants[request.tenant].is_behind_gateway;
    let key = if is_behind_gateway { GATEWAY_KEY.to_owned() } else { key(request.tenant) };
    head = match request.credential {
        Credential::Bearer => head.header("authorization", format!("Bearer {key}")),
        Credential::ApiKeyHeader => head.header("x-api-key", key),
        Credential::Missing => head,
        Credential::Empty => head.header("authorization", "Bearer "),
        Credential::Truncated => head.header("x-api-key", &key[..key.len() - 1]),
        Credential::Hash => head.header("authorization", format!("Bearer {}", sha256(&key))),
    };
    if let Some(named) = request.poses_as.or(is_behind_gateway.then_some(request.tenant)) {
        head = head
            .header("x-user", format!("u{named}"))
            .header("x-team", format!("t{}", tenants[named].team))
            .header("x-class", tenants[named].class);
    }
    let body = match request.upload_pause {
        0 => Body::from(body),
        ms => {
            let (chunks, received) = mpsc::channel(1);
            tokio::spawn(async move {
                chunks.send(body.split_to(body.len() - 1)).await?;
                pause(ms).await;
                chunks.send(body).await
            });
            Body::new(Chunks(received))
        }
    };
    head.body(body).expect("the script's requests are valid")
}

fn body(request: &Request) -> Bytes {
    let Request { model, streams, choices, .. } = *request;
    let prompt = "a".repeat(request.prompt_bytes as usize);
    let cap = request.max_tokens.map(|cap| format!(r#","max_tokens":{cap}"#)).unwrap_or_default();
    let choices = if choices > 1 { format!(r#","n":{choices}"#) } else { String::new() };
    format!(
        r#"{{"model":"{model}","messages":[{{"role":"user","content":"{prompt}"}}],"stream":{streams}{cap}{choices}}}"#
    )
    .into()
}
