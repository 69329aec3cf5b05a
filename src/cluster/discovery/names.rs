//! Discovery through several DNS names, one for each site.
//!
//! Invariant: the names are looked up concurrently, so one that hangs delays a result by at most one timeout.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use tokio::task::JoinSet;

use super::{Answer, Discovery, Dns, LOOKUP_EVERY, LOOKUP_EVERY_JOINING, MAX_LISTED, Unanswered};
use crate::cluster::socket::Net;
use crate::ledger::{Directory, NameAnswer, Timestamp};
use crate::poison::IgnorePoison;

pub(super) struct Names<N> {
    names: Vec<Arc<Dns<N>>>,
    /// The latest answers, in the order of `names`.
    latest: Mutex<Vec<NameAnswer>>,
}

impl<N: Net> Names<N> {
    pub(super) fn new(net: &Arc<N>, names: &[(String, u16)]) -> Self {
        let unanswered = |(host, port): &(String, u16)| NameAnswer {
            name: format!("{host}:{port}"),
            listed: Vec::new(),
            error: Some("the first lookup has not ended".into()),
        };
        Self {
            names: names.iter().map(|(host, port)| Arc::new(Dns::new(Arc::clone(net), host, *port))).collect(),
            latest: Mutex::new(names.iter().map(unanswered).collect()),
        }
    }

    /// Starts all lookups. Each result comes with the index of its name.
    fn lookups(&self) -> JoinSet<(usize, io::Result<Vec<SocketAddr>>)> {
        self.names.iter().cloned().enumerate().map(|(index, dns)| async move { (index, dns.lookup().await) }).collect()
    }
}

#[async_trait]
impl<N: Net> Discovery for Names<N> {
    fn directory(&self) -> Directory {
        Directory::Name
    }

    fn every(&self, settled: bool) -> Option<Duration> {
        let is_complete = self.names().iter().all(|answer| !answer.listed.is_empty());
        Some(if settled && is_complete { LOOKUP_EVERY } else { LOOKUP_EVERY_JOINING })
    }

    async fn ask(&self, _: Timestamp) -> Result<Answer, Unanswered> {
        let mut lookups = self.lookups();
        let mut answers = self.names();
        while let Some(Ok((index, result))) = lookups.join_next().await {
            let answer = &mut answers[index];
            answer.error = result.as_ref().err().map(ToString::to_string);
            answer.listed = result.unwrap_or_default();
            answer.listed.sort_unstable();
            answer.listed.dedup();
            answer.listed.truncate(MAX_LISTED);
        }
        self.latest.lock().ignore_poison().clone_from(&answers);

        // The lookup fails only if every name fails. The roster learns of single failures through `names`.
        if answers.iter().all(|answer| answer.error.is_some()) {
            return Err(Unanswered {
                why: format!("none of {self:?} gives an answer"),
                resolve: "wait about 30 s if the Services are new. Otherwise check gossip.seeds and DNS".into(),
            });
        }
        Ok(Answer::listing(answers.into_iter().flat_map(|answer| answer.listed)))
    }

    async fn towards(&self) -> io::Result<Option<SocketAddr>> {
        let mut lookups = self.lookups();
        let mut found = Ok(None);
        while !matches!(found, Ok(Some(_)))
            && let Some(Ok((_, result))) = lookups.join_next().await
        {
            found = result.map(|listed| listed.first().copied());
        }
        found
    }

    fn prefer_family_of(&self, own: IpAddr) {
        for dns in &self.names {
            dns.prefer_family_of(own);
        }
    }

    fn names(&self) -> Vec<NameAnswer> {
        self.latest.lock().ignore_poison().clone()
    }
}

impl<N: Net> fmt::Debug for Names<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the DNS names {}", Vec::from_iter(self.names().into_iter().map(|answer| answer.name)).join(", "))
    }
}
