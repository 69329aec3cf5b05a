//! Reading a request, and deciding whether it is metered.
//!
//! Invariant: a request passes unmetered only if it has no body and cannot open a tunnel.

use std::error::Error;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, StatusCode, header};
use http_body::Body;
use http_body_util::{BodyExt, LengthLimitError, Limited};

use crate::layer::dialect::{self, Call, Dialect, Prompt};
use crate::layer::refusal::{self, Refusal};
use crate::layer::response::body::BoxError;
use crate::layer::response::format;

/// Reads and parses a request. Returns `None` for one that runs no model, such as a health check or a CORS preflight.
pub(super) async fn read<B>(
    dialect: &dyn Dialect,
    head: &mut Parts,
    body: B,
    max_body: usize,
) -> Result<Option<(Call, Prompt)>, Refusal>
where
    B: Body<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    if let Some(encoding) = format::encoding(&head.headers) {
        return Err(refusal::unsupported_encoding(encoding));
    }

    // Errors of `body` are wrapped, so that an outer size limit is not taken for this one.
    let body = Limited::new(body.map_err(|error| BodyError(error.into())), max_body).collect().await;
    let body = body.map_err(|error| unread(&*error, max_body))?.to_bytes();

    let is_empty = body.is_empty();
    let is_tunnel = opens_tunnel(head);
    match dialect::read(dialect, body) {
        // A custom dialect that accepts an empty body meters the handshake on purpose.
        Ok(parsed) if is_empty || !is_tunnel => Ok(Some(parsed)),
        _ if is_tunnel => {
            let message = "WebSockets and other protocol upgrades are not supported here, because their tokens \
                           cannot be counted. Send the request with HTTP POST.";
            Err(Refusal::invalid(StatusCode::BAD_REQUEST, message, None, Some("upgrade_not_supported")))
        }
        Err(bad) if !is_empty || head.method == Method::POST => {
            Err(Refusal::invalid(StatusCode::BAD_REQUEST, bad.message, bad.param, None))
        }
        _ => Ok(None),
    }
}

/// Returns whether a request asks for another protocol. An offer of HTTP/2 or TLS, which Java's clients make by
/// default, is declined by removing it.
fn opens_tunnel(head: &mut Parts) -> bool {
    let is_offer = |protocol: &[u8]| protocol == b"h2c" || protocol.starts_with(b"TLS/");
    if head.headers.get_all(header::UPGRADE).iter().all(|protocol| is_offer(protocol.as_bytes())) {
        head.headers.remove(header::UPGRADE);
    }
    head.method == Method::CONNECT || head.headers.contains_key(header::UPGRADE)
}

#[derive(Debug, thiserror::Error)]
#[error("the request body failed")]
struct BodyError(#[source] BoxError);

/// Returns the response for a body that could not be read.
fn unread(error: &(dyn Error + 'static), max_body: usize) -> Refusal {
    let limit = if error.is::<LengthLimitError>() {
        format!("the maximum of {max_body} bytes")
    } else if std::iter::successors(error.source(), |&cause| cause.source()).any(|cause| cause.is::<LengthLimitError>())
    {
        "this server allows".to_owned()
    } else {
        let message = "The request body was not received completely. Send the request again.";
        return Refusal::invalid(StatusCode::BAD_REQUEST, message, None, None);
    };

    let message = format!("The request body is larger than {limit}. Send a smaller request.");
    Refusal::invalid(StatusCode::PAYLOAD_TOO_LARGE, message, None, Some("request_too_large"))
}
