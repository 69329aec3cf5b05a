//! Text tables for the terminal.

use std::ops::Range;

use crate::pod::terminal;
use unicode_width::UnicodeWidthStr;

/// Maximum width to which a column is padded, so that one long name does not widen every row.
const MAX_WIDTH: usize = 60;

/// Formats rows as aligned columns, with control characters escaped. The columns in `figures` are aligned to the right.
pub fn format_table(rows: &[impl AsRef<[String]>], figures: Range<usize>) -> String {
    let escaped = |row: &[String]| row.iter().map(|text| terminal::line(text)).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(|row| escaped(row.as_ref())).collect();

    let width = |i| rows.iter().filter_map(|row| row.get(i)).map(|text: &String| text.width()).max().unwrap_or(0);
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();

    let cell = |(i, text): (usize, &String)| {
        let padding = " ".repeat(widths[i].min(MAX_WIDTH).saturating_sub(text.width()));
        if figures.contains(&i) { format!("{padding}{text}") } else { format!("{text}{padding}") }
    };
    let line =
        |row: &Vec<String>| row.iter().enumerate().map(cell).collect::<Vec<_>>().join("  ").trim_end().to_owned();
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
