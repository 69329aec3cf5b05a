//! Reading of request bodies, within `max_body` and within each tenant's share of `max_bodies` and of the upload slots.
//!
//! A rejected caller receives its error response even if it is still sending.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Response, StatusCode, Version, header};
use http_body_util::BodyExt;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::body_memory::{BodyMemory, Full, Lease, Tenant};
use super::buffer::Buffer;
use super::connection::SlowSender;
use crate::config::Proxy;
use crate::layer::parts::refusal::ErrorFormat;
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::parts::{LARGE, MAX_INLINE, OffloadPermits, encoding, offload};

/// An HTTP/1 upload that is still unfinished after this long needs an upload slot.
const SLOW_UPLOAD: Duration = Duration::from_millis(100);

/// Idle timeout for draining a request body after its error response has been sent.
const DRAIN_IDLE: Duration = Duration::from_secs(2);

/// Approximate maximum size of a connection's read buffer, which grows with the body being received.
const READ_BUFFER: usize = 128 << 10;

/// Maximum number of edited copies of the outline (the body without its long values) that a request holds.
const OUTLINE_COPIES: usize = 4;

/// Reads request bodies, enforcing the size limit and the shared memory and upload budgets.
#[derive(Debug)]
pub(in crate::server) struct BodyReader {
    max_body: usize,
    /// Time limit for draining a rejected request's body, and for waiting until evicted requests release their memory.
    wait_timeout: Duration,
    memory: Arc<BodyMemory>,
    /// Slots for slow uploads and for requests that queue for their caller's slots, which may occupy 75% of the connections.
    uploads: Arc<BodyMemory>,
}

/// One request's handle to the [`BodyReader`].
pub(in crate::server) struct Ticket<'a> {
    reader: &'a BodyReader,
    tenant: Tenant,
    evicted: Arc<Notify>,
}

impl BodyReader {
    pub(in crate::server) fn new(config: &Proxy) -> Self {
        let connections = config.bounds.connections;
        Self {
            max_body: config.max_body,
            wait_timeout: config.bounds.body_idle,
            memory: BodyMemory::new(config.max_bodies),
            uploads: BodyMemory::new(connections - connections / 4),
        }
    }

    pub(in crate::server) fn ticket(&self, tenant: Tenant) -> Ticket<'_> {
        Ticket { reader: self, tenant, evicted: Arc::default() }
    }

    /// Returns the limit on concurrent blocking tasks that a tenant's requests share.
    pub(in crate::server) fn turns(&self, tenant: Tenant) -> Option<OffloadPermits> {
        self.memory.turns(tenant)
    }

    /// Returns the response to a rejected request, and drains the rest of its body. Closing the connection while the
    /// caller is still writing would lose the response, and some clients also lose it if an HTTP/2 stream is reset.
    ///
    /// A 503, or a 413 on HTTP/1, is returned immediately and the body is drained in the background, so that the caller
    /// can stop sending.
    pub(in crate::server) async fn reject(
        &self,
        head: &Parts,
        body: Body,
        refusal: Refusal,
        format: ErrorFormat,
    ) -> Response<Body> {
        let mut response: Response<Body> = refusal.response(format);
        // With `Expect: 100-continue` the caller has not sent its body, so there is nothing to read.
        if body.is_end_stream() || head.headers.contains_key(header::EXPECT) {
            return response;
        }

        let max_bytes = self.max_body.saturating_mul(2);
        let is_http1 = head.version < Version::HTTP_2;
        let status = response.status();
        if status == StatusCode::SERVICE_UNAVAILABLE || (is_http1 && status == StatusCode::PAYLOAD_TOO_LARGE) {
            tokio::spawn(timeout(self.wait_timeout, drain(body, max_bytes, DRAIN_IDLE)));
            if is_http1 {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        } else {
            let _ = timeout(self.wait_timeout, drain(body, max_bytes, self.wait_timeout)).await;
        }
        response
    }

    async fn charge(&self, lease: &mut Lease, bytes: usize) -> Result<(), Refusal> {
        timeout(self.wait_timeout, lease.grow_to(bytes)).await.unwrap_or(Err(Full)).map_err(|Full| too_many_bodies())
    }

    /// Charges a body of this length to the memory budget, or rejects it if it exceeds `max_body`.
    async fn charge_body(&self, lease: &mut Lease, length: usize) -> Result<(), Refusal> {
        if length > self.max_body {
            let message = format!("The request body exceeds this proxy's limit of {} bytes.", self.max_body);
            return Err(Refusal::invalid(StatusCode::PAYLOAD_TOO_LARGE, message, None, Some("request_too_large")));
        }

        let read_buffer = if length > MAX_INLINE { length.min(READ_BUFFER) } else { 0 };
        // Capped, so that a budget of twice `max_body` holds two such bodies.
        self.charge(lease, length.saturating_add(read_buffer).min(self.max_body)).await
    }
}

