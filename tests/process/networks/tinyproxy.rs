//! A real forward proxy. `.ci/run` installs it and runs this test.

use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use super::servers::{Authority, Tls, upstream};
use super::{HOST, assert_unreachable, config, header, succeeds};
use crate::harness::{Folder, Pod, Process, until};

/// Starts tinyproxy with a password, allowing CONNECT only to `connect_port`. A private `/etc/hosts` resolves [`HOST`].
fn tinyproxy(folder: &Folder, connect_port: u16) -> (Process, u16) {
    // tinyproxy cannot choose a port itself.
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let settings = format!("Listen 127.0.0.1\nPort {port}\nBasicAuth user secret\nConnectPort {connect_port}\n");
    folder.write("tinyproxy.conf", &settings);
    folder.write("hosts", &format!("127.0.0.1 {HOST}\n"));
    let script = "mount --bind hosts /etc/hosts && exec tinyproxy -d -c tinyproxy.conf";
    let mut command = Command::new("unshare");
    command.args(["-rm", "sh", "-c", script]).current_dir(folder.path("")).stdout(Stdio::null());
    let mut process = Process(command.spawn().unwrap());
    until("tinyproxy listens", || {
        assert_eq!(process.0.try_wait().unwrap(), None);
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    (process, port)
}

#[test]
#[ignore = "needs tinyproxy and mount namespaces"]
fn requests_pass_through_tinyproxy() {
    let (folder, ca) = (Folder::new(), Authority::new("ca"));
    folder.write("ca.pem", &ca.pem);
    let (secure, plain) = (upstream(Some(Tls::new(ca.issue()))), upstream(None));
    let (_tinyproxy, port) = tinyproxy(&folder, secure);
    let start = |upstream: &str, credentials: &str| {
        let url = format!("http://{credentials}127.0.0.1:{port}");
        let variables = [("HTTPS_PROXY", &*url), ("http_proxy", &url), ("SSL_CERT_FILE", "ca.pem")];
        Pod::start(&folder, &config(&[("m", upstream, "")]), &variables)
    };
    let bases = [format!("https://{HOST}:{secure}/v1"), format!("http://{HOST}:{plain}/v1")];
    for (base, is_http2) in bases.iter().zip([true, false]) {
        let pod = start(base, "user:%73ecret@");
        for _ in 0..5 {
            let response = succeeds(&pod, "m");
            assert_eq!(header(&response, "x-seen-version") == "HTTP/2.0", is_http2);
            assert_eq!(header(&response, "x-seen-proxy-credentials"), "false");
        }
        drop(pod);
        assert_unreachable(&start(base, ""), "407 Proxy Authentication Required. Add a user and password");
    }
    assert_unreachable(&start(&format!("https://{HOST}:{plain}/v1"), "user:secret@"), "403 Forbidden for CONNECT");
}
