//! Classes of callers that share a limit: what each has of it, for `/status` and metrics.
//!
//! Must not know how a limit is shared.

use serde::{Deserialize, Serialize};

use crate::ledger::ClassStatus;

/// A class of callers that share a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Class {
    /// Its name.
    pub name: String,
    /// Its weight.
    pub weight: u32,
    /// Requests of it that wait here now.
    pub waiting: usize,
    /// Requests of it that were refused here.
    pub refused_total: u64,
    /// What it has of each quota.
    pub quotas: Vec<ClassQuota>,
}

/// What a class has of a quota in the running window, over all replicas and in units.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClassQuota {
    /// What is counted.
    pub unit: String,
    /// What it has used.
    pub used: u64,
    /// Its part of the window, which it finds if it comes at the start.
    pub stake: u64,
    /// What of that is lent to others, in percent, because it was not used in its time.
    pub lent_percent: u64,
    /// Its guaranteed share, which is never lent. 0 without a guarantee.
    pub guaranteed: u64,
}

impl From<&ClassStatus> for Class {
    fn from(class: &ClassStatus) -> Self {
        let quotas = class.quotas.iter().map(|(unit, part)| ClassQuota {
            unit: unit.name().to_owned(),
            used: part.used,
            stake: part.stake,
            lent_percent: part.lent_percent,
            guaranteed: 0,
        });
        Self {
            name: class.name.clone(),
            weight: class.weight,
            waiting: class.waiting,
            refused_total: class.refused,
            quotas: quotas.collect(),
        }
    }
}
