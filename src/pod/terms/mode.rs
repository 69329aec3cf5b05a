//! Parser for the `mode` setting: `strict`, `observe`, `{ elastic: { beta } }` or `{ sum: { margin } }`.

use serde_json::Value;

use super::value::{Problem, number, quoted};
use crate::{Margin, Mode, Portion};

const ELASTIC: &str = "{ elastic: { beta: 0.05 } }";
const SUM: &str = "{ sum: { margin: auto } }";

/// Parses a mode. `allows_zero_beta` is set for `model_info.quotum`, which accepts `beta: 0` for compatibility.
///
/// # Errors
/// If the mode is invalid. Each message shows the correct form.
pub fn mode(written: &Value, allows_zero_beta: bool) -> Result<Mode, Vec<Problem>> {
    let (name, settings) = match written {
        Value::String(name) => (name, None),
        Value::Object(modes) => match modes.iter().next() {
            Some((name, settings)) if modes.len() == 1 => (name, Some(settings)),
            Some(_) => return Err(vec![Problem::new("names several modes; keep one")]),
            None => return Err(vec![Problem::new("names no mode; write `strict`")]),
        },
        other => {
            let message = format!("{} is not a mode; write strict, observe, {ELASTIC} or {SUM}", quoted(other));
            return Err(vec![Problem::new(message)]);
        }
    };

    let under_name = |problems: Vec<Problem>| problems.into_iter().map(|problem| problem.under(name)).collect();
    let message = match (name.as_str(), settings) {
        ("strict", None | Some(Value::Null)) => return Ok(Mode::Strict),
        ("observe", None | Some(Value::Null)) => return Ok(Mode::Observe),
        ("elastic", Some(settings)) => {
            let beta = only_setting(settings, "beta", ELASTIC, |value| beta(value, allows_zero_beta));
            return beta.map(|beta| Mode::Elastic { beta }).map_err(under_name);
        }
        ("sum", Some(settings)) => {
            let margin = only_setting(settings, "margin", SUM, margin);
            return margin.map(|margin| Mode::Sum { margin }).map_err(under_name);
        }
        ("strict" | "observe", _) => format!("`{name}` has no settings; write mode: {name}"),
        ("elastic", _) => {
            format!("`elastic` needs its beta, the fraction by which usage may exceed the limit. Write {ELASTIC}")
        }
        ("sum", _) => format!("`sum` needs its margin, the fraction of the limit to hold back. Write {SUM}"),
        _ => format!("`{name}` is not one of: strict, observe, {ELASTIC}, {SUM}"),
    };
    Err(vec![Problem::new(message)])
}

fn only_setting<T>(
    settings: &Value,
    name: &str,
    example: &str,
    read: impl Fn(&Value) -> Result<T, Problem>,
) -> Result<T, Vec<Problem>> {
    let Value::Object(map) = settings else {
        return Err(vec![Problem::new(format!("{} is not a map of settings. Write {example}", quoted(settings)))]);
    };

    let unknown = Problem::new(format!("is not a setting of this mode. The only setting is {name}"));
    let mut problems: Vec<Problem> =
        map.keys().filter(|key| *key != name).map(|key| unknown.clone().under(key)).collect();

    match map.get(name).ok_or_else(|| Problem::new(format!("is missing; write {example}"))).and_then(read) {
        Ok(value) if problems.is_empty() => return Ok(value),
        Ok(_) => {}
        Err(problem) => problems.push(problem.under(name)),
    }
    Err(problems)
}

fn beta(written: &Value, allows_zero: bool) -> Result<Portion, Problem> {
    let portion = number(written).and_then(|number| Portion::new(number).ok());
    portion.filter(|portion| allows_zero || *portion != Portion::ZERO).ok_or_else(|| {
        let advice = "Write a number over 0 and under 1, such as 0.05 for 5%";
        Problem::new(format!("{} is not a part of the limit expressed as a fraction. {advice}", quoted(written)))
    })
}

fn margin(written: &Value) -> Result<Margin, Problem> {
    if written == "auto" {
        return Ok(Margin::Auto);
    }
    let percent = written.as_str().and_then(|text| text.strip_suffix('%')?.trim().parse::<f64>().ok());
    percent.and_then(|percent| Portion::new(percent / 100.0).ok()).map(Margin::Fixed).ok_or_else(|| {
        let advice = "Write `auto`, or a percentage of the limit from 0% to under 100%, such as 10%";
        Problem::new(format!("{} is not a margin. {advice}", quoted(written)))
    })
}
