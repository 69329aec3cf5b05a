//! How many files this process may open. Most of them are connections.
//!
//! Knows the operating system's limit, and how many files a pod may need. Must not know what is opened. The invariant
//! it keeps: a limit that cannot be raised is reported, and does not keep the pod from serving.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What a pod opens beside its connections: ports, files that are read again, the runtime's own.
const OTHERS: u64 = 100;

/// Raises the soft limit to the hard one, which is safe because nothing here uses `select`, and logs the result.
pub(super) fn raise(connections: usize) {
    let before = getrlimit(Resource::Nofile);
    // If it may not be raised, the old limit stays and is judged below.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: before.maximum, maximum: before.maximum });
    let after = getrlimit(Resource::Nofile).current;
    let needed = needed(connections);
    if after.is_some_and(|after| after < needed) {
        tracing::warn!(
            event = "open_files_low",
            limit = after,
            was = before.current,
            needed,
            "this process may open {} files, and max_connections ({connections}) alone comes to {needed}: raise the hard limit (ulimit -Hn, LimitNOFILE) or lower proxy.max_connections",
            shown(after)
        );
    } else {
        let was = before.current;
        tracing::info!(
            event = "open_files",
            limit = after,
            was,
            needed,
            "this process may open {} files",
            shown(after)
        );
    }
}

/// Returns how many files so many connections of callers need at least. Connections to upstreams hardly add to it: they
/// are pooled, and one of HTTP/2 serves many callers.
fn needed(connections: usize) -> u64 {
    (connections as u64).saturating_add(OTHERS)
}

fn shown(limit: Option<u64>) -> String {
    limit.map_or_else(|| "unlimited".into(), |limit| limit.to_string())
}
