//! The proxy's own requests for the state of a background response.
//!
//! Invariant: they go to the account that created the response, with its credential.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::body::Bytes;
use axum::http::{HeaderMap, Method, Uri, Version};
use http_body_util::BodyExt;
use percent_encoding::utf8_percent_encode;

use super::vertex::NAME;
use super::{Target, Upstream, passthrough};
use crate::layer::parts::{Bulk, NativeApi, Tap, field};
use crate::layer::{Family, Report};

/// The parts of a request that are needed to poll its response.
#[derive(Debug)]
pub(in crate::server) struct Poller {
    upstream: Arc<Upstream>,
    headers: HeaderMap,
    path: &'static str,
    client_path: String,
    query: Option<String>,
    native: Option<NativeApi>,
    repeats_version: bool,
    credential_for: Option<Uri>,
}

impl Poller {
    /// Returns `None` unless the request asks for a background response.
    pub(in crate::server) fn of(
        upstream: &Arc<Upstream>,
        to: Target<'_>,
        from: &HeaderMap,
        body: &Bytes,
    ) -> Option<Self> {
        let path = match to.path {
            "/responses" => "/responses",
            ":interactions" => "/interactions",
            _ => return None,
        };
        field(body, "background").filter(|value| value == "true")?;
        let mut headers = HeaderMap::new();
        passthrough::copy(&upstream.configured, to.credential_for, from, &mut headers);
        let version = to.query.and_then(|query| query.split('&').find(|pair| pair.starts_with("api-version=")));
        Some(Self {
            upstream: Arc::clone(upstream),
            headers,
            path,
            client_path: to.client_path.trim_end_matches('/').to_owned(),
            query: version.map(str::to_owned),
            native: to.native,
            repeats_version: to.repeats_version,
            credential_for: to.credential_for.cloned(),
        })
    }

    /// Requests the response with this id. If that succeeds, `read` gets its JSON and its usage.
    pub(in crate::server) async fn poll(&self, id: &str, read: impl FnMut(&[u8], Report) + Unpin) -> Option<()> {
        let [path, client_path] =
            [self.path, &self.client_path].map(|it| format!("{it}/{}", utf8_percent_encode(id, NAME)));
        let to = Target {
            method: &Method::GET,
            path: &path,
            client_path: &client_path,
            native: self.native,
            model: None,
            gateway: None,
            repeats_version: self.repeats_version,
            query: self.query.as_deref(),
            family: Family::OpenAi,
            version: Version::HTTP_11,
            bulk: &Bulk::default(),
            credential_for: self.credential_for.as_ref(),
        };
        let prepared = self.upstream.prepare(to, &self.headers, Bytes::new()).await.ok()?;
        let response = self.upstream.send(prepared, &AtomicBool::default()).await.ok()?;
        let mut body = response.status().is_success().then(|| Tap::new(response.into_body(), false, read))?;
        while let Some(frame) = body.frame().await {
            frame.ok()?;
        }
        Some(())
    }
}
