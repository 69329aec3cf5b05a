//! Validation of the caller classes that share a deployment's limit.

use std::collections::BTreeMap;

use serde_saphyr::{Location, Spanned};

use crate::config::model::deployment::{ClassFrom, Classes};
use crate::config::yaml::setting::Text;
use crate::config::yaml::setting::{Check, name};
use crate::config::yaml::tree::{Tree, json_of, locate};
use crate::ledger::{DEFAULT_CLASS, MAX_CLASSES};
use crate::pod::terms;
use crate::quota::Guarantee;

/// The prefix in `class_from: header NAME`.
const HEADER: &str = "header ";

pub(super) fn classes(
    check: &mut Check<'_>,
    weights: Option<Spanned<BTreeMap<String, Spanned<Tree>>>>,
    from: Text,
    at: Location,
    field: &str,
) -> Classes {
    let path = format!("{field}.classes");
    let from = from.map(|from| check.written(from, format!("{field}.class_from")));
    let from = check.parsed(from, |text| match text.strip_prefix(HEADER) {
        Some(header) => match header.trim().parse() {
            Ok(header) => Ok(ClassFrom::Header(header)),
            Err(_) => Err(format!("`{header}` is not a valid header name")),
        },
        None if text == "key" => Ok(ClassFrom::Key),
        None => Err(format!("`{text}` is not one of: key, header NAME")),
    });

    let at = weights.as_ref().map_or(at, |weights| weights.referenced);
    let mut known = Vec::new();
    let mut guarantees = Vec::new();
    for (class, written) in weights.map(|weights| weights.value).unwrap_or_default() {
        let path = format!("{path}.{class}");
        if let Err(message) = name(&class) {
            check.problem(written.referenced, &path, message);
        }

        let terms = match terms::class(&json_of(&written.value)) {
            Ok(terms) => terms,
            Err(problem) => {
                check.problem(locate(&written, &problem.path), problem.field_in(&path), problem.message);
                continue;
            }
        };

        let guaranteed = terms.guaranteed.and_then(Guarantee::millionths_of).filter(|millionths| *millionths > 0);
        guarantees.extend(guaranteed.map(|millionths| (class.clone(), millionths)));

        let path = if matches!(written.value, Tree::Map(_)) { format!("{path}.weight") } else { path };
        let weight = Spanned::new(terms.weight, locate(&written, &["weight"]), written.defined);
        known.extend(check.bounded_integer(Some(&weight), &path, 0).map(|weight| (class, weight)));
    }

    if let Err(message) = Guarantee::check_sum(guarantees.iter().map(|(_, millionths)| *millionths)) {
        check.problem(at, &path, message);
    }
    if known.iter().filter(|(class, _)| class != DEFAULT_CLASS).count() > MAX_CLASSES {
        let message = format!(
            "has too many classes: at most {MAX_CLASSES} are allowed besides `{DEFAULT_CLASS}`. Merge \
                 classes that have the same weight"
        );
        check.problem(at, path, message);
    }

    Classes { weights: known, from: from.unwrap_or_default(), guarantees }
}
