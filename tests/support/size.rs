//! The size of slow tests. `cargo test` runs a small version of each, and the gates that set `QUOTUM_CI` the full one.

#![allow(dead_code, reason = "each test binary uses a part")]

pub(crate) fn size<T>(small: T, full: T) -> T {
    if std::env::var_os("QUOTUM_CI").is_some() { full } else { small }
}

/// Returns only the first case in the small version.
pub(crate) fn cases<T>(all: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    all.into_iter().take(size(1, usize::MAX))
}
