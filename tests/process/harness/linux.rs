//! The features of Linux that tests depend on. Only `networks::tinyproxy` needs another one, mount namespaces.

use std::fs;

/// A device on which every write fails as if the disk were full.
pub const FULL_DISK: &str = "/dev/full";

/// A loopback address that `localhost` does not resolve to.
pub const OTHER_LOOPBACK: &str = "127.0.0.2";

/// Returns the ids of the live processes that match a predicate on the process id and the parent's id.
pub fn alive(predicate: impl Fn(u32, u32) -> bool) -> Vec<u32> {
    let named = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().file_name());
    let processes = named.filter_map(|name| name.to_str()?.parse().ok());
    let living = processes.filter(|pid| {
        // The file is missing if the process has just exited.
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let (state, parent) = (fields.next(), fields.next().and_then(|parent| parent.parse().ok()));
        state.is_some_and(|state| state != "Z") && parent.is_some_and(|parent| predicate(*pid, parent))
    });
    living.collect()
}
