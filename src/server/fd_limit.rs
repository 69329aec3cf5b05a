//! The process's limit on open files, most of which are connections.
//!
//! Invariant: a limit that cannot be raised is logged, and does not stop the pod from serving.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors needed besides connections: listening ports, watched files and the runtime's own.
const OTHER_FILES: u64 = 100;

/// The highest soft limit that every version of macOS accepts. Its hard limit is infinite, which Linux's never is.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit on open files as far as possible, which is safe because nothing here uses `select`.
pub fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum.or(limit.current.map(|current| current.max(OPEN_MAX)));
    let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
}

/// Raises the limit, and logs the result.
pub(super) fn raise(connections: usize) {
    let before = getrlimit(Resource::Nofile);
    raise_open_files();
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
