//! The rule files of Envoy's rate limit service, as the reference service reads them.
//!
//! Knows how they are written and where they lie. Must not know which rule a request finds. The invariant it keeps: a file
//! with a mistake gives no rules at all, and every mistake is named with its line.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Map, Value};
use serde_saphyr::{Location, Spanned};

use super::Check;
use crate::config::file::Text;
use crate::config::named::{self, FileError};
use crate::config::rules::{Level, Limit, Period, Rate, Rule, Rules, UNITS};
use crate::config::{summary, told};

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Written {
    domain: Text,
    descriptors: Option<Vec<Spanned<WrittenRule>>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct WrittenRule {
    key: Text,
    value: Text,
    rate_limit: Option<Spanned<WrittenLimit>>,
    descriptors: Option<Vec<Spanned<WrittenRule>>>,
    shadow_mode: Option<bool>,
    quota_mode: Option<bool>,
    share_threshold: Option<bool>,
    detailed_metric: Option<bool>,
    value_to_metric: Option<bool>,
    metadata: Option<Map<String, Value>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct WrittenLimit {
    unit: Text,
    requests_per_unit: Option<Spanned<i64>>,
    unlimited: Option<bool>,
    name: Text,
    replaces: Option<Vec<Spanned<Named>>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Named {
    name: Text,
}

/// Returns the rules in a folder's files, or in the one file that `path` names.
///
/// # Errors
/// If one cannot be read, or has a mistake.
pub(crate) fn load(path: &Path, merges: bool) -> Result<Rules, FileError> {
    read(&found(path)?, merges)
}

/// Returns the files with rules, and what stands in them.
///
/// # Errors
/// If one cannot be read.
pub(crate) fn found(path: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>, FileError> {
    files(path)?.into_iter().map(|file| Ok((file.clone(), named::read(&file)?))).collect()
}

/// Returns the files with rules in a folder, sorted by name, or the one that `path` names.
///
/// # Errors
/// If the folder cannot be read.
fn files(path: &Path) -> Result<Vec<PathBuf>, FileError> {
    if std::fs::metadata(path).map_err(|error| unreadable(path, &error))?.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = std::fs::read_dir(path).map_err(|error| unreadable(path, &error))?;
    let mut files: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.retain(|path| path.extension().is_some_and(|end| end == "yaml" || end == "yml") && path.is_file());
    files.sort();
    Ok(files)
}

fn unreadable(path: &Path, error: &std::io::Error) -> FileError {
    FileError::Unreadable(path.display().to_string(), error.to_string())
}

/// Returns the rules that stand in some files.
///
/// # Errors
/// Names everything that is wrong in one of them, by line.
pub(crate) fn read(files: &[(PathBuf, Vec<u8>)], merges: bool) -> Result<Rules, FileError> {
    let mut rules = Rules::default();
    for (path, bytes) in files {
        let text = named::text(path, bytes.clone())?;
        let name = path.display().to_string();
        let written: Written = told::parse(&text, &name).map_err(|problems| summary::invalid(path, &problems))?;
        let mut check = Check::new(&name, None);
        let domain =
            check.required(written.domain, Location::UNKNOWN, "domain", "the domain that Envoy's filter names");
        let level = check.level(written.descriptors, "descriptors");
        if let Some(domain) = domain
            && let Err(why) = rules.add(&domain.value, level, merges)
        {
            check.problem(domain.referenced, "domain", why);
        }
        if !check.problems.is_empty() {
            return Err(summary::invalid(path, &check.problems));
        }
    }
    Ok(rules)
}

impl Check<'_> {
    fn level(&mut self, written: Option<Vec<Spanned<WrittenRule>>>, field: &str) -> Level {
        let mut level = Level::default();
        for (i, written) in written.into_iter().flatten().enumerate() {
            let at = written.referenced;
            let written = written.value;
            let field = format!("{field}[{i}]");
            let limit = written.rate_limit.and_then(|limit| {
                let limit = self.limit(limit, &format!("{field}.rate_limit"))?;
                let shadow_mode = written.shadow_mode == Some(true);
                let quota_mode = written.quota_mode == Some(true);
                Some(Limit { shadow_mode, quota_mode, metadata: written.metadata.unwrap_or_default(), ..limit })
            });
            let next = self.level(written.descriptors, &format!("{field}.descriptors"));
            let rule = Rule {
                limit,
                is_shared: written.share_threshold == Some(true),
                detailed_metric: written.detailed_metric == Some(true),
                value_to_metric: written.value_to_metric == Some(true),
                next,
            };
            let [key, value] = [written.key, written.value].map(|text| text.map(|text| text.value).unwrap_or_default());
            if let Err(why) = level.add(&key, &value, rule) {
                self.problem(at, field, why);
            }
        }
        level
    }

    fn limit(&mut self, written: Spanned<WrittenLimit>, field: &str) -> Option<Limit> {
        let at = written.referenced;
        let WrittenLimit { unit, requests_per_unit, unlimited, name, replaces } = written.value;
        let replaces = replaces.into_iter().flatten().enumerate().filter_map(|(i, other)| {
            let at = other.referenced;
            self.required(other.value.name, at, &format!("{field}.replaces[{i}].name"), "the name of another rule")
        });
        let replaces = replaces.map(|name| name.value).collect();
        let rate = if unlimited == Some(true) {
            if let Some(unit) = unit {
                self.problem(unit.referenced, format!("{field}.unit"), "has no meaning beside unlimited; take one out");
            }
            None
        } else {
            let unit = self.required(unit, at, &format!("{field}.unit"), UNITS)?;
            let per = Period::named(&unit.value);
            let per = per.map_err(|why| self.problem(unit.referenced, format!("{field}.unit"), why)).ok();
            let hits = requests_per_unit.map_or(Ok(0), |hits| {
                u32::try_from(hits.value).map_err(|_| {
                    let message = format!("must lie between 0 and {}", u32::MAX);
                    self.problem(hits.referenced, format!("{field}.requests_per_unit"), message);
                })
            });
            Some(Rate { hits: hits.ok()?, per: per? })
        };
        Some(Limit { rate, name: name.map(|name| name.value).unwrap_or_default(), replaces, ..Limit::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(texts: &[&str]) -> Result<Rules, String> {
        let file = |(number, text): (usize, &&str)| (PathBuf::from(format!("{number}.yaml")), text.as_bytes().to_vec());
        super::read(&texts.iter().enumerate().map(file).collect::<Vec<_>>(), false).map_err(|error| error.to_string())
    }

    #[test]
    fn the_reference_services_example_is_read() {
        let rules = read(&["
domain: llm
descriptors:
  - key: tenant
    rate_limit: { unit: minute, requests_per_unit: 100000 }
  - key: tenant
    value: 'trial-*'
    shadow_mode: false
    share_threshold: true
    detailed_metric: true
    metadata: { tier: trial, weights: [1, 2.5, true] }
    rate_limit: { unit: SECOND, requests_per_unit: 5, name: trial, replaces: [{ name: all }] }
    descriptors:
      - key: code
        value: 404
        rate_limit:
          unlimited: true
"])
        .unwrap();
        let find = |entries: &[(&str, &str)]| rules.find("llm", entries).unwrap().limit.clone();
        assert_eq!(find(&[("tenant", "a")]).rate, Some(Rate { hits: 100_000, per: Period::Minute }));
        let trial = find(&[("tenant", "trial-7")]);
        assert_eq!((trial.rate.unwrap().hits, &*trial.name, &*trial.replaces), (5, "trial", &["all".to_owned()][..]));
        assert_eq!(Value::Object(trial.metadata), serde_json::json!({ "tier": "trial", "weights": [1, 2.5, true] }));
        assert_eq!(find(&[("tenant", "trial-7"), ("code", "404")]).rate, None);
    }

    #[test]
    fn a_mistake_is_named_with_its_line() {
        let rule = |limit: &str| format!("domain: d\ndescriptors:\n  - key: k\n    rate_limit: {limit}");
        for (text, said) in [
            (
                rule("{ unit: month, requests_per_unit: 1 }"),
                "0.yaml:4:25: descriptors[0].rate_limit.unit: a limit per month is not held: write second, minute, hour or day",
            ),
            (rule("{ requests_per_unit: 1 }"), "rate_limit.unit: is missing"),
            (rule("{ unit: minute, requests_per_unit: -1 }"), "must lie between 0 and 4294967295"),
            (rule("{ unlimited: true, unit: minute }"), "has no meaning beside unlimited"),
            (rule("{ unit: minute, request_per_unit: 1 }"), "did you mean requests_per_unit?"),
            ("descriptors: []".into(), "domain: is missing"),
            ("domain: d\ndescriptors:\n  - value: x".into(), "0.yaml:3:5: descriptors[0]: has no key"),
        ] {
            let error = read(&[&text]).unwrap_err();
            assert!(error.contains(said), "{error}");
        }
        assert!(
            read(&["domain: d", "domain: d"])
                .unwrap_err()
                .contains("1.yaml:1:9: domain: the domain `d` has another file")
        );
    }
}
