//! Rejected reloads, for the status and the metrics.
//!
//! Each reader of a file has its own [`ReloadState`], so a valid file never clears the rejection of another one, and a
//! rejection ends when its reader is dropped.

use std::sync::{Arc, Mutex, Weak};

use crate::poison::IgnorePoison;

/// A file whose current contents were rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// The file's path.
    pub(crate) file: String,
    /// The file and the cause, one line for each problem.
    pub(crate) message: String,
    /// The number of rate limit rules in it that are skipped.
    pub(crate) rules: usize,
}

type LastRejection = Mutex<Option<Rejection>>;

/// The result of the latest reload of one file. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ReloadState(Arc<LastRejection>);

impl ReloadState {
    /// Records that the file was applied.
    pub fn accept(&self) {
        *self.0.lock().ignore_poison() = None;
    }

    /// Records that the file was rejected. The message is public on the admin port, so it must name the file and the
    /// cause without quoting the file's contents.
    pub fn reject(&self, file: &str, message: String) {
        self.reject_rules(file, message, 0);
    }

    /// As [`ReloadState::reject`], for a file in which this many rate limit rules are skipped.
    pub(crate) fn reject_rules(&self, file: &str, message: String, rules: usize) {
        let rejection = Rejection { file: file.to_owned(), message, rules };
        *self.0.lock().ignore_poison() = Some(rejection);
    }
}

/// The reload states of all files that a pod reloads.
#[derive(Debug, Default)]
pub struct ReloadStates(Mutex<Vec<Weak<LastRejection>>>);

impl ReloadStates {
    /// Reports this state for as long as it exists. Tracking it twice has no effect.
    pub fn track(&self, state: &ReloadState) {
        let state = Arc::downgrade(&state.0);
        let mut all = self.0.lock().ignore_poison();
        all.retain(|known| known.strong_count() > 0 && !known.ptr_eq(&state));
        all.push(state);
    }

    /// Returns a new state that is tracked.
    pub fn add(&self) -> ReloadState {
        let state = ReloadState::default();
        self.track(&state);
        state
    }

    /// Returns the messages of all rejected files, one line for each problem, or `None` if no file is rejected.
    pub fn summary(&self) -> Option<String> {
        let messages: Vec<String> = self.rejections().into_iter().map(|rejection| rejection.message).collect();
        (!messages.is_empty()).then(|| messages.join("\n"))
    }

    pub(crate) fn rejections(&self) -> Vec<Rejection> {
        let all = self.0.lock().ignore_poison();
        let slots = all.iter().filter_map(Weak::upgrade);
        slots.filter_map(|slot| slot.lock().ignore_poison().clone()).collect()
    }
}
