//! TLS for the listening ports and for the connection to an xDS server. TLS to upstreams is in `upstream::tls`.
//!
//! Invariant: a reloaded certificate applies to new connections and does not affect existing ones.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, RwLock};
use std::task::{Context, Poll, Waker};

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};
use tokio::io::ReadBuf;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::socket::{Stream, try_write};
use crate::poison::IgnorePoison;

/// The first byte of every TLS connection: the handshake record type (RFC 8446, 5.1).
const HANDSHAKE: u8 = 0x16;

/// The response to a plain HTTP request on a TLS port.
const NOT_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: 45\r\n\
connection: close\r\n\r\nThis port requires TLS. Use https, not http.\n";

/// Server TLS settings: the certificate, and the CAs for verifying client certificates if those are required.
pub(crate) struct Tls {
    config: RwLock<Arc<ServerConfig>>,
    authorities: Vec<CertificateDer<'static>>,
    /// The name that callers' certificates must be valid for.
    client_name: Option<ServerName<'static>>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

impl Tls {
    /// # Errors
    /// If rustls cannot offer its default protocol versions with ring.
    pub(crate) fn new(certified: Arc<CertifiedKey>) -> Result<Self, Error> {
        Self::with_client_auth(certified, Vec::new())
    }

    /// Like [`Tls::new`], but requires a client certificate issued by one of `authorities`, unless that list is empty.
    ///
    /// # Errors
    /// As [`Tls::new`], and if one of the certificates is not a valid CA.
    pub(crate) fn with_client_auth(
        certified: Arc<CertifiedKey>,
        authorities: Vec<CertificateDer<'static>>,
    ) -> Result<Self, Error> {
        Ok(Self { config: RwLock::new(server(certified, &authorities)?), authorities, client_name: None })
    }

    /// Requires client certificates to be valid for `client_name`, if it is set.
    pub(crate) fn with_client_name(self, client_name: Option<ServerName<'static>>) -> Self {
        Self { client_name, ..self }
    }

    /// Replaces the certificate for new connections.
    ///
    /// # Errors
    /// As [`Tls::new`]. The old certificate stays in use.
    pub(crate) fn replace(&self, certified: Arc<CertifiedKey>) -> Result<(), Error> {
        let config = server(certified, &self.authorities)?;
        *self.config.write().ignore_poison() = config;
        Ok(())
    }

    /// Performs the TLS handshake.
    ///
    /// # Errors
    /// If the caller disconnects or the handshake fails.
    pub(in crate::server) async fn accept<I: Stream>(&self, mut io: I) -> io::Result<TlsStream<I>> {
        if io.first().await?.is_some_and(|first| first != HANDSHAKE) {
            try_write(&mut io, NOT_TLS);
            // Closing with unread bytes would reset the connection, and the caller would lose the response.
            discard_pending(&mut io);
            return Err(io::Error::other("the client did not start a TLS handshake"));
        }

        let config = self.config.read().ignore_poison().clone();
        let stream = TlsAcceptor::from(config).accept(io).await?;

        if let Some(name) = &self.client_name {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let parsed = certificate.ok_or(Error::NoCertificatesPresented).and_then(ParsedCertificate::try_from);
            parsed.and_then(|parsed| verify_server_name(&parsed, name)).map_err(io::Error::other)?;
        }
        Ok(stream)
    }
}

/// Discards whatever can be read without blocking.
fn discard_pending(io: &mut impl Stream) {
    let mut bytes = [0; 4_096];
    let mut cx = Context::from_waker(Waker::noop());
    loop {
        let mut read = ReadBuf::new(&mut bytes);
        match Pin::new(&mut *io).poll_read(&mut cx, &mut read) {
            Poll::Ready(Ok(())) if !read.filled().is_empty() => {}
            _ => return,
        }
    }
}

fn server(certified: Arc<CertifiedKey>, authorities: &[CertificateDer<'static>]) -> Result<Arc<ServerConfig>, Error> {
    #[allow(deprecated)] // ring has no post-quantum key exchange, but builds with only a C compiler.
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let builder = if authorities.is_empty() {
        builder.with_no_client_auth()
    } else {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(authorities)?), provider).build();
        builder.with_client_cert_verifier(verifier.map_err(|error| Error::General(error.to_string()))?)
    };

    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

fn roots(authorities: &[CertificateDer<'static>]) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone())?;
    }
    Ok(roots)
}

/// Returns client TLS settings that trust `authorities`, or the public roots if it is empty. `own` is the optional
/// client certificate.
///
/// # Errors
/// If rustls cannot offer its default protocol versions with ring, or one of the certificates is not a valid CA.
pub(in crate::server) fn client_config(
    authorities: &[CertificateDer<'static>],
    own: Option<Arc<CertifiedKey>>,
) -> Result<ClientConfig, Error> {
    #[allow(deprecated)] // ring has no post-quantum key exchange, but builds with only a C compiler.
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let roots = if authorities.is_empty() {
        RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() }
    } else {
        roots(authorities)?
    };

    let builder = builder.with_root_certificates(roots);
    Ok(match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    })
}
