//! Validation of requests to `/budgets`.
//!
//! Invariant: a parameter that cannot be applied is an error, so that a typo never adjusts a different limit.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use serde_json::{Map, Value};

/// Maximum number of choices that a message lists.
pub(crate) const MAX_CHOICES: usize = 20;

const EXAMPLE: &str = r#"Send JSON such as {"each": "user", "value": "alice", "unit": "usd", "subtract": 2.5}."#;

/// Why a request is rejected.
#[derive(Debug)]
pub struct Problem {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl Problem {
    /// Returns the problem of a malformed or ambiguous request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self { status: StatusCode::BAD_REQUEST, message: message.into() }
    }

    /// Returns the problem of a request whose target does not exist.
    pub fn unknown(message: impl Into<String>) -> Self {
        Self { status: StatusCode::NOT_FOUND, message: message.into() }
    }

    pub(super) fn unavailable(why: &str) -> Self {
        let message = format!("This pod cannot handle the request, because {why}. Use another pod.");
        Self { status: StatusCode::SERVICE_UNAVAILABLE, message }
    }
}

/// Returns a sentence that lists the first few distinct choices.
pub fn choices(all: impl IntoIterator<Item = impl Into<String>>) -> String {
    choices_and_more(all, 0)
}

/// Like [`choices`], if there are also `unnamed` others.
pub(crate) fn choices_and_more(all: impl IntoIterator<Item = impl Into<String>>, unnamed: usize) -> String {
    let all: BTreeSet<String> = all.into_iter().map(Into::into).collect();
    if all.is_empty() {
        return "None is configured.".into();
    }

    let first = all.iter().take(MAX_CHOICES).map(String::as_str).collect::<Vec<_>>().join("; ");
    match all.len().saturating_sub(MAX_CHOICES) + unnamed {
        0 => format!("Choose one of: {first}."),
        more => format!("Choose one of: {first}; or {more} more."),
    }
}

/// The accounts that a request names.
#[derive(Debug, PartialEq)]
pub enum Target {
    /// All deployments' budgets, and the callers that the configuration names.
    All,
    /// The named callers of the rules with these labels.
    Rule(Vec<String>),
    /// The same, and the callers of those rules that recently sent a request to this pod.
    Active(Vec<String>),
    /// One caller, as pairs of a label and its value.
    Caller(Vec<(String, String)>),
    /// A deployment's budget, by `budget_id` or deployment id.
    Deployment(String),
    /// A descriptor of Envoy's service, with the keys and values of its entries.
    Descriptor {
        /// The descriptor's domain.
        domain: String,
        /// Its entries, in order.
        entries: Vec<(String, String)>,
    },
}

/// A change to the usage of one limit.
#[derive(Debug, PartialEq)]
pub(super) struct Adjustment {
    pub(super) unit: Option<String>,
    pub(super) window: Option<String>,
    pub(super) change: Change,
}

/// The amounts are in the limit's unit, and are not negative.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Change {
    Add(f64),
    Subtract(f64),
    Set(f64),
}

impl Change {
    /// Returns whether it sets the usage to zero, which also clears a debt.
    pub(super) fn is_reset(self) -> bool {
        self == Self::Set(0.0)
    }
}

/// The parameters that name a target.
#[derive(Default)]
struct Names {
    each: Vec<String>,
    value: Vec<String>,
    deployment: Vec<String>,
    domain: Vec<String>,
}

impl Names {
    fn from_query(query: &str) -> Result<Self, Problem> {
        let mut names = Self::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let message = "Unknown query parameter. Use each, value, deployment or domain.";
            names.field(&name).ok_or_else(|| Problem::invalid(message))?.push(value.into_owned());
        }
        Ok(names)
    }

    fn field(&mut self, name: &str) -> Option<&mut Vec<String>> {
        match name {
            "each" => Some(&mut self.each),
            "value" => Some(&mut self.value),
            "deployment" => Some(&mut self.deployment),
            "domain" => Some(&mut self.domain),
            _ => None,
        }
    }

    fn target(self) -> Result<Target, Problem> {
        let Self { mut each, value, mut deployment, mut domain } = self;
        if deployment.len() + domain.len() > 1 || (!deployment.is_empty() && each.len() + value.len() > 0) {
            return Err(Problem::invalid("Several targets are named. Name one caller, deployment or descriptor."));
        }
        if let Some(deployment) = deployment.pop() {
            return Ok(Target::Deployment(deployment));
        }

        if let [labels] = &each[..]
            && value.len() != 1
        {
            // `/status` joins the labels of a rule with ` x `.
            each = labels.split(',').flat_map(|part| part.split(" x ")).map(|label| label.trim().to_owned()).collect();
        }

        let domain = domain.pop();
        if domain.is_none() && value.is_empty() {
            return Ok(if each.is_empty() { Target::All } else { Target::Rule(each) });
        }
        if each.len() != value.len() || each.is_empty() {
            return Err(Problem::invalid(
                "Each label needs one value, as in each=team&value=search&each=model&value=gpt-4o.",
            ));
        }

        let pairs = each.into_iter().zip(value).collect();
        Ok(match domain {
            None => Target::Caller(pairs),
            Some(domain) => Target::Descriptor { domain, entries: pairs },
        })
    }
}

