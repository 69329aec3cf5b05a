//! LiteLLM's settings for TLS and forward proxies.
//!
//! A setting that cannot be applied causes a warning. Certificates are always verified.

use std::sync::Arc;

use serde_saphyr::Spanned;

use super::section::text_of;
use super::{Entry, Reader};
use crate::config::model::network::UpstreamTls;
use crate::config::model::secret_files::FileError;
use crate::config::yaml::tree::Tree;

impl<'a> Reader<'a> {
    /// Returns whether LiteLLM would ignore the proxy variables.
    pub(super) fn ignores_proxy_variables(&self) -> bool {
        let is_on = |name: &str| {
            let written = self.file.map("litellm_settings").any(name).and_then(|value| self.scalar(value));
            [written, (self.env)(&name.to_ascii_uppercase())].iter().flatten().any(|text| flag(text) == Some(true))
        };

        let is_disabled = is_on("disable_aiohttp_trust_env");
        let is_forced = is_on("aiohttp_trust_env");
        is_disabled && !is_forced
    }

    /// Returns the TLS settings of an entry, in LiteLLM's order of precedence.
    pub(super) fn upstream_tls(&mut self, entry: &Entry<'a>) -> Option<Arc<UpstreamTls>> {
        let settings = self.file.map("litellm_settings");
        let mut own = entry.sections().into_iter().filter_map(|section| section.any("ssl_verify"));
        let verify = own.find_map(|value| self.setting("litellm_params.ssl_verify", value));
        let verify = verify.or_else(|| self.named_variable("SSL_VERIFY"));
        let verify = verify.or_else(|| self.setting("litellm_settings.ssl_verify", settings.any("ssl_verify")?));

        let mut tls = UpstreamTls::default();
        match verify.map(|(name, text)| (name, flag(&text), text)) {
            None | Some((_, Some(true), _)) => {}
            Some((name, Some(false), _)) => self.warn(format!(
                "{name} is false, but quotum always verifies certificates. For a private CA or a self-signed \
                 certificate, set it to the path of that certificate."
            )),
            Some((name, None, _)) if self.is_offline => self.not_checked(name),
            Some((name, None, path)) => {
                let found = self.tls_files.authorities(&path, &mut self.read.files);
                tls.authorities = self.loaded(name, found, &mut tls.errors);
            }
        }

        match self.client_certificate() {
            None => {}
            Some((name, _)) if self.is_offline => self.not_checked(name),
            Some((name, [chain, key])) => {
                let found = self.tls_files.client(&chain, &key, &mut self.read.files);
                tls.client = self.loaded(name, found, &mut tls.errors);
            }
        }

        (tls != UpstreamTls::default() || !tls.errors.is_empty()).then(|| Arc::new(tls))
    }

    /// Returns the setting's name and the paths of the certificate and its key. They are one file, or a list of two.
    fn client_certificate(&mut self) -> Option<(&'static str, [String; 2])> {
        const NAME: &str = "litellm_settings.ssl_certificate";
        let settings = self.file.map("litellm_settings");
        let (name, path) = match (self.named_variable("SSL_CERTIFICATE"), settings.list("ssl_certificate")) {
            (Some(variable), _) => variable,
            (None, [chain, key]) => {
                let (_, chain) = self.setting(NAME, chain)?;
                let (_, key) = self.setting(NAME, key)?;
                return Some((NAME, [chain, key]));
            }
            (None, _) => self.setting(NAME, settings.get("ssl_certificate")?)?,
        };
        Some((name, [path.clone(), path]))
    }

    fn named_variable(&self, name: &'static str) -> Option<(&'static str, String)> {
        Some((name, self.variable(&[name])?))
    }

    /// Returns a setting with its name, and warns if it has no usable value.
    fn setting(&mut self, name: &'static str, written: &Spanned<Tree>) -> Option<(&'static str, String)> {
        let found = self.scalar(written);
        match (&found, text_of(&written.value)) {
            (Some(_), _) => {}
            (None, _) if matches!(written.value, Tree::Nothing) => {}
            (None, Some(_)) if self.is_offline => self.not_checked(name),
            (None, Some(text)) => self.warn(format!("{name} is ignored, because {text} is not set. Set or remove it.")),
            (None, None) => self.warn(format!("{name} is ignored, because it is not a path. Correct or remove it.")),
        }

        Some((name, found.filter(|text| !text.is_empty())?))
    }

    /// Returns a boolean or a string as text, with `os.environ/` resolved.
    pub(super) fn scalar(&self, written: &Spanned<Tree>) -> Option<String> {
        if let Tree::Flag(value) = written.value {
            return Some(value.to_string());
        }
        let text = text_of(&written.value)?;
        text.strip_prefix("os.environ/").map_or_else(|| Some(text.clone()), self.env)
    }

    fn loaded<T>(&mut self, name: &str, found: Result<T, FileError>, errors: &mut Vec<FileError>) -> Option<T> {
        if let Err(error) = &found {
            self.warn(format!("{name} is ignored: {error}. Correct or remove it."));
            errors.push(error.clone());
        }
        found.ok()
    }

    fn warn(&mut self, message: String) {
        let message = format!("{}: {message}", self.name);
        if !self.read.network_warnings.contains(&message) {
            self.read.network_warnings.push(message);
        }
    }

    fn not_checked(&mut self, name: &str) {
        if !self.read.unchecked.iter().any(|known| known == name) {
            self.read.unchecked.push(name.to_owned());
        }
    }
}

fn flag(text: &str) -> Option<bool> {
    text.trim().to_ascii_lowercase().parse().ok()
}
