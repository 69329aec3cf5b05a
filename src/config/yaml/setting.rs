//! Parsing of individual settings and collection of their errors. Flags override variables, which override the file.
//!
//! Invariant: validation continues after an error, so that one run reports all of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde::de::Deserializer;
use serde_saphyr::{Location, Spanned};

use crate::cluster::KeyRing;
use crate::config::Environment;
use crate::config::model::listen::Listen;
use crate::config::model::network::TlsFiles;
use crate::config::model::problem::Problem;
use crate::config::model::scalar::address;
use crate::config::model::secret_files::{self, FileError};
use crate::message::Endpoint;
use crate::pod::quantity::whole_amount;
use crate::pod::{duration, settings};

/// The longest name of a node or a cluster, in bytes.
const MAX_NAME: usize = Endpoint::MAX_NODE;

/// An unparsed setting: its text, its source (a file location, `flag` or `environment`) and its field name.
#[derive(Clone, Debug)]
pub(in crate::config) struct Setting {
    pub(in crate::config) text: String,
    pub(in crate::config) place: String,
    pub(in crate::config) field: String,
}

/// The validation of one file, with the errors and warnings that it has found so far.
pub(in crate::config) struct Check<'a> {
    name: &'a str,
    /// `None` in an offline check, which reads neither environment variables nor other files.
    pub(in crate::config) env: Option<Environment<'a>>,
    /// The settings that an offline check had to skip.
    pub(in crate::config) unchecked: Vec<String>,
    pub(in crate::config) problems: Vec<Problem>,
    /// Warnings, which do not prevent startup.
    pub(in crate::config) warnings: Vec<String>,
    pub(in crate::config) tls_files: TlsFiles,
    /// The files whose change reloads the configuration.
    pub(in crate::config) files: Vec<(PathBuf, Option<u64>)>,
    /// Where each deployment's price belongs.
    pub(in crate::config) price_fields: FieldsById,
    /// Where each deployment's `max_parallel_requests` is set.
    pub(in crate::config) slot_fields: FieldsById,
    /// Whether the pods take over. Deployments' long windows are then released at once by default.
    pub(in crate::config) takes_over: bool,
}

/// The place and the field of a setting, by deployment id.
pub(in crate::config) type FieldsById = BTreeMap<String, (String, String)>;

impl<'a> Check<'a> {
    pub(in crate::config) fn new(name: &'a str, env: Option<Environment<'a>>) -> Self {
        Self {
            name,
            env,
            unchecked: Vec::new(),
            problems: Vec::new(),
            warnings: Vec::new(),
            tls_files: TlsFiles::default(),
            files: Vec::new(),
            price_fields: FieldsById::new(),
            slot_fields: FieldsById::new(),
            takes_over: false,
        }
    }
}

