//! The outermost layer of the proxy's router. It starts each request's trace, and adds the request id to the response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::middleware::map_response;
use axum::response::Response;
use tower_layer::{Layer, layer_fn};
use tower_service::Service;

use super::trace::{Recorder, Trace};
use crate::layer::parts::refusal;

/// The headers whose value OpenAI's and Anthropic's SDKs show in their errors.
static SDK_REQUEST_IDS: [HeaderName; 2] =
    [HeaderName::from_static("x-request-id"), HeaderName::from_static("request-id")];

/// Returns the layer. It is written by hand because `axum::middleware::from_fn` allocates several times per request.
pub(in crate::server) fn traced<S>(recorder: Arc<Recorder>) -> impl Layer<S, Service = Traced<S>> + Clone {
    layer_fn(move |inner| Traced { inner, recorder: Arc::clone(&recorder) })
}

/// Adds a request id to the responses of a router whose requests are left out of the metrics.
pub(in crate::server) fn with_ids_only(router: Router, recorder: Arc<Recorder>) -> Router {
    router.layer(map_response(move |mut response: Response| {
        set_request_id(response.headers_mut(), recorder.id(recorder.next_number()));
        std::future::ready(response)
    }))
}

#[derive(Clone, Debug)]
pub(in crate::server) struct Traced<S> {
    inner: S,
    recorder: Arc<Recorder>,
}

#[derive(Debug)]
pub(in crate::server) struct TracedFuture<F> {
    inner: F,
    trace: Arc<Trace>,
}

impl<S: Service<Request, Response = Response, Future: Unpin>> Service<Request> for Traced<S> {
    type Response = Response;
    type Error = S::Error;
    type Future = TracedFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let trace = Trace::new(&self.recorder);
        request.extensions_mut().insert(Arc::clone(&trace));
        TracedFuture { inner: self.inner.call(request), trace }
    }
}

impl<F: Future<Output = Result<Response, E>> + Unpin, E> Future for TracedFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut response = ready!(Pin::new(&mut self.inner).poll(cx))?;
        self.trace.set_response(response.status(), response.headers(), response.extensions().get().copied());
        set_request_id(response.headers_mut(), self.trace.id());
        Poll::Ready(Ok(response))
    }
}

/// Sets quotum's request id, replacing that of an upstream quotum. The SDKs get it too, unless the upstream sent an id.
fn set_request_id(headers: &mut HeaderMap, id: String) {
    let Ok(id) = HeaderValue::try_from(id) else { return };
    if !SDK_REQUEST_IDS.iter().any(|name| headers.contains_key(name)) {
        headers.extend(SDK_REQUEST_IDS.iter().map(|name| (name.clone(), id.clone())));
    }
    headers.insert(refusal::REQUEST_ID, id);
}
