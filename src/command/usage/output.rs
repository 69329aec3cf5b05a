//! A report as a table, CSV or JSON.

use std::collections::BTreeMap;

use quotum::pod::terminal;
use serde::{Serialize, Serializer};

use super::group::Dimension;
use super::report::{Group, Report, Sums};
use super::spreadsheet::text_cell;
use crate::show::grouped;
use quotum::pod::commands::table::format_table;

/// The name of the total row.
const TOTAL: &str = "TOTAL";

/// The table's cell for a label that the records do not have.
const NONE: &str = "(none)";

/// The counts that every format shows before the cost: the name in CSV and JSON, and the table's heading.
const COUNTS: [(&str, &str); 7] = [
    ("requests", "REQUESTS"),
    ("rejected", "REJECTED"),
    ("input_tokens", "INPUT"),
    ("cached_input_tokens", "CACHED"),
    ("cache_write_tokens", "CACHE WRITE"),
    ("output_tokens", "OUTPUT"),
    ("charged_tokens", "CHARGED"),
];

/// One cell of `--peak`, with its column's name in CSV and JSON, and the table's heading.
struct Peak {
    name: &'static str,
    heading: &'static str,
    value: Amount,
}

enum Amount {
    Count(u128),
    /// Millionths of a dollar, or `None` if no price is known.
    Cost(Option<u128>),
}

/// Returns the peaks that the report shows in a row.
fn peaks(report: &Report, sums: &Sums) -> impl Iterator<Item = Peak> {
    let highest = sums.windows.peaks();
    let count = |amount: u64| Amount::Count(amount.into());
    let cost = |micros: u64| Amount::Cost(sums.cost().and(Some(micros.into())));
    let peak = |name, heading, value| Peak { name, heading, value };

    let mut peaks = Vec::new();
    if report.peak.is_some() {
        peaks.push(peak("peak_requests", "PEAK REQUESTS", count(highest.attempts)));
        peaks.push(peak("peak_charged_tokens", "PEAK CHARGED", count(highest.tokens)));
        peaks.push(peak("peak_cost_usd", "PEAK COST", cost(highest.micros)));
    }
    if report.has_callers_peaks() {
        peaks.push(peak("peak_caller_charged_tokens", "PEAK CALLER TOKENS", count(highest.callers_tokens)));
        peaks.push(peak("peak_caller_charged_usd", "PEAK CALLER COST", cost(highest.callers_micros)));
    }

    peaks.into_iter()
}

/// Returns the values of [`COUNTS`].
fn counts(sums: &Sums) -> [u128; 7] {
    let Sums { requests, rejected, input_tokens, cached_input_tokens, cache_write_tokens, .. } = *sums;
    [requests, rejected, input_tokens, cached_input_tokens, cache_write_tokens, sums.output_tokens, sums.charged_tokens]
}

/// Counts of the lines that were not records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Skipped {
    pub(super) damaged: u64,
    pub(super) other: u64,
}

/// Formats millionths of a dollar exactly.
fn dollars(micros: u128, whole: fn(u128) -> String) -> String {
    format!("{}.{:06}", whole(micros / 1_000_000), micros % 1_000_000)
}

fn plain_cost(sums: &Sums) -> Option<String> {
    sums.cost().map(plain_dollars)
}

fn plain_dollars(micros: u128) -> String {
    dollars(micros, |whole| whole.to_string())
}

/// Returns a count with its noun, such as `1 record` or `1,200 records`.
pub(super) fn counted(count: impl Into<u128>, noun: &str) -> String {
    let count = count.into();
    format!("{} {noun}{}", grouped(count), if count == 1 { "" } else { "s" })
}

/// Returns the cells that name each row, with its sums. `cell` formats one value.
fn named_rows(
    report: &Report,
    with_total: bool,
    cell: impl Fn(&Dimension, Option<&str>) -> String,
) -> Vec<(Vec<String>, &Sums)> {
    let names = |group: &Group| report.by.iter().zip(group).map(|(by, value)| cell(by, value.as_deref())).collect();
    let total = (0..report.by.len()).map(|i| if i == 0 { TOTAL.to_owned() } else { String::new() }).collect();
    let rows = report.rows().into_iter().map(|(group, sums)| (names(group), sums));
    rows.chain(with_total.then_some((total, &report.total))).collect()
}

