//! Parsing and validation of seeds, the setting that says where to find the other replicas.
//!
//! Invariant: parsed seeds contain no duplicate address and no port 0.

use std::fmt;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use super::names::Names;
use super::{Discovery, Dns, List, MAX_LISTED, Nowhere};
use crate::cluster::socket::{Net, UdpNet, canonical};

/// The most DNS names. Each lookup occupies a thread while its name hangs.
const MAX_NAMES: usize = 16;

/// Where to find the replicas of the fleet.
#[derive(Clone, Debug)]
pub enum Seeds {
    /// No seeds: this replica runs alone.
    Alone,
    /// A static list with one address per replica, including this one.
    Static(Vec<SocketAddr>),
    /// A DNS name that resolves to the addresses of all replicas, such as a headless Service.
    Name {
        /// The DNS name.
        host: String,
        /// The UDP port of every replica.
        port: u16,
    },
    /// Several DNS names from [`Seeds::parse`], or another source of addresses, such as the Kubernetes API.
    By(#[doc(hidden)] Arc<dyn Discovery>),
}

impl PartialEq for Seeds {
    /// Two custom discoveries are equal only if they are the same instance.
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Alone, Self::Alone) => true,
            (Self::Static(one), Self::Static(other)) => one == other,
            (Self::Name { host, port }, Self::Name { host: other, port: others }) => (host, port) == (other, others),
            (Self::By(one), Self::By(theirs)) => {
                Arc::ptr_eq(one, theirs) || (self.has_sites() && self.names() == other.names())
            }
            _ => false,
        }
    }
}

impl Eq for Seeds {}

impl Seeds {
    /// Parses `host:port` entries. A single entry with a host name gives [`Seeds::Name`], a list of IP addresses gives
    /// [`Seeds::Static`], and no entries give [`Seeds::Alone`]. Up to 16 host names, one for each cluster, give
    /// [`Seeds::By`].
    ///
    /// # Errors
    /// The error names the invalid entry and how to fix it.
    pub fn parse<S: AsRef<str>>(entries: &[S]) -> Result<Self, SeedError> {
        let mut addrs = Vec::new();
        let mut names = Vec::new();
        for entry in entries.iter().map(|entry| entry.as_ref().trim()) {
            match entry.parse::<SocketAddr>() {
                Ok(addr) if addr.port() == 0 => return Err(SeedError::Port(entry.into())),
                Ok(addr) if addrs.contains(&canonical(addr)) => return Err(SeedError::Repeated(addr)),
                Ok(addr) => addrs.push(canonical(addr)),
                Err(_) => names.push(parse_name(entry)?),
            }
        }

        if addrs.len() > MAX_LISTED {
            return Err(SeedError::TooMany(addrs.len()));
        }
        if addrs.is_empty() && names.len() > 1 {
            return Self::of_sites(names);
        }
        match (addrs.is_empty(), names.pop()) {
            (true, None) => Ok(Self::Alone),
            (false, None) => Ok(Self::Static(addrs)),
            (true, Some((host, port))) => Ok(Self::Name { host, port }),
            (false, Some((host, _))) => Err(SeedError::Mixed(host)),
        }
    }

    /// Returns the seeds for several DNS names, one for each site. Their order does not matter, and names that differ
    /// only in case or in a final dot are duplicates.
    fn of_sites(mut names: Vec<(String, u16)>) -> Result<Self, SeedError> {
        if names.len() > MAX_NAMES {
            return Err(SeedError::TooManyNames(names.len()));
        }

        let identity = |(host, port): &(String, u16)| (host.trim_end_matches('.').to_ascii_lowercase(), *port);
        names.sort_by_key(identity);
        match names.windows(2).find(|pair| identity(&pair[0]) == identity(&pair[1])) {
            Some(pair) => Err(SeedError::RepeatedName(pair[1].0.clone())),
            None => Ok(Self::By(Arc::new(Names::new(&Arc::new(UdpNet), &names)))),
        }
    }

    /// Returns whether there are several DNS names.
    pub(crate) fn has_sites(&self) -> bool {
        !self.names().is_empty()
    }

    fn names(&self) -> Vec<(String, u16)> {
        let Self::By(discovery) = self else { return Vec::new() };
        discovery.names().iter().filter_map(|answer| parse_name(&answer.name).ok()).collect()
    }

