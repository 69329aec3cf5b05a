//! TLS and HTTP/2, downstream and upstream, and reloading of certificate and API key files.

use super::*;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use axum::BoxError;
use axum::extract::Request as Sent;
use axum::middleware::{Next, from_fn};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::super::xds_tls_config;
use crate::config::{Config, ConfigError};
use crate::pod::reread::Files;
use crate::server::downstream::connection::ListenerConfig;
use crate::server::downstream::listener;
use crate::server::downstream::tls::{self, Tls};
use crate::server::watched_files;

/// A temporary directory that is deleted on drop.
pub(super) struct Folder(PathBuf);

impl Folder {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("quotum-secured-{}-{number}", std::process::id()));
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    /// Writes files into a new subdirectory and atomically points the `now` symlink at it, as Kubernetes does for
    /// secrets.
    fn swap(&self, folder: &str, files: &[(&str, &str)]) {
        let folder = self.0.join(folder);
        fs::create_dir(&folder).unwrap();
        for (name, text) in files {
            fs::write(folder.join(name), text).unwrap();
        }
        let link = self.0.join("next");
        std::os::unix::fs::symlink(&folder, &link).unwrap();
        fs::rename(link, self.0.join("now")).unwrap();
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.0.join("now").join(name).display().to_string()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Generates a certificate for `localhost`. Returns it and its key in PEM, and the certificate in DER.
fn made() -> (String, String, CertificateDer<'static>) {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem(), made.cert.der().clone())
}

fn config(proxy: &str) -> Result<Config, ConfigError> {
    let limits = "limits: [{ unit: tokens, amount: 1000, window: 60s }]";
    let deployments = format!("deployments: [{{ id: a, model: m, upstream: 'http://127.0.0.1:1/v1', {limits} }}]");
    parse(&format!("proxy: {{ {proxy} }}\n{deployments}"), "test.yaml", &|_| None, &Flags::default())
}

/// Returns a directory with a new certificate in `chain`, a configuration that serves it, and the certificate in DER.
pub(super) fn certified() -> (Folder, Config, CertificateDer<'static>) {
    let folder = Folder::new();
    let (chain, key, certificate) = made();
    folder.swap("first", &[("chain", &chain), ("key", &key)]);
    let text = format!("tls: {{ certificate: '{}', key: '{}' }}", folder.path("chain"), folder.path("key"));
    let config = config(&text).unwrap();
    (folder, config, certificate)
}

/// A port with TLS, and its certificate.
struct Port {
    at: SocketAddr,
    certificate: CertificateDer<'static>,
    files: Arc<Files>,
    stop: watch::Sender<bool>,
    serving: JoinHandle<std::io::Result<()>>,
    folder: Folder,
}

impl Port {
    async fn new(router: Router) -> Self {
        let (folder, config, certificate) = certified();
        let tls = Arc::new(Tls::new(config.proxy.tls.clone().unwrap().certified).unwrap());
        let files = watched_files::files(&config, None, &Arc::new(Credentials::new(&[])), None, Some(&tls), None, None);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(false);
        let telemetry = Arc::new(Telemetry::new());
        let door = ListenerConfig::new(Some(tls), config.proxy.bounds, telemetry);
        let serving = tokio::spawn(listener::serve(listener, router, door, stopped));
        Self { at, certificate, files, stop, serving, folder }
    }

    /// Connects as a client that trusts only this certificate.
    async fn connect(
        &self,
        certificate: &CertificateDer<'static>,
        protocol: &str,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut config = tls::client_config(std::slice::from_ref(certificate), None).unwrap();
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        let io = TcpStream::connect(self.at).await.unwrap();
        TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("localhost").unwrap(), io).await
    }
}

async fn speak_http2<I>(io: I) -> http2::SendRequest<Full<Bytes>>
where
    I: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (send, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.unwrap();
    tokio::spawn(connection);
    send
}

fn asked(body: &Value, headers: &[(&str, &str)]) -> Request<Full<Bytes>> {
    let mut request = Request::post("https://localhost/v1/chat/completions");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Full::new(Bytes::from(body.to_string()))).unwrap()
}

async fn whole(response: Response<hyper::body::Incoming>) -> (StatusCode, String) {
    let status = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test]
