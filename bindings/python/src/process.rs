//! Values that belong to one process, in a program that may fork.

use std::sync::{Mutex, MutexGuard};

use crate::poison::IgnorePoison;

/// A value that only the process that created it can use.
///
/// In a forked child it is leaked instead of dropped: its locks may be held by threads that do not exist there, and its
/// files are shared with the parent.
#[derive(Debug)]
pub(crate) struct PerProcess<T> {
    pid: u32,
    value: Option<T>,
}

impl<T> PerProcess<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { pid: std::process::id(), value: Some(value) }
    }

    /// Returns the id of the process that created it.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the value, or `None` in another process.
    pub(crate) fn get(&self) -> Option<&T> {
        let value = self.value.as_ref()?;
        (self.pid == std::process::id()).then_some(value)
    }

    /// Returns the value, or `None` in another process.
    pub(crate) fn get_mut(&mut self) -> Option<&mut T> {
        self.get()?;
        self.value.as_mut()
    }

    /// Returns the value, or `None` in another process.
    pub(crate) fn into_inner(mut self) -> Option<T> {
        self.get()?;
        self.value.take()
    }
}

impl<T> Drop for PerProcess<T> {
    fn drop(&mut self) {
        if self.value.is_some() && self.get().is_none() {
            std::mem::forget(self.value.take());
        }
    }
}

/// Locks a mutex and ignores poisoning. That is safe because no value guarded in this crate is ever left half updated.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}
