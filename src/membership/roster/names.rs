//! What each of several DNS names lists.

use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The result of looking up one of several DNS names.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NameAnswer {
    /// The seed, as `host:port`.
    pub name: String,
    pub listed: Vec<SocketAddr>,
    /// Why the lookup failed, if it did.
    pub error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Site {
    pub(crate) answer: NameAnswer,
    /// The listed addresses, and those of live members that this name has listed.
    pub(crate) addresses: BTreeSet<SocketAddr>,
}

/// The roster's state about sites. It is empty unless there are several names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Sites {
    pub(super) all: Vec<Site>,
    /// The latest answer that listed this replica.
    pub(super) own: Vec<SocketAddr>,
}
