//! The proxy's own requests for the state of a background response.
//!
//! Invariant: they go to the account that created the response, with its credential.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::body::Bytes;
use axum::http::{HeaderMap, Method, Uri, Version};
use http_body_util::BodyExt;
use percent_encoding::utf8_percent_encode;
use serde::{Deserialize, Serialize};

use super::vertex::NAME;
use super::{Target, Upstream, passthrough};
use crate::layer::parts::{Bulk, NativeApi, Tap, field};
use crate::layer::{Family, Report};

/// The parts of a request that are needed to poll its response.
#[derive(Debug)]
pub(in crate::server) struct Poller {
    upstream: Arc<Upstream>,
    headers: HeaderMap,
    credential_for: Option<Uri>,
    endpoint: Endpoint,
}

/// Where a response is polled. It has no credential, and a `background-*.json` file stores it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::server) struct Endpoint {
    pub(in crate::server) deployment: String,
    is_interaction: bool,
    client_path: String,
    query: Option<String>,
    repeats_version: bool,
}

impl Poller {
    /// Returns `None` unless the request asks for a background response.
    pub(in crate::server) fn of(
        upstream: &Arc<Upstream>,
        to: Target<'_>,
        from: &HeaderMap,
        body: &Bytes,
    ) -> Option<Self> {
        let is_interaction = match to.path {
            "/responses" => false,
            ":interactions" => true,
            _ => return None,
        };
        if field(body, "background")? != "true" {
            return None;
        }

        let mut headers = HeaderMap::new();
        passthrough::copy(&upstream.configured, to.credential_for, from, &mut headers);

        let version = to.query.and_then(|query| query.split('&').find(|pair| pair.starts_with("api-version=")));
        let endpoint = Endpoint {
            deployment: upstream.configured.id.clone(),
            is_interaction,
            client_path: to.client_path.trim_end_matches('/').to_owned(),
            query: version.map(str::to_owned),
            repeats_version: to.repeats_version,
        };

        Some(Self { headers, credential_for: to.credential_for.cloned(), ..Self::at(upstream, endpoint) })
    }

    /// Returns a poller that uses the deployment's own credential.
    pub(in crate::server) fn at(upstream: &Arc<Upstream>, endpoint: Endpoint) -> Self {
        Self { upstream: Arc::clone(upstream), headers: HeaderMap::new(), credential_for: None, endpoint }
    }

    /// Returns the endpoint, unless a poll needs the credential that came with the request.
    pub(in crate::server) fn storable(&self) -> Option<&Endpoint> {
        self.headers.is_empty().then_some(&self.endpoint)
    }

    /// Requests the response with this id. If that succeeds, `read` gets its JSON and its usage.
    pub(in crate::server) async fn poll(&self, id: &str, read: impl FnMut(&[u8], Report) + Unpin) -> Option<()> {
        let Endpoint { is_interaction, client_path, query, repeats_version, .. } = &self.endpoint;
        let with_id = |base: &str| format!("{base}/{}", utf8_percent_encode(id, NAME));
        let path = with_id(if *is_interaction { "/interactions" } else { "/responses" });
        let client_path = with_id(client_path);

        let to = Target {
            method: &Method::GET,
            path: &path,
            client_path: &client_path,
            native: is_interaction.then_some(NativeApi::Gemini),
            model: None,
            gateway: None,
            repeats_version: *repeats_version,
            query: query.as_deref(),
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
