//! Why an upstream could not be asked, in an operator's words.
//!
//! Knows how the layers below report it: DNS, TCP, TLS, HTTP. Must not know what is done about it. The invariant it
//! keeps: a reason names its layer first, and tells nothing about a request.

use std::error::Error;
use std::io::{self, ErrorKind};

use rustls::{AlertDescription, CertificateError, Error as Tls};

use crate::config::secret_files::is_webpki;

pub(in crate::server) const NO_CLIENT_CERTIFICATE: &str = "client certificate: the server requires one, and none is configured. \
    Set tls.certificate in the deployment, or ssl_certificate in a LiteLLM file.";

/// The command that makes a self-signed certificate which rustls accepts.
const REISSUE: &str = "Issue one that has it, for example with `openssl req -x509 -addext subjectAltName=DNS:HOST`.";

/// An error whose text is already a complete reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(in crate::server) struct Explained(pub(in crate::server) String);

/// Why there is no answer. The texts are for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// No connection could be made.
    Unreachable(String),
    /// The request was certainly not processed: the upstream said so, or the connection closed before it was written.
    Unprocessed,
    /// The answer did not begin in time.
    Slow,
    /// The connection broke before the answer began.
    Broken(String),
}

/// Returns the deepest cause of an error that is understood here.
pub(in crate::server) fn of(error: &(dyn Error + 'static)) -> String {
    let mut reason = None;
    for cause in causes(error) {
        if let Some(tls) = cause.downcast_ref::<Tls>() {
            return of_tls(tls);
        }
        // The cause itself does not say that it was DNS.
        if cause.to_string() == "dns error" {
            return format!("DNS: {}", causes(cause).last().unwrap_or(cause));
        }
        reason = cause.downcast_ref::<io::Error>().and_then(of_io).or(reason);
    }
    reason.unwrap_or_else(|| causes(error).last().map_or_else(String::new, ToString::to_string))
}

/// Returns whether HTTP/2 says that a request was not looked at (RFC 9113, 8.7): its stream was refused, or the
/// connection was closed before it.
pub(in crate::server) fn is_unprocessed(error: &(dyn Error + 'static)) -> bool {
    let mut causes = causes(error).filter_map(|cause| cause.downcast_ref::<h2::Error>());
    causes.any(|error| error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM)))
}

/// Returns an error and its causes. An I/O error does not name the error that it wraps as its source, so that is looked
/// up.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error: &&'a (dyn Error + 'static)| {
        let error: &'a (dyn Error + 'static) = *error;
        let held = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        held.map(|held| held as &(dyn Error + 'static)).or_else(|| error.source())
    })
}

fn of_io(error: &io::Error) -> Option<String> {
    let reason = match error.kind() {
        ErrorKind::ConnectionRefused => "connection refused",
        ErrorKind::TimedOut => "timeout: no connection in time",
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => "no route to it",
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
        Tls::AlertReceived(AlertDescription::CertificateRequired) => NO_CLIENT_CERTIFICATE.to_owned(),
        Tls::InvalidCertificate(error) => format!("certificate: {error}"),
        // The answer is not TLS. Mostly it is plain HTTP.
        Tls::InvalidMessage(_) => "TLS: not a TLS server".to_owned(),
        error => format!("TLS: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deepest_reason_is_told_however_it_is_wrapped() {
        let wrapped = |error: Tls| of(&io::Error::other(io::Error::new(ErrorKind::InvalidData, error)));
        assert_eq!(wrapped(Tls::InvalidMessage(rustls::InvalidMessage::InvalidContentType)), "TLS: not a TLS server");
        assert!(wrapped(CertificateError::UnknownIssuer.into()).starts_with("certificate: "));
        assert!(wrapped(CertificateError::Expired.into()).starts_with("certificate: "));
        assert_eq!(of(&io::Error::from(ErrorKind::ConnectionRefused)), "connection refused");
        assert_eq!(of(&io::Error::other("something else")), "something else");
        assert!(!is_unprocessed(&io::Error::other("something else")));
    }
}
