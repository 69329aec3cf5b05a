//! Kept connections to a pod that has received SIGTERM and still serves.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::harness::{Folder, Pod, until};

const CONFIG: &str = "
proxy: { linger: 1h }
rls: { listen: '127.0.0.1:0', http: '127.0.0.1:0' }
deployments: [{ model: m, upstream: 'http://127.0.0.1:1/v1', limits: [{ unit: requests, amount: 9, window: 60s }] }]
";

/// Types of HTTP/2 frames.
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

fn start() -> Pod {
    let pod = Pod::start(&Folder::new(), CONFIG, &[("RUNTIME_ROOT", ".")]);
    until("the pod is ready", || pod.is_ready());
    pod
}

fn terminate(pod: &Pod) {
    pod.signal("TERM");
    until("the pod is not ready", || !pod.is_ready());
}

fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    // Shorter than the pod's own timeouts for an idle connection.
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream
}

/// Sends an HTTP/1.1 request, and returns whether its response announces a close.
fn response_closes(stream: &mut TcpStream) -> bool {
    stream.write_all(b"HEAD / HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();

    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0].into());
    }
    head.contains("connection: close")
}

fn connect_http2(address: &str) -> TcpStream {
    let mut stream = connect(address);
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();

    // The pod's settings, and its acknowledgement of ours.
    next_frame(&mut stream, SETTINGS);
    next_frame(&mut stream, SETTINGS);
    stream
}

/// Returns the payload of the next frame of this type.
fn next_frame(stream: &mut TcpStream, kind: u8) -> Vec<u8> {
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).unwrap();

        let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        stream.read_exact(&mut payload).unwrap();
        if head[3] == kind {
            return payload;
        }
    }
}

#[test]
fn http1_connections_get_one_more_response_which_closes_them() {
    for port in ["proxy", "rls/http"] {
        let pod = start();
        let mut kept = connect(pod.addr(port));
        assert!(!response_closes(&mut kept), "{port}");

        terminate(&pod);

        for mut stream in [kept, connect(pod.addr(port))] {
            assert!(response_closes(&mut stream), "{port}");
            assert_eq!(stream.read(&mut [0]).unwrap(), 0, "{port}");
        }
    }
}

#[test]
fn http2_connections_get_a_goaway_that_refuses_no_request() {
    for port in ["proxy", "rls/grpc"] {
        let pod = start();
        let kept = connect_http2(pod.addr(port));

        terminate(&pod);

        for mut stream in [kept, connect_http2(pod.addr(port))] {
            // The highest stream id, and no error.
            assert_eq!(next_frame(&mut stream, GOAWAY), [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0], "{port}");
        }
    }
}
