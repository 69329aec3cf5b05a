//! The number of reloads of the deployments and the callers, by which a request notices that its settings are outdated.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(super) struct SettingsVersions {
    latest: AtomicU64,
    changed: Notify,
}

/// The version that a request uses.
#[derive(Clone, Copy, Debug)]
pub(super) struct SettingsVersion<'a> {
    versions: &'a SettingsVersions,
    number: u64,
}

impl SettingsVersions {
    /// Call this after storing new settings.
    pub(super) fn advance(&self) {
        self.latest.fetch_add(1, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Call this before reading the settings.
    pub(super) fn latest(&self) -> SettingsVersion<'_> {
        SettingsVersion { versions: self, number: self.latest.load(Ordering::SeqCst) }
    }
}

impl SettingsVersion<'_> {
    pub(super) fn is_outdated(self) -> bool {
        self.versions.latest.load(Ordering::SeqCst) != self.number
    }

    pub(super) async fn outdated(self) {
        loop {
            // Registered before the check, so that a reload between the two is not missed.
            let changed = self.versions.changed.notified();
            if self.is_outdated() {
                return;
            }
            changed.await;
        }
    }
}
