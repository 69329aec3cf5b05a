//! The class of each request, and what the classes have used of the plan's first quota.

use std::collections::BTreeMap;

use crate::workload::Request;

/// The class of a request that names none, and its weight unless the plan lists it.
const DEFAULT_CLASS: (&str, u32) = ("default", 1);

/// Returns the class that a request names. Requests cycle through the classes, plus one request without a class.
pub(crate) fn class_of(classes: &[(&'static str, u32)], request: &Request) -> Option<&'static str> {
    let index = request.number as usize % (classes.len() + 1);
    classes.get(index).map(|(name, _)| *name)
}

/// Charges minus refunds of each class, by window.
#[derive(Debug)]
pub(crate) struct ClassUsage {
    classes: Vec<(&'static str, u32)>,
    used: BTreeMap<(&'static str, u64), i64>,
}

impl ClassUsage {
    pub(crate) fn new(classes: &[(&'static str, u32)]) -> Self {
        Self { classes: classes.to_vec(), used: BTreeMap::new() }
    }

    pub(crate) fn charge(&mut self, request: &Request, window: u64, amount: i64) {
        *self.used.entry((self.class_name(request), window)).or_default() += amount;
    }

    /// Returns what is left of the weighted part of a request's class. Beyond that part, even a single pod rejects a
    /// request while it holds quota back for the other classes.
    pub(crate) fn left_of_part(&self, request: &Request, window: u64, limit: u64) -> i64 {
        let class = self.class_name(request);
        let weights: BTreeMap<&str, u32> = [DEFAULT_CLASS].into_iter().chain(self.classes.iter().copied()).collect();
        let part = limit * u64::from(weights[class]) / u64::from(weights.values().sum::<u32>());

        part as i64 - self.used.get(&(class, window)).copied().unwrap_or(0)
    }

    fn class_name(&self, request: &Request) -> &'static str {
        class_of(&self.classes, request).unwrap_or(DEFAULT_CLASS.0)
    }
}