async fn http1_and_http2_work_over_tls() {
    let bench = Bench::new().await;
    let port = Port::new(bench.router.clone()).await;
    let ten = [("x-stub-completion-tokens", "10")];
    let io = port.connect(&port.certificate, "h2").await.unwrap();
    assert_eq!(io.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let send = speak_http2(io).await;
    let both = [hello(), streaming()].map(|body| {
        let mut send = send.clone();
        async move { whole(send.send_request(asked(&body, &ten)).await.unwrap()).await }
    });
    let [first, second] = both;
    // Concurrently, over one connection.
    let ((status, text), (streamed, events)) = tokio::join!(first, second);
    assert_eq!((status, streamed), (StatusCode::OK, StatusCode::OK));
    assert!(text.contains("\"usage\"") && events.ends_with("data: [DONE]\n\n"), "{text} {events}");

    let io = port.connect(&port.certificate, "http/1.1").await.unwrap();
    assert_eq!(io.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    let (mut send, connection) = http1::handshake(TokioIo::new(io)).await.unwrap();
    tokio::spawn(connection);
    let (status, events) = whole(send.send_request(asked(&streaming(), &ten)).await.unwrap()).await;
    assert!(status == StatusCode::OK && events.ends_with("data: [DONE]\n\n"), "{events}");
    assert_eq!((bench.tokens(), bench.requests()), (60, 3));
}

#[tokio::test]
async fn plain_http_on_a_tls_port_gets_a_400() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let port = Port::new(Router::new()).await;
    let mut io = TcpStream::connect(port.at).await.unwrap();
    io.write_all(b"GET /v1/models HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut told = String::new();
    io.read_to_string(&mut told).await.unwrap();
    assert!(told.starts_with("HTTP/1.1 400") && told.ends_with("Use https, not http.\n"), "{told}");
}

#[tokio::test(start_paused = true)]
async fn stalled_handshake_times_out() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let port = Port::new(Router::new()).await;
    for said in [&[][..], &[0x16, 3, 1]] {
        let mut io = TcpStream::connect(port.at).await.unwrap();
        io.write_all(said).await.unwrap();
        let _ = io.read_to_end(&mut Vec::new()).await;
    }
}

#[tokio::test]
async fn cleartext_http2_works_with_prior_knowledge() {
    let bench = Bench::new().await;
    let (io, _stop) = bench.connect(1 << 16);
    let (mut send, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.unwrap();
    tokio::spawn(connection);
    // Trailers must not be treated as headers.
    let mut trailers = HeaderMap::new();
    trailers.insert("x-stub-fault", "500".parse().unwrap());
    let frames = [Frame::data(Bytes::from(streaming().to_string())), Frame::trailers(trailers)];
    let body = StreamBody::new(tokio_stream::iter(frames.map(Ok::<_, std::convert::Infallible>)));
    let request = Request::post("http://x/v1/chat/completions").header("x-stub-completion-tokens", "10");
    let (status, events) = whole(send.send_request(request.body(body).unwrap()).await.unwrap()).await;
    assert!(status == StatusCode::OK && events.ends_with("data: [DONE]\n\n"), "{events}");
    assert_eq!((bench.tokens(), bench.requests()), (20, 1));
}

#[tokio::test]
async fn stream_reset_is_settled_as_a_disconnect() {
    let bench = Bench::new().await;
    let (io, _stop) = bench.connect(1 << 16);
    let mut send = speak_http2(io).await;
    let slow = [("x-stub-completion-tokens", "30"), ("x-stub-body-ms", "600000")];
    let mut response = send.send_request(asked(&streaming(), &slow)).await.unwrap();
    response.body_mut().frame().await.unwrap().unwrap();
    assert_eq!(bench.tokens(), PROMPT + 100);
    drop(response);
    while bench.tokens() == PROMPT + 100 {
        tokio::task::yield_now().await;
    }
    assert!((PROMPT..PROMPT + 30).contains(&bench.tokens()), "{}", bench.tokens());
    // The connection is still usable.
    assert_eq!(whole(send.send_request(asked(&hello(), &[])).await.unwrap()).await.0, StatusCode::OK);
}

#[tokio::test]
async fn too_many_headers_get_a_431_on_http2() {
    let bench = Bench::with(Extra { proxy: "max_headers: 20", ..Extra::default() }).await;
    let (io, _stop) = bench.connect(1 << 16);
    let mut send = speak_http2(io).await;
    let names: Vec<String> = (0..21).map(|i| format!("x-{i}")).collect();
    let many: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "1")).collect();
    let (status, text) = whole(send.send_request(asked(&hello(), &many)).await.unwrap()).await;
    assert!(status == StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE && text.contains("headers_too_large"), "{text}");
}

