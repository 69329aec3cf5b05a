//! Session affinity: every pod ranks a model's deployments in the same order for one conversation, without any state.
//!
//! The ranking is weighted rendezvous hashing, so adding or removing a deployment moves only its own sessions.

use axum::body::Bytes;
use axum::http::HeaderMap;

use crate::layer::parts::field;
use crate::quota::{StableHash, mix};

/// The headers in which LiteLLM's clients, Claude Code, Codex and opencode name a session. The first one counts.
const HEADERS: [&str; 6] = [
    "x-litellm-session-id",
    "x-claude-code-session-id",
    "session_id",
    "session-id",
    "x-session-affinity",
    "x-session-id",
];

/// The paths of the body fields that name a session. Unlike headers, they pass through most gateways.
const FIELDS: [&[&str]; 4] =
    [&["litellm_session_id"], &["metadata", "session_id"], &["prompt_cache_key"], &["metadata", "user_id"]];

/// The hash of a session's id.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Session(u64);

impl Session {
    /// Returns the session that a request names.
    pub(in crate::server) fn of(headers: &HeaderMap, body: &Bytes) -> Option<Self> {
        let of_id = |id: &[u8]| (!id.is_empty()).then(|| Self(hash(id)));
        let in_body = |path: &&[&str]| {
            let json = path.iter().try_fold(body.clone(), |json, name| field(&json, name).map(Bytes::from))?;
            of_id(serde_json::from_slice::<String>(&json).ok()?.as_bytes())
        };

        let in_header = HEADERS.iter().find_map(|name| of_id(headers.get(*name)?.as_bytes()));
        in_header.or_else(|| FIELDS.iter().find_map(in_body))
    }

    /// Returns an exponentially distributed number that depends only on the session and the deployment's id.
    pub(super) fn distance_to(self, deployment: &str) -> f64 {
        // 52 bits plus 0.5 are exact in an `f64`. The quotient is strictly between 0 and 1, so the result is positive.
        let bits = mix(self.0 ^ mix(hash(deployment.as_bytes()))) >> 12;
        -((bits as f64 + 0.5) / (1u64 << 52) as f64).ln()
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hash = StableHash::new();
    hash.write(bytes);
    hash.finish()
}
