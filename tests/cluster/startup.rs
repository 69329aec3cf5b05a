//! The start of a fleet's first pod, where discovery lists only pods that have passed a health check.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quotum::cluster::discovery::{Answer, Unanswered};
use quotum::cluster::{ClusterConfig, Discovery, Seeds};
use quotum::ledger::Directory;
use quotum::pod::startup;
use quotum::{Limiter, Timestamp};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[derive(Debug, Default)]
struct HealthyTask(OnceLock<SocketAddr>);

#[async_trait::async_trait]
impl Discovery for HealthyTask {
    fn directory(&self) -> Directory {
        Directory::Name
    }

    fn every(&self, _: bool) -> Option<Duration> {
        None
    }

    async fn ask(&self, _: Timestamp) -> Result<Answer, Unanswered> {
        Ok(Answer::default())
    }

    async fn towards(&self) -> io::Result<Option<SocketAddr>> {
        Ok(self.0.get().copied())
    }
}

/// Returns the status code, once the server has closed the connection.
async fn probe(admin: SocketAddr, path: &str) -> u16 {
    let (mut stream, mut response) = (TcpStream::connect(admin).await.unwrap(), String::new());
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response[9..12].parse().unwrap()
}

#[tokio::test]
async fn a_pod_is_alive_but_unready_while_it_waits_for_discovery() {
    let (limiter, task) = (Limiter::builder().build().unwrap(), Arc::new(HealthyTask::default()));
    let listen = (Ipv4Addr::UNSPECIFIED, 0).into();
    let config = ClusterConfig { listen, insecure: true, ..ClusterConfig::new(Seeds::By(task.clone())) };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let admin = listener.local_addr().unwrap();
    let platform = async {
        assert_eq!([probe(admin, "/livez").await, probe(admin, "/readyz").await], [200, 503]);
        task.0.set(admin).unwrap();
        Ok(())
    };
    let (cluster, ()) = tokio::try_join!(startup::join(&limiter, config, Some(&listener)), platform).unwrap();
    assert_eq!(cluster.advertise().ip(), admin.ip());
}
