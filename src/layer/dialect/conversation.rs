//! The part of a conversation that a provider's cache is unlikely to have.
//!
//! A request usually repeats the tools, the system prompt, and everything before the model's last turn. The rest is *new*.

use super::prompt_size::KINDS;

/// The size of a prompt's new content, for each content kind. Images count by the default rule.
pub(in crate::layer) type NewSizes = [u32; KINDS.len()];

pub(super) fn sum(a: NewSizes, b: NewSizes) -> NewSizes {
    std::array::from_fn(|kind| a[kind].saturating_add(b[kind]))
}

/// The author of a message or an item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    /// A user or a tool.
    #[default]
    Client,
    System,
    Model,
    Unknown,
}

impl Role {
    pub(super) fn named(role: &str) -> Self {
        let is = |names: &[&str]| names.iter().any(|name| role.eq_ignore_ascii_case(name));
        if is(&["user", "tool", "function", ""]) {
            Self::Client
        } else if is(&["assistant", "model"]) {
            Self::Model
        } else if is(&["system", "developer"]) {
            Self::System
        } else {
            Self::Unknown
        }
    }

    /// Returns the author of an item that has only a `type`, as in the Responses and Interactions APIs.
    pub(super) fn of_type(kind: &str) -> Self {
        let is_output = matches!(kind, "reasoning" | "thought" | "model_output" | "item_reference" | "compaction");
        if is_output || kind.ends_with("_call") { Self::Model } else { Self::Client }
    }
}

/// Finds the new content of messages that are added in order.
#[derive(Default)]
pub(super) struct Conversation {
    new: NewSizes,
    /// A turn of the model that no client has answered. At the end, it is a prefill.
    unanswered: Option<NewSizes>,
    is_unknown: bool,
}

impl Conversation {
    pub(super) fn add(&mut self, role: Role, size: NewSizes) {
        match role {
            // An answer to the model's turn starts the new content again, from that turn on.
            Role::Client => self.new = sum(self.unanswered.take().unwrap_or(self.new), size),
            Role::Model => self.unanswered = Some(sum(self.unanswered.unwrap_or_default(), size)),
            Role::System => {}
            Role::Unknown => self.is_unknown = true,
        }
    }

    /// Returns the new content. In an unknown structure, anything may be cached.
    pub(super) fn new_sizes(self) -> NewSizes {
        if self.is_unknown { NewSizes::default() } else { sum(self.new, self.unanswered.unwrap_or_default()) }
    }
}