pub(super) fn table(report: &Report, skipped: Skipped, with_total: bool) -> String {
    let cell = |_: &Dimension, value: Option<&str>| match value {
        None => NONE.to_owned(),
        // Quotes keep a caller from passing for the total row or for another caller.
        Some(text) if [TOTAL, NONE, ""].contains(&text) || text.trim() != text => format!("\"{text}\""),
        Some(text) => text.to_owned(),
    };

    let cost = |micros: Option<u128>| micros.map_or("-".to_owned(), |micros| format!("${}", dollars(micros, grouped)));

    let mut headings: Vec<String> = report.by.iter().map(|by| by.name.to_uppercase()).collect();
    headings.extend(COUNTS.map(|(_, heading)| heading.to_owned()));
    if report.is_wide {
        headings.extend(["ERRORS", "CALLER CHARGED"].map(str::to_owned));
    }
    headings.extend(peaks(report, &report.total).map(|peak| peak.heading.to_owned()));
    headings.push("COST".to_owned());

    let mut rows = vec![headings];
    for (mut row, sums) in named_rows(report, with_total, cell) {
        row.extend(counts(sums).map(grouped));
        if report.is_wide {
            row.extend([grouped(sums.errors), format!("${}", dollars(sums.caller_charged, grouped))]);
        }
        row.extend(peaks(report, sums).map(|peak| match peak.value {
            Amount::Count(count) => grouped(count),
            Amount::Cost(micros) => cost(micros),
        }));
        row.push(cost(sums.cost()));
        if sums.unpriced_records > 0 && sums.cost().is_some() {
            row.push("*".to_owned());
        }
        rows.push(row);
    }

    let figures = report.by.len()..rows[0].len();
    format!("{}\n\n{}", format_table(&rows, figures), notes(report, skipped).join("\n"))
}

/// Returns the lines below the table, which say what was counted.
fn notes(report: &Report, skipped: Skipped) -> Vec<String> {
    let mut notes = vec![format!("Counted {}{}.", counted(report.records, "record"), report.period.describe())];
    if let Some((first, last)) = report.extent {
        let first = report.period.format(first);
        let last = report.period.format(last);
        notes.push(format!("The input has records from {first} to {last}."));
    }

    if let Some(length) = report.peak {
        notes.push(format!("A peak is the most that was sent in one {}, without rejected requests.", length.noun()));
    }

    if report.has_callers_peaks() && report.total.records_without_caller_limit > 0 {
        let records = counted(report.total.records_without_caller_limit, "record");
        notes.push(format!(
            "PEAK CALLER TOKENS has the deployment's count for {records} of callers without a token limit. A limit with \
             `mode: observe` records their own."
        ));
    }

    let left_out = [
        (skipped.damaged, "damaged record", ""),
        (report.duplicates, "duplicate", ""),
        (report.outside_period, "record", " outside the period"),
        (report.filtered, "record", " excluded by --where"),
        (skipped.other, "other line", ""),
    ];
    let left_out = left_out.into_iter().filter(|(count, ..)| *count > 0);
    let left_out: Vec<_> = left_out.map(|(count, noun, rest)| counted(count, noun) + rest).collect();
    if !left_out.is_empty() {
        notes.push(format!("Not counted: {}.", left_out.join(", ")));
    }

    let Sums { unpriced_records, estimated_records, .. } = report.total;
    if unpriced_records > 0 {
        let records = counted(unpriced_records, "record");
        notes.push(format!("No price is known for {records}, so a cost marked * is too low and - is unknown."));
    }
    if estimated_records > 0 {
        let records = counted(estimated_records, "record");
        notes.push(format!("The tokens of {records} are estimates, because the upstream did not report them."));
    }

    notes
}

