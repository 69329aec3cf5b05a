//! Reading of files that the configuration refers to.
//!
//! Invariant: an error names the file, and the version of it shown on the admin port never quotes the file's contents.

use std::path::Path;

use crate::cluster::KeyRing;
use crate::telemetry::ReloadState;

/// Why a file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// An I/O error: the path and the cause.
    #[error("{0} cannot be read: {1}")]
    Unreadable(String, String),
    /// The contents are invalid: the path and the problem.
    #[error("{0} {1}")]
    Unusable(String, String),
    /// The file has problems in particular fields.
    #[error("{path} cannot be used: {details}")]
    Invalid {
        /// The file's path.
        path: String,
        /// The full messages, which may quote values.
        details: String,
        /// One line for each problem, without values.
        summary: String,
    },
}

impl FileError {
    /// Creates the error for a readable file with invalid contents.
    pub fn unusable(path: &Path, why: impl Into<String>) -> Self {
        Self::Unusable(path.display().to_string(), why.into())
    }

    /// Records this error as the result of a reload.
    pub(crate) fn report_to(&self, state: &ReloadState) {
        match self {
            Self::Unreadable(path, _) | Self::Unusable(path, _) => state.reject(path, self.to_string()),
            Self::Invalid { path, summary, .. } => state.reject(path, summary.clone()),
        }
    }
}

/// Returns a file's bytes.
///
/// # Errors
/// If it cannot be read.
pub fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    std::fs::read(path).map_err(|error| FileError::Unreadable(path.display().to_string(), error.to_string()))
}

/// Decodes a file's bytes as UTF-8 and strips the byte order mark, if any.
///
/// # Errors
/// If the bytes are not UTF-8.
pub fn text(path: &Path, bytes: Vec<u8>) -> Result<String, FileError> {
    // In UTF-16, every ASCII character has a zero byte. Without a byte order mark, such text is also valid UTF-8.
    if bytes.contains(&0) {
        return Err(FileError::unusable(path, "is in UTF-16 or binary; save it as UTF-8"));
    }

    let text = String::from_utf8(bytes).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
        FileError::unusable(path, format!("is not in UTF-8: line {line} holds a character of another encoding, such as Windows-1252; save it as UTF-8"))
    })?;

    Ok(match text.strip_prefix('\u{feff}') {
        Some(rest) => rest.to_owned(),
        None => text,
    })
}

/// Parses the contents of a gossip key file.
///
/// # Errors
/// If a line is not a valid key.
pub fn keys(path: &Path, bytes: Vec<u8>) -> Result<KeyRing, FileError> {
    KeyRing::parse(&text(path, bytes)?).map_err(|error| FileError::unusable(path, format!("cannot be used: {error}")))
}
