//! Measurement of a pod's time per request, for comparisons within one run.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use super::Pod;

/// How often to call [`time`] for each case. The lowest result counts.
pub const ROUNDS: usize = 30;

const PIPELINED: usize = 200;

/// Returns the microseconds per request, for requests that are pipelined on one connection.
pub fn time(pod: &Pod, head: &str, body: &str, status: u16) -> f64 {
    let request = |last: &str| format!("{head}host: x\r\ncontent-length: {}\r\n{last}\r\n{body}", body.len());
    let requests = request("").repeat(PIPELINED - 1) + &request("connection: close\r\n");
    let (stream, mut responses) = (TcpStream::connect(pod.addr("proxy")).unwrap(), String::new());
    let start = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(requests.as_bytes()).unwrap());
        (&stream).read_to_string(&mut responses).unwrap();
    });
    let elapsed = start.elapsed();
    assert_eq!(responses.matches(&format!("HTTP/1.1 {status}")).count(), PIPELINED);
    elapsed.as_secs_f64() * 1e6 / PIPELINED as f64
}