    /// Finds this replica's entry in a static list. The entry must have the port of `listen` and an address of this
    /// machine, which must be that of `listen` unless that is a wildcard. Returns `None` unless exactly one entry
    /// matches.
    pub fn own(&self, listen: SocketAddr) -> Option<SocketAddr> {
        let Self::Static(addrs) = self else { return None };
        let listen = canonical(listen);

        let mut own = addrs.iter().filter(|addr| {
            let reached = match listen.ip() {
                // A wildcard IPv6 socket also accepts IPv4.
                ip if ip.is_unspecified() => ip.is_ipv6() || addr.is_ipv4(),
                ip => ip == addr.ip(),
            };
            // Binding succeeds only if the address belongs to this machine.
            reached && addr.port() == listen.port() && UdpSocket::bind((addr.ip(), 0)).is_ok()
        });

        let first = *own.next()?;
        own.next().is_none().then_some(first)
    }

    /// Returns the source of peer addresses that these seeds select: none, a static list, DNS or a custom one.
    pub(crate) fn discovery<N: Net>(&self, net: &Arc<N>) -> Arc<dyn Discovery> {
        match self {
            Self::Alone => Arc::new(Nowhere),
            Self::Static(addrs) => Arc::new(List::new(addrs.clone())),
            Self::Name { host, port } => Arc::new(Dns::new(Arc::clone(net), host, *port)),
            // `parse` builds the discovery for several names on the machine's network. Rebuild it on `net`.
            Self::By(_) if self.has_sites() => Arc::new(Names::new(net, &self.names())),
            Self::By(discovery) => Arc::clone(discovery),
        }
    }
}

impl fmt::Display for Seeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Alone => f.write_str("no seeds"),
            Self::Static(addrs) => write!(f, "a list of {} replicas", addrs.len()),
            Self::Name { host, port } => write!(f, "the DNS name {host}:{port}"),
            Self::By(discovery) => write!(f, "{discovery:?}"),
        }
    }
}

/// Why the seeds are invalid. Nothing was started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SeedError {
    /// An entry is not `host:port`.
    #[error("the seed {0:?} is not host:port. Use an address like 10.0.0.7:7946, or a name like quotum-headless:7946")]
    Entry(String),
    /// An entry has port 0.
    #[error("the seed {0:?} has port 0. Use the pod's UDP gossip port, 7946 by default")]
    Port(String),
    /// A DNS name is combined with addresses.
    #[error(
        "the seed {0:?} is a DNS name, which cannot be combined with IP addresses. Use either one headless \
         Service name for each cluster or the IP addresses of all pods"
    )]
    Mixed(String),
    /// An address is listed twice.
    #[error("the seed {0} is listed twice. List each pod once")]
    Repeated(SocketAddr),
    /// There are too many entries.
    #[error("there are {0} seeds, but a fleet can have at most {MAX_LISTED} pods. Use the name of a headless Service")]
    TooMany(usize),
    /// The static list does not include this replica.
    #[error(
        "the seeds do not include this pod's address, {advertise}. A static list must include every pod. Add the \
         address, or set gossip.advertise to the one that is listed"
    )]
    NotListed {
        /// This replica's advertised address.
        advertise: SocketAddr,
    },
    /// The listen port is 0 (any free port), so it cannot be in a static list.
    #[error(
        "gossip.listen has port 0, which does not work with a static list of seeds. Use the port of this pod's \
         entry in the seeds"
    )]
    ListenPort,
    /// A DNS name is listed twice.
    #[error("the seed {0:?} is listed twice. List one DNS name for each cluster")]
    RepeatedName(String),
    /// There are too many DNS names.
    #[error(
        "there are {0} DNS names, but at most {MAX_NAMES} are allowed. List one for each cluster, not for each pod"
    )]
    TooManyNames(usize),
}