#[tokio::test]
async fn rejected_http2_upload_is_drained() {
    let bench = Bench::with(Extra { proxy: "max_body: 1MiB", ..Extra::default() }).await;
    let large = Bytes::from(vec![b' '; 1_500_000]);
    let sent = Arc::new(std::sync::atomic::AtomicU32::new(0));
    let pieces = large.chunks(1 << 14).map(Bytes::copy_from_slice).collect::<Vec<_>>();
    let (count, all) = (sent.clone(), pieces.len() as u32);
    let pieces = pieces.into_iter().map(move |piece| {
        count.fetch_add(1, Ordering::Relaxed);
        Ok::<_, std::convert::Infallible>(Frame::data(piece))
    });
    let (io, _stop) = bench.connect(1 << 16);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.unwrap();
    tokio::spawn(connection);
    let body = StreamBody::new(tokio_stream::iter(pieces));
    let request = Request::post("http://x/v1/chat/completions").body(body).unwrap();
    let (status, text) = whole(sender.send_request(request).await.unwrap()).await;
    assert!(status == StatusCode::PAYLOAD_TOO_LARGE && text.contains("request_too_large"), "{text}");
    assert_eq!(sent.load(Ordering::Relaxed), all, "the upload was cut off");
}

#[tokio::test]
async fn reloaded_certificate_applies_to_new_connections_unless_invalid() {
    let bench = Bench::new().await;
    let port = Port::new(bench.router.clone()).await;
    let mut old = speak_http2(port.connect(&port.certificate, "h2").await.unwrap()).await;
    let (chain, key, certificate) = made();
    port.folder.swap("second", &[("chain", &chain), ("key", &key)]);
    assert!(port.connect(&certificate, "h2").await.is_err(), "the files have not been reloaded yet");
    port.files.reload_blocking();
    assert!(port.connect(&certificate, "h2").await.is_ok());
    assert!(port.connect(&port.certificate, "h2").await.is_err());
    assert_eq!(old.send_request(asked(&hello(), &[])).await.unwrap().status(), StatusCode::OK);
    let (other, _, _) = made();
    for (i, files) in [
        &[("chain", other.as_str()), ("key", &key)][..],
        &[("chain", ""), ("key", &key)],
        &[("chain", &chain), ("key", "-----BEGIN PRIVATE KEY-----\n")],
        &[("chain", &chain)],
    ]
    .iter()
    .enumerate()
    {
        port.folder.swap(&format!("broken-{i}"), files);
        port.files.reload_blocking();
        assert!(port.connect(&certificate, "h2").await.is_ok(), "{i}");
    }
}

#[tokio::test]
async fn api_keys_reload_and_an_empty_file_is_rejected() {
    let folder = Folder::new();
    folder.swap("0", &[("credentials", "one\n# two\n")]);
    let path = folder.path("credentials");
    let mut config = config(&format!("credentials_file: '{path}'")).unwrap();
    // A LiteLLM master key is not in the reloaded file, and must survive reloads.
    config.proxy.fixed_credentials = vec![crate::config::Secret::new("fixed")];
    let credentials = Arc::new(Credentials::new(&config.proxy.credentials));
    let files = watched_files::files(&config, None, &credentials, None, None, None, None);
    let accepts = |credential: &str| {
        let mut headers = HeaderMap::new();
        headers.insert("x-api-key", credential.parse().unwrap());
        credentials.accept(&headers)
    };
    assert!(accepts("one") && !accepts("two"));
    folder.swap("1", &[("credentials", "two\n")]);
    files.reload_blocking();
    assert!(accepts("two") && !accepts("one"));
    for (i, broken) in [&[("credentials", "")][..], &[("credentials", "\n# none\n")], &[]].iter().enumerate() {
        folder.swap(&format!("broken-{i}"), broken);
        files.reload_blocking();
        assert!(accepts("two") && !credentials.is_empty(), "{broken:?}");
    }
    folder.swap("2", &[("credentials", "three\r\n")]);
    files.reload_blocking();
    assert!(accepts("three") && !accepts("two") && accepts("fixed"));
}

