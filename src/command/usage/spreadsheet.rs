//! CSV cells that a spreadsheet neither runs as a formula nor converts to a number or a date.

use quotum::pod::terminal;

/// The characters that start a formula, and their full-width forms.
const FORMULA: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// Returns a CSV cell that stays text. It starts with an apostrophe if `mark` is set or if it could be converted.
pub(super) fn text_cell(text: &str, mark: bool) -> String {
    let text = terminal::line(text);
    let mut cell = String::from(if mark || is_converted(&text) { "'" } else { "" });

    // Where the list separator is a semicolon, a spreadsheet starts a new cell after each one, even within quotes.
    for (i, part) in text.split(';').enumerate() {
        if i > 0 {
            cell.push_str(if part.trim_start_matches([' ', '"']).starts_with(FORMULA) { ";'" } else { ";" });
        }
        cell.push_str(part);
    }

    if cell.contains([',', ';', '"', ' ']) { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell }
}

/// Returns whether a spreadsheet may read the text as something else. Formulas, numbers, times and error values all
/// start with a character that is not a letter. Only booleans and dates such as `Mar-3` start with one.
fn is_converted(text: &str) -> bool {
    let text = text.trim_end().to_lowercase();
    let (word, rest) = text.split_at(text.find(|c: char| !c.is_alphabetic()).unwrap_or(text.len()));

    let is_month = word.len() >= 3 && MONTHS.iter().any(|month| month.starts_with(word));
    let is_date = is_month && rest.trim_start_matches([' ', '-', '/', '.', ',']).starts_with(char::is_numeric);
    let is_path = text.starts_with('/');

    (word.is_empty() && !is_path) || is_date || text == "true" || text == "false"
}
