//! The fields and caller labels by which `--by` groups records.

use jiff::tz::TimeZone;
use quotum::record_reader::Record;

/// The names that `--by` takes besides caller labels.
pub(super) const FIELDS: [(&str, Source); 11] = [
    ("model", Source::Request(|record| &record.model)),
    ("fallback", Source::Attempt(|record| &record.fallback)),
    ("deployment", Source::Attempt(|record| &record.deployment)),
    ("node", Source::Request(|record| &record.node)),
    ("path", Source::Request(|record| &record.path)),
    ("refused_by", Source::Attempt(|record| &record.refused_by)),
    ("outcome", Source::Outcome),
    ("status", Source::Status),
    ("month", Source::Time("%Y-%m")),
    ("day", Source::Time("%F")),
    ("hour", Source::Time("%F %H:00")),
];

/// The origin of a column's values.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Label(String),
    /// A field that is the same in all records of a request.
    Request(fn(&Record) -> &Option<String>),
    Attempt(fn(&Record) -> &Option<String>),
    Outcome,
    Status,
    /// The record's time, in this format.
    Time(&'static str),
}

/// One column that identifies a group.
#[derive(Clone, Debug)]
pub(super) struct Dimension {
    pub(super) name: String,
    pub(super) source: Source,
}

impl Dimension {
    /// Parses one name of `--by`. The prefix `caller.` selects a label that has the name of a field.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.trim();
        match FIELDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)) {
            Some((name, source)) => Ok(Self { name: (*name).to_owned(), source: source.clone() }),
            None if text.is_empty() => Err("separate the names with commas and no spaces, as in team,model"),
            None => {
                let label = text.strip_prefix("caller.").unwrap_or(text);
                Ok(Self { name: text.to_owned(), source: Source::Label(label.to_owned()) })
            }
        }
    }

    /// Parses one condition of `--where`.
    pub(super) fn parse_filter(text: &str) -> Result<(Self, String), &'static str> {
        const EXPECTED: &str = "write a name and a value, as in team=search";

        let (name, value) = text.split_once('=').ok_or(EXPECTED)?;
        let dimension = Self::parse(name).or(Err(EXPECTED))?;
        Ok((dimension, value.to_owned()))
    }

    pub(super) fn value(&self, record: &Record, zone: &TimeZone) -> Option<String> {
        match &self.source {
            Source::Label(label) => {
                let in_any_case = || record.caller.iter().find(|(name, _)| name.eq_ignore_ascii_case(label));
                record.caller.get_key_value(label).or_else(in_any_case).map(|(_, value)| value.clone())
            }
            Source::Request(field) | Source::Attempt(field) => field(record).clone(),
            Source::Outcome => Some(record.outcome.clone()),
            Source::Status => record.status.map(|status| status.to_string()),
            Source::Time(format) => Some(zone.to_datetime(record.time).strftime(*format).to_string()),
        }
    }

    /// Returns whether the records of one request can have different values.
    pub(super) fn varies_by_attempt(&self) -> bool {
        !matches!(self.source, Source::Label(_) | Source::Request(_))
    }

    pub(super) fn is_time(&self) -> bool {
        matches!(self.source, Source::Time(_))
    }

    /// Returns whether the values are text from the records, as opposed to numbers and dates that this command formats.
    pub(super) fn is_text(&self) -> bool {
        !matches!(self.source, Source::Time(_) | Source::Status)
    }
}