#[tokio::test]
async fn tls_port_drains_requests_in_flight() {
    for protocol in ["h2", "http/1.1"] {
        let bench = Bench::new().await;
        let port = Port::new(bench.router.clone()).await;
        let io = port.connect(&port.certificate, protocol).await.unwrap();
        // A connection that is still in its handshake must not delay shutdown.
        let _silent = TcpStream::connect(port.at).await.unwrap();
        let slow = [("x-stub-completion-tokens", "10"), ("x-stub-body-ms", "300")];
        let request = asked(&streaming(), &slow);
        let mut response = if protocol == "h2" {
            speak_http2(io).await.send_request(request).await.unwrap()
        } else {
            let (mut send, connection) = http1::handshake(TokioIo::new(io)).await.unwrap();
            tokio::spawn(connection);
            send.send_request(request).await.unwrap()
        };
        response.body_mut().frame().await.unwrap().unwrap();
        port.stop.send_replace(true);
        let (_, events) = whole(response).await;
        assert!(events.ends_with("data: [DONE]\n\n"), "{protocol}: {events}");
        port.serving.await.unwrap().unwrap();
        assert_eq!(bench.tokens(), 20);
    }
}

#[tokio::test]
async fn upstream_with_a_private_ca_is_reached_over_http2() {
    async fn versioned(request: Sent, next: Next) -> Response<Body> {
        let version = format!("{:?}", request.version());
        let mut response = next.run(request).await;
        response.headers_mut().insert("x-version", version.parse().unwrap());
        response
    }
    let stub = Stub::new(Behaviour { bytes_per_token: 1, ..Behaviour::default() });
    let port = Port::new(stub.router().layer(from_fn(versioned))).await;
    let upstream = format!("https://localhost:{}/v1", port.at.port());
    let strange = Bench::with(Extra { upstream: Some(&upstream), ..Extra::default() }).await;
    let answer = strange.chat(hello(), &[]).await;
    assert_eq!((answer.status, &answer.error()["code"]), (StatusCode::BAD_GATEWAY, &json!("upstream_unreachable")));
    assert_eq!((strange.tokens(), strange.requests()), (0, 0));

    let proxy = format!("upstream_ca: '{}'", port.folder.path("chain"));
    let bench = Bench::with(Extra { upstream: Some(&upstream), proxy: &proxy, ..Extra::default() }).await;
    let ten = [("x-stub-completion-tokens", "10")];
    for body in [hello(), streaming()] {
        let answer = bench.chat(body, &ten).await;
        assert_eq!((answer.status, answer.header("x-version")), (StatusCode::OK, Some("HTTP/2.0")), "{}", answer.text);
    }
    assert_eq!((bench.tokens(), bench.requests()), (40, 2));
    let cut = bench.chat(streaming(), &[("x-stub-fault", "cut"), ("x-stub-body-ms", "100")]).await;
    assert!(cut.broke_off && cut.text.contains(r#""code":"upstream_cut""#), "{}", cut.text);
    assert!((40 + PROMPT..40 + PROMPT + 100).contains(&bench.tokens()), "{}", bench.tokens());
}

#[test]
fn invalid_tls_and_limit_settings_are_reported() {
    let folder = Folder::new();
    let (chain, key, _) = made();
    let (_, other, _) = made();
    folder.swap("0", &[("chain", &chain), ("key", &key), ("other", &other), ("empty", "")]);
    let path = |name: &str| folder.path(name);
    let tls =
        |chain: &str, key: &str| config(&format!("tls: {{ certificate: '{}', key: '{}' }}", path(chain), path(key)));
    assert!(tls("chain", "key").is_ok());
    for (wrong, code, told) in [
        (tls("chain", "other"), 64, "other is not the key of the first certificate in "),
        (tls("key", "key"), 64, "key holds no certificate in PEM"),
        (tls("chain", "chain"), 64, "chain holds no private key in PEM"),
        (tls("empty", "key"), 64, "empty holds no certificate"),
        (tls("absent", "key"), 69, "absent cannot be read"),
        (tls("chain", "absent"), 69, "absent cannot be read"),
        (config(&format!("tls: {{ key: '{}' }}", path("key"))), 64, "proxy.tls: needs both files"),
        (config("tls: {}"), 64, "proxy.tls: needs both files"),
        (config(&format!("upstream_ca: '{}'", path("key"))), 64, "proxy.upstream_ca: "),
        (config(&format!("upstream_ca: '{}'", path("absent"))), 69, "proxy.upstream_ca: "),
        (config("max_connections: 0"), 64, "proxy.max_connections: 0 is out of range"),
        (config("max_body: 2MiB, max_bodies: 1MiB"), 64, "proxy.max_bodies: `1MiB` is less than the 2097152 bytes"),
        (config("max_streams: -1"), 64, "proxy.max_streams: -1 is out of range"),
        (config("max_headers: 5000"), 64, "proxy.max_headers: 5000 is out of range"),
        (config("max_header_bytes: 1KiB"), 64, "proxy.max_header_bytes: `1KiB` is out of range"),
        (config("timeouts: { idle: 0s }"), 64, "proxy.timeouts.idle: `0s` is out of range"),
    ] {
        let wrong = wrong.unwrap_err();
        assert_eq!(wrong.exit_code(), code, "{wrong}");
        assert!(wrong.to_string().contains(told) && wrong.to_string().starts_with("test.yaml:1:"), "{told}: {wrong}");
    }
    assert!(!Path::new(&path("absent")).exists());
}

/// Envoy Gateway sets these variables, and mounts one certificate for both sides.
#[tokio::test]
async fn rate_limit_service_and_control_plane_use_mutual_tls() {
    let folder = Folder::new();
    let (chain, key, _) = made();
    folder.swap("first", &[("tls.crt", &chain), ("tls.key", &key), ("ca.crt", &chain)]);
    let variable = |name: &str| {
        let text = match name {
            "CONFIG_TYPE" => "GRPC_XDS_SOTW".into(),
            "CONFIG_GRPC_XDS_SERVER_URL" => "envoy-gateway:18001".into(),
            "CONFIG_GRPC_XDS_NODE_ID" => "envoy-ratelimit".into(),
            "CONFIG_GRPC_XDS_SERVER_USE_TLS" | "GRPC_SERVER_USE_TLS" => "true".into(),
            "CONFIG_GRPC_XDS_CLIENT_TLS_CERT" | "GRPC_SERVER_TLS_CERT" => folder.path("tls.crt"),
            "CONFIG_GRPC_XDS_CLIENT_TLS_KEY" | "GRPC_SERVER_TLS_KEY" => folder.path("tls.key"),
            "CONFIG_GRPC_XDS_SERVER_TLS_CACERT" | "GRPC_CLIENT_TLS_CACERT" => folder.path("ca.crt"),
            _ => return None,
        };
        Some(text)
    };
    let rls = parse("rls: {}", "test.yaml", &variable, &Flags::default()).unwrap().rls.unwrap();
    let (xds, secured) = (rls.xds.unwrap(), rls.grpc_tls.unwrap());
    assert_eq!((xds.server.to_string(), &*xds.node), ("https://envoy-gateway:18001/".into(), "envoy-ratelimit"));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let tls = Some(Arc::new(Tls::with_client_auth(secured.tls.certified, secured.authorities).unwrap()));
    let (_stop, stopped) = watch::channel(false);
    let door = ListenerConfig::new(tls, crate::config::Bounds::default(), Arc::new(Telemetry::new()));
    let router = Router::new().fallback(|| async { "answered" });
    tokio::spawn(listener::serve(listener, router, door, stopped));
    let ask = async |mut config: rustls::ClientConfig| {
        config.alpn_protocols = vec![b"h2".to_vec()];
        let io = TcpStream::connect(at).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let io = TlsConnector::from(Arc::new(config)).connect(name, io).await?;
        let (mut send, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await?;
        tokio::spawn(connection);
        let request = Request::get("https://localhost/").body(Full::<Bytes>::default()).unwrap();
        Ok::<_, BoxError>(send.send_request(request).await?.status())
    };
    let states = crate::telemetry::ReloadStates::default();
    let state = states.add();
    let missing = super::super::Xds { authority: Some(folder.path("missing.crt").into()), ..xds.clone() };
    assert!(xds_tls_config(&missing, &state).is_err());
    assert!(states.summary().unwrap().contains("missing.crt cannot be read"));
    assert_eq!(ask(xds_tls_config(&xds, &state).unwrap()).await.unwrap(), 200);
    assert_eq!(states.summary(), None);
    let nobody = super::super::Xds { pair: None, ..xds };
    assert!(
        ask(xds_tls_config(&nobody, &state).unwrap()).await.is_err(),
        "a client without a certificate was accepted"
    );
}
