//! TLS to upstreams and forward proxies: trusted certificates, client certificates and the handshake.
//!
//! Certificates are always verified. CAs from all configured sources are trusted together.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, ProtocolVersion, RootCertStore,
    SignatureScheme, WantsVerifier,
};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::error::{self, Explained};
use crate::config::{self, UpstreamTls};

/// The longest wait for a TLS 1.3 server to accept or reject the client's certificate.
const ACCEPTANCE_WAIT: Duration = Duration::from_millis(500);

tokio::task_local! {
    /// Set when the server of the current handshake requests a client certificate. rustls does not report that.
    static CERTIFICATE_REQUESTED: Cell<bool>;
}

/// The certificates that all deployments trust.
#[derive(Clone, Debug)]
pub(in crate::server) struct Trust {
    builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    verifier: Arc<Verifier>,
    is_http1: bool,
}

impl Trust {
    /// Returns the built-in roots, the system's, and those of `proxy.upstream_ca`, `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    ///
    /// # Errors
    /// If rustls cannot offer its default protocol versions with ring.
    pub(in crate::server) fn new(config: &config::Proxy) -> Result<Self, Error> {
        let trust = Self::with(&[&config.upstream_ca[..], &config.network.authorities].concat())?;
        Ok(Self { is_http1: config.network.is_http1, ..trust })
    }

    /// Returns the built-in roots, the system's and these.
    ///
    /// # Errors
    /// As [`Trust::new`].
    pub(in crate::server) fn with(authorities: &[CertificateDer<'static>]) -> Result<Self, Error> {
        #[allow(deprecated)] // ring has no post-quantum key exchange, but builds with only a C compiler.
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let built_in = Verifier {
            roots: RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() },
            certificates: Vec::new(),
            algorithms: provider.signature_verification_algorithms,
        };

        let mut added = [&system_store()[..], authorities].concat();
        added.sort_unstable_by(|a, b| a.as_ref().cmp(b.as_ref()));
        added.dedup();

        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        Ok(Self { builder, verifier: Arc::new(built_in.with(&added)), is_http1: false })
    }

    /// Returns a deployment's two TLS clients: one for its upstream, and one without the client certificate for a
    /// forward proxy.
    pub(in crate::server) fn clients(&self, tls: Option<&UpstreamTls>) -> [TlsClient; 2] {
        let verifier = match tls.and_then(|tls| tls.authorities.as_ref()) {
            Some(authorities) => Arc::new(Verifier::clone(&self.verifier).with(authorities)),
            None => self.verifier.clone(),
        };

        let client = |certificate: Option<Arc<CertifiedKey>>, protocols: &[&[u8]]| {
            let builder = self.builder.clone().dangerous().with_custom_certificate_verifier(verifier.clone());
            let mut config = builder.with_client_cert_resolver(Arc::new(ClientCertificate(certificate)));
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            TlsClient(Arc::new(config))
        };

        let upstream = client(tls.and_then(|tls| tls.client.clone()), &[b"h2", b"http/1.1"]);
        let upstream = if self.is_http1 { upstream.without_http2() } else { upstream };
        let forward_proxy = client(None, &[b"http/1.1"]);
        [upstream, forward_proxy]
    }
}

/// Returns the TLS settings of a command, which trusts the same certificates as a proxy without any configuration.
///
/// # Errors
/// If rustls cannot offer its default protocol versions with ring.
pub fn client_tls() -> Result<ClientConfig, Error> {
    let [_, TlsClient(config)] = Trust::with(&rustls_native_certs::load_native_certs().certs)?.clients(None);
    Ok(Arc::unwrap_or_clone(config))
}

/// Returns the operating system's certificates. A machine without any is normal, so errors are not reported.
fn system_store() -> Vec<CertificateDer<'static>> {
    // With one of these variables the library would load only what they name.
    if ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| std::env::var_os(name).is_some()) {
        rustls_native_certs::load_certs_from_paths(None, Some(Path::new("/etc/ssl/certs"))).certs
    } else {
        rustls_native_certs::load_native_certs().certs
    }
}

