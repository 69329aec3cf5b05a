//! The tower layer and its service.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body::Body;
use tower_layer::Layer;
use tower_service::Service;

use super::deployment::Deployment;
use super::exchange::{Answer, Shared};
use super::route::Route;
use crate::Handle;
use crate::layer::dialect::{Call, Dialect};
use crate::layer::estimate::callers::CallerEstimates;
use crate::layer::estimate::meter::Metering;
use crate::layer::observer::{Both, Observer};
use crate::layer::response::body::BoxError;

/// Default maximum size of a request body, the same as in the proxy.
const MAX_BODY: usize = 32 << 20;

/// Default idle timeout of a response, the same as in the proxy.
const IDLE: Duration = Duration::from_secs(600);

/// A tower layer that rate-limits a service for one API.
///
/// Cheap to clone. Clones share the deployment's usage history.
#[derive(Clone)]
pub struct LimitLayer {
    shared: Arc<Shared>,
}

impl LimitLayer {
    /// Creates a layer for an API and a deployment, with default metering.
    pub fn new(dialect: impl Dialect, handle: Handle) -> Self {
        Self::for_deployment(dialect, Deployment::new(handle))
    }

    /// Like [`LimitLayer::new`], for a deployment with its own settings.
    pub fn for_deployment(dialect: impl Dialect, deployment: Deployment) -> Self {
        let estimates = Arc::new(CallerEstimates::for_preset(deployment.0.limits.handle.preset()));
        let shared = Shared {
            dialect: Arc::new(dialect),
            deployment,
            route: Arc::new(|_, _| Route::new()),
            metrics: Arc::new(()),
            observer: Arc::new(()),
            estimates,
            max_body: MAX_BODY,
            idle: IDLE,
            is_draining: Arc::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Uses the metrics, the callers' estimates and the shutdown flag that all layers of a pod share.
    #[cfg(feature = "pod")]
    pub(crate) fn in_pod(
        self,
        metrics: Arc<dyn crate::layer::admission::metrics::Metrics>,
        estimates: Arc<CallerEstimates>,
        is_draining: Arc<std::sync::atomic::AtomicBool>,
    ) -> Self {
        self.with(|shared| {
            shared.observer = metrics.clone();
            shared.metrics = metrics;
            shared.estimates = estimates;
            shared.is_draining = is_draining;
        })
    }

    /// Chooses the deployments, the class and the per-caller limits of each request, from its head and its parsed body.
    /// Authenticate in an outer layer, and pass the caller on in the request's extensions.
    #[must_use]
    pub fn route(self, route: impl Fn(&Parts, &Call) -> Route + Send + Sync + 'static) -> Self {
        self.with(|shared| shared.route = Arc::new(route))
    }

    /// Sets how requests to the layer's own deployment are metered, and resets the usage history.
    #[must_use]
    pub fn metering(self, metering: Metering) -> Self {
        self.with(|shared| shared.deployment = shared.deployment.clone().metering(metering))
    }

    /// Sets an observer of estimate accuracy and of callers' usage. It learns of rejections through
    /// [`Observer::refused_by_any`].
    #[must_use]
    pub fn observer(self, observer: impl Observer + 'static) -> Self {
        self.with(|shared| shared.observer = Arc::new(Both(shared.metrics.clone(), observer)))
    }

    /// Sets the maximum size of a request body. Larger ones are rejected with 413. The default is 32 MiB.
    #[must_use]
    pub fn max_body(self, bytes: usize) -> Self {
        self.with(|shared| shared.max_body = bytes)
    }

    /// Sets the idle timeout, after which a stalled response is aborted. The default is ten minutes.
    #[must_use]
    pub fn idle(self, idle: Duration) -> Self {
        self.with(|shared| shared.idle = idle)
    }

    fn with(self, change: impl FnOnce(&mut Shared)) -> Self {
        let mut shared = Arc::unwrap_or_clone(self.shared);
        change(&mut shared);
        Self { shared: Arc::new(shared) }
    }
}

impl fmt::Debug for LimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitLayer").field("handle", &self.shared.deployment.0.limits.handle).finish_non_exhaustive()
    }
}

impl<S> Layer<S> for LimitLayer {
    type Service = Limit<S>;

    fn layer(&self, service: S) -> Limit<S> {
        Limit { shared: self.shared.clone(), service }
    }
}

/// A rate-limited service. See [`LimitLayer`].
///
/// Requires a tokio runtime with timers, and a request body type that implements `From<Bytes>`. axum's body and
/// `http_body_util::Full` do. For others, use [`LimitLayer::boxed`]. A future that is dropped before the inner
/// service is called charges nothing. After that, any tokens that may have been used stay charged.
#[derive(Clone)]
pub struct Limit<S> {
    pub(super) shared: Arc<Shared>,
    pub(super) service: S,
}

impl<S: Clone> Limit<S> {
    /// Returns the service on which `poll_ready` was called, and keeps a clone for the next request.
    pub(super) fn take_ready(&mut self) -> S {
        let clone = self.service.clone();
        std::mem::replace(&mut self.service, clone)
    }
}

impl<S: fmt::Debug> fmt::Debug for Limit<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limit")
            .field("handle", &self.shared.deployment.0.limits.handle)
            .field("service", &self.service)
            .finish()
    }
}

impl<S, B, A> Service<Request<B>> for Limit<S>
where
    S: Service<Request<B>, Response = Response<A>> + Clone + Send + 'static,
    S::Future: Send,
    B: Body<Data = Bytes> + From<Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
    A: Body<Data = Bytes> + Unpin + Send + 'static,
{
    type Response = Response<Answer<A>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        Box::pin(self.shared.clone().serve(self.take_ready(), request))
    }
}
