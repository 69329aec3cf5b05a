//! The limits of LiteLLM's file: per minute, and per day.
//!
//! Knows their names, and where each may stand. Must not know what is limited.

use std::time::Duration;

use serde_saphyr::Spanned;

use super::{Entry, Reader};
pub(super) use crate::config::no_limit;
use crate::config::tree::Tree;
use crate::config::zone;
use crate::ledger::{WindowKind, WindowLength, Zone};
use crate::{Quota, Unit};

/// The limits of a deployment: LiteLLM's names, all of them per minute.
pub(super) const LIMITS: [(&str, Unit); 4] =
    [("tpm", Unit::Tokens), ("rpm", Unit::Requests), ("itpm", Unit::InputTokens), ("otpm", Unit::OutputTokens)];

/// The limits that are per day. LiteLLM looks for them among an entry's parameters alone.
const DAILY: [(&str, Unit); 2] = [("tpd", Unit::Tokens), ("rpd", Unit::Requests)];

impl<'a> Entry<'a> {
    /// A limit may stand in three places; LiteLLM believes them in this order.
    pub(super) fn limit(&self, name: &str) -> Option<(&'static str, &'a Spanned<Tree>)> {
        let places =
            [("", self.whole.get(name)), (".litellm_params", self.param(name)), (".model_info", self.about.get(name))];
        places.into_iter().find_map(|(place, value)| Some((place, value?)))
    }
}

impl<'a> Reader<'a> {
    /// Returns the name of a limit that is 0. Such an entry gets no traffic.
    pub(super) fn zero_limit(&self, entry: &Entry<'a>) -> Option<&'static str> {
        let minutes = LIMITS.into_iter().filter_map(|(name, _)| Some((name, entry.limit(name)?.1)));
        let days = DAILY.into_iter().filter_map(|(name, _)| Some((name, entry.param(name)?)));
        let is_zero = |written: &Spanned<Tree>| self.scalar(written).is_some_and(|text| text.trim().parse() == Ok(0.0));
        minutes.chain(days).find(|(_, written)| is_zero(written)).map(|(name, _)| name)
    }

    pub(super) fn quotas(&mut self, entry: &Entry<'a>) -> Vec<Quota> {
        let mut quotas = Vec::new();
        for (name, unit) in LIMITS {
            let Some((place, written)) = entry.limit(name) else { continue };
            let field = entry.field(&format!("{place}.{name}"));
            let Some(amount) = self.number(Some(written), &field, (1.0, Quota::MAX_AMOUNT as f64)) else { continue };
            match Quota::new(unit, amount as u64, Duration::from_secs(60)) {
                Ok(quota) => quotas.push(quota),
                Err(error) => self.problem(written.referenced, field, error.to_string()),
            }
        }
        if quotas.is_empty() { vec![no_limit()] } else { quotas }
    }

    /// Returns an entry's limits per day. All of a day's may be used at its start, as there.
    pub(super) fn daily(&mut self, entry: &Entry<'a>) -> Vec<Quota> {
        let field = |name: &str| entry.field(&format!(".litellm_params.{name}"));
        let written = entry.param("daily_reset_time");
        let reset = self.text(written, &field("daily_reset_time")).unwrap_or_else(|| "00:00".into());
        // Where a day begins at 08:00 UTC, clocks are eight hours behind.
        let Some(zone) = zone::offset(&format!("-{reset}")).and_then(|seconds| Zone::offset(seconds).ok()) else {
            let at = written.map_or(entry.params.at, |written| written.referenced);
            self.problem(
                at,
                field("daily_reset_time"),
                format!("`{reset}` is not a time in UTC; write it like '08:00'"),
            );
            return Vec::new();
        };
        let mut quotas = Vec::new();
        for (name, unit) in DAILY {
            let Some(written) = entry.param(name) else { continue };
            let amount = self.number(Some(written), &field(name), (1.0, Quota::MAX_AMOUNT as f64));
            let Some(amount) = amount else { continue };
            let quota = Quota::new(unit, amount as u64, WindowLength::DAY.duration());
            match quota.and_then(|quota| quota.at_once().of_kind(WindowKind::Day { zone })) {
                Ok(quota) => quotas.push(quota),
                Err(error) => self.problem(written.referenced, field(name), error.to_string()),
            }
        }
        quotas
    }
}