impl Ticket<'_> {
    /// Resolves when the request is evicted because a tenant that uses less memory needs the space.
    pub(in crate::server) async fn evicted(&self) -> Refusal {
        self.evicted.notified().await;
        too_many_bodies()
    }

    /// Reads the whole request body, leaving `body` empty.
    ///
    /// # Errors
    /// If the body is compressed, too large, too slow or truncated, or does not fit in its tenant's share of memory.
    pub(in crate::server) async fn read(&self, head: &Parts, body: &mut Body) -> Result<Buffer, Refusal> {
        if let Some(encoding) = encoding(&head.headers) {
            return Err(refusal::unsupported_encoding(encoding));
        }

        let read = tokio::select! {
            biased;
            received = self.receive(head, body) => Ok(received?),
            refusal = self.lose_slot(), if head.version < Version::HTTP_2 => Err(refusal),
        };
        // Drop the body instead of draining it, so that an upload without a slot frees its connection immediately.
        *body = Body::empty();
        read
    }

    /// Collects a body. Its declared length is charged to the memory budget first, and any more as it arrives.
    async fn receive(&self, head: &Parts, body: &mut Body) -> Result<Buffer, Refusal> {
        let reader = self.reader;
        let exact = body.size_hint().exact();
        let declared_len = exact.or_else(|| head.headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok());
        let declared_len = usize::try_from(declared_len.unwrap_or(0)).unwrap_or(usize::MAX);

        let mut lease = reader.memory.lease(self.tenant, self.evicted.clone());
        reader.charge_body(&mut lease, declared_len).await?;
        let mut buffer = Buffer::new(declared_len, if exact.is_some() { declared_len } else { reader.max_body }, lease);

        while let Some(frame) = body.frame().await {
            let Ok(chunk) = frame.map_err(|error| broken(&error))?.into_data() else { continue };
            let length = buffer.bytes().len() + chunk.len();
            if length > declared_len {
                reader.charge_body(&mut buffer.lease, length).await?;
            }
            buffer.push(&chunk).map_err(|_| too_many_bodies())?;
        }
        Ok(buffer)
    }

    /// Takes an upload slot once the upload counts as slow. Resolves with an error response if no slot is free, or if
    /// the slot is evicted for a tenant that holds fewer.
    pub(in crate::server) async fn lose_slot(&self) -> Refusal {
        sleep(SLOW_UPLOAD).await;
        let evicted = Arc::<Notify>::default();
        let mut slot = self.reader.uploads.lease(self.tenant, evicted.clone());
        if slot.grow_to(1).await.is_ok() {
            evicted.notified().await;
        }

        let message = "This caller has too many unfinished uploads or queued requests on this pod \
             (proxy.max_connections). Send fewer requests at a time, or try again.";
        let mut refusal = unavailable(message, "too_many_connections");
        refusal.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        refusal
    }

    /// Runs `parse` on a body, on a blocking thread if the body is large.
    pub(in crate::server) async fn parse<T: Send + 'static>(
        &self,
        buffer: Buffer,
        parse: impl FnOnce(Buffer) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let length = buffer.bytes().len();
        if length <= LARGE {
            return Ok(parse(buffer));
        }
        Box::pin(offload(length, self.reader.turns(self.tenant), || parse(buffer))).await.ok_or_else(too_many_bodies)
    }

    /// Charges the memory for copies of an unusually long outline, such as that of a multipart form with hundreds of
    /// parts.
    pub(in crate::server) async fn charge_outline(&self, outline: &Bytes) -> Result<Option<Lease>, Refusal> {
        if outline.len() <= 2 * MAX_INLINE {
            return Ok(None);
        }

        let mut lease = self.reader.memory.lease(self.tenant, self.evicted.clone());
        Box::pin(self.reader.charge(&mut lease, outline.len() * OUTLINE_COPIES)).await?;
        Ok(Some(lease))
    }
}

/// Discards up to about `left` bytes of a body. Stops early if it ends or stalls for `idle`.
async fn drain(mut body: Body, mut left: usize, idle: Duration) {
    while left > 0
        && let Ok(Some(Ok(frame))) = timeout(idle, body.frame()).await
    {
        left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
    }
}

fn too_many_bodies() -> Refusal {
    let message = "This caller's request bodies exceed its share of this pod's memory (proxy.max_bodies). Send \
                   fewer large requests at a time, or try again.";
    unavailable(message, "too_many_bodies")
}

fn unavailable(message: &'static str, code: &'static str) -> Refusal {
    let mut refusal = Refusal::upstream(StatusCode::SERVICE_UNAVAILABLE, message, code);
    refusal.headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    refusal
}

/// Returns the error response for a request body that timed out or was truncated.
fn broken(error: &axum::Error) -> Refusal {
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    if causes.any(|error| error.is::<SlowSender>()) {
        let message = "The request body was not received in time.";
        return Refusal::invalid(StatusCode::REQUEST_TIMEOUT, message, None, Some("request_timeout"));
    }
    Refusal::invalid(StatusCode::BAD_REQUEST, "The request body ended unexpectedly.", None, None)
}
