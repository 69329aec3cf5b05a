//! Per-caller limits on requests in flight (`max_parallel_requests` in the callers file).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;

use super::template::Template;
use crate::config::model::callers::{self, KEY, KeyEntry, KeyHash, ModelLabels, Observed, display_name};
use crate::layer::parts::CallerLabels;
use crate::{CallerSlots, Limiter, Slots, SlotsError};

/// The `max_parallel_requests` of all rules and keys.
#[derive(Default)]
pub(super) struct SlotRules {
    /// The rule for `key` is first, so that a key over its own limit does not take its team's slots even briefly.
    templates: Vec<Template<Arc<CallerSlots>>>,
    /// A rule without `wait` inherits it, like any other setting.
    waits: Vec<Template<Duration>>,
    /// The kinds of caller that have at least one limit that is not in `observe` mode.
    pub(super) enforced_kinds: BTreeSet<String>,
}

impl SlotRules {
    pub(super) fn new(limiter: &Limiter, read: &callers::Callers, now: jiff::Timestamp) -> Result<Self, SlotsError> {
        let mut templates = Vec::new();
        let mut waits = Vec::new();
        let mut enforced_kinds = BTreeSet::new();

        for rule in read.rules_at(now) {
            if let Some(wait) = &rule.wait {
                Template::of(&mut waits, &rule.labels).add(rule, wait);
            }

            // Rules with the same labels share a name, so a caller that moves between them keeps its slots.
            if let Some(limit) = rule.max_parallel_requests {
                let slots = define(limiter, &rule.labels.join(" x "), limit, is_observed(&rule.observed))?;
                Template::of(&mut templates, &rule.labels).add(rule, &slots);
                if !is_observed(&rule.observed) {
                    enforced_kinds.insert(rule.labels.join(" x "));
                }
            }
        }

        // A key's own value works like a rule with `only`, and replaces one that lists the key.
        let mut keys: BTreeMap<(u32, bool), Vec<callers::LabelValues>> = BTreeMap::new();
        for (hash, key) in &read.keys {
            if let Some(limit) = key.max_parallel_requests {
                keys.entry((limit, is_observed(&key.observed))).or_default().push(vec![hash.to_vec()]);
            }
        }
        if keys.keys().any(|(.., is_observed)| !is_observed) {
            enforced_kinds.insert(KEY.to_owned());
        }

        for ((limit, is_observed), only) in keys {
            let slots = define(limiter, KEY, limit, is_observed)?;
            let template = Template::of(&mut templates, &[KEY.to_owned()]);
            for values in only {
                template.replace(values, Arc::clone(&slots));
            }
        }

        templates.sort_by_key(|template| template.labels != [KEY]);
        Ok(Self { templates, waits, enforced_kinds })
    }

    /// Returns the slots of every limit whose labels the request has.
    pub(super) fn of(
        &self,
        hash: &KeyHash,
        key: &KeyEntry,
        headers: &HeaderMap,
        model: ModelLabels<'_>,
    ) -> Vec<(Slots, CallerLabels)> {
        let mut found = Vec::new();
        for template in &self.templates {
            let labels = &template.labels;
            // A gateway's key has no `key` label, but its own value applies.
            let is_own = *labels == [KEY] && key.max_parallel_requests.is_some();
            let values = if is_own { Some(vec![&hash[..]]) } else { key.values(hash, labels, headers, model) };
            let Some(values) = values else { continue };
            let Some(slots) = template.get(&values) else { continue };

            let caller =
                CallerLabels { each: labels.join(" x ").into(), who: display_name(labels, &values, key).into() };
            let waits = self.waits.iter().find(|waits| waits.labels == *labels);
            let wait = if is_own { key.wait } else { waits.and_then(|waits| waits.get(&values).copied()) };
            found.push((slots.caller(&values).with_wait(wait), caller));
        }

        if found.iter().any(|(slots, _)| !slots.wait().is_zero()) {
            // A request queues for its smallest limit before it takes slots that more callers share. All requests use
            // this order, so no two wait for each other.
            let is_shared = |each: &str| !each.split(" x ").any(|label| label == KEY || label == callers::USER);
            found.sort_by_key(|(slots, caller)| (slots.limit(), is_shared(&caller.each)));
        }

        found
    }
}

fn is_observed(observed: &Option<Box<Observed>>) -> bool {
    observed.as_ref().is_some_and(|observed| observed.slots)
}

fn define(limiter: &Limiter, name: &str, limit: u32, is_observed: bool) -> Result<Arc<CallerSlots>, SlotsError> {
    let slots = limiter.caller_slots(name, limit)?;
    Ok(Arc::new(if is_observed { slots.observe() } else { slots }))
}
