//! Validation of the proxy port's settings: authentication, TLS, and limits on connections and requests.
//!
//! Invariant: a port that other machines can reach requires credentials, unless `proxy.open` is set.

use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::http::{HeaderValue, Uri};
use serde_saphyr::Spanned;

use super::file;
use crate::config::model::callers::Callers;
use crate::config::model::listen::{Listen, PROXY_PORT, Tls, is_loopback, loopback};
use crate::config::model::pod::{Bounds, Flags, Proxy};
use crate::config::model::scalar::size;
use crate::config::model::secret_files::{self, Pair};
use crate::config::yaml::setting::{Check, Setting, Text};
use crate::config::{Network, RecordsTarget, Secret, callers};

impl Check<'_> {
    pub(in crate::config) fn proxy(
        &mut self,
        file: file::Proxy,
        fixed_credentials: Vec<Secret>,
        network: Network,
        max_callers: usize,
        flags: &Flags,
    ) -> Proxy {
        let credentials = file.credentials_file.map(|text| self.written(text, "proxy.credentials_file"));
        let credentials_file = credentials.as_ref().map(|setting| PathBuf::from(&setting.text));
        let mut credentials = credentials.map(|setting| self.credentials(&setting)).unwrap_or_default();
        credentials.extend_from_slice(&fixed_credentials);

        let callers = file.callers_file.map(|text| self.written(text, "proxy.callers_file"));
        let callers_file = callers.as_ref().map(|setting| PathBuf::from(&setting.text));
        let callers = callers.map(|setting| self.callers(&setting)).unwrap_or_default();

        let is_protected = file.open || !credentials.is_empty() || callers_file.is_some();
        let setting =
            self.pick(&flags.proxy_listen, "--proxy-listen", "QUOTUM_PROXY_LISTEN", file.listen, "proxy.listen");
        let whole = setting.as_ref().map(|setting| Setting {
            text: String::new(),
            place: setting.place.clone(),
            field: setting.field.clone(),
        });
        let listen = self.listen(setting);
        if let (Some(at), Some(whole)) = (listen, whole)
            && !is_protected
            && !is_loopback(at)
        {
            self.reject(
                &whole,
                "other machines can reach this address, but no credential is required. Set \
                 proxy.credentials_file, or set proxy.open: true to allow unauthenticated access",
            );
        }

        let tls = file.tls.and_then(|tls| self.tls(tls));
        let upstream_ca = file.upstream_ca.map(|text| self.written(text, "proxy.upstream_ca"));
        let upstream_ca = upstream_ca.and_then(|setting| {
            if self.skip_if_offline(&setting.field, &setting.text) {
                return None;
            }
            let path = Path::new(&setting.text);
            let found = secret_files::read(path).and_then(|bytes| secret_files::authorities(path, &bytes));
            self.usable(&setting, found)
        });

        let cors_origins = file.cors_origins.map(|list| self.origins(list.value)).unwrap_or_default();

        let defaults = Bounds::default();
        let max_header_bytes = file.max_header_bytes.map(|text| self.written(text, "proxy.max_header_bytes"));
        let max_header_bytes = self.parsed(max_header_bytes, |text| match size(text)? {
            bytes if (4 << 10..=1 << 20).contains(&bytes) => Ok(bytes),
            _ => Err(format!("`{text}` is out of range; it must lie between 4KiB and 1MiB")),
        });
        let max_body = file.max_body.map(|text| self.written(text, "proxy.max_body"));
        let max_body = self.parsed(max_body, size).unwrap_or(32 << 20);
        let max_bodies = file.max_bodies.map(|text| self.written(text, "proxy.max_bodies"));
        let max_bodies = self.parsed(max_bodies, |text| match size(text)? {
            bytes if bytes >= max_body => Ok(bytes),
            _ => Err(format!(
                "`{text}` is less than the {max_body} bytes of proxy.max_body. Make it at least that large"
            )),
        });

        let hour = Duration::from_secs(3_600);
        let linger = self.pick(&None, "", "QUOTUM_LINGER", file.linger, "proxy.linger");
        let linger = self.within(linger, (Duration::ZERO, hour));
        let drain = self.pick(&None, "", "QUOTUM_DRAIN", file.drain, "proxy.drain");
        let drain = self.within(drain, (Duration::from_secs(1), hour * 24));
        let usage_log = self.pick(&None, "", "QUOTUM_USAGE_LOG", file.usage_log, "proxy.usage_log");
        let usage_log = self.parsed(usage_log, RecordsTarget::parse).flatten();

        let times = file.timeouts;
        Proxy {
            listen: listen.unwrap_or(if is_protected { Listen::Everywhere(PROXY_PORT) } else { loopback(PROXY_PORT) }),
            credentials,
            fixed_credentials,
            credentials_file,
            callers,
            callers_file,
            max_callers,
            default_overruns: Default::default(),
            tls,
            upstream_ca: upstream_ca.unwrap_or_default(),
            network,
            cors_origins,
            uncharged: file.uncharged,
            usage_log,
            max_body,
            max_bodies: max_bodies.unwrap_or(max_body.max(1 << 30)),
            is_max_bodies_set: max_bodies.is_some(),
            linger: linger.unwrap_or_default(),
            drain,
            bounds: Bounds {
                connections: self.count(file.max_connections, "max_connections", defaults.connections, 1_000_000),
                streams: self.count(file.max_streams, "max_streams", defaults.streams, 10_000),
                headers: self.count(file.max_headers, "max_headers", defaults.headers, 1_000),
                header_bytes: max_header_bytes.unwrap_or(defaults.header_bytes),
                handshake: self.time(times.handshake, "handshake", defaults.handshake),
                header: self.time(times.header, "header", defaults.header),
                body: self.time(times.body, "body", defaults.body),
                body_idle: self.time(times.body_idle, "body_idle", defaults.body_idle),
                unread: self.time(times.unread, "unread", defaults.unread),
                idle: self.time(times.idle, "idle", defaults.idle),
            },
        }
    }

    /// Returns the allowed CORS origins, in the form that browsers send.
    fn origins(&mut self, written: Vec<Spanned<String>>) -> Vec<HeaderValue> {
        let settings = written.into_iter().enumerate();
        let settings =
            settings.map(|(i, text)| self.written(text, format!("proxy.cors_origins[{i}]"))).collect::<Vec<_>>();
        settings.into_iter().filter_map(|setting| self.parsed(Some(setting), origin)).collect()
    }

    fn time(&mut self, text: Text, name: &str, default: Duration) -> Duration {
        let range = (Duration::from_millis(100), Duration::from_secs(86_400));
        self.duration(text, &format!("proxy.timeouts.{name}"), default, range)
    }

    fn count<T: TryFrom<i64>>(&mut self, written: Option<Spanned<i64>>, name: &str, default: T, max: i64) -> T {
        let Some(written) = written else { return default };
        let value = written.value;
        match T::try_from(value) {
            Ok(count) if (1..=max).contains(&value) => count,
            _ => {
                let message = format!("{value} is out of range; it must lie between 1 and {max}");
                self.problem(written.referenced, format!("proxy.{name}"), message);
                default
            }
        }
    }

    fn tls(&mut self, written: Spanned<file::Tls>) -> Option<Tls> {
        let at = written.referenced;
        let certificate = written.value.certificate.map(|text| self.written(text, "proxy.tls.certificate"));
        let key = written.value.key.map(|text| self.written(text, "proxy.tls.key"));
        let (Some(certificate), Some(key)) = (certificate, key) else {
            let message = "needs both files: { certificate: /path/chain.pem, key: /path/key.pem }";
            self.problem(at, "proxy.tls", message);
            return None;
        };

        let unseen = [&certificate, &key].map(|setting| self.skip_if_offline(&setting.field, &setting.text));
        if unseen.contains(&true) {
            return None;
        }
        self.pair(&certificate, &key)
    }

    /// Loads a certificate and its private key.
    pub(in crate::config) fn pair(&mut self, certificate: &Setting, key: &Setting) -> Option<Tls> {
        let pair = Pair { certificate: (&certificate.text).into(), key: (&key.text).into() };
        let chain = secret_files::read(&pair.certificate).and_then(|bytes| {
            secret_files::certificates(&pair.certificate, &bytes)?;
            Ok(bytes)
        });
        let chain = self.usable(certificate, chain);
        let secret = self.usable(key, secret_files::read(&pair.key));

        let certified = pair.parse(&[chain?, secret?]);
        Some(Tls { certified: self.usable(key, certified)?, pair })
    }

    fn callers(&mut self, setting: &Setting) -> Callers {
        if self.skip_if_offline(&setting.field, &setting.text) {
            return Callers::default();
        }
        let path = Path::new(&setting.text);
        let found = secret_files::read(path).and_then(|bytes| callers::read(path, &bytes));
        self.usable(setting, found).unwrap_or_default()
    }

    pub(in crate::config) fn credentials(&mut self, setting: &Setting) -> Vec<Secret> {
        if self.skip_if_offline(&setting.field, &setting.text) {
            return vec![placeholder_credential()];
        }
        let path = Path::new(&setting.text);
        let found = secret_files::read(path).and_then(|bytes| secret_files::credentials(path, &bytes));
        self.usable(setting, found).unwrap_or_default()
    }
}

/// Parses a CORS origin in the form that browsers send: no path and no trailing slash.
fn origin(text: &str) -> Result<HeaderValue, String> {
    let uri: Option<Uri> = text.parse().ok();
    let is_origin = uri.is_some_and(|uri| uri.scheme().is_some() && !text.ends_with('/') && uri.path() == "/");
    let value = if is_origin || text == "*" { HeaderValue::from_str(text).ok() } else { None };
    value.ok_or_else(|| {
        format!("`{text}` is not a valid origin. Write it like https://chat.example.invalid, or `*` to allow any")
    })
}

/// Returns a placeholder for the credentials in a file that an offline check does not read.
pub(in crate::config) fn placeholder_credential() -> Secret {
    Secret::new("unseen")
}