/// Parses the query of a `GET`.
pub(super) fn lookup(query: &str) -> Result<Target, Problem> {
    let (active, others): (Vec<&str>, Vec<&str>) = query.split('&').partition(|part| part.starts_with("active="));

    let target = Names::from_query(&others.join("&"))?.target()?;

    match (target, &active[..]) {
        (target, [] | ["active=false"]) => Ok(target),
        (Target::Rule(labels), ["active=true"]) => Ok(Target::Active(labels)),
        _ => Err(Problem::invalid("`active` applies to the list of one rule, as in each=team&active=true.")),
    }
}

/// Parses a `POST`. Its target may be in the query or in the body.
pub(super) fn adjustment(query: &str, body: &[u8]) -> Result<(Target, Adjustment), Problem> {
    let fields: Map<String, Value> = serde_json::from_slice(body)
        .map_err(|_| Problem::invalid(format!("The body is not a JSON object. {EXAMPLE}")))?;

    let mut names = Names::from_query(query)?;
    let mut unit = None;
    let mut window = None;
    let mut changes = Vec::new();
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
        let wrong = |what: &str| Problem::invalid(format!("`{name}` must be {what}."));
        let text = |value: &Value| match value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
            _ => Err(wrong("a string")),
        };
        let amount =
            || value.as_f64().filter(|amount| *amount >= 0.0).ok_or_else(|| wrong("a number that is not negative"));

        match name.as_str() {
            "unit" => unit = Some(text(value)?.to_ascii_lowercase().replace('-', "_")),
            "window" => window = Some(text(value)?.to_ascii_lowercase()),
            "add" => changes.push(Change::Add(amount()?)),
            "subtract" => changes.push(Change::Subtract(amount()?)),
            "set" => changes.push(Change::Set(amount()?)),
            "reset" => {
                if value.as_bool().ok_or_else(|| wrong("true"))? {
                    changes.push(Change::Set(0.0));
                }
            }
            name => {
                let message = "Unknown field. Use each, value, deployment, domain, unit, window, add, subtract, set or \
                               reset.";
                let field = names.field(name).ok_or_else(|| Problem::invalid(message))?;
                for value in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
                    field.push(text(value)?);
                }
            }
        }
    }

    let [change] = changes[..] else {
        return Err(Problem::invalid(format!("Exactly one of add, subtract, set and reset is required. {EXAMPLE}")));
    };
    Ok((names.target()?, Adjustment { unit, window, change }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_labels_can_be_repeated_or_joined() {
        let pairs = vec![("team".into(), "r&d é".into()), ("model".into(), "a,b".into())];
        for query in [
            "each=team&value=r%26d+%C3%A9&each=model&value=a,b",
            "each=team,model&value=r%26d%20é&value=a,b",
            "each=team+x+model&value=r%26d%20é&value=a,b",
        ] {
            assert_eq!(lookup(query).unwrap(), Target::Caller(pairs.clone()), "{query}");
        }
    }

    #[test]
    fn unclear_requests_are_rejected() {
        for query in ["value=a", "each=a&value=b&value=c", "user=a", "deployment=a&each=b", "domain=d"] {
            assert_eq!(lookup(query).unwrap_err().status, 400, "{query}");
        }
        for body in [
            "",
            "[]",
            "{}",
            r#"{"add": 1, "set": 1}"#,
            r#"{"add": -1}"#,
            r#"{"add": "1"}"#,
            r#"{"reset": false}"#,
            r#"{"add": 1, "windw": "1h"}"#,
            r#"{"add": 1, "deployment": "b"}"#,
        ] {
            assert_eq!(adjustment("deployment=a", body.as_bytes()).unwrap_err().status, 400, "{body}");
        }
        assert_eq!(adjustment("deployment=a", br#"{"reset": true}"#).unwrap().1.change, Change::Set(0.0));
    }
}
