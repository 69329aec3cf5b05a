//! An HTTP/1.1 client for load generation, with an unbounded connection pool.
//!
//! Invariants: the open loop sends on schedule, regardless of earlier requests. A connection is reused only after its
//! response has been read to the end.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

/// Any error in a benchmark.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A client for one server, with its idle connections.
#[derive(Debug)]
pub struct Callers {
    to: SocketAddr,
    idle: Mutex<Vec<SendRequest<Full<Bytes>>>>,
}

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Ask {
    /// The request path.
    pub path: &'static str,
    /// Headers in addition to `Host` and `Content-Type`.
    pub headers: Vec<(&'static str, String)>,
    /// The body. The method is `GET` if it is empty, and `POST` otherwise.
    pub body: Bytes,
}

/// A response whose headers have arrived.
#[derive(Debug)]
pub struct Begun {
    /// The response with its unread body. Dropping the whole struct closes the connection.
    pub response: Response<Incoming>,
    connection: SendRequest<Full<Bytes>>,
}

impl Callers {
    /// Returns a client for the server at this address.
    pub fn new(to: SocketAddr) -> Self {
        Self { to, idle: Mutex::default() }
    }

    /// Sends a request and returns as soon as the response headers arrive.
    ///
    /// # Errors
    /// If no response arrives.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn send(&self, ask: &Ask) -> Result<Begun, Failure> {
        let request = Request::builder().uri(ask.path).header(HOST, "bench").header(CONTENT_TYPE, "application/json");
        let request = request.method(if ask.body.is_empty() { "GET" } else { "POST" });
        let request = ask.headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
        let request = request.body(Full::new(ask.body.clone()))?;
        let mut connection = self.connection().await?;
        let answer = connection.send_request(request).await?;
        Ok(Begun { response: answer, connection })
    }

    /// Sends a request and reads the complete response.
    ///
    /// # Errors
    /// If no response arrives, or its body is cut off.
    pub async fn ask(&self, ask: &Ask) -> Result<Response<Bytes>, Failure> {
        let Begun { response: answer, connection } = self.send(ask).await?;
        let (head, body) = answer.into_parts();
        let body = body.collect().await?.to_bytes();
        self.idle().push(connection);
        Ok(Response::from_parts(head, body))
    }

    /// Keeps a response's connection for the next request. The response must have been read to its end.
    pub fn reuse(&self, begun: Begun) {
        self.idle().push(begun.connection);
    }

    /// Closes the connections that are not in use.
    pub fn close(&self) {
        self.idle().clear();
    }

    async fn connection(&self) -> Result<SendRequest<Full<Bytes>>, Failure> {
        loop {
            let Some(mut connection) = self.idle().pop() else { break };
            if connection.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        let io = TcpStream::connect(self.to).await?;
        io.set_nodelay(true)?;
        let (connection, driver) = handshake(TokioIo::new(io)).await?;
        // Connection errors surface in the requests that use it.
        tokio::spawn(driver);
        Ok(connection)
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<SendRequest<Full<Bytes>>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Calls `send` with consecutive request numbers, `per_second` times a second for `length`.
pub async fn open_loop(per_second: f64, length: Duration, mut send: impl FnMut(u64)) {
    let begun = Instant::now();
    let mut sent = 0;
    while begun.elapsed() < length {
        let due = (begun.elapsed().as_secs_f64() * per_second) as u64;
        while sent < due {
            send(sent);
            sent += 1;
        }
        // tokio's timers have a resolution of 1 ms.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
