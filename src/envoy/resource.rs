//! Conversion of xDS resources into rule documents.

use prost::Message;
use prost_types::Any;
use serde_json::Map;

use super::json;
use super::message::{self, RuleSet};
use crate::config::Problem;
use crate::config::model::rules::merge::{Document, Domain, Entry};
use crate::config::model::rules::{Limit, Period, Rate, Rule};

pub(super) const TYPE_URL: &str = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig";

/// Decodes one resource of a snapshot.
pub(super) fn parse(resource: &Any) -> Document {
    let mut set = RuleSet::default();
    let is_rules = resource.type_url.is_empty() || resource.type_url.rsplit('/').next() == TYPE_URL.rsplit('/').next();
    // `merge` keeps the fields before an error. The name comes first, so a damaged resource can usually be identified.
    let decoded = if is_rules {
        set.merge(&*resource.value).map_err(|error| error.to_string())
    } else {
        Err(format!("has the unexpected type {:?}", resource.type_url))
    };

    let origin = format!("xds resource {:?}", if set.name.is_empty() { &set.domain } else { &set.name });
    let domain = match decoded {
        Err(why) => Err(vec![problem(&origin, "(the resource)".into(), why)]),
        Ok(()) if set.domain.is_empty() => Err(vec![problem(&origin, "domain".into(), "is missing".into())]),
        Ok(()) => {
            let entries = entries(set.descriptors, &origin, "descriptors");
            Ok(Some(Domain { name: set.domain, place: origin.clone(), entries }))
        }
    };

    Document { origin, is_optional: false, domain, warnings: Vec::new() }
}

fn problem(place: &str, field: String, message: String) -> Problem {
    Problem { place: place.into(), field, message, unreadable: false }
}

fn entries(rules: Vec<message::Rule>, place: &str, path: &str) -> Vec<Entry> {
    let entry = |(i, written): (usize, message::Rule)| {
        let field = format!("{path}[{i}]");
        let (limit, problems) = match limit(&written) {
            Ok(limit) => (limit, Vec::new()),
            Err(why) => (None, vec![problem(place, format!("{field}.rate_limit.unit"), why)]),
        };

        let rule = Rule { limit, detailed_metric: written.detailed_metric, ..Rule::default() };
        let children = Some(entries(written.descriptors, place, &format!("{field}.descriptors")));
        Entry { key: written.key, value: written.value, place: place.into(), field, rule, children, problems }
    };

    rules.into_iter().enumerate().map(entry).collect()
}

fn limit(rule: &message::Rule) -> Result<Option<Limit>, String> {
    let Some(limit) = &rule.rate_limit else { return Ok(None) };
    let per = if limit.unlimited { None } else { Some(Period::of_rule(limit.unit)?) };

    Ok(Some(Limit {
        rate: per.map(|per| Rate { hits: limit.requests_per_unit, per }),
        name: limit.name.clone(),
        replaces: limit.replaces.iter().map(|other| other.name.clone()).collect(),
        shadow_mode: rule.shadow_mode,
        quota_mode: rule.quota_mode,
        metadata: rule.metadata.as_ref().map_or_else(Map::new, json::from_struct),
    }))
}