impl Check<'_> {
    pub(in crate::config) fn is_offline(&self) -> bool {
        self.env.is_none()
    }

    pub(in crate::config) fn variable(&self, name: &str) -> Option<String> {
        self.env?(name)
    }

    /// Returns whether this is an offline check. If so, records the setting in `unchecked`.
    pub(in crate::config) fn skip_if_offline(&mut self, field: &str, names: &str) -> bool {
        if self.is_offline() {
            self.unchecked.push(format!("{field} ({names})"));
        }
        self.is_offline()
    }

    pub(in crate::config) fn place(&self, at: Location) -> String {
        // Lines count from 1. Line 0 means that the location is unknown.
        if at.line() == 0 { self.name.to_owned() } else { format!("{}:{}:{}", self.name, at.line(), at.column()) }
    }

    pub(in crate::config) fn problem(&mut self, at: Location, field: impl Into<String>, message: impl Into<String>) {
        let place = self.place(at);
        self.problems.push(Problem { place, field: field.into(), message: message.into(), unreadable: false });
    }

    pub(in crate::config) fn reject(&mut self, setting: &Setting, message: impl Into<String>) {
        self.problems.push(Problem {
            place: setting.place.clone(),
            field: setting.field.clone(),
            message: message.into(),
            unreadable: false,
        });
    }

    /// Returns the setting from the flag, or else the variable, or else the file. Warns if the variable differs from
    /// the file, because manifests set variables that the file's author does not see.
    pub(in crate::config) fn pick(
        &mut self,
        flag: &Option<String>,
        flag_name: &str,
        variable: &str,
        file: Text,
        field: &str,
    ) -> Option<Setting> {
        if let Some(text) = flag {
            return Some(Setting { text: text.clone(), place: "flag".into(), field: flag_name.into() });
        }

        if let Some(text) = self.variable(variable) {
            let is_same =
                |written: &str| written == text || duration(written).is_ok_and(|length| duration(&text) == Ok(length));
            if let Some(written) = file
                && !is_same(&written.value)
            {
                self.warnings.push(format!(
                    "{}: `{field}: {}` has no effect, because {variable}={text} overrides it. Change or unset the \
                     variable.",
                    self.place(written.referenced),
                    written.value
                ));
            }
            return Some(Setting { text, place: "environment".into(), field: variable.into() });
        }

        file.map(|text| self.written(text, field))
    }

    pub(in crate::config) fn written(&self, text: Spanned<String>, field: impl Into<String>) -> Setting {
        Setting { place: self.place(text.referenced), text: text.value, field: field.into() }
    }

    /// Parses a setting. Returns `None` if it is absent or invalid, and records the error if it is invalid.
    pub(in crate::config) fn parsed<T>(
        &mut self,
        setting: Option<Setting>,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        let setting = setting?;
        parse(&setting.text).map_err(|message| self.reject(&setting, message)).ok()
    }

    /// Parses a duration from the file, which must be in `range`.
    pub(in crate::config) fn duration(
        &mut self,
        text: Text,
        field: &str,
        default: Duration,
        range: (Duration, Duration),
    ) -> Duration {
        let setting = text.map(|text| self.written(text, field));
        self.within(setting, range).unwrap_or(default)
    }

    /// Returns a duration, which must be in `range`.
    pub(in crate::config) fn within(
        &mut self,
        setting: Option<Setting>,
        range: (Duration, Duration),
    ) -> Option<Duration> {
        let (least, most) = range;
        self.parsed(setting, |text| settings::duration_within(text, least, most))
    }

    /// Validates a weight or an order: an integer from `min` to 1,000,000.
    pub(in crate::config) fn bounded_integer<T: TryFrom<i64>>(
        &mut self,
        written: Option<&Spanned<i64>>,
        field: &str,
        min: i64,
    ) -> Option<T> {
        let written = written?;
        let number = if (min..=1_000_000).contains(&written.value) { written.value.try_into().ok() } else { None };
        if number.is_none() {
            let message = format!("{} is out of range; it must lie between {min} and 1000000", written.value);
            self.problem(written.referenced, field, message);
        }
        number
    }

    pub(in crate::config) fn choice<T: Copy>(&mut self, text: Text, field: &str, choices: &[(&str, T)]) -> T {
        self.written_choice(text, field, choices).unwrap_or(choices[0].1)
    }

    /// Like [`Check::choice`], for a field whose default depends on the preset.
    pub(in crate::config) fn written_choice<T: Copy>(
        &mut self,
        text: Text,
        field: &str,
        choices: &[(&str, T)],
    ) -> Option<T> {
        let setting = text.map(|text| self.written(text, field));
        self.parsed(setting, |text| settings::choice(text, choices))
    }

    pub(in crate::config) fn listen(&mut self, setting: Option<Setting>) -> Option<Listen> {
        self.parsed(setting, |text| address(text).map(Listen::At))
    }

    /// Records an error if a field is missing. `hint` completes the sentence "Write ...".
    pub(in crate::config) fn required<T>(
        &mut self,
        written: Option<T>,
        at: Location,
        field: &str,
        hint: &str,
    ) -> Option<T> {
        if written.is_none() {
            self.problem(at, field, format!("is missing. Write {hint}"));
        }
        written
    }

    /// Reads a gossip key file. Error messages never include its contents.
    pub(in crate::config) fn keys(&mut self, setting: &Setting) -> Option<KeyRing> {
        if self.skip_if_offline(&setting.field, &setting.text) {
            return None;
        }
        let path = Path::new(&setting.text);
        let keys = secret_files::read(path).and_then(|bytes| secret_files::keys(path, bytes));
        self.usable(setting, keys)
    }

    pub(in crate::config) fn read(&mut self, setting: &Setting) -> Option<String> {
        let path = Path::new(&setting.text);
        let text = secret_files::read(path).and_then(|bytes| secret_files::text(path, bytes));
        self.usable(setting, text)
    }

    /// Returns the result of reading the file that a setting refers to. A failure is recorded as an error of that
    /// setting.
    pub(in crate::config) fn usable<T>(&mut self, setting: &Setting, found: Result<T, FileError>) -> Option<T> {
        let error = match found {
            Ok(value) => return Some(value),
            Err(error) => error,
        };

        self.problems.push(Problem {
            place: setting.place.clone(),
            field: setting.field.clone(),
            message: error.to_string(),
            unreadable: matches!(error, FileError::Unreadable(..)),
        });
        None
    }
}

/// Parses a whole number. YAML also allows other bases.
pub(in crate::config) fn integer(text: &str) -> Result<i64, String> {
    let number = text.parse().ok().or_else(|| whole_amount(text)).or_else(|| serde_saphyr::from_str(text).ok());
    number
        .ok_or_else(|| "is not a number. Write only digits, such as 100000, or a short form such as 100k or 2M".into())
}

/// Validates the name of a node, a cluster or a model.
pub(in crate::config) fn name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > MAX_NAME || text.chars().any(char::is_control) {
        return Err(format!("a name must be 1 to {MAX_NAME} bytes long and contain no control characters"));
    }
    Ok(text.to_owned())
}

pub(in crate::config) type Text = Option<Spanned<String>>;

/// Treats a field without a value (`proxy:`) like a missing one.
pub(in crate::config) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}
