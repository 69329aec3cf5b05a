//! Discovery through a DNS name that has an A and an AAAA record for each pod.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use quotum::cluster::discovery::{Answer, Dns};
use quotum::cluster::{Cluster, ClusterConfig, Discovery, JoinError, Net, Seeds, UdpDatagrams, UdpNet};
use quotum::{Limiter, Timestamp};

const V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

/// A network in which every name has these records.
#[derive(Debug)]
struct Records(&'static [IpAddr]);

impl Net for Records {
    type Socket = UdpDatagrams;

    async fn bind(&self, addr: SocketAddr) -> io::Result<UdpDatagrams> {
        UdpNet.bind(addr).await
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Ok(self.0.to_vec())
    }

    async fn local_ip_towards(&self, peer: SocketAddr) -> io::Result<IpAddr> {
        Ok(peer.ip())
    }
}

/// Joins a fleet. Returns the advertised address, and the addresses that discovery lists afterwards.
async fn join(records: &'static [IpAddr], advertise: Option<IpAddr>) -> Result<(IpAddr, Vec<IpAddr>), JoinError> {
    let peer = std::net::UdpSocket::bind((V4, 0)).unwrap();
    let dns = Arc::new(Dns::new(Arc::new(Records(records)), "fleet", peer.local_addr().unwrap().port()));
    let config = ClusterConfig {
        listen: (Ipv4Addr::UNSPECIFIED, 0).into(),
        advertise: advertise.map(|ip| (ip, 0).into()),
        insecure: true,
        ..ClusterConfig::new(Seeds::By(dns.clone()))
    };
    let own = Cluster::join(&Limiter::builder().build().unwrap(), config, Records(records)).await?.advertise();
    let Answer { listed, .. } = dns.ask(Timestamp::ZERO).await.unwrap();
    Ok((own.ip(), listed.unwrap().iter().map(SocketAddr::ip).collect()))
}

#[tokio::test]
async fn only_the_advertised_family_is_listed() {
    for own in [V4, V6] {
        assert_eq!(join(&[V6, V4], Some(own)).await.unwrap(), (own, vec![own]));
    }
    assert_eq!(join(&[V6], Some(V4)).await.unwrap(), (V4, vec![V6]), "the status shows the other family");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_listens_on_ipv4_never_detects_an_ipv6_address() {
    assert_eq!(join(&[V6, V4], None).await.unwrap(), (V4, vec![V4]));
    assert!(matches!(join(&[V6], None).await, Err(JoinError::Advertise { .. })));
}
