//! The pod's admin endpoints, the same as those of `quotum serve`, on a separate port if one is configured.
//!
//! Invariant: only the owner (the worker that runs the pod's limiter) listens, so the next owner can bind the port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quotum::Limiter;
use quotum::cluster::Cluster;
use quotum::pod::admin::{self, AdminPod};
use quotum::pod::budgets::endpoint;
use quotum::pod::preset::Choices;
use quotum::telemetry::{PodStatus, Telemetry, Workers};
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::book::Book;
use super::directory::Directory;
use super::message::RETRY_DELAY;
use super::shared::{ERROR_RETRY_DELAY, Shared};

/// The number of failed attempts to bind the admin port before an error is logged. The worker that served the port
/// before may still be exiting.
const TRIES: u32 = 40;

/// The data source of the admin endpoints: the state of the worker that runs the pod's limiter.
#[derive(Debug)]
pub(super) struct Owner {
    shared: Arc<Shared>,
    book: Arc<Book>,
}

impl Owner {
    pub(super) fn new(shared: &Arc<Shared>, book: &Arc<Book>) -> Self {
        Self { shared: shared.clone(), book: book.clone() }
    }

    fn directory(&self) -> Directory {
        let Self { shared, book } = self;
        Directory { book: book.clone(), telemetry: shared.telemetry.clone(), is_litellm: shared.direct.is_none() }
    }

    pub(super) fn metrics(&self) -> String {
        admin::metrics(self)
    }

    pub(super) fn status(&self) -> String {
        serde_json::to_string(&admin::status(self)).expect("the status has only string keys")
    }
}

impl AdminPod for Owner {
    fn limiter(&self) -> Limiter {
        self.book.limiter()
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.shared.cluster()
    }

    fn telemetry(&self) -> &Telemetry {
        &self.shared.telemetry
    }

    fn credentials_file(&self) -> Option<&std::path::Path> {
        self.shared.settings.admin_credentials_file.as_deref()
    }

    fn metrics_credentials_file(&self) -> Option<&std::path::Path> {
        self.shared.settings.metrics_credentials_file.as_deref()
    }

    fn choices(&self) -> Choices {
        let mut choices = self.shared.settings.choices();
        choices.reserves = self.book.written_reserves();
        choices
    }

    fn complete(&self, status: &mut PodStatus) {
        let workers = self.shared.workers.load(Ordering::Relaxed) + 1;
        let owner = std::process::id();
        status.pod = Some(Workers { owner, workers, open: self.book.open(), late: self.book.late_count() });
        status.hints = self.shared.hints();
        status.caller_kinds = self.directory().kinds();

        for limit in &mut status.limits {
            limit.models = self.book.model_names(limit.deployments.as_deref().unwrap_or_default());
        }
    }
}

/// Binds the port, retrying until it is free.
async fn bind(address: SocketAddr) -> TcpListener {
    let mut tries = 0;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                tries += 1;
                if tries == TRIES {
                    eprintln!("quotum: QUOTUM_ADMIN_LISTEN: cannot listen at {address}: {error}. Retrying");
                }
                sleep(if tries < TRIES { RETRY_DELAY } else { ERROR_RETRY_DELAY }).await;
            }
        }
    }
}

/// Serves the endpoints for as long as it is polled. `bound` is the port, if it is open already.
pub(super) async fn serve(address: SocketAddr, bound: Option<TcpListener>, owner: Owner) {
    let listener = match bound {
        Some(listener) => listener,
        None => bind(address).await,
    };

    let owner = Arc::new(owner);
    let router = endpoint::router(owner.clone(), Arc::new(owner.directory())).merge(admin::router(owner.clone()));
    let router = router.into_make_service_with_connect_info::<SocketAddr>();

    tokio::select! {
        // Runs until the runtime shuts down.
        _ = axum::serve(listener, router) => {}
        () = admin::keep_history(owner) => {}
    }
}
