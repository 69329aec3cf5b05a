//! The scorecard as a Markdown table, and its comparison with the committed one.

use std::{env, fs};

use super::row::{Row, Score};

pub(super) const HEADER: &str = "\
| workload | setup | fullest, % | later, % | wasted, % | p95 wait, s | `bound`: fullest | later | wasted | wait |
|---|---|---:|---:|---:|---:|---:|---:|---:|---:|
";

/// Returns a row's line, given the scores of all seeds for each value of `reserve`.
pub(super) fn line(row: &Row, scores: &[Vec<Score>]) -> String {
    let columns: [fn(&Score) -> f64; 4] =
        [|it| 100.0 * it.fullest, |it| 100.0 * it.later, |it| 100.0 * it.wasted, |it| it.wait];
    let cells =
        scores.iter().flat_map(|seeds| columns.map(|column| cell(&seeds.iter().map(column).collect::<Vec<_>>())));
    let mark = if row.is_twin { "*Twin:* " } else { "" };
    format!("| {mark}{} | {} | {} |\n", row.workload.name, row.setup(), cells.collect::<Vec<_>>().join(" | "))
}

pub(super) fn is_recording() -> bool {
    env::var_os("QUOTUM_RECORD").is_some()
}

/// Returns whether a row is measured. `QUOTUM_ROWS` selects rows by parts of their names, separated by `|`.
pub(super) fn is_selected(name: &str) -> bool {
    env::var("QUOTUM_ROWS").map_or(true, |parts| parts.split('|').any(|part| name.contains(part)))
}

/// Compares a page's tables that have this header with the measured ones, or rewrites them.
pub(super) fn check(path: &str, header: &str, tables: &[String]) {
    assert!(env::var_os("QUOTUM_ROWS").is_none(), "QUOTUM_ROWS only prints rows, so the page was not checked");
    let page = fs::read_to_string(path).unwrap();
    let measured = replace_all(&page, header, tables);
    if is_recording() {
        return fs::write(path, measured).unwrap();
    }
    let changed = page.lines().zip(measured.lines()).filter(|(old, new)| !agrees(old, new));
    let changed: Vec<String> = changed.map(|(old, new)| format!("- {old}\n+ {new}")).collect();
    assert!(
        changed.is_empty() && page.lines().count() == measured.lines().count(),
        "{path} has changed by more than its noise. To accept that, run with QUOTUM_RECORD=1, and state in the commit \
         what each worse cell has bought.\n{}",
        changed.join("\n")
    );
}

/// Returns a page with the lines of each of its tables replaced.
fn replace_all(page: &str, header: &str, tables: &[String]) -> String {
    let parts: Vec<&str> = page.split(header).collect();
    assert_eq!(parts.len(), 1 + tables.len(), "the page must have one table for each group");
    let text_after =
        |part: &str| part.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect::<String>();
    parts[1..]
        .iter()
        .zip(tables)
        .fold(parts[0].to_owned(), |page, (part, table)| page + header + table + &text_after(part))
}

/// Formats the mean of the seeds and its noise, which is two standard errors. A noise of up to 1 is left out.
pub(super) fn cell(values: &[f64]) -> String {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let variance = values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0);
    let noise = (2.0 * (variance / count).sqrt()).ceil();
    if noise > 1.0 { format!("{mean:.0}±{noise}") } else { format!("{mean:.0}") }
}

/// Returns whether a line has the committed line's names, and every figure within the committed noise. It may lack
/// the last columns.
fn agrees(committed: &str, measured: &str) -> bool {
    let parse = |cell: &str| {
        let (mean, noise) = cell.trim().split_once('±').unwrap_or((cell.trim(), "1"));
        mean.parse::<u64>().ok().zip(noise.parse::<u64>().ok())
    };
    let [committed, measured] = [committed, measured].map(|line| line.trim().split_terminator('|').collect::<Vec<_>>());
    committed.len() >= measured.len()
        && committed.iter().zip(measured).all(|(old, new)| match (parse(old), parse(new)) {
            (Some((old, noise)), Some((new, _))) => old.abs_diff(new) <= noise,
            _ => *old == new,
        })
}

#[test]
fn only_changes_within_the_committed_noise_agree() {
    assert_eq!([cell(&[98.0, 102.0]), cell(&[7.0, 7.0])], ["100±4", "7"]);
    let measured =
        ["| a | 104 | 8 |", "| a | 105±9 | 7 |", "| a | 100 | 9 |", "| b | 100 | 7 |", "| a | 100 | 7 | 0 |"];
    assert_eq!(measured.map(|line| agrees("| a | 100±4 | 7 |", line)), [true, false, false, false, false]);
}
