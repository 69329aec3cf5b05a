//! The value of `proxy.usage_log`.

use std::fmt;
use std::path::PathBuf;

/// The output of usage records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordsTarget {
    Stdout,
    /// A file or a named pipe, which is appended to.
    File(PathBuf),
}

impl RecordsTarget {
    /// Parses the setting. `None` means that no records are written.
    pub(in crate::config) fn parse(text: &str) -> Result<Option<Self>, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "none" | "off" | "false" => Ok(None),
            "stdout" | "-" => Ok(Some(Self::Stdout)),
            // These are almost certainly not meant as file names.
            "" | "stderr" | "true" | "on" | "yes" | "no" => Err(format!(
                "`{text}` is not an output for usage records. Write `stdout`, the path of a file, or `none`"
            )),
            _ => Ok(Some(Self::File(text.into()))),
        }
    }
}

impl fmt::Display for RecordsTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stdout => f.write_str("standard output"),
            Self::File(path) => path.display().fmt(f),
        }
    }
}
