//! Errors in a configuration.

use std::fmt;

/// One configuration error, with a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Where it is: `quotum.yaml:12:5`, `environment`, or `flag`.
    pub place: String,
    /// The field, as a path: `deployments[0].limits[1].amount`.
    pub field: String,
    pub message: String,
    /// Whether the cause is an unreadable file, which points to the environment rather than the configuration text.
    pub unreadable: bool,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.place, self.field, self.message)
    }
}

/// All errors of an invalid configuration. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigError {
    pub problems: Vec<Problem>,
}

impl ConfigError {
    /// Returns the process exit code: 69 if the only errors are unreadable files, otherwise 64.
    pub fn exit_code(&self) -> u8 {
        if self.problems.iter().all(|problem| problem.unreadable) { 69 } else { 64 }
    }

    /// Returns the location and field of each error. Messages are omitted because they may quote a misplaced secret.
    pub fn places(&self) -> String {
        let places: Vec<String> =
            self.problems.iter().map(|problem| format!("{}: {}", problem.place, problem.field)).collect();
        places.join("\n")
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().enumerate() {
            if i > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}
