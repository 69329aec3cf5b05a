//! Upstream limits learned from the providers' responses, for `/status` and metrics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Limiter;
use crate::ledger::LimitId;

/// An upstream's current per-minute limit for one unit, as learned from its responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LearnedLimit {
    /// The unit, such as `tokens` or `requests`.
    pub unit: String,
    /// The amount that the upstream allows per minute.
    pub limit: u64,
    /// The part of that amount used by clients outside this fleet.
    pub used_by_others: u64,
}

impl LearnedLimit {
    /// Returns the learned upstream limits for the given limit ids. Limits with nothing learned are omitted.
    pub fn all<'a>(limiter: &Limiter, limits: impl Iterator<Item = &'a str>) -> BTreeMap<String, Vec<Self>> {
        let known = limiter.learned();
        let learned = limits.map(|name| {
            let of_limit = known.iter().filter(|(limit, ..)| *limit == LimitId::of(name));
            let learned = of_limit.map(|(_, unit, learned, _)| Self {
                unit: unit.name().to_owned(),
                limit: learned.limit,
                used_by_others: learned.others,
            });
            (name.to_owned(), learned.collect::<Vec<_>>())
        });
        learned.filter(|(_, learned)| !learned.is_empty()).collect()
    }
}
