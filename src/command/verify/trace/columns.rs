//! The choice of a trace's columns by their titles.

use anyhow::{Context, Result, bail, ensure};
use csv::StringRecord;

const ROLES: [&str; 3] = ["time", "input", "output"];

/// For each role, the words of which a title needs one, and the only others that it may have.
const WORDS: [[&str; 2]; 3] = [
    [
        "time timestamp ts t date datetime arrival arrived created start started second seconds offset",
        "at utc local unix epoch s sec ms millis milliseconds stamp event generated",
    ],
    ["input prompt context request prefill in", OF_TOKENS],
    ["output completion generated response decode out", OF_TOKENS],
];
const OF_TOKENS: &str = "token tokens count num n number of total usage len length gen ai llm";

/// The words of titles whose numbers are no tokens, or not all of them.
const MISLEADING: &str = "cost spend usd price status cached cache latency duration bytes total id max";

/// Splits a title at punctuation and in camel case.
fn words(title: &str) -> Vec<String> {
    let mut text = String::new();
    let mut previous = ' ';
    for char in title.chars() {
        if previous.is_lowercase() && char.is_uppercase() {
            text.push(' ');
        }
        text.push(if char.is_alphanumeric() { char.to_ascii_lowercase() } else { ' ' });
        previous = char;
    }

    text.replace("tokens", " tokens ").split_whitespace().map(str::to_owned).collect()
}

fn is_among(word: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

fn has_word(title: &str, list: &str) -> bool {
    words(title).iter().any(|word| is_among(word, list))
}

fn has_role(title: &str, role: usize) -> bool {
    let [needed, allowed] = WORDS[role];
    has_word(title, needed) && words(title).iter().all(|word| is_among(word, needed) || is_among(word, allowed))
}

pub(super) fn is_in_ms(title: &str) -> bool {
    has_word(title, "ms millis milliseconds")
}

/// Returns whether a row has titles for at least two roles. A flag that gives a column's number names no title.
pub(super) fn is_header(record: &StringRecord, named: [Option<&str>; 3]) -> bool {
    let name = |role: usize| named[role].filter(|name| name.parse::<usize>().is_err());
    let is_title = |cell, role| has_role(cell, role) || name(role).is_some_and(|name| name.eq_ignore_ascii_case(cell));
    (0..3).filter(|role| record.iter().any(|cell| is_title(cell, *role))).count() >= 2
}

pub(super) fn describe(header: Option<&StringRecord>, column: usize) -> String {
    let title = header.and_then(|header| header.get(column)).map(|title| format!(" ({title:.40})"));
    format!("column {}{}", column + 1, title.unwrap_or_default())
}

/// Returns the column of each role. `width` is the number of cells in the first row of data.
pub(super) fn choose(header: Option<&StringRecord>, width: usize, named: [Option<&str>; 3]) -> Result<[usize; 3]> {
    let titles: Vec<&str> = header.into_iter().flatten().collect();
    let mut chosen = [0; 3];

    for (role, word) in ROLES.into_iter().enumerate() {
        let fits = |title| named[role].map_or_else(|| has_role(title, role), |name| name.eq_ignore_ascii_case(title));
        let mut found: Vec<usize> = (0..titles.len()).filter(|at| fits(titles[*at])).collect();
        // A column `prompt` beside `prompt_tokens` holds the text.
        let is_count = |at: &usize| has_word(titles[*at], "token tokens");
        if found.iter().any(is_count) {
            found.retain(is_count);
        }

        chosen[role] = match (&found[..], named[role]) {
            ([only], _) => *only,
            ([one, other, ..], _) => {
                let one = describe(header, *one);
                let other = describe(header, *other);
                bail!("{one} and {other} may both be the {word}. Choose one with --{word}-column")
            }
            ([], Some(name)) => {
                let number = name.parse().ok().filter(|number| (1..=width.max(titles.len())).contains(number));
                number.with_context(|| format!("there is no column `{name}`. Correct --{word}-column"))? - 1
            }
            ([], None) if width <= 3 && titles.get(role).is_none_or(|title| !has_word(title, MISLEADING)) => role,
            ([], None) => bail!("no column is clearly the {word}. Give its title or number with --{word}-column"),
        };

        let column = describe(header, chosen[role]);
        ensure!(
            !chosen[..role].contains(&chosen[role]),
            "{column} would be read twice. Name all three columns with flags such as --{word}-column"
        );
    }

    Ok(chosen)
}
