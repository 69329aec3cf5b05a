//! The names of limits and pods in `quotum status`, which shows an id only where a name would be ambiguous.

use crate::telemetry::{Limit, Peer, PodStatus};

/// Returns a limit's models. Its id follows if another of `all` limits has one of those models too.
pub(super) fn title(limit: &Limit, all: &[Limit]) -> String {
    let id = &limit.limit_id;
    let models = match &limit.models[..] {
        [] => return id.clone(),
        [model, others @ ..] if others.len() > 2 => format!("{model} and {} more models", others.len()),
        models => models.join(", "),
    };

    let mut others = all.iter().filter(|other| other.limit_id != *id);
    let is_ambiguous = others.any(|other| other.models.iter().any(|model| limit.models.contains(model)));
    if is_ambiguous && models != *id { format!("{models} (limit {id})") } else { models }
}

/// Replaces the generated ids of limits, and the replica ids in commands, with names that an operator knows.
pub(super) fn instead_of_ids(text: &str, status: &PodStatus) -> String {
    let mut text = text.to_owned();

    for limit in status.limits.iter().filter(|limit| is_generated(&limit.limit_id)) {
        let title = title(limit, &status.limits);
        if !title.contains(&limit.limit_id) {
            text = text.replace(&limit.limit_id, &title);
        }
    }

    let is_silent = |peer: &Peer| !peer.reachable && peer.gone_from_unix_ms.is_none();
    for peer in status.peers.iter().filter(|peer| is_silent(peer) && has_usable_name(peer, status)) {
        text = text.replace(&format!("quotum forget {}", peer.replica), &format!("quotum forget {}", peer.node));
    }
    text
}

/// Returns whether an id ends in the hash that a deployment without an `id` gets.
fn is_generated(id: &str) -> bool {
    id.rsplit_once('-').is_some_and(|(_, hash)| hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns whether a pod's name identifies it, and can be pasted into a shell.
fn has_usable_name(peer: &Peer, status: &PodStatus) -> bool {
    let name = &peer.node;
    let is_plain = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let namesakes =
        status.peers.iter().filter(|other| other.node == *name && other.gone_from_unix_ms.is_none()).count();
    is_plain && namesakes == 1 && status.node != *name
}
