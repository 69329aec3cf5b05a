//! The middleware with body types that fit between tower-http's layers.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Either, Full};
use tower_layer::Layer;
use tower_service::Service;

use super::exchange::Answer;
use super::service::{Limit, LimitLayer};
use crate::layer::response::body::BoxError;
use crate::layer::response::late_usage::LateUsage;

/// The layer that [`LimitLayer::boxed`] returns.
#[derive(Clone, Debug)]
pub struct BoxedLimitLayer(LimitLayer);

/// The service of a [`BoxedLimitLayer`].
#[derive(Clone, Debug)]
pub struct BoxedLimit<S>(Limit<S>);

impl LimitLayer {
    /// Returns this layer in a form that can follow tower-http's layers in one `ServiceBuilder`.
    ///
    /// It takes any request body, including hyper's, and passes it on as `Full<Bytes>`, which axum's routes accept. Its
    /// response body is boxed, and so implements `Default`.
    pub fn boxed(self) -> BoxedLimitLayer {
        BoxedLimitLayer(self)
    }
}

impl<S> Layer<S> for BoxedLimitLayer {
    type Service = BoxedLimit<S>;

    fn layer(&self, service: S) -> BoxedLimit<S> {
        BoxedLimit(self.0.layer(service))
    }
}

impl<S, B, A> Service<Request<B>> for BoxedLimit<S>
where
    S: Service<Request<Full<Bytes>>, Response = Response<A>> + Clone + Send + 'static,
    S::Future: Send,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
    A: Body<Data = Bytes> + Unpin + Send + 'static,
{
    type Response = Response<UnsyncBoxBody<Bytes, BoxError>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let response = self.0.shared.clone().serve(self.0.take_ready(), request);
        // `LateUsage` reads on for a moment if the client leaves just before a stream's usage.
        let boxed = |body: Answer<A>| match body {
            Either::Left(metered) => LateUsage::new(metered).boxed_unsync(),
            rejection => rejection.boxed_unsync(),
        };
        Box::pin(async move { Ok(response.await?.map(boxed)) })
    }
}
