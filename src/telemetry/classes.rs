//! Usage and shares of the caller classes of a limit, for `/status` and metrics.

use serde::{Deserialize, Serialize};

use crate::ledger::ClassStatus;

/// One of the caller classes that share a limit by weight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Class {
    /// The class's name.
    pub name: String,
    /// The class's weight.
    pub weight: u32,
    /// Requests of this class currently queued on this pod.
    pub waiting: usize,
    /// Requests of this class that this pod has rejected.
    pub refused_total: u64,
    /// The class's usage and share of each quota.
    pub quotas: Vec<ClassQuota>,
}

/// A class's usage and share of one quota in the current window, across all pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClassQuota {
    /// The unit of the amounts, such as `tokens`.
    pub unit: String,
    /// The amount that the class has used.
    pub used: u64,
    /// The class share: the amount held for this class at the start of the window.
    pub stake: u64,
    /// The percentage of the class share that is lent to other classes, because it went unused as the window passed.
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
