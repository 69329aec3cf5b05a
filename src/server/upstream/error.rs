//! Upstream connection errors, described for operators.
//!
//! Invariant: a description starts with the layer that failed (DNS, TCP, TLS or HTTP) and contains no request data.

use std::error::Error;
use std::io::{self, ErrorKind};

use axum::http::StatusCode;
use rustls::{AlertDescription, CertificateError, Error as Tls};

use crate::cluster::socket::unexplained_lookup;
use crate::config::model::secret_files::is_webpki;

pub(in crate::server) const NO_CLIENT_CERTIFICATE: &str = "client certificate: the server requires one, and none is configured. \
    Set tls.certificate in the deployment, or ssl_certificate in a LiteLLM file.";

/// Advice on creating a self-signed certificate that rustls accepts.
const REISSUE: &str = "Issue one that has it, for example with `openssl req -x509 -addext subjectAltName=DNS:HOST`.";

/// An error whose text is already a complete reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(in crate::server) struct Explained(pub(in crate::server) String);

/// The reason why an upstream returned no response. The strings are meant for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// No connection could be made.
    Unreachable(String),
    /// The request was certainly not processed: the upstream reported that, or the connection closed before it was
    /// written.
    Unprocessed,
    /// The response did not start in time.
    Slow,
    /// The connection failed before the response started.
    Broken(String),
}

/// How often a request that was not processed is sent again. In a burst it can meet several closing connections.
pub(in crate::server) const MAX_RESENDS: u32 = 8;

const REFUSED: &str = "connection refused";

impl Failure {
    /// Returns whether the upstream's host replied that nothing listens on the port.
    pub(in crate::server) fn is_connection_refused(&self) -> bool {
        matches!(self, Self::Unreachable(why) if why == REFUSED)
    }

    /// Returns the HTTP status for an attempt that got no response: 504 after a timeout, and otherwise 502.
    pub(in crate::server) fn status(&self) -> StatusCode {
        if *self == Self::Slow { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::BAD_GATEWAY }
    }
}

/// Describes an error by its deepest recognised cause.
pub(in crate::server) fn of(error: &(dyn Error + 'static)) -> String {
    let mut reason = None;
    for cause in causes(error) {
        if let Some(tls) = cause.downcast_ref::<Tls>() {
            return of_tls(tls);
        }

        // The underlying cause does not mention DNS, so add that.
        if cause.to_string() == "dns error" {
            let deepest = causes(cause).last().unwrap_or(cause);
            let better = deepest.downcast_ref().and_then(unexplained_lookup);
            return better.map_or_else(|| format!("DNS: {deepest}"), |better| format!("DNS: {better}"));
        }

        reason = cause.downcast_ref::<io::Error>().and_then(of_io).or(reason);
    }

    reason.unwrap_or_else(|| causes(error).last().map_or_else(String::new, ToString::to_string))
}

/// Returns whether HTTP/2 guarantees that a request was not processed (RFC 9113, 8.7): its stream was refused or came
/// after a GOAWAY.
pub(in crate::server) fn is_unprocessed(error: &(dyn Error + 'static)) -> bool {
    let mut causes = causes(error).filter_map(|cause| cause.downcast_ref::<h2::Error>());
    causes.any(|error| {
        error.is_remote()
            && (error.is_go_away()
                || matches!(error.reason(), Some(h2::Reason::REFUSED_STREAM | h2::Reason::HTTP_1_1_REQUIRED)))
    })
}

/// Iterates over an error and its causes, including errors wrapped in an `io::Error`, which `source` skips.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error: &&'a (dyn Error + 'static)| {
        let error: &'a (dyn Error + 'static) = *error;
        let held = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        held.map(|held| held as &(dyn Error + 'static)).or_else(|| error.source())
    })
}

fn of_io(error: &io::Error) -> Option<String> {
    let reason = match error.kind() {
        ErrorKind::ConnectionRefused => REFUSED,
        ErrorKind::TimedOut => "timeout: could not connect in time",
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => "no route to host",
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => "the connection was closed",
        ErrorKind::UnexpectedEof => "the connection was closed early",
        _ => return None,
    };
    Some(reason.to_owned())
}

fn of_tls(error: &Tls) -> String {
    match error {
        Tls::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "certificate: its issuer is not trusted. Add the CA's certificate, or the server's if it is self-signed, \
             to tls.ca in the deployment, proxy.upstream_ca or SSL_CERT_FILE."
                .to_owned()
        }
        Tls::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }) if presented.is_empty() => {
            format!("certificate: it has no subjectAltName. {REISSUE}")
        }
        error if is_webpki(error, &webpki::Error::UnsupportedCertVersion) => {
            format!("certificate: it is X.509 version 1, which has no subjectAltName. {REISSUE}")
        }
        Tls::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => {
            "certificate: its chain uses an algorithm that quotum cannot verify, such as P-521 or ECDSA with SHA-512. \
              Use RSA, Ed25519, or P-256 or P-384 with SHA-256 or SHA-384."
                .to_owned()
        }
        Tls::AlertReceived(AlertDescription::CertificateRequired) => NO_CLIENT_CERTIFICATE.to_owned(),
        Tls::InvalidCertificate(error) => format!("certificate: {error}"),
        // The server's reply is not TLS. Usually it is plain HTTP.
        Tls::InvalidMessage(_) => "TLS: not a TLS server".to_owned(),
        error => format!("TLS: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_lookup_is_never_called_a_success() {
        #[derive(Debug, thiserror::Error)]
        #[error("dns error")]
        struct Lookup(#[source] io::Error);
        assert!(of(&Lookup(io::Error::from_raw_os_error(0))).contains("too many open files"));
        assert_eq!(of(&Lookup(io::Error::other("no such name"))), "DNS: no such name");
    }

    #[test]
    fn deepest_cause_is_reported_through_any_wrapping() {
        let wrapped = |error: Tls| of(&io::Error::other(io::Error::new(ErrorKind::InvalidData, error)));
        assert_eq!(wrapped(Tls::InvalidMessage(rustls::InvalidMessage::InvalidContentType)), "TLS: not a TLS server");
        assert!(wrapped(CertificateError::UnknownIssuer.into()).starts_with("certificate: "));
        assert!(wrapped(CertificateError::Expired.into()).starts_with("certificate: "));
        assert_eq!(of(&io::Error::from(ErrorKind::ConnectionRefused)), "connection refused");
        assert_eq!(of(&io::Error::other("something else")), "something else");
        assert!(!is_unprocessed(&io::Error::other("something else")));
    }
}
