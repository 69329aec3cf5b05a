//! The process's limit on open files, most of which are connections.
//!
//! Invariant: a limit that cannot be raised is logged, and does not stop the pod from serving.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors needed besides connections: listening ports, watched files and the runtime's own.
const OTHER_FILES: u64 = 100;

/// Raises the soft limit to the hard one, which is safe because nothing here uses `select`, and logs the result.
pub(super) fn raise(connections: usize) {
    let before = getrlimit(Resource::Nofile);
    // If this fails, the old limit stays and is checked below.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: before.maximum, maximum: before.maximum });
    let after = getrlimit(Resource::Nofile).current;
    let needed = needed(connections);
    if after.is_some_and(|after| after < needed) {
        tracing::warn!(
            event = "open_files_low",
            limit = after,
            was = before.current,
            needed,
            "the open file limit is {}, but max_connections ({connections}) needs at least {needed}. Raise the \
             hard limit (ulimit -Hn, LimitNOFILE) or lower proxy.max_connections",
            format_limit(after)
        );
    } else {
        let was = before.current;
        tracing::info!(
            event = "open_files",
            limit = after,
            was,
            needed,
            "the open file limit is {}",
            format_limit(after)
        );
    }
}

/// Returns the minimum number of file descriptors for this many downstream connections. Upstream connections add few,
/// because they are pooled and one HTTP/2 connection serves many callers.
fn needed(connections: usize) -> u64 {
    (connections as u64).saturating_add(OTHER_FILES)
}

fn format_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "unlimited".into(), |limit| limit.to_string())
}
