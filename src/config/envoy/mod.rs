//! Validation of the settings for the Envoy rate limit service.
//!
//! quotum reads the variables of envoyproxy/ratelimit so that it can replace it. `config::ratelimit` lists them all.

mod metrics;
pub(super) mod rules;
mod variables;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use axum::http::Uri;
use serde::Deserialize;
use serde_saphyr::Location;

pub use super::model::envoy::{Charge, GrpcTls, Health, ResponseOptions, Service, Xds};
use super::model::listen::Listen;
use super::model::metrics::Metrics;
use super::model::rules::Rules;
use super::model::rules::files::{self, Selection};
use super::model::{ratelimit, secret_files};
use super::yaml::setting::{Check, Setting, Text, or_default};

const GRPC_PORT: u16 = 8_081;
const HTTP_PORT: u16 = 8_080;

impl Check<'_> {
    /// Returns the service's settings, or `None` if it is disabled. `is_ratelimit` enables it without an `rls` section.
    pub(in crate::config) fn envoy(&mut self, file: Option<Rls>, is_ratelimit: bool) -> Option<Service> {
        let file = file.or_else(|| is_ratelimit.then(Rls::default))?;
        self.report_unsupported(is_ratelimit);

        let grpc = self.listen_address("GRPC_HOST", "GRPC_PORT", file.listen, "rls.listen", GRPC_PORT);
        let http = self.listen_address("HOST", "PORT", file.http, "rls.http", HTTP_PORT);

        let path = file.rules.map(|rules| rules.value).map_or_else(|| self.runtime_path(), PathBuf::from);
        let selection = self.selection(path == self.runtime_path());
        let merges = self.is_enabled("MERGE_DOMAIN_CONFIG");
        let xds = self.xds();
        let grpc_tls = self.server_tls();
        let connection_age = self.connection_age();

        let rules = if xds.is_some() || self.skip_if_offline("rls.rules", &path.display().to_string()) {
            Rules::default()
        } else {
            // Invalid rules never prevent startup. The pod reports them when it loads the rules.
            rules::load(&path, selection, merges).map(|(rules, _)| rules).unwrap_or_default()
        };

        let mut charges = std::collections::BTreeMap::new();
        for (domain, written) in file.domains.into_iter().filter(|(_, written)| written.charge.is_some()) {
            let known = [("always", Charge::Always), ("reserve", Charge::Reserve)];
            let charge = self.choice(written.charge, &format!("rls.domains.{domain}.charge"), &known);
            charges.insert(domain, charge);
        }

        let headers = [
            self.variable_or("LIMIT_LIMIT_HEADER", "RateLimit-Limit"),
            self.variable_or("LIMIT_REMAINING_HEADER", "RateLimit-Remaining"),
            self.variable_or("LIMIT_RESET_HEADER", "RateLimit-Reset"),
        ];
        let health = self.health(xds.is_some());
        let stops = self.is_enabled("STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT");
        let response_options = ResponseOptions {
            charges,
            default_charge: if stops { Charge::Exceeded } else { Charge::Always },
            headers: self.is_enabled("LIMIT_RESPONSE_HEADERS_ENABLED").then_some(headers),
            metadata: self.is_enabled("RESPONSE_DYNAMIC_METADATA"),
            shadow_mode: self.is_enabled("SHADOW_MODE"),
            quota_mode: self.is_enabled("QUOTA_MODE"),
        };

        // `native::check` replaces this once the admin address is known, which the metrics port may overlap.
        let metrics = Metrics::default();
        Some(Service {
            grpc,
            http,
            path,
            merges,
            selection,
            rules,
            xds,
            grpc_tls,
            connection_age,
            response_options,
            metrics,
            health,
        })
    }

    fn health(&mut self, has_control_plane: bool) -> Health {
        let starts_immediately = self.is_enabled("FORCE_START_WITHOUT_INITIAL_CONFIG") || !has_control_plane;
        match (self.is_enabled("HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED"), starts_immediately) {
            (true, _) => Health::WithRules,
            (false, true) => Health::Always,
            (false, false) => Health::AfterFirstSnapshot,
        }
    }

    /// Returns the settings of the xDS control plane, or `None` if the rules come from files.
    fn xds(&mut self) -> Option<Xds> {
        let kind =
            self.variable("CONFIG_TYPE").filter(|kind| !kind.is_empty() && !kind.eq_ignore_ascii_case("FILE"))?;
        if !kind.eq_ignore_ascii_case("GRPC_XDS_SOTW") {
            let setting = Setting { text: kind, place: "environment".into(), field: "CONFIG_TYPE".into() };
            self.reject(&setting, "must be FILE or GRPC_XDS_SOTW");
            return None;
        }

        let is_secured = self.is_enabled("CONFIG_GRPC_XDS_SERVER_USE_TLS");
        let at = self.variable_setting("CONFIG_GRPC_XDS_SERVER_URL").unwrap_or_else(|| Setting {
            text: "localhost:18000".into(),
            place: "environment".into(),
            field: "CONFIG_GRPC_XDS_SERVER_URL".into(),
        });
        let scheme = if is_secured { "https" } else { "http" };
        let Ok(server) = format!("{scheme}://{}", at.text.trim_start_matches("dns:///")).parse::<Uri>() else {
            self.reject(&at, "is not a valid address. Write it like envoy-gateway:18001");
            return None;
        };

        let tls = |check: &mut Self, name| if is_secured { check.variable_setting(name) } else { None };
        let files = ["CONFIG_GRPC_XDS_CLIENT_TLS_CERT", "CONFIG_GRPC_XDS_CLIENT_TLS_KEY"].map(|name| tls(self, name));
        let pair = match files {
            [Some(certificate), Some(key)] => self.pair(&certificate, &key).map(|tls| tls.pair),
            [None, None] => None,
            [Some(alone), None] | [None, Some(alone)] => {
                self.reject(
                    &alone,
                    "a client certificate needs two files. Set CONFIG_GRPC_XDS_CLIENT_TLS_CERT and \
                     CONFIG_GRPC_XDS_CLIENT_TLS_KEY",
                );
                None
            }
        };

        let authority = tls(self, "CONFIG_GRPC_XDS_SERVER_TLS_CACERT").and_then(|file| {
            let path = PathBuf::from(&file.text);
            let found = secret_files::read(&path).and_then(|bytes| secret_files::authorities(&path, &bytes));
            self.usable(&file, found).map(|_| path)
        });

        let name = tls(self, "CONFIG_GRPC_XDS_SERVER_TLS_SAN").map(|name| name.text);
        let node = self.variable_or("CONFIG_GRPC_XDS_NODE_ID", "default");
        Some(Xds { server, node, pair, authority, name, client: self.xds_client() })
    }

    /// Returns the TLS settings of the gRPC port, if TLS is enabled.
    fn server_tls(&mut self) -> Option<GrpcTls> {
        let uses_tls = self.is_enabled("GRPC_SERVER_USE_TLS");
        let client_name = self.client_name(uses_tls && self.ratelimit_variable("GRPC_CLIENT_TLS_CACERT").is_some());
        if !uses_tls {
            return None;
        }

        let certificate = self.variable_setting("GRPC_SERVER_TLS_CERT");
        let key = self.variable_setting("GRPC_SERVER_TLS_KEY");
        let (Some(certificate), Some(key)) = (certificate, key) else {
            self.problem(
                Location::UNKNOWN,
                "GRPC_SERVER_USE_TLS",
                "requires both GRPC_SERVER_TLS_CERT and GRPC_SERVER_TLS_KEY. Set them",
            );
            return None;
        };

        let tls = self.pair(&certificate, &key)?;
        let authorities = self.variable_setting("GRPC_CLIENT_TLS_CACERT").map_or(Some(Vec::new()), |file| {
            let path = Path::new(&file.text);
            let found = secret_files::read(path).and_then(|bytes| secret_files::authorities(path, &bytes));
            self.usable(&file, found)
        })?;
        Some(GrpcTls { tls, authorities, client_name })
    }

    fn variable_or(&self, name: &str, default: &str) -> String {
        self.variable(name).unwrap_or_else(|| default.into())
    }

    /// Returns an environment variable as a setting, unless it is unset or empty.
    fn variable_setting(&mut self, name: &str) -> Option<Setting> {
        let text = self.variable(name).filter(|text| !text.is_empty())?;
        Some(Setting { text, place: "environment".into(), field: name.into() })
    }

    /// Returns a listen address from envoyproxy/ratelimit's host and port variables, or else from the file.
    fn listen_address(&mut self, host: &str, port: &str, file: Text, field: &str, default: u16) -> Listen {
        let number = self.ratelimit_variable(port);
        let setting = match (self.variable(host), &number) {
            (None, None) => file.map(|text| self.written(text, field)),
            (named, number) => {
                let named = named.unwrap_or_else(|| "0.0.0.0".into());
                let named = if named.contains(':') { format!("[{named}]") } else { named };
                let text = format!("{named}:{}", number.clone().unwrap_or_else(|| default.to_string()));
                Some(Setting { text, place: "environment".into(), field: port.into() })
            }
        };

        self.listen(setting).unwrap_or(Listen::Everywhere(default))
    }

    /// Returns which rule files to read. `is_runtime` is true if the directory comes from the `RUNTIME_*` variables.
    pub(in crate::config) fn selection(&mut self, is_runtime: bool) -> Selection {
        let ignores_dotfiles = self.tuning("RUNTIME_IGNOREDOTFILES", "true or false", ratelimit::boolean);
        let watches_root = self.tuning("RUNTIME_WATCH_ROOT", "true or false", ratelimit::boolean);
        Selection {
            ignores_dotfiles: ignores_dotfiles == Some(true),
            has_siblings: is_runtime && watches_root != Some(false),
        }
    }

    fn runtime_path(&self) -> PathBuf {
        files::join(&[
            self.variable_or("RUNTIME_ROOT", "/srv/runtime_data/current"),
            self.variable_or("RUNTIME_SUBDIRECTORY", ""),
            self.variable_or("RUNTIME_APPDIRECTORY", "config"),
        ])
    }

    /// Returns whether a variable is true, in any spelling that Go accepts.
    pub(in crate::config) fn is_enabled(&mut self, name: &str) -> bool {
        let Some(text) = self.ratelimit_variable(name) else { return false };
        ratelimit::boolean(&text).unwrap_or_else(|| {
            self.problem(Location::UNKNOWN, name, format!("`{text}` is not a boolean. Write true or false"));
            false
        })
    }
}

/// Envoy's rate limit service.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct Rls {
    pub(in crate::config) listen: Text,
    pub(in crate::config) http: Text,
    pub(in crate::config) rules: Text,
    #[serde(deserialize_with = "or_default")]
    pub(in crate::config) domains: BTreeMap<String, RlsDomain>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(in crate::config) struct RlsDomain {
    pub(in crate::config) charge: Text,
}
