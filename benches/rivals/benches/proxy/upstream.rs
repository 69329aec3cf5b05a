//! Mock provider on a thread of its own, with one port for plain HTTP/1.1 and one for TLS with HTTP/2 or HTTP/1.1.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Either, Full};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quotum_bench::Failure;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;

use crate::chat::Completion;

/// The time between two events of a stream.
const EVENT_INTERVAL: Duration = Duration::from_millis(20);

/// A request with this header uses 500 input and 150 output tokens, and its body is read but not parsed.
pub(crate) const FIXED_REPLY: &str = "x-fixed-reply";

/// Concurrent streams on one HTTP/2 connection: a common limit.
const MAX_STREAMS: u32 = 100;

/// Response headers like a hosted provider's.
const HEADERS: [(&str, &str); 7] = [
    ("cache-control", "no-cache"),
    ("openai-organization", "bench"),
    ("openai-processing-ms", "20"),
    ("openai-version", "2020-10-01"),
    ("strict-transport-security", "max-age=31536000; includeSubDomains; preload"),
    ("x-content-type-options", "nosniff"),
    ("x-request-id", "req_0123456789abcdef0123456789abcdef"),
];

/// How a proxy reaches the upstream.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scheme {
    Https,
    Plain,
}

impl Scheme {
    pub(crate) const ALL: [Self; 2] = [Self::Https, Self::Plain];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Https => "https",
            Self::Plain => "plain",
        }
    }
}

/// The traffic that the upstream has received.
#[derive(Clone, Default)]
pub(crate) struct Traffic {
    pub(crate) connections: usize,
    pub(crate) requests: usize,
    pub(crate) last_request: Option<Instant>,
    protocols: BTreeSet<String>,
}

impl Traffic {
    pub(crate) fn protocols(&self) -> String {
        self.protocols.iter().map(String::as_str).collect::<Vec<_>>().join(" and ")
    }
}

struct State {
    traffic: watch::Sender<Traffic>,
    /// While this is true, streams stop after their first event.
    hold: watch::Sender<bool>,
}

pub(crate) struct Upstream {
    pub(crate) plain: SocketAddr,
    pub(crate) https: SocketAddr,
    /// The upstream's self-signed certificate for `localhost` and 127.0.0.1, in PEM.
    pub(crate) certificate: String,
    state: Arc<State>,
    runtime: Option<Runtime>,
}

impl Upstream {
    pub(crate) fn start() -> Result<Self, Failure> {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned(), "127.0.0.1".to_owned()])?;
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        #[allow(deprecated)] // ring has no post-quantum key exchange, but builds with only a C compiler.
        let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key.into())?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let state = Arc::new(State { traffic: watch::Sender::default(), hold: watch::Sender::new(false) });
        let bind = || {
            let socket = TcpSocket::new_v4()?;
            socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
            socket.listen(u16::MAX.into())?.into_std()
        };
        let (plain_listener, https_listener) = (bind()?, bind()?);
        let (plain, https) = (plain_listener.local_addr()?, https_listener.local_addr()?);
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.spawn(accept(plain_listener, None, state.clone()));
        runtime.spawn(accept(https_listener, Some(Arc::new(config).into()), state.clone()));
        Ok(Self { plain, https, certificate: identity.cert.pem(), state, runtime: Some(runtime) })
    }

    pub(crate) fn traffic(&self) -> Traffic {
        self.state.traffic.borrow().clone()
    }

    /// Waits until `count` requests have arrived in all.
    pub(crate) async fn received(&self, count: usize) {
        // This cannot fail: `self` holds the sender.
        let _ = self.state.traffic.subscribe().wait_for(|traffic| traffic.requests >= count).await;
    }

    /// Makes streams stop after their first event, or lets them continue.
    pub(crate) fn hold_streams(&self, hold: bool) {
        self.state.hold.send_replace(hold);
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which is not allowed inside another one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Accepts connections. Errors are not reported here, because the client sees its request fail.
async fn accept(listener: std::net::TcpListener, tls: Option<TlsAcceptor>, state: Arc<State>) -> Result<(), Failure> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (tcp, _) = listener.accept().await?;
        state.traffic.send_modify(|traffic| traffic.connections += 1);
        tokio::spawn(connection(tcp, tls.clone(), state.clone()));
    }
}

async fn connection(tcp: TcpStream, tls: Option<TlsAcceptor>, state: Arc<State>) -> Result<(), Failure> {
    tcp.set_nodelay(true)?;
    let Some(tls) = tls else { return serve(tcp, false, "HTTP/1.1".to_owned(), state).await };
    let stream = tls.accept(tcp).await?;
    let session = stream.get_ref().1;
    let is_http2 = session.alpn_protocol() == Some(b"h2");
    let cipher = session.negotiated_cipher_suite().and_then(|suite| suite.suite().as_str()).unwrap_or("TLS");
    let protocol = format!("{}, {cipher}", if is_http2 { "HTTP/2" } else { "HTTP/1.1" });
    serve(stream, is_http2, protocol, state).await
}

async fn serve<I>(io: I, is_http2: bool, protocol: String, state: Arc<State>) -> Result<(), Failure>
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    state.traffic.send_modify(|traffic| traffic.protocols.extend([protocol]));
    let (io, service) = (TokioIo::new(io), service_fn(move |request| respond(request, state.clone())));
    if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.max_concurrent_streams(MAX_STREAMS).serve_connection(io, service).await?;
    } else {
        http1::Builder::new().serve_connection(io, service).await?;
    }
    Ok(())
}

type ResponseBody = Either<Full<Bytes>, Events>;

async fn respond(request: Request<Incoming>, state: Arc<State>) -> Result<Response<ResponseBody>, Failure> {
    let is_fixed = request.headers().contains_key(FIXED_REPLY);
    let body = request.into_body().collect().await?;
    let fixed = || format!("{:2000}", r#"{"model":"m","messages":[],"max_tokens":150}"#).into();
    let completion = Completion::new(&if is_fixed { fixed() } else { body.to_bytes() })?;
    state.traffic.send_modify(|traffic| {
        traffic.requests += 1;
        traffic.last_request = Some(Instant::now());
    });
    let response = HEADERS.iter().fold(Response::builder(), |response, (name, value)| response.header(*name, *value));
    let (content_type, body) = if completion.stream {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(generate(completion, sender, state.hold.subscribe()));
        ("text/event-stream; charset=utf-8", Either::Right(Events(receiver)))
    } else {
        ("application/json", Either::Left(Full::new(completion.whole())))
    };
    Ok(response.header("content-type", content_type).body(body)?)
}

async fn generate(
    completion: Completion,
    sender: mpsc::Sender<Bytes>,
    mut hold: watch::Receiver<bool>,
) -> Result<(), Failure> {
    let mut due = tokio::time::Instant::now();
    for event in completion.content_events() {
        sender.send(event).await?;
        hold.wait_for(|hold| !hold).await?;
        due += EVENT_INTERVAL;
        tokio::time::sleep_until(due).await;
    }
    Ok(sender.send(completion.final_events()).await?)
}

struct Events(mpsc::Receiver<Bytes>);

impl Body for Events {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|event| event.map(|event| Ok(Frame::data(event))))
    }
}
