//! Per-minute and per-day limits in a LiteLLM file.

use std::time::Duration;

use serde_saphyr::Spanned;

use super::{Entry, Reader};
pub(super) use crate::config::model::deployment::no_limit;
use crate::config::yaml::tree::Tree;
use crate::ledger::{WindowKind, WindowLength, Zone};
use crate::pod::zone;
use crate::{Quota, Unit};

/// LiteLLM's names for a deployment's per-minute limits.
pub(super) const LIMITS: [(&str, Unit); 4] =
    [("tpm", Unit::Tokens), ("rpm", Unit::Requests), ("itpm", Unit::InputTokens), ("otpm", Unit::OutputTokens)];

/// The per-day limits. LiteLLM reads them only from an entry's `litellm_params`.
const DAILY: [(&str, Unit); 2] = [("tpd", Unit::Tokens), ("rpd", Unit::Requests)];

impl<'a> Entry<'a> {
    /// Returns a limit and the section that sets it. The three sections are checked in LiteLLM's order of precedence.
    pub(super) fn limit(&self, name: &str) -> Option<(&'static str, &'a Spanned<Tree>)> {
        let places = [
            ("", self.root.get(name)),
            (".litellm_params", self.param(name)),
            (".model_info", self.model_info.get(name)),
        ];
        places.into_iter().find_map(|(place, value)| Some((place, value?)))
    }
}

impl<'a> Reader<'a> {
    /// Returns the name of a limit that is 0. Such an entry gets no traffic.
    pub(super) fn zero_limit(&self, entry: &Entry<'a>) -> Option<&'static str> {
        let minutes = LIMITS.into_iter().filter_map(|(name, _)| entry.limit(name).map(|(_, written)| (name, written)));
        let days = DAILY.into_iter().filter_map(|(name, _)| Some((name, entry.param(name)?)));
        let is_zero = |written: &Spanned<Tree>| self.scalar(written).is_some_and(|text| text.trim().parse() == Ok(0.0));
        minutes.chain(days).find(|(_, written)| is_zero(written)).map(|(name, _)| name)
    }

    /// Returns a limit's amount. LiteLLM accepts negative and huge ones, which mean no limit and cause a warning.
    fn limit_amount(&mut self, written: &Spanned<Tree>, field: &str) -> Option<u64> {
        let max = Quota::MAX_AMOUNT as f64;
        let why = match self.scalar(written).and_then(|text| text.replace('_', "").trim().parse::<f64>().ok()) {
            Some(amount) if amount < 0.0 => "negative".to_owned(),
            Some(amount) if amount > max => format!("above {max}"),
            _ => return self.number(Some(written), field, 1.0..=max).map(|amount| amount as u64),
        };

        self.out_of_range.push(format!("{field} ({why})"));
        None
    }

    pub(super) fn quotas(&mut self, entry: &Entry<'a>) -> Vec<Quota> {
        let mut quotas = Vec::new();
        for (name, unit) in LIMITS {
            let Some((place, written)) = entry.limit(name) else { continue };
            let field = entry.field(&format!("{place}.{name}"));
            let Some(amount) = self.limit_amount(written, &field) else { continue };
            match Quota::new(unit, amount, Duration::from_secs(60)) {
                Ok(quota) => quotas.push(quota),
                Err(error) => self.problem(written.referenced, field, error.to_string()),
            }
        }

        if quotas.is_empty() { vec![no_limit()] } else { quotas }
    }

    /// Returns an entry's per-day limits. As in LiteLLM, the whole amount is available from the start of the day.
    pub(super) fn daily(&mut self, entry: &Entry<'a>) -> Vec<Quota> {
        let field = |name: &str| entry.field(&format!(".litellm_params.{name}"));
        let written = entry.param("daily_reset_time");
        let reset = self.text(written, &field("daily_reset_time")).unwrap_or_else(|| "00:00".into());
        // A day that starts at 08:00 UTC is a day in the time zone UTC-8.
        let Some(zone) = zone::offset(&format!("-{reset}")).and_then(|seconds| Zone::offset(seconds).ok()) else {
            let at = written.map_or(entry.params.at, |written| written.referenced);
            self.problem(
                at,
                field("daily_reset_time"),
                format!("`{reset}` is not a time in UTC. Write it like '08:00'"),
            );
            return Vec::new();
        };

        let mut quotas = Vec::new();
        for (name, unit) in DAILY {
            let Some(written) = entry.param(name) else { continue };
            let Some(amount) = self.limit_amount(written, &field(name)) else { continue };
            let quota = Quota::new(unit, amount, WindowLength::DAY.duration());
            match quota.and_then(|quota| quota.at_once().of_kind(WindowKind::Day { zone })) {
                Ok(quota) => quotas.push(quota),
                Err(error) => self.problem(written.referenced, field(name), error.to_string()),
            }
        }
        quotas
    }
}
