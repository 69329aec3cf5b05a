//! Requests that an HTTP/2 upstream reports as not processed (RFC 9113, 8.7).

use super::routing::more;
use super::tls_and_credentials::{Folder, certified};
use super::*;

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::server::downstream::tls::Tls;

/// HTTP/2 wire constants. A frame consists of length, type, flags, stream id and payload.
const PREFACE: usize = 24;
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

/// A GOAWAY frame with last stream id 0: a graceful close with no stream processed.
const GOAWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Returns an `RST_STREAM` frame with the error code `REFUSED_STREAM` (7).
fn refused_stream(stream: [u8; 4]) -> Vec<u8> {
    [&[0, 0, 4, 3, 0], &stream[..], &[0, 0, 0, 7]].concat()
}

/// An HTTP/2 upstream that refuses every request without processing it.
struct RefusingUpstream {
    base: String,
    asked: Arc<AtomicUsize>,
    folder: Folder,
}

impl RefusingUpstream {
    async fn new(refuse: fn([u8; 4]) -> Vec<u8>) -> Self {
        let (folder, config, _) = certified();
        let tls = Arc::new(Tls::new(config.proxy.tls.unwrap().certified).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("https://localhost:{}/v1", listener.local_addr().unwrap().port());
        let asked = Arc::new(AtomicUsize::new(0));
        let count = asked.clone();
        tokio::spawn(async move {
            while let Ok((io, _)) = listener.accept().await {
                // The task ends with an error when the proxy disconnects.
                tokio::spawn(refuse_all(io, tls.clone(), count.clone(), refuse));
            }
        });
        Self { base, asked, folder }
    }

    /// Returns a proxy with this upstream as deployment `a`.
    async fn bench(&self, more: &str) -> Bench {
        let proxy = format!("upstream_ca: '{}'", self.folder.path("chain"));
        Bench::with(Extra { upstream: Some(&self.base), proxy: &proxy, more, ..Extra::default() }).await
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }
}

async fn refuse_all(
    io: TcpStream,
    tls: Arc<Tls>,
    asked: Arc<AtomicUsize>,
    refuse: fn([u8; 4]) -> Vec<u8>,
) -> io::Result<()> {
    let mut io = tls.accept(io).await?;
    io.read_exact(&mut [0; PREFACE]).await?;
    io.write_all(&SETTINGS).await?;
    loop {
        let mut head = [0; FRAME_HEAD];
        io.read_exact(&mut head).await?;
        let [a, b, c, kind, _, stream @ ..] = head;
        io.read_exact(&mut vec![0; u32::from_be_bytes([0, a, b, c]) as usize]).await?;
        if kind == HEADERS {
            asked.fetch_add(1, Ordering::Relaxed);
            io.write_all(&refuse(stream)).await?;
        }
    }
}

#[tokio::test]
async fn unprocessed_request_fails_over_without_charge() {
    for refuse in [refused_stream, |_| GOAWAY.to_vec()] {
        let unwilling = RefusingUpstream::new(refuse).await;
        let bench = unwilling.bench(&more(&[""])).await;
        for _ in 0..4 {
            let response = bench.chat(hello(), &[]).await;
            assert_eq!(response.status, StatusCode::OK, "{}", response.text);
        }
        // Round robin sends half of the requests to this upstream first.
        assert_eq!(unwilling.asked(), 2);
        assert_eq!((bench.tokens(), bench.requests(), bench.requests_of("b")), (0, 0, 4));
    }
}

#[tokio::test]
async fn sole_deployment_is_retried_eight_times_before_failing() {
    for refuse in [refused_stream, |_| GOAWAY.to_vec()] {
        let unwilling = RefusingUpstream::new(refuse).await;
        let bench = unwilling.bench("").await;
        let response = bench.chat(hello(), &[]).await;
        assert_eq!((response.status, &response.error()["code"]), (StatusCode::BAD_GATEWAY, &json!("upstream_cut")));
        assert_eq!((unwilling.asked(), bench.tokens(), bench.requests()), (9, 0, 0));
    }
}
