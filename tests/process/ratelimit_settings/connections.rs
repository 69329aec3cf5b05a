//! Tests of the variables that affect connections to Envoy and the control plane.

use std::sync::Arc;

use hyper::body::Bytes;
use hyper::{Request, Response};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::{SECRET, start};
use crate::harness::{Folder, Pod, TIMEOUT, Variables, until};

type Error = Box<dyn std::error::Error>;

/// Starts a pod whose control plane is the returned listener.
async fn with_control_plane(variables: Variables<'_>) -> (Pod, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let xds = [("CONFIG_TYPE", "GRPC_XDS_SOTW"), ("CONFIG_GRPC_XDS_SERVER_URL", address.as_str())];
    (start(&[], &[&xds[..], variables].concat()), listener)
}

/// Accepts the pod's xDS stream.
async fn accept(listener: &TcpListener) -> (Request<h2::RecvStream>, h2::server::SendResponse<Bytes>) {
    let (io, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    let mut connection = h2::server::handshake(io).await.unwrap();
    let stream = connection.accept().await.unwrap().unwrap();
    tokio::spawn(async move { while let Some(Ok(_)) = connection.accept().await {} });
    stream
}

/// Encodes a short length-delimited protobuf field.
fn field(tag: u8, value: &[u8]) -> Vec<u8> {
    [&[tag << 3 | 2, u8::try_from(value.len()).unwrap()], value].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_control_plane_receives_headers_and_node_metadata() {
    let (pod, listener) = with_control_plane(&[
        ("CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", "Authorization:Bearer hunter2, x-url:http://a,x-id-bin:hi"),
        ("CONFIG_GRPC_XDS_NODE_METADATA", "zone=a=b"),
        ("LOG_LEVEL", "trace"),
    ])
    .await;
    let (mut request, _response) = accept(&listener).await;
    let headers = ["authorization", "x-url", "x-id-bin"].map(|name| request.headers()[name].to_str().unwrap());
    assert_eq!(headers, ["Bearer hunter2", "http://a", "aGk"]);
    let metadata = field(1, &[field(1, b"zone"), field(2, &field(3, b"a=b"))].concat());
    let node = field(2, &[field(1, b"default"), field(3, &metadata)].concat());
    let message = request.body_mut().data().await.unwrap().unwrap();
    assert!(message[5..].starts_with(&node), "{message:?}");
    assert!(!pod.log().contains(SECRET));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_response_over_the_maximum_size_is_not_read() {
    for (size, event) in [("10", "the limit is: 10 bytes"), ("100", "rules_received")] {
        let (pod, listener) = with_control_plane(&[("XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", size)]).await;
        let (_request, mut response) = accept(&listener).await;
        let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
        let message = [vec![0, 0, 0, 0, 22], field(1, &[b'v'; 20])].concat();
        let mut body = response.send_response(head, false).unwrap();
        body.send_data(message.into(), false).unwrap();
        pod.await_log(event);
    }
}

#[tokio::test]
async fn reconnects_follow_the_backoff_variables() {
    let intervals = [("XDS_CLIENT_BACKOFF_INITIAL_INTERVAL", "10ms"), ("XDS_CLIENT_BACKOFF_MAX_INTERVAL", "0.05s")];
    for (more, expected) in [
        (("XDS_CLIENT_BACKOFF_JITTER", "false"), Some([10.0, 20.0, 40.0, 50.0])),
        (("XDS_CLIENT_BACKOFF_RANDOM_FACTOR", "3"), Some([10.0, 30.0, 50.0, 50.0])),
        (("XDS_CLIENT_BACKOFF_RANDOM_FACTOR", "0.5"), Some([10.0; 4])),
        (("XDS_CLIENT_BACKOFF_JITTER", "true"), None),
    ] {
        let (pod, listener) = with_control_plane(&[intervals[0], intervals[1], more]).await;
        for _ in 0..5 {
            drop(timeout(TIMEOUT, listener.accept()).await.unwrap());
        }
        until("four delays are logged", || pod.log().matches("ms\"").count() >= 4);
        let log = pod.log();
        let delays = log.split("\"pause\":\"").skip(1).take(4).map(|rest| rest.split_once("ms").unwrap().0);
        let delays: Vec<f64> = delays.map(|delay| delay.parse().unwrap()).collect();
        match expected {
            Some(expected) => assert_eq!(delays, expected),
            None => assert!(delays.iter().all(|delay| (10.0..50.0).contains(delay)) && delays[2] != 40.0, "{delays:?}"),
        }
    }
}

/// Opens an HTTP/2 connection.
async fn connect(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<Client, Error> {
    let (client, connection) = h2::client::handshake(io).await?;
    tokio::spawn(connection);
    Ok(client)
}

type Client = h2::client::SendRequest<Bytes>;

/// Starts a gRPC health check but does not send its request message, so the call stays open.
async fn begin_call(client: &Client) -> Result<(h2::client::ResponseFuture, h2::SendStream<Bytes>), h2::Error> {
    let request =
        Request::post("http://localhost/grpc.health.v1.Health/Check").header("content-type", "application/grpc");
    client.clone().ready().await?.send_request(request.body(()).unwrap(), false)
}

async fn call(client: &Client) -> Result<(), h2::Error> {
    let (response, mut body) = begin_call(client).await?;
    body.send_data(Bytes::from_static(&[0; 5]), true)?;
    response.await.map(drop)
}

#[tokio::test]
async fn a_busy_connection_is_shut_down_at_its_maximum_age() {
    let pod = start(&[], &[("GRPC_MAX_CONNECTION_AGE", "500ms"), ("GRPC_MAX_CONNECTION_AGE_GRACE", "1s")]);
    let client = connect(TcpStream::connect(pod.addr("rls/grpc")).await.unwrap()).await.unwrap();
    let (unfinished, _body) = begin_call(&client).await.unwrap();
    let calls = async {
        loop {
            if let Err(error) = call(&client).await {
                return error;
            }
        }
    };
    let error = timeout(TIMEOUT, calls).await.unwrap();
    assert!(error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR), "{error}");
    // The unfinished call must be aborted when the grace period ends. Otherwise it would get a response once reading
    // its body times out.
    assert!(timeout(TIMEOUT, unfinished).await.unwrap().is_err());
}

#[tokio::test]
#[allow(deprecated)] // rustls prefers a named provider, and ring is the only one in this build.
async fn only_clients_with_the_required_name_are_served() {
    let (mut params, ca_key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "ca");
    let ca = params.self_signed(&ca_key).unwrap();
    let issuer = Issuer::new(params, ca_key);
    let issue = |name: &str| {
        let key = KeyPair::generate().unwrap();
        (CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap(), key)
    };
    let (folder, (certificate, key)) = (Folder::new(), issue("localhost"));
    let variables = [
        ("GRPC_SERVER_USE_TLS", "true"),
        ("GRPC_SERVER_TLS_CERT", &folder.write("tls.crt", &certificate.pem())),
        ("GRPC_SERVER_TLS_KEY", &folder.write("tls.key", &key.serialize_pem())),
        ("GRPC_CLIENT_TLS_CACERT", &folder.write("ca.crt", &ca.pem())),
        ("GRPC_CLIENT_TLS_SAN", "envoy.example.test"),
        ("LOG_LEVEL", "debug"),
    ];
    let pod = start(&[], &variables);
    for (name, is_served) in [("envoy.example.test", true), ("*.example.test", true), ("other.example.test", false)] {
        let (certificate, key) = issue(name);
        let mut roots = RootCertStore::empty();
        roots.add(ca.der().clone()).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let config = ClientConfig::builder().with_root_certificates(roots);
        let config = config.with_client_auth_cert(vec![CertificateDer::from(certificate)], key).unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        // Connect twice, because the name check must also hold if the second connection resumes the first one's TLS
        // session.
        for _ in 0..2 {
            let attempt = async {
                let io = TcpStream::connect(pod.addr("rls/grpc")).await?;
                let client = connect(connector.connect("localhost".try_into()?, io).await?).await?;
                Ok::<_, Error>(call(&client).await?)
            };
            assert_eq!(timeout(TIMEOUT, attempt).await.unwrap().is_ok(), is_served, "{name}");
        }
    }
    pod.await_log("not valid for name");
}
