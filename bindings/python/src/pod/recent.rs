//! The names and limits of the callers that have recently sent a request to this LiteLLM pod.
//!
//! Accounts are gossiped under a hash, so requests are the only source of names.
//!
//! Invariant: memory use is bounded regardless of the number of callers.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use super::message::Payer;
use crate::process::lock;

/// A caller is remembered until at least this many others of its kind have sent a request.
const GENERATION: usize = 1_000;

/// A caller whose values and names are longer than this in total, in bytes, is not remembered.
const MAX_BYTES: usize = 1_024;

/// The recent callers of each kind. A flood of end users therefore evicts no team.
#[derive(Debug, Default)]
pub(super) struct RecentCallers(Mutex<BTreeMap<String, Generations>>);

/// The callers of one kind, by their values. None is in both maps.
#[derive(Debug, Default)]
struct Generations {
    current: HashMap<Vec<String>, Arc<Payer>>,
    previous: HashMap<Vec<String>, Arc<Payer>>,
}

impl RecentCallers {
    /// Remembers a request's callers. One that has not changed costs two lookups, and no allocation.
    pub(super) fn record(&self, payers: &[Payer]) {
        let mut kinds = lock(&self.0);
        for payer in payers.iter().filter(|payer| !payer.names.is_empty() && bytes(payer) <= MAX_BYTES) {
            match kinds.get_mut(&payer.each) {
                Some(kind) => kind.record(payer),
                None => kinds.entry(payer.each.clone()).or_default().record(payer),
            }
        }
    }

    pub(super) fn kinds(&self) -> Vec<String> {
        lock(&self.0).keys().cloned().collect()
    }

    pub(super) fn all(&self) -> Vec<Arc<Payer>> {
        let kinds = lock(&self.0);
        kinds.values().flat_map(|kind| kind.current.values().chain(kind.previous.values())).cloned().collect()
    }
}

impl Generations {
    fn record(&mut self, payer: &Payer) {
        if let Some(known) = self.current.get_mut(&payer.values) {
            if **known != *payer {
                *known = Arc::new(payer.clone());
            }
            return;
        }

        self.previous.remove(&payer.values);
        if self.current.len() >= GENERATION {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(payer.values.clone(), Arc::new(payer.clone()));
    }
}

fn bytes(payer: &Payer) -> usize {
    payer.values.iter().map(String::len).sum::<usize>() + payer.shown.len()
}
