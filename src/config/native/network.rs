//! Validation of the settings for connections to upstreams.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use axum::http::Uri;
use rustls::pki_types::CertificateDer;
use serde_saphyr::Spanned;

use super::file;
use crate::config::model::forward::ForwardProxies;
use crate::config::model::network::{Network, UpstreamTls};
use crate::config::yaml::setting::Check;
use crate::config::{Environment, Secret};
use crate::pod::settings;

impl Check<'_> {
    /// Returns the network settings shared by all upstreams, and warnings about them.
    ///
    /// `overrides` are LiteLLM's `environment_variables`, and `is_direct` is true if the LiteLLM file disables the
    /// proxy variables. Invalid variables that other programs also read cause warnings, not errors, because they may
    /// not be meant for quotum.
    pub(super) fn network(
        &mut self,
        written: &mut file::Proxy,
        overrides: &BTreeMap<String, Secret>,
        is_direct: bool,
    ) -> (Network, Vec<String>) {
        let version = self.pick(&None, "", "QUOTUM_UPSTREAM_HTTP", written.upstream_http.take(), "proxy.upstream_http");
        let is_http1 =
            self.parsed(version, |text| settings::choice(text, &[("auto", false), ("1.1", true)])) == Some(true);

        let setting = self.pick(&None, "", "QUOTUM_FORWARD_PROXY", written.forward_proxy.take(), "proxy.forward_proxy");
        let chosen = self.parsed(setting, |text| settings::choice(text, &[("environment", false), ("none", true)]));
        let is_direct = chosen.unwrap_or(is_direct);

        let Some(process) = self.env else {
            return (Network { is_direct, is_http1, ..Network::default() }, Vec::new());
        };
        let env = |name: &str| match overrides.get(name).map(Secret::reveal) {
            Some(value) => value.strip_prefix("os.environ/").map_or_else(|| Some(value.to_owned()), process),
            None => process(name),
        };

        let mut warnings = Vec::new();
        let proxies = ForwardProxies::read(&env, &mut warnings);
        // The warnings so far are about the proxy variables, which are then not used.
        if is_direct {
            warnings.clear();
        }

        let authorities = authorities(&env, &mut warnings);
        (Network { is_direct, is_http1, proxies, authorities }, warnings)
    }

    /// Returns the TLS settings of a deployment.
    pub(super) fn upstream_tls(
        &mut self,
        written: Option<Spanned<file::UpstreamTls>>,
        upstream: Option<&Uri>,
        field: &str,
    ) -> Option<Arc<UpstreamTls>> {
        let written = written?;
        let at = written.referenced;
        let file::UpstreamTls { ca, certificate, key } = written.value;

        if key.is_some() && certificate.is_none() {
            self.problem(
                at,
                format!("{field}.tls.certificate"),
                "is missing. Write the path of the certificate for this key",
            );
        }
        if (ca.is_some() || certificate.is_some()) && upstream.is_some_and(|uri| uri.scheme_str() == Some("http")) {
            self.problem(at, format!("{field}.tls"), "has no effect on an http upstream. Use https, or remove it.");
        }

        let mut path_setting = |text: Option<Spanned<String>>, name: &str| {
            let setting = self.written(text?, format!("{field}.tls.{name}"));
            if setting.text.contains("-----BEGIN") {
                self.reject(&setting, "is PEM text. Save it in a file, and name that file.");
                return None;
            }
            (!self.skip_if_offline(&setting.field, &setting.text)).then_some(setting)
        };
        let ca = path_setting(ca, "ca");
        let certificate = path_setting(certificate, "certificate");
        let key = path_setting(key, "key");

        let authorities = ca.and_then(|ca| {
            let found = self.tls_files.authorities(&ca.text, &mut self.files);
            self.usable(&ca, found)
        });
        let client = certificate.and_then(|certificate| {
            // Without `key`, the certificate's file must also contain the private key.
            let key = key.as_ref().unwrap_or(&certificate);
            let found = self.tls_files.client(&certificate.text, &key.text, &mut self.files);
            self.usable(&certificate, found)
        });

        Some(Arc::new(UpstreamTls { authorities, client, errors: Vec::new() }))
    }
}

/// Returns the certificates in `AWS_CA_BUNDLE`, `SSL_CERT_FILE` and `SSL_CERT_DIR`.
fn authorities(env: Environment<'_>, warnings: &mut Vec<String>) -> Vec<CertificateDer<'static>> {
    let bundle = env("AWS_CA_BUNDLE").unwrap_or_default();
    let file = env("SSL_CERT_FILE").unwrap_or_default();
    let directories = env("SSL_CERT_DIR").unwrap_or_default();
    let files = [("AWS_CA_BUNDLE", bundle.as_str(), false), ("SSL_CERT_FILE", file.as_str(), false)];
    let paths = directories.split(':').map(|directory| ("SSL_CERT_DIR", directory, true));

    let mut all = Vec::new();
    for (variable, path, is_directory) in files.into_iter().chain(paths) {
        if path.is_empty() {
            continue;
        }

        let at = Some(Path::new(path));
        let found = if is_directory {
            rustls_native_certs::load_certs_from_paths(None, at)
        } else {
            rustls_native_certs::load_certs_from_paths(at, None)
        };
        let (usable, _) = rustls::RootCertStore::empty().add_parsable_certificates(found.certs.iter().cloned());
        if let Some(error) = found.errors.first() {
            warnings.push(format!("{variable}: {path} cannot be loaded completely: {error}. Correct or unset it."));
        } else if usable == 0 {
            warnings.push(format!("{variable}: {path} contains no usable certificate in PEM. Correct or unset it."));
        }

        all.extend(found.certs);
    }
    all
}
