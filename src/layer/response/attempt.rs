//! The observer of one attempt, from which usage records and request metrics are made.

use std::fmt;

use super::background::Background;
use super::settlement::Settlement;

/// Receives the progress of one attempt from its charge.
pub trait AttemptObserver: Send + Sync + fmt::Debug {
    /// Records that the first generated text of a stream has arrived.
    fn first_token(&self);

    /// Records the settlement. Called once.
    fn settled(&self, settlement: Settlement);

    /// Called instead of `settled` for a response that goes on in the background, whose cost a poll can correct.
    fn deferred(&self, background: Background) {
        self.settled(background.settlement());
    }
}