pub(super) fn csv(report: &Report, with_total: bool) -> String {
    let cell = |by: &Dimension, value: Option<&str>| match value {
        // Lookups in a spreadsheet ignore case.
        Some(text) if by.is_text() => text_cell(text, text.eq_ignore_ascii_case(TOTAL)),
        value => value.unwrap_or_default().to_owned(),
    };

    let mut names: Vec<String> = report.by.iter().map(|by| text_cell(&by.name, false)).collect();
    names.extend(COUNTS.map(|(name, _)| name.to_owned()));
    names.extend(["cost_usd", "unpriced_records", "estimated_records"].map(str::to_owned));
    if report.is_wide {
        names.extend(["errors", "caller_charged_usd"].map(str::to_owned));
    }
    names.extend(peaks(report, &report.total).map(|peak| peak.name.to_owned()));

    let mut lines = vec![names.join(",")];
    for (mut row, sums) in named_rows(report, with_total, cell) {
        row.extend(counts(sums).map(|count| count.to_string()));
        row.push(plain_cost(sums).unwrap_or_default());
        row.extend([sums.unpriced_records, sums.estimated_records].map(|count| count.to_string()));
        if report.is_wide {
            row.extend([sums.errors.to_string(), plain_dollars(sums.caller_charged)]);
        }
        row.extend(peaks(report, sums).map(|peak| match peak.value {
            Amount::Count(count) => count.to_string(),
            Amount::Cost(micros) => micros.map(plain_dollars).unwrap_or_default(),
        }));
        lines.push(row.join(","));
    }

    lines.join("\n")
}

/// One row in JSON.
struct JsonRow<'a> {
    /// The total has no group.
    group: Option<BTreeMap<&'a str, &'a Option<String>>>,
    sums: &'a Sums,
    report: &'a Report,
}

impl Serialize for JsonRow<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap;
        let Self { group, sums, report } = self;

        let mut map = serializer.serialize_map(None)?;
        if let Some(group) = group {
            map.serialize_entry("group", group)?;
        }

        for ((name, _), count) in COUNTS.iter().zip(counts(sums)) {
            map.serialize_entry(name, &count)?;
        }
        map.serialize_entry("cost_usd", &plain_cost(sums))?;
        map.serialize_entry("unpriced_records", &sums.unpriced_records)?;
        map.serialize_entry("estimated_records", &sums.estimated_records)?;

        if report.is_wide {
            map.serialize_entry("errors", &sums.errors)?;
            map.serialize_entry("caller_charged_usd", &plain_dollars(sums.caller_charged))?;
        }
        for Peak { name, value, .. } in peaks(report, sums) {
            match value {
                Amount::Count(count) => map.serialize_entry(name, &count)?,
                Amount::Cost(micros) => map.serialize_entry(name, &micros.map(plain_dollars))?,
            }
        }

        map.end()
    }
}

#[derive(Serialize)]
struct JsonReport<'a> {
    since: Option<String>,
    until: Option<String>,
    rows: Vec<JsonRow<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<JsonRow<'a>>,
    input: serde_json::Value,
}

pub(super) fn json(report: &Report, skipped: Skipped, with_total: bool) -> serde_json::Result<String> {
    let names = || report.by.iter().map(|by| by.name.as_str());
    let rows = report.rows().into_iter().map(|(group, sums)| JsonRow {
        group: Some(names().zip(group).collect()),
        sums,
        report,
    });

    let shown = JsonReport {
        since: report.period.since.map(|time| time.to_string()),
        until: report.period.until.map(|time| time.to_string()),
        rows: rows.collect(),
        total: with_total.then_some(JsonRow { group: None, sums: &report.total, report }),
        input: serde_json::json!({
            "counted": report.records,
            "duplicates": report.duplicates,
            "outside_period": report.outside_period,
            "damaged": skipped.damaged,
            "other_lines": skipped.other,
            "first": report.extent.map(|(first, _)| first.to_string()),
            "last": report.extent.map(|(_, last)| last.to_string()),
        }),
    };

    Ok(terminal::json(&serde_json::to_string_pretty(&shown)?))
}
