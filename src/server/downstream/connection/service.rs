//! The type-erased service that handles a port's requests.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request};
use axum::response::Response;
use tower::ServiceExt;

/// A response future. Boxed, because hyper keeps the future's memory until the last byte of the response is written.
pub(crate) type Answer = Pin<Box<dyn Future<Output = Response> + Send>>;

/// A function from a request and its remote address to a response. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Endpoints(Arc<dyn Fn(Request, SocketAddr) -> Answer + Send + Sync>);

impl Endpoints {
    pub(crate) fn new(answer: impl Fn(Request, SocketAddr) -> Answer + Send + Sync + 'static) -> Self {
        Self(Arc::new(answer))
    }

    pub(crate) fn answer(&self, request: Request, from: SocketAddr) -> Answer {
        (self.0)(request, from)
    }
}

impl From<Router> for Endpoints {
    fn from(router: Router) -> Self {
        Self::new(move |mut request, from| {
            request.extensions_mut().insert(ConnectInfo(from));
            let answer = router.clone().oneshot(request);
            Box::pin(async {
                let Ok(response) = answer.await;
                response
            })
        })
    }
}
