//! Warnings about envoyproxy/ratelimit's variables, and parsing of the variables that tune its connections.
//!
//! An invalid value prevents startup only if ignoring it would weaken security or make the service unreachable.
//! Messages never include a value, because some are secrets.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rustls::pki_types::ServerName;

use crate::config::model::envoy::{Backoff, ConnectionAge, XdsClient};
use crate::config::model::ratelimit::{self, Support, VARIABLES};
use crate::config::yaml::setting::Check;
use crate::config::yaml::setting::Setting;
use crate::layer::parts::parse_go_duration;

const DURATION: &str = "a duration such as 500ms or 1h30m";

impl Check<'_> {
    /// Reports variables that are set but unsupported. `is_ratelimit` is true if the command was started as
    /// `ratelimit`.
    pub(super) fn report_unsupported(&mut self, is_ratelimit: bool) {
        let Some(env) = self.env else { return };
        for group in VARIABLES {
            let set = group.names.iter().filter_map(|name| Some((*name, ratelimit::value(env, name)?)));
            match group.support {
                Support::Honoured | Support::StoreOnly => {}
                Support::Refused { message } => {
                    for (name, _) in set {
                        self.reject_variable(name, message);
                    }
                }
                Support::Unsupported { consequence, is_irrelevant } => {
                    let enabled = set.filter(|(_, text)| ratelimit::boolean(text) != Some(false));
                    let names: Vec<&str> = enabled.map(|(name, _)| name).collect();
                    if !names.is_empty() && !is_irrelevant(env) {
                        let verb = if names.len() == 1 { "is" } else { "are" };
                        let names = names.join(", ");
                        self.warnings.push(format!("environment: {names} {verb} unsupported. {consequence}"));
                    }
                }
            }
        }

        // The command applies these two before the configuration is read.
        let level = self.tuning("LOG_LEVEL", "trace, debug, info, warn, error, fatal or panic", ratelimit::log_filter);
        let format = self.tuning("LOG_FORMAT", "text or json", ratelimit::is_json_log);
        for (name, is_set) in [("LOG_LEVEL", level.is_some()), ("LOG_FORMAT", format.is_some())] {
            if is_set && !is_ratelimit {
                self.warnings.push(format!(
                    "environment: {name} applies only to the command `ratelimit`. `serve` ignores it, and takes its \
                     log level from RUST_LOG."
                ));
            }
        }
    }

    /// Returns how long Envoy's connections may last, if that is limited.
    pub(super) fn connection_age(&mut self) -> Option<ConnectionAge> {
        let max = self.interval("GRPC_MAX_CONNECTION_AGE");
        let grace = self.interval("GRPC_MAX_CONNECTION_AGE_GRACE");
        if max.is_none() && grace.is_some() {
            let warning = "environment: GRPC_MAX_CONNECTION_AGE_GRACE has no effect, because connections have no maximum \
                          age. Set GRPC_MAX_CONNECTION_AGE too.";
            self.warnings.push(warning.into());
        }
        Some(ConnectionAge { max: max?, grace })
    }

    /// Returns the name that clients' certificates must have. `is_verified`: clients must present one.
    pub(super) fn client_name(&mut self, is_verified: bool) -> Option<ServerName<'static>> {
        const NAME: &str = "GRPC_CLIENT_TLS_SAN";
        let name = ServerName::try_from(self.ratelimit_variable(NAME)?).ok();
        if !is_verified {
            let message = "cannot be checked, because clients present no certificate. Set GRPC_SERVER_USE_TLS=true and \
                           GRPC_CLIENT_TLS_CACERT, or unset it";
            self.reject_variable(NAME, message);
        } else if name.is_none() {
            self.reject_variable(NAME, "is not a DNS name or an IP address. Write one from Envoy's certificate");
        }
        name
    }

    /// Returns the options of the connection to the control plane.
    pub(super) fn xds_client(&mut self) -> XdsClient {
        const HEADERS: &str = "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS";
        let headers = headers(&self.ratelimit_variable(HEADERS).unwrap_or_default()).unwrap_or_else(|| {
            self.reject_variable(HEADERS, "is not a list of headers. Write it like name1:value1,name2:value2");
            HeaderMap::new()
        });

        let default = XdsClient::default();
        let size = self.tuning("XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", "a number of bytes", |text| text.parse().ok());
        let max_message = size.filter(|size| *size != 0).unwrap_or(default.max_message);
        XdsClient { metadata: self.node_metadata(), headers, max_message, backoff: self.backoff(default.backoff) }
    }

    fn node_metadata(&mut self) -> Vec<(String, String)> {
        const NAME: &str = "CONFIG_GRPC_XDS_NODE_METADATA";
        let text = self.ratelimit_variable(NAME).unwrap_or_default();
        if entries(&text).any(|entry| !entry.contains('=')) {
            let warning = format!("environment: {NAME} has an entry without `=`, which is ignored. Write key=value.");
            self.warnings.push(warning);
        }

        entries(&text)
            .filter_map(|entry| entry.split_once('='))
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    fn backoff(&mut self, default: Backoff) -> Backoff {
        let initial = self.interval("XDS_CLIENT_BACKOFF_INITIAL_INTERVAL").unwrap_or(default.initial);
        let max = self.interval("XDS_CLIENT_BACKOFF_MAX_INTERVAL").unwrap_or(default.max.max(initial));

        // Despite its name, envoyproxy/ratelimit uses this as the multiplier, and never goes below the initial
        // interval.
        let number = |text: &str| text.parse::<f64>().ok().filter(|number| number.is_finite());
        let factor = self.tuning("XDS_CLIENT_BACKOFF_RANDOM_FACTOR", "a number", number);
        let factor = factor.filter(|factor| *factor > 0.0).map_or(default.factor, |factor| factor.max(1.0));

        let jitter = self.tuning("XDS_CLIENT_BACKOFF_JITTER", "true or false", ratelimit::boolean);
        Backoff { initial: initial.min(max), max, factor, jitter: jitter.unwrap_or(default.jitter) }
    }

    /// Parses a duration variable. Zero selects the default, as in envoyproxy/ratelimit's libraries.
    fn interval(&mut self, name: &str) -> Option<Duration> {
        let parse = |text: &str| match text.strip_prefix('+').unwrap_or(text) {
            "0" => Some(Duration::ZERO),
            text => parse_go_duration(text),
        };
        self.tuning(name, DURATION, parse).filter(|interval| !interval.is_zero())
    }

    /// Parses an optional tuning variable. An invalid value causes a warning and is ignored.
    pub(super) fn tuning<T>(&mut self, name: &str, expected: &str, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let parsed = parse(&self.ratelimit_variable(name)?);
        if parsed.is_none() {
            self.warnings.push(format!("environment: {name} is invalid, so the default applies. Write {expected}."));
        }
        parsed
    }

    pub(super) fn ratelimit_variable(&self, name: &str) -> Option<String> {
        ratelimit::value(self.env?, name)
    }

    fn reject_variable(&mut self, name: &str, message: &str) {
        self.reject(&Setting { text: String::new(), place: "environment".into(), field: name.into() }, message);
    }
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|entry| !entry.trim().is_empty())
}

/// Parses `name1:value1,name2:value2` into gRPC metadata.
fn headers(list: &str) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for entry in entries(list) {
        let (name, value) = entry.split_once(':')?;
        let name = HeaderName::try_from(name.trim()).ok()?;
        let value = value.trim();
        // In gRPC, a name that ends in `-bin` has a binary value, which is sent as Base64.
        let value = if name.as_str().ends_with("-bin") { STANDARD_NO_PAD.encode(value) } else { value.to_owned() };
        let mut value = HeaderValue::try_from(value).ok()?;
        value.set_sensitive(true);
        headers.try_insert(name, value).ok()?;
    }
    Some(headers)
}
