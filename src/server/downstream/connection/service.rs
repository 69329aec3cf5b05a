//! The type-erased service that handles a port's requests.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request};
use axum::response::Response;
use tower::ServiceExt;

/// A response future. Boxed, because hyper keeps the future's memory until the last byte of the response is written.
pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

/// A function from a request and its remote address to a response. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Endpoints(Arc<dyn Fn(Request, SocketAddr) -> ResponseFuture + Send + Sync>);

impl Endpoints {
    pub(crate) fn new(service: impl Fn(Request, SocketAddr) -> ResponseFuture + Send + Sync + 'static) -> Self {
        Self(Arc::new(service))
    }

    pub(crate) fn call(&self, request: Request, from: SocketAddr) -> ResponseFuture {
        (self.0)(request, from)
    }
}

impl From<Router> for Endpoints {
    fn from(router: Router) -> Self {
        Self::new(move |mut request, from| {
            request.extensions_mut().insert(ConnectInfo(from));
            let future = router.clone().oneshot(request);
            Box::pin(async {
                let Ok(response) = future.await;
                response
            })
        })
    }
}
