//! The files that a pod reloads while running (keys, callers, certificates and rules), and how each is applied.
//! `pod::reread` decides when they are read.

use std::sync::Arc;

use super::auth::callers::Callers;
use super::auth::credentials::Credentials;
use super::callers_file;
use super::downstream::tls::Tls;
use crate::cluster::Cluster;
use crate::config;
use crate::config::model::secret_files::{self, FileError, Pair};
use crate::config::{Config, Tls as TlsFiles};
use crate::envoy::{Provider, Service};
use crate::pod::reread::{Files, Reread, log};

/// Returns watchers for the files that `config` refers to, and applies their current contents.
pub(super) fn files(
    config: &Config,
    cluster: Option<&Arc<Cluster>>,
    credentials: &Arc<Credentials>,
    callers: Option<&Arc<Callers>>,
    tls: Option<&Arc<Tls>>,
    rls_tls: Option<&Arc<Tls>>,
    rls: Option<&Arc<Service>>,
) -> Arc<Files> {
    let mut all = Vec::new();
    if let (Some(path), Some(cluster)) = (&config.gossip.key_file, cluster) {
        all.push(Reread::key_file(path.clone(), cluster));
    }

    if let Some(path) = config.proxy.credentials_file.clone() {
        let read = path.clone();
        let credentials = credentials.clone();
        let fixed = config.proxy.fixed_credentials.clone();
        all.push(Reread::new(
            "credentials",
            move || Ok(vec![secret_files::read(&read)?]),
            move |found| {
                credentials.replace(&[secret_files::credentials(&path, &found.concat())?, fixed.clone()].concat());
                Ok(())
            },
        ));
    }

    if let (Some(path), Some(callers)) = (config.proxy.callers_file.clone(), callers.cloned()) {
        all.push(callers_file::watch(config, path, callers));
    }

    let rls_files = config.rls.as_ref().and_then(|rls| Some(rls.grpc_tls.clone()?.tls));
    for (files, tls) in [(config.proxy.tls.clone(), tls), (rls_files, rls_tls)] {
        if let (Some(TlsFiles { pair, .. }), Some(tls)) = (files, tls.cloned()) {
            all.push(certificate(pair, tls));
        }
    }

    if let (Some(settings), Some(service)) = (&config.rls, rls.cloned())
        && settings.xds.is_none()
    {
        let path = settings.path.clone();
        let selection = settings.selection;
        let merges = settings.merges;
        let read = path.clone();
        all.push(Reread::of(
            "rules of the rate limit service",
            move || config::rules::files::read(&read, selection),
            move |found| {
                let documents = found.into_iter().map(config::parse_rule_file).collect();
                let loaded = service.load(Provider::Files, documents, merges);
                loaded.map_err(|error| FileError::unusable(&path, error.to_string()))
            },
        ));
    }

    Files::new(all, log)
}

/// Returns a watcher that applies a changed certificate to new connections.
fn certificate(pair: Pair, tls: Arc<Tls>) -> Reread {
    let read = pair.clone();
    Reread::new(
        "certificate",
        move || Ok(read.read()?.to_vec()),
        move |found| {
            let [certificate, key] = found else { return Ok(()) };
            let certified = pair.parse(&[certificate.clone(), key.clone()])?;
            tls.replace(certified).map_err(|error| FileError::unusable(&pair.certificate, error.to_string()))
        },
    )
}
