//! Certificates, an upstream and a forward proxy for the tests.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock, Mutex};

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

use super::HOST;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A certificate and its key, in PEM.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

impl Identity {
    /// Returns a self-signed certificate that is marked as a CA, as `openssl req -x509` makes them.
    pub(crate) fn self_signed(names: &[&str], expiry_year: i32) -> Self {
        let mut params = ca_params(names);
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        Self { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
    }

    pub(crate) fn combined(&self) -> String {
        format!("{}{}", self.certificate, self.key)
    }

    /// Returns a short text that identifies the certificate.
    pub(crate) fn fingerprint(&self) -> String {
        fingerprint(&self.der())
    }

    fn der(&self) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(self.certificate.as_bytes()).unwrap()
    }
}

fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    blake3::hash(certificate).to_string()
}

fn ca_params(names: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

pub(crate) struct Authority {
    pub(crate) pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        let (mut params, key) = (ca_params(&[]), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, name);
        Self { pem: params.self_signed(&key).unwrap().pem(), issuer: Issuer::new(params, key) }
    }

    /// Returns a certificate for [`HOST`] and loopback.
    pub(crate) fn issue(&self) -> Identity {
        let params = CertificateParams::new([HOST.to_owned(), "127.0.0.1".to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        Identity { certificate: params.signed_by(&key, &self.issuer).unwrap().pem(), key: key.serialize_pem() }
    }
}

/// The TLS settings of a server.
pub(crate) struct Tls<'a> {
    pub(crate) identity: Identity,
    pub(crate) protocol: &'a str,
    pub(crate) version: &'static SupportedProtocolVersion,
    /// If set, the server requests client certificates issued by this CA.
    pub(crate) clients: Option<&'a Authority>,
    pub(crate) allows_anonymous: bool,
    pub(crate) sends_tickets: bool,
}

impl Tls<'_> {
    pub(crate) fn new(identity: Identity) -> Self {
        let version = &rustls::version::TLS13;
        Self { identity, protocol: "h2", version, clients: None, allows_anonymous: false, sends_tickets: true }
    }

    #[allow(deprecated)] // rustls prefers a named provider, and ring is the only one in this build.
    fn acceptor(self) -> TlsAcceptor {
        let builder = ServerConfig::builder_with_protocol_versions(&[self.version]);
        let builder = builder.with_client_cert_verifier(self.clients.map_or_else(
            WebPkiClientVerifier::no_client_auth,
            |authority| {
                let mut roots = RootCertStore::empty();
                roots.add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap()).unwrap();
                let verifier = WebPkiClientVerifier::builder(Arc::new(roots));
                (if self.allows_anonymous { verifier.allow_unauthenticated() } else { verifier }).build().unwrap()
            },
        ));
        let key = PrivateKeyDer::from_pem_slice(self.identity.key.as_bytes()).unwrap();
        let mut config = builder.with_single_cert(vec![self.identity.der()], key).unwrap();
        config.alpn_protocols = vec![self.protocol.into()];
        config.send_tls13_tickets = self.sends_tickets.into();
        TlsAcceptor::from(Arc::new(config))
    }
}

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Listens on loopback and returns the port. `serve` is called with each stream, whether HTTP/2 was negotiated, and the
/// fingerprint of the client certificate.
pub(crate) fn listen<F>(
    tls: Option<Tls<'_>>,
    serve: impl Fn(Box<dyn Io>, bool, String) -> F + Clone + Send + 'static,
) -> u16
where
    F: Future<Output = ()> + Send,
{
    let acceptor = tls.map(Tls::acceptor);
    let listener = RUNTIME.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let port = listener.local_addr().unwrap().port();
    RUNTIME.spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let (acceptor, serve) = (acceptor.clone(), serve.clone());
            tokio::spawn(async move {
                let Some(acceptor) = acceptor else { return serve(Box::new(tcp), false, String::new()).await };
                let Ok(tls) = acceptor.accept(tcp).await else { return };
                let session = tls.get_ref().1;
                let is_http2 = session.alpn_protocol() == Some(b"h2");
                let client = session.peer_certificates().map(|chain| fingerprint(&chain[0])).unwrap_or_default();
                serve(Box::new(tls), is_http2, client).await;
            });
        }
    });
    port
}

/// Starts an upstream and returns its port. Its `x-seen-*` response headers describe the request. The response body is
/// also valid as a token endpoint's.
pub(crate) fn upstream(tls: Option<Tls<'_>>) -> u16 {
    listen(tls, |io, is_http2, client| async move {
        let service = service_fn(move |request: Request<Incoming>| {
            let response = Response::builder()
                .header("content-type", "application/json")
                .header("x-seen-client", &client)
                .header("x-seen-token", request.headers().get("authorization").map_or(&b""[..], |value| value.as_ref()))
                .header("x-seen-version", format!("{:?}", request.version()))
                .header("x-seen-proxy-credentials", request.headers().contains_key("proxy-authorization").to_string());
            async move {
                let _ = request.into_body().collect().await;
                let body = r#"{"access_token": "t", "expires_in": 3600, "usage": {"prompt_tokens": 1, "completion_tokens": 1}}"#;
                Ok::<_, Infallible>(response.body(Full::new(Bytes::from(body))).unwrap())
            }
        });
        let _ = match is_http2 {
            true => http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(io), service).await,
            false => http1::Builder::new().serve_connection(TokioIo::new(io), service).await,
        };
    })
}

/// A forward proxy that either relays everything to one loopback port or responds with a fixed status.
pub(crate) struct Proxy {
    pub(crate) port: u16,
    seen: Arc<Mutex<String>>,
}

impl Proxy {
    pub(crate) fn start(tls: Option<Tls<'_>>, to: Result<u16, &'static str>) -> Self {
        let seen = Arc::new(Mutex::new(String::new()));
        let record = Arc::clone(&seen);
        let port = listen(tls, move |mut io, _, client| {
            let record = Arc::clone(&record);
            async move {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    let Ok(byte) = io.read_u8().await else { return };
                    head.push(byte.into());
                }
                record.lock().unwrap().push_str(&format!("{head}{client}"));
                match to {
                    Ok(port) => {
                        let mut upstream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                        match head.starts_with("CONNECT ") {
                            true => io.write_all(b"HTTP/1.0 200 Connection established\r\n\r\n").await.unwrap(),
                            false => upstream.write_all(head.as_bytes()).await.unwrap(),
                        }
                        io.flush().await.unwrap();
                        let _ = tokio::io::copy_bidirectional(&mut io, &mut upstream).await;
                    }
                    Err(status) => {
                        if !status.is_empty() {
                            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nno");
                            io.write_all(response.as_bytes()).await.unwrap();
                        }
                        let _ = tokio::io::copy(&mut io, &mut tokio::io::sink()).await;
                    }
                }
            }
        });
        Self { port, seen }
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the first request headers and the client certificate's fingerprint for each connection so far.
    pub(crate) fn seen(&self) -> String {
        self.seen.lock().unwrap().clone()
    }
}
