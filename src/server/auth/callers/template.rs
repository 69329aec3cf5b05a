//! Selection of the rule that applies to a caller, among the rules with the same labels.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::model::callers::LabelValues;

/// All rules with the same labels that set one kind of limit.
pub(super) struct Template<T> {
    pub(super) labels: Vec<String>,
    /// The limits of the rule without `only`.
    general: Option<Arc<T>>,
    pub(super) only: BTreeMap<LabelValues, Arc<T>>,
}

impl<T> Template<T> {
    /// Returns the template with these labels, and adds it to `all` if it is new.
    pub(super) fn of<'a>(all: &'a mut Vec<Self>, labels: &[String]) -> &'a mut Self {
        let at = all.iter().position(|template| template.labels == labels).unwrap_or_else(|| {
            all.push(Self { labels: labels.to_vec(), general: None, only: BTreeMap::new() });
            all.len() - 1
        });
        &mut all[at]
    }

    /// Sets the limits of the callers in `only`, or the general limits if it is empty.
    pub(super) fn add(&mut self, only: &[LabelValues], limits: Arc<T>) {
        self.only.extend(only.iter().map(|values| (values.clone(), Arc::clone(&limits))));
        if only.is_empty() {
            self.general = Some(limits);
        }
    }

    /// Returns the limits of the caller with these label values, if any rule applies to it.
    pub(super) fn limits(&self, values: &[&[u8]]) -> Option<&T> {
        let owned = || values.iter().map(|value| value.to_vec()).collect::<LabelValues>();
        let listed = if self.only.is_empty() { None } else { self.only.get(&owned()) };
        listed.or(self.general.as_ref()).map(Arc::as_ref)
    }
}
