//! Parsers for the files that the configuration refers to: credentials, certificates, private keys and CAs.
//!
//! Invariant: every returned value is usable, and an error names the file but never shows its contents.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, InconsistentKeys};

use crate::config::Secret;
pub(crate) use crate::pod::file::{FileError, keys, read, text};

/// Returns a hash of a file's content, comparable only within this process. Returns `None` if the file is unreadable or
/// is not a regular file (a pipe can be read only once).
pub(crate) fn stamp_of(path: &Path) -> Option<u64> {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    if std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        return None;
    }
    std::fs::read(path).ok().map(|bytes| KEY.hash_one(bytes))
}

/// Returns whether a TLS error wraps this error of webpki, for which rustls has no variant.
pub(crate) fn is_webpki(error: &rustls::Error, expected: &webpki::Error) -> bool {
    let rustls::Error::InvalidCertificate(CertificateError::Other(other)) = error else { return false };
    other.0.downcast_ref() == Some(expected)
}

/// The paths of a certificate chain (leaf first) and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl Pair {
    /// Returns the content of both files.
    ///
    /// # Errors
    /// If one of them cannot be read.
    pub(crate) fn read(&self) -> Result<[Vec<u8>; 2], FileError> {
        Ok([read(&self.certificate)?, read(&self.key)?])
    }

    /// Returns the chain with its key, ready to sign.
    ///
    /// # Errors
    /// If either file is unusable, or the key does not match the certificate.
    pub(crate) fn parse(&self, [certificate, key]: &[Vec<u8>; 2]) -> Result<Arc<CertifiedKey>, FileError> {
        let chain = certificates(&self.certificate, certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                FileError::unusable(&self.key, "holds no private key in PEM format. Encrypted keys are not supported")
            }
            _ => FileError::unusable(&self.key, "is not valid PEM"),
        })?;

        #[allow(deprecated)] // ring has no post-quantum key exchange, but builds with only a C compiler.
        let provider = rustls::crypto::ring::default_provider();
        let certified = CertifiedKey::from_der(chain, key, &provider).map_err(|error| match error {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                let why = format!("is not the key of the first certificate in {}", self.certificate.display());
                FileError::unusable(&self.key, why)
            }
            rustls::Error::InvalidCertificate(why) => {
                FileError::unusable(&self.certificate, format!("contains an invalid certificate: {why}"))
            }
            _ => FileError::unusable(&self.key, "contains an unsupported type of private key"),
        })?;
        Ok(Arc::new(certified))
    }

    /// As [`Pair::parse`], for a client certificate.
    ///
    /// `openssl x509 -req` makes X.509 version 1 certificates, which most servers accept from clients. webpki cannot
    /// parse those, so their key is not compared with them.
    pub(crate) fn parse_client(&self, files: &[Vec<u8>; 2]) -> Result<Arc<CertifiedKey>, FileError> {
        let [certificate, key] = files;
        let version_1 = || {
            let chain = certificates(&self.certificate, certificate).ok()?;
            let error = rustls::server::ParsedCertificate::try_from(chain.first()?).err()?;
            if !is_webpki(&error, &webpki::Error::UnsupportedCertVersion) {
                return None;
            }

            let key = PrivateKeyDer::from_pem_slice(key).ok()?;
            let key = rustls::crypto::ring::sign::any_supported_type(&key).ok()?;
            Some(Arc::new(CertifiedKey::new(chain, key)))
        };
        self.parse(files).or_else(|error| version_1().ok_or(error))
    }
}

/// Returns the certificates of a file, at least one.
///
/// # Errors
/// If there is none, or one of them is not PEM.
pub(crate) fn certificates(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() => {
            Err(FileError::unusable(path, "holds no certificate in PEM format"))
        }
        Ok(certificates) => Ok(certificates),
        Err(_) => Err(FileError::unusable(path, "is not valid PEM")),
    }
}

/// Returns the CA certificates in a file.
///
/// # Errors
/// If there is none, or one of them cannot be used as a trust anchor.
pub(crate) fn authorities(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let found = certificates(path, bytes)?;
    let mut store = rustls::RootCertStore::empty();
    for (i, certificate) in found.iter().enumerate() {
        store.add(certificate.clone()).map_err(|error| {
            FileError::unusable(path, format!("contains an invalid certificate at position {}: {error}", i + 1))
        })?;
    }
    Ok(found)
}

/// Returns the credentials in a file, one per line.
///
/// # Errors
/// If there is none, or the file is not text.
pub(crate) fn credentials(path: &Path, bytes: &[u8]) -> Result<Vec<Secret>, FileError> {
    let text = text(path, bytes.to_vec())?;
    let lines = text.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let credentials: Vec<Secret> = lines.map(Secret::new).collect();

    if credentials.is_empty() {
        return Err(FileError::unusable(path, "holds no credential. Write one per line"));
    }
    Ok(credentials)
}
