//! Prometheus' text formats. `prometheus_client` cannot write these metrics: it appends `_total` to every counter.

use std::fmt::{Display, Write};

/// The format of a scrape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Classic,
    OpenMetrics,
}

/// A writer for the body of a scrape. Writing to a string cannot fail, so the results are ignored.
pub(super) struct Text {
    format: Format,
    text: String,
}

impl Text {
    pub(super) const fn new(format: Format) -> Self {
        Self { format, text: String::new() }
    }

    /// Writes the `HELP` and `TYPE` lines of a metric.
    pub(super) fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.text, "# HELP {name} {help}.\n# TYPE {name} {kind}");
    }

    /// Declares a counter whose samples have exactly this name. OpenMetrics requires counters to end in `_total`, so
    /// other names are declared with the type `unknown`.
    pub(super) fn counter(&mut self, name: &str, help: &str) {
        match (self.format, name.strip_suffix("_total")) {
            (Format::Classic, _) => self.family(name, "counter", help),
            (Format::OpenMetrics, Some(family)) => self.family(family, "counter", help),
            (Format::OpenMetrics, None) => self.family(name, "unknown", help),
        }
    }

    pub(super) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.text.push_str(name);
        for (index, (label, text)) in labels.iter().enumerate() {
            self.text.extend([if index == 0 { "{" } else { "," }, label, "=\""]);
            for c in text.chars() {
                match c {
                    '\\' | '"' => self.text.extend(['\\', c]),
                    '\n' => self.text.push_str("\\n"),
                    _ => self.text.push(c),
                }
            }
            self.text.push('"');
        }

        let _ = writeln!(self.text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }

    pub(super) fn finish(self) -> String {
        self.text
    }
}