fn parse_name(entry: &str) -> Result<(String, u16), SeedError> {
    let (host, port) = entry.rsplit_once(':').ok_or_else(|| SeedError::Entry(entry.into()))?;
    // A host made of only digits and dots is a mistyped IP address, not a name.
    let name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
        && host.bytes().any(|byte| byte.is_ascii_alphabetic());
    if !name || host.len() > 253 {
        return Err(SeedError::Entry(entry.into()));
    }

    match port.parse::<u16>() {
        Ok(0) => Err(SeedError::Port(entry.into())),
        Ok(port) => Ok((host.into(), port)),
        Err(_) => Err(SeedError::Entry(entry.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_parse_as_name_list_or_alone() {
        assert_eq!(Seeds::parse::<&str>(&[]), Ok(Seeds::Alone));
        let list = Seeds::parse(&["10.0.0.1:7946", "[::ffff:10.0.0.2]:7946"]).unwrap();
        assert_eq!(list, Seeds::Static(vec![([10, 0, 0, 1], 7946).into(), ([10, 0, 0, 2], 7946).into()]));
        let name = Seeds::parse(&["quotum-headless.prod.svc:7946"]).unwrap();
        assert_eq!(name, Seeds::Name { host: "quotum-headless.prod.svc".into(), port: 7946 });
    }

    #[test]
    fn several_names_are_compared_by_name_in_any_order() {
        let seeds = |names: &[&str]| Seeds::parse(names).unwrap();
        assert_eq!(seeds(&["east:1", "west:1"]), seeds(&["west:1", " east:1"]));
        assert_ne!(seeds(&["east:1", "west:1"]), seeds(&["east:1", "west:2"]));
        assert_eq!(seeds(&["west:1", "east:1"]).to_string(), "the DNS names east:1, west:1");
    }

    #[test]
    fn own_entry_is_found_by_local_address_and_port() {
        let listed = |seeds: &[&str]| Seeds::parse(seeds).unwrap();
        let own = |seeds: &Seeds, listen: &str| seeds.own(listen.parse().unwrap()).map(|addr| addr.to_string());
        // 192.0.2.0/24 and 2001:db8::/32 are reserved for documentation, so they are never local.
        let apart = listed(&["192.0.2.7:7946", "127.0.0.1:7946", "[2001:db8::1]:7946"]);
        let beside = listed(&["127.0.0.1:7951", "127.0.0.1:7952", "127.0.0.1:7953"]);
        for listen in ["[::]:7946", "0.0.0.0:7946", "127.0.0.1:7946"] {
            assert_eq!(own(&apart, listen).as_deref(), Some("127.0.0.1:7946"), "{listen}");
        }
        for listen in ["[::]:7952", "0.0.0.0:7952", "127.0.0.1:7952", "[::ffff:127.0.0.1]:7952"] {
            assert_eq!(own(&beside, listen).as_deref(), Some("127.0.0.1:7952"), "{listen}");
        }
        // No match: wrong port, wrong address, non-local address, two local addresses, and no list.
        assert_eq!(own(&beside, "[::]:7954"), None);
        assert_eq!(own(&beside, "127.0.0.2:7952"), None);
        assert_eq!(own(&listed(&["192.0.2.7:7946"]), "[::]:7946"), None);
        assert_eq!(own(&listed(&["127.0.0.1:7946", "127.0.0.2:7946"]), "[::]:7946"), None);
        assert_eq!(own(&Seeds::Alone, "[::]:7946"), None);
    }

    #[test]
    fn invalid_seeds_are_rejected_with_the_reason() {
        let error = |seeds: &[&str]| Seeds::parse(seeds).unwrap_err();
        assert_eq!(error(&["quotum"]), SeedError::Entry("quotum".into()));
        assert_eq!(error(&["10.0.0.256:7946"]), SeedError::Entry("10.0.0.256:7946".into()));
        assert_eq!(error(&["10.0.0.1:0"]), SeedError::Port("10.0.0.1:0".into()));
        assert_eq!(error(&["quotum:0"]), SeedError::Port("quotum:0".into()));
        assert_eq!(error(&["a:1", "b:1", "A.:1"]), SeedError::RepeatedName("A.".into()));
        assert_eq!(error(&["a:1"; 17]), SeedError::TooManyNames(17));
        assert_eq!(error(&["a:1", "10.0.0.1:1"]), SeedError::Mixed("a".into()));
        let twice = error(&["10.0.0.1:1", "10.0.0.1:1"]);
        assert_eq!(twice, SeedError::Repeated(([10, 0, 0, 1], 1).into()));
    }
}
