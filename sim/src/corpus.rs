//! Regression seeds from `seeds.toml`: seeds that once failed. A sweep first runs those of its scenarios.
//!
//! Invariant: a malformed entry is an error and is never skipped.

/// A regression seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) scenario: String,
    pub(crate) seed: u64,
    /// A description of the bug that this seed found.
    pub(crate) why: String,
}

/// Returns the regression seeds in file order.
pub(crate) fn entries() -> Result<Vec<Entry>, String> {
    parse(include_str!("../seeds.toml"))
}

/// Parses the subset of TOML that the file uses: `[[seed]]` tables with three keys.
fn parse(text: &str) -> Result<Vec<Entry>, String> {
    let mut entries: Vec<Entry> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        let wrong = || format!("seeds.toml, line {}: cannot parse {line:?}", number + 1);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if line == "[[seed]]" {
            entries.push(Entry { scenario: String::new(), seed: 0, why: String::new() });
            continue;
        }

        let (key, value) = line.split_once('=').ok_or_else(wrong)?;
        let entry = entries.last_mut().ok_or_else(wrong)?;
        let value = value.trim();
        let text = value.trim_matches('"').to_owned();
        match key.trim() {
            "scenario" => entry.scenario = text,
            "seed" => entry.seed = value.parse().map_err(|_| wrong())?,
            "why" => entry.why = text,
            _ => return Err(wrong()),
        }
    }

    match entries.iter().find(|entry| entry.scenario.is_empty() || entry.why.is_empty()) {
        Some(entry) => Err(format!("seeds.toml: seed {} needs both `scenario` and `why`", entry.seed)),
        None => Ok(entries),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_names_a_scenario_that_exists() {
        for entry in entries().expect("seeds.toml is valid") {
            assert!(crate::catalogue::scenario(&entry.scenario).is_some(), "{}", entry.scenario);
        }
    }

    #[test]
    fn entry_without_why_is_rejected() {
        assert!(parse("[[seed]]\nscenario = \"swarm\"\nseed = 3\n").is_err());
    }
}
