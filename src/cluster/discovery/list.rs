//! Static discovery: a fixed address list, or no peers at all.
//!
//! Invariant: a static list is complete by definition, so it is read once and never confirms a replica dead.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;

use super::{Answer, Discovery, Unanswered};
use crate::ledger::{Directory, Timestamp};

/// A fixed list of all replicas, including this one.
#[derive(Clone, Debug)]
pub struct List(Vec<SocketAddr>);

impl List {
    /// Creates a list with one address per replica.
    pub fn new(addrs: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self(addrs.into_iter().collect())
    }
}

#[async_trait]
impl Discovery for List {
    fn directory(&self) -> Directory {
        Directory::Static
    }

    /// The list never changes, so one lookup is enough.
    fn every(&self, _: bool) -> Option<Duration> {
        None
    }

    async fn ask(&self, _: Timestamp) -> Result<Answer, Unanswered> {
        Ok(Answer::listing(self.0.iter().copied()))
    }

    async fn towards(&self) -> io::Result<Option<SocketAddr>> {
        Ok(self.0.first().copied())
    }
}

/// No discovery, for a replica that runs alone.
#[derive(Clone, Copy, Debug, Default)]
pub struct Nowhere;

#[async_trait]
impl Discovery for Nowhere {
    fn directory(&self) -> Directory {
        Directory::Alone
    }

    fn every(&self, _: bool) -> Option<Duration> {
        None
    }

    /// Never called, because a replica that runs alone does no lookups.
    async fn ask(&self, _: Timestamp) -> Result<Answer, Unanswered> {
        Ok(Answer::default())
    }
}
