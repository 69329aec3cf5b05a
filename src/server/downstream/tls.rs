//! TLS, on the listening ports and to an xDS server. Upstreams are in `trust`.
//!
//! Knows rustls, with ring. Must not know what is spoken inside, or in which files certificates are. The invariant it
//! keeps: a new certificate counts for new connections, and the others go on.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll, Waker};

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};
use tokio::io::ReadBuf;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::socket::{Stream, say_at_once};

/// The first byte of every TLS connection: a record of the handshake (RFC 8446, 5.1).
const HANDSHAKE: u8 = 0x16;

/// The answer to a caller that speaks plain HTTP on a port with TLS.
const NOT_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: 42\r\n\
connection: close\r\n\r\nThis port speaks TLS: use https, not http\n";

/// The certificate that callers are shown, and who vouches for them if they must show one, too.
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
        Self::asking(certified, Vec::new())
    }

    /// As [`Tls::new`]; if there are authorities, callers must show a certificate of one.
    ///
    /// # Errors
    /// As [`Tls::new`], and if one of them cannot be an authority.
    pub(crate) fn asking(
        certified: Arc<CertifiedKey>,
        authorities: Vec<CertificateDer<'static>>,
    ) -> Result<Self, Error> {
        Ok(Self { config: RwLock::new(server(certified, &authorities)?), authorities, client_name: None })
    }

    /// Accepts only callers whose certificate is valid for this name, if there is one.
    pub(crate) fn requiring(self, client_name: Option<ServerName<'static>>) -> Self {
        Self { client_name, ..self }
    }

    /// Shows this certificate to new connections from now on.
    ///
    /// # Errors
    /// As [`Tls::new`]; the old one stays.
    pub(crate) fn replace(&self, certified: Arc<CertifiedKey>) -> Result<(), Error> {
        let config = server(certified, &self.authorities)?;
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = config;
        Ok(())
    }

    /// Returns the connection once both sides agree.
    ///
    /// # Errors
    /// If the caller hung up, or does not speak TLS as we do.
    pub(in crate::server) async fn accept<I: Stream>(&self, mut io: I) -> io::Result<TlsStream<I>> {
        if io.first().await?.is_some_and(|first| first != HANDSHAKE) {
            say_at_once(&mut io, NOT_TLS);
            // If these bytes stayed unread, closing would reset the connection, and the caller would lose the answer.
            discard_at_once(&mut io);
            return Err(io::Error::other("the caller speaks something else"));
        }
        let config = self.config.read().unwrap_or_else(PoisonError::into_inner).clone();
        let stream = TlsAcceptor::from(config).accept(io).await?;
        if let Some(name) = &self.client_name {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let parsed = certificate.ok_or(Error::NoCertificatesPresented).and_then(ParsedCertificate::try_from);
            parsed.and_then(|parsed| verify_server_name(&parsed, name)).map_err(io::Error::other)?;
        }
        Ok(stream)
    }
}

/// Reads what can be read without waiting.
fn discard_at_once(io: &mut impl Stream) {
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
    authorities.iter().try_for_each(|authority| roots.add(authority.clone()))?;
    Ok(roots)
}

/// Returns the TLS settings for a server that one of these authorities vouches for, or a public one if there are none. This side
/// shows its certificate, if it has one.
///
/// # Errors
/// If rustls cannot offer its default protocol versions with ring, or one of these cannot be an authority.
pub(in crate::server) fn mutual(
    authorities: &[CertificateDer<'static>],
    own: Option<Arc<CertifiedKey>>,
) -> Result<ClientConfig, Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let roots = match authorities.is_empty() {
        true => RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() },
        false => roots(authorities)?,
    };
    let builder = builder.with_root_certificates(roots);
    Ok(match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    })
}
