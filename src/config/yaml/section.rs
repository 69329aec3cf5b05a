//! A cursor into a file that knows its path, so that reading a field takes one line.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_saphyr::{Location, Spanned};

use super::setting::{Check, Text};

/// One mapping of a file, such as `deployments[2]`. Its methods take a field's name, and record that field's errors.
pub(in crate::config) struct Section<'s, 'a> {
    pub(in crate::config) check: &'s mut Check<'a>,
    pub(in crate::config) path: &'s str,
    /// Where the mapping starts. A missing field is reported here.
    pub(in crate::config) at: Location,
}

impl Section<'_, '_> {
    /// Returns where a field is written, or else where the mapping starts.
    pub(in crate::config) fn locate<T>(&self, written: &Option<Spanned<T>>) -> Location {
        written.as_ref().map_or(self.at, |written| written.referenced)
    }

    pub(in crate::config) fn problem(&mut self, name: &str, at: Location, message: impl Into<String>) {
        self.check.problem(at, self.path_of(name), message);
    }

    /// Parses a field. Returns `None` if it is absent or invalid.
    pub(in crate::config) fn get<T>(
        &mut self,
        name: &str,
        text: Text,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        let text = text?;
        parse(&text.value).map_err(|message| self.problem(name, text.referenced, message)).ok()
    }

    /// Reports a missing field. `hint` completes the sentence "Write ...".
    pub(in crate::config) fn required<T>(&mut self, name: &str, written: Option<T>, hint: &str) -> Option<T> {
        self.check.required(written, self.at, &self.path_of(name), hint)
    }

    /// Returns one of `choices`, by default the first.
    pub(in crate::config) fn choice<T: Copy>(&mut self, name: &str, text: Text, choices: &[(&str, T)]) -> T {
        self.check.choice(text, &self.path_of(name), choices)
    }

    pub(in crate::config) fn duration(
        &mut self,
        name: &str,
        text: Text,
        range: (Duration, Duration),
    ) -> Option<Duration> {
        let (least, most) = range;
        self.get(name, text, |text| crate::pod::settings::duration_within(text, least, most))
    }

    pub(in crate::config) fn integer<T: TryFrom<i64>>(
        &mut self,
        name: &str,
        written: Text,
        range: RangeInclusive<i64>,
    ) -> Option<T> {
        let referenced = self.locate(&written);
        let value = self.get(name, written, super::setting::integer)?;

        let number = if range.contains(&value) { value.try_into().ok() } else { None };
        if number.is_none() {
            let (min, max) = range.into_inner();
            self.problem(name, referenced, format!("{value} is out of range; it must lie between {min} and {max}"));
        }
        number
    }

    pub(in crate::config) fn path_of(&self, name: &str) -> String {
        format!("{}.{name}", self.path)
    }
}
