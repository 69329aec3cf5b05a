//! A permit for one request on an HTTP/1 or HTTP/2 connection.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{HeaderValue, Method, Request, Response, header};
use http_body_util::Either;

use super::payload::Payload;
use super::{http1, http2};
use crate::server::upstream::error::Failure;

/// The body of an upstream's response. Dropping it before its end cancels the request.
pub(crate) type ResponseBody = Either<http1::ResponseBody, http2::ResponseBody>;

/// Capacity for one request on an open connection. Dropping it unused returns the capacity to the pool.
pub(in crate::server) enum StreamPermit {
    Http1(http1::StreamPermit),
    Http2(http2::StreamPermit),
}

impl StreamPermit {
    /// Sends a request with an absolute URI and returns once the response headers arrive. Sets `written` if any bytes
    /// may have been sent.
    ///
    /// The request is never sent twice. Dropping the future cancels it, but the upstream may have executed it.
    pub(in crate::server) async fn send(
        self,
        mut request: Request<Payload>,
        written: &AtomicBool,
    ) -> Result<Response<ResponseBody>, Failure> {
        set_length(&mut request);

        written.store(true, Ordering::Release);
        let sent = match self {
            Self::Http1(permit) => permit.send(request).await.map(|response| response.map(Either::Left)),
            Self::Http2(permit) => permit.send(request).await.map(|response| response.map(Either::Right)),
        };

        if matches!(sent, Err(Failure::Unprocessed | Failure::Unreachable(_))) {
            written.store(false, Ordering::Release);
        }
        sent
    }
}

/// Replaces any framing headers with the body's length. Some servers reject an empty POST without one.
fn set_length(request: &mut Request<Payload>) {
    let length = request.body().remaining;
    let has_body = length > 0 || matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH);

    let headers = request.headers_mut();
    headers.remove(header::TRANSFER_ENCODING);
    if has_body {
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    } else {
        headers.remove(header::CONTENT_LENGTH);
    }
}
