//! The end of waiting in a process that is shutting down. A web server finishes its requests before it calls any shutdown
//! hook, and queued ones could delay that by minutes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyo3::prelude::*;

use crate::pod::message::Refusal;

/// How long a request may still wait. The flag is polled, because a forked child could inherit a channel's lock held.
const GRACE: Duration = Duration::from_secs(1);

static IS_DRAINING: AtomicBool = AtomicBool::new(false);

/// Makes this process reject its queued requests.
#[pyfunction]
pub(crate) fn end_waiting() {
    IS_DRAINING.store(true, Ordering::Relaxed);
}

/// Awaits a decision, unless the process is shutting down.
pub(crate) async fn unless_draining<T>(decision: impl Future<Output = T>) -> Result<T, Box<Refusal>> {
    let mut decision = std::pin::pin!(decision);
    loop {
        match tokio::time::timeout(GRACE, &mut decision).await {
            Ok(decided) => return Ok(decided),
            Err(_) if IS_DRAINING.load(Ordering::Relaxed) => {
                return Err(Refusal::blocked("this pod is shutting down. Try again in a second", GRACE).into());
            }
            Err(_) => {}
        }
    }
}
