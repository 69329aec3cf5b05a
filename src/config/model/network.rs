//! Settings for connections to upstreams: forward proxies, certificate authorities and client certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::http::Uri;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

use super::forward::{Egress, ForwardProxies, origin};
use super::secret_files::{self, FileError, Pair};

/// The settings that apply to all upstreams.
#[derive(Clone, Default)]
pub struct Network {
    /// Whether the proxy variables are ignored.
    pub(crate) is_direct: bool,
    /// Whether HTTP/2 is turned off.
    pub(crate) is_http1: bool,
    /// The proxies that the variables name, even if they are ignored.
    pub(in crate::config) proxies: ForwardProxies,
    /// The certificates in `AWS_CA_BUNDLE`, `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub(crate) authorities: Vec<CertificateDer<'static>>,
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network")
            .field("is_direct", &self.is_direct)
            .field("is_http1", &self.is_http1)
            .field("proxies", &self.proxies)
            .finish()
    }
}

impl Network {
    /// Returns the proxies to use.
    pub(crate) fn proxies(&self) -> ForwardProxies {
        if self.is_direct { ForwardProxies::default() } else { self.proxies.clone() }
    }

    /// Returns whether the variables have the same effect in both.
    pub(crate) fn has_same_variables(&self, other: &Self) -> bool {
        self.proxies == other.proxies && self.authorities == other.authorities
    }

    /// Returns one line for each host that says how it is reached, or nothing if no proxy variable is set.
    pub(crate) fn describe<'a>(&self, upstreams: impl Iterator<Item = &'a Uri>) -> BTreeSet<String> {
        if !self.proxies.is_set() {
            return BTreeSet::new();
        }
        if self.is_direct {
            let line = |upstream| format!("{} is reached directly (proxy variables are off)", origin(upstream));
            return upstreams.map(line).collect();
        }

        let line = |upstream| match self.proxies.egress(upstream) {
            Egress::Direct(reason) => {
                let ignored = self.proxies.variable(upstream).map(|name| format!(", so {name} does not apply"));
                Some(format!("{} is reached directly ({reason}){}", origin(upstream), ignored.unwrap_or_default()))
            }
            Egress::Proxy(proxy) => Some(format!("{} is reached through the proxy {proxy}", origin(upstream))),
            Egress::Blocked(_) => None,
        };
        upstreams.filter_map(line).collect()
    }

    /// Returns one warning for each host whose proxy is unusable.
    pub(crate) fn blocked<'a>(&self, upstreams: impl Iterator<Item = &'a Uri>) -> BTreeSet<String> {
        let line = |upstream| match self.proxies.egress(upstream) {
            Egress::Blocked(problem) if !self.is_direct => Some(format!(
                "{problem}, so requests to {} fail. Name an HTTP or HTTPS proxy, add the host to NO_PROXY, or set \
                 QUOTUM_FORWARD_PROXY=none.",
                origin(upstream)
            )),
            _ => None,
        };
        upstreams.filter_map(line).collect()
    }
}

/// The TLS settings of one deployment. Two values are equal if their certificates are.
#[derive(Clone, Debug, Default)]
pub struct UpstreamTls {
    /// Trusted in addition to the authorities of all upstreams.
    pub(crate) authorities: Option<Authorities>,
    /// The client certificate.
    pub(crate) client: Option<Arc<CertifiedKey>>,
    /// Errors for unusable files in a LiteLLM configuration. They do not prevent startup, but they fail a reload.
    pub(crate) errors: Vec<FileError>,
}

impl PartialEq for UpstreamTls {
    fn eq(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|tls| tls.client.as_ref().map(|client| &client.cert));
        self.authorities == other.authorities && own == others
    }
}

type Authorities = Arc<[CertificateDer<'static>]>;

/// Loader of the certificate files of deployments. It reads a file once, however many deployments name it.
#[derive(Debug, Default)]
pub(in crate::config) struct TlsFiles {
    authorities: BTreeMap<String, Result<Authorities, FileError>>,
    clients: BTreeMap<[String; 2], Result<Arc<CertifiedKey>, FileError>>,
}

impl TlsFiles {
    pub(in crate::config) fn authorities(&mut self, path: &str, watch: Watch<'_>) -> Result<Authorities, FileError> {
        let load = || Ok(secret_files::authorities(Path::new(path), &read(path, watch)?)?.into());
        self.authorities.entry(path.to_owned()).or_insert_with(load).clone()
    }

    pub(in crate::config) fn client(
        &mut self,
        chain: &str,
        key: &str,
        watch: Watch<'_>,
    ) -> Result<Arc<CertifiedKey>, FileError> {
        let pair = Pair { certificate: chain.into(), key: key.into() };
        let load = || pair.parse_client(&[read(chain, watch)?, read(key, watch)?]);
        self.clients.entry([chain.to_owned(), key.to_owned()]).or_insert_with(load).clone()
    }
}

/// The files whose change reloads the configuration, each with a hash of its content.
type Watch<'a> = &'a mut Vec<(PathBuf, Option<u64>)>;

/// Reads a file and adds it to `watch`, even if it cannot be read.
fn read(path: &str, watch: Watch<'_>) -> Result<Vec<u8>, FileError> {
    // An error would quote the path, which here may be a private key.
    if path.contains("-----BEGIN") {
        return Err(FileError::unusable(Path::new("the value"), "is PEM text. Save it in a file, and name that file"));
    }

    watch.push((path.into(), secret_files::stamp_of(Path::new(path))));
    secret_files::read(Path::new(path))
}
