//! Parser for the settings of one caller class, shared by quotum's config file and Python's `Limiter`.

use serde_json::Value;

use super::value::{Problem, number, quoted};
use crate::quota::Guarantee;

/// The settings of a class.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct ClassTerms {
    /// The class's weight. The range is not checked here, because it differs between the config file and Python.
    pub weight: i64,
    /// The guaranteed share, in percent.
    pub guaranteed: Option<f64>,
}

/// Reads a weight, or a map such as `{ weight: 9, guaranteed: 50% }`. The weight in a map defaults to 1.
///
/// # Errors
/// If a field is unknown or has an invalid value.
pub fn class(written: &Value) -> Result<ClassTerms, Problem> {
    let Value::Object(fields) = written else { return Ok(ClassTerms { weight: weight(written)?, guaranteed: None }) };

    let mut terms = ClassTerms { weight: 1, guaranteed: None };
    for (name, value) in fields {
        match name.as_str() {
            "weight" | "guaranteed" if value.is_null() => {}
            "weight" => terms.weight = weight(value).map_err(|problem| problem.under(name))?,
            "guaranteed" => terms.guaranteed = Some(percent(value).map_err(|problem| problem.under(name))?),
            _ => return Err(Problem::new("unknown field. A class has `weight` and `guaranteed`").under(name)),
        }
    }
    Ok(terms)
}

fn weight(written: &Value) -> Result<i64, Problem> {
    let weight = number(written).filter(|weight| weight.fract() == 0.0);
    weight.map(|weight| weight as i64).ok_or_else(|| {
        let advice = "Write a whole number, or a map such as { weight: 9, guaranteed: 50% }";
        Problem::new(format!("{} is not a weight. {advice}", quoted(written)))
    })
}

fn percent(written: &Value) -> Result<f64, Problem> {
    let percent = written.as_str().and_then(|text| text.trim().strip_suffix('%')?.trim().parse::<f64>().ok());
    percent.filter(|percent| Guarantee::millionths_of(*percent).is_some()).ok_or_else(|| {
        let advice = "Write a percentage from 0% to 100% with its percent sign, such as 50%";
        Problem::new(format!("{} is not a share of the limit. {advice}", quoted(written)))
    })
}