/// A TLS client with its own session cache.
#[derive(Clone, Debug)]
pub(in crate::server) struct TlsClient(Arc<ClientConfig>);

impl TlsClient {
    pub(in crate::server) fn without_http2(&self) -> Self {
        let mut config = ClientConfig::clone(&self.0);
        config.alpn_protocols.retain(|protocol| protocol != b"h2");
        Self(Arc::new(config))
    }

    /// Performs the handshake with `host`, which is a name or an IP address as a URL has it.
    ///
    /// `timeout` is the deployment's connect timeout. Waiting for the server's verdict takes at most a quarter of it.
    pub(in crate::server) async fn connect<I>(&self, host: &str, io: I, timeout: Duration) -> io::Result<TlsStream<I>>
    where
        I: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;

        let handshake = async {
            let connected = TlsConnector::from(self.0.clone()).connect(name, io).await;
            if !CERTIFICATE_REQUESTED.with(Cell::get) {
                return connected;
            }

            let accepted = async { await_acceptance(connected?, ACCEPTANCE_WAIT.min(timeout / 4)).await };
            accepted.await.map_err(|error| self.explain(error))
        };

        CERTIFICATE_REQUESTED.scope(Cell::new(false), handshake).await
    }

    /// Explains the failure of a handshake in which the server requested a client certificate.
    fn explain(&self, error: io::Error) -> io::Error {
        // Some servers close the connection without an alert. Other TLS errors were raised on this side.
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        if tls.is_some_and(|tls| !matches!(tls, Error::AlertReceived(_))) {
            return error;
        }

        let reason = if self.0.client_auth_cert_resolver.has_certs() {
            format!("client certificate: the server rejected it ({})", error::of(&error))
        } else {
            error::NO_CLIENT_CERTIFICATE.to_owned()
        };
        io::Error::other(Explained(reason))
    }
}

/// Waits until the server has checked the client's certificate, so that a rejection comes before any request is sent.
///
/// In TLS 1.3 the client's handshake ends before that check. A session ticket or data shows that it passed. A server
/// that sends neither delays each new connection by `wait`.
async fn await_acceptance<I: AsyncRead + AsyncWrite + Unpin>(
    mut stream: TlsStream<I>,
    wait: Duration,
) -> io::Result<TlsStream<I>> {
    if stream.get_ref().1.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
        return Ok(stream);
    }

    let verdict = poll_fn(|cx| match Pin::new(&mut stream).poll_fill_buf(cx).map_ok(<[u8]>::is_empty) {
        Poll::Ready(Ok(true)) => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
        Poll::Pending if stream.get_ref().1.tls13_tickets_received() > 0 => Poll::Ready(Ok(())),
        other => other.map_ok(drop),
    });

    tokio::time::timeout(wait, verdict).await.unwrap_or(Ok(()))?;
    Ok(stream)
}

#[derive(Debug)]
struct ClientCertificate(Option<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let _ = CERTIFICATE_REQUESTED.try_with(|requested| requested.set(true));
        self.0.clone()
    }

    fn has_certs(&self) -> bool {
        self.0.is_some()
    }
}

/// rustls's verification, which also accepts a server certificate that is itself one of the trusted certificates.
#[derive(Clone, Debug)]
struct Verifier {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn with(mut self, certificates: &[CertificateDer<'static>]) -> Self {
        self.roots.add_parsable_certificates(certificates.iter().cloned());
        self.certificates.extend_from_slice(certificates);
        self
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all) {
            // Accept a trusted self-signed certificate even though `openssl req -x509` marks it as a CA. webpki checks
            // the validity period before that flag, and a test asserts this.
            Err(error) if config::model::secret_files::is_webpki(&error, &webpki::Error::CaUsedAsEndEntity) => {
                if !self.certificates.iter().any(|trusted| trusted.as_ref() == certificate.as_ref()) {
                    return Err(CertificateError::UnknownIssuer.into());
                }
            }
            other => other?,
        }

        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
