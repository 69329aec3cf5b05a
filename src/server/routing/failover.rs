//! Where a request goes after it has failed.
//!
//! Knows which failed requests cannot have been executed, and what LiteLLM's file asks for beyond that. Must not know
//! how a request is sent or charged. The invariants it keeps: a request that may have been executed is sent again only
//! if the file says so, and every further attempt has a reservation of its own.

use std::time::Duration;

use axum::http::StatusCode;

use super::backend::Served;
use super::models::Models;
use super::select::{self, Granted, Search};
use super::weighted::{Route, Routes};
use crate::layer::Family;
use crate::layer::parts::refusal::Refusal;
use crate::pod::selector::Request;
use crate::server::upstream::error::Failure;
use crate::telemetry::Telemetry;

/// How long the proxy waits before it asks a deployment again, unless the answer says how long: twice as long each
/// time, up to `LONGEST_WAIT`.
const FIRST_WAIT: Duration = Duration::from_millis(500);
const LONGEST_WAIT: Duration = Duration::from_secs(8);

/// The longest wait that an answer may ask for, because the caller waits, too.
const LONGEST_ASKED: Duration = Duration::from_secs(60);

/// What became of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Fate {
    /// Its answer goes to the caller.
    Answered,
    /// The request was refused because of what it asks. Another model may take it.
    Rejected,
    /// This deployment refuses our key or does not know the model. The request was not executed.
    NotHere,
    /// Only another deployment can take it, which is no fault of this one. The request was not executed.
    Elsewhere,
    /// The deployment has no room or could not be reached. The request was not executed.
    NotNow,
    /// It may have been executed.
    Failed,
}

impl Fate {
    /// Returns what became of a request. `was_written` says whether any of its bytes may have left.
    pub(in crate::server) fn of(sent: Result<StatusCode, &Failure>, was_written: bool) -> Self {
        let status = match sent {
            Ok(status) => status.as_u16(),
            Err(Failure::Unprocessed) => return Self::NotNow,
            Err(_) if !was_written => return Self::NotNow,
            Err(_) => return Self::Failed,
        };
        match status {
            401..=404 => Self::NotHere,
            429 => Self::NotNow,
            408 | 409 | 500..=599 => Self::Failed,
            400..=499 => Self::Rejected,
            _ => Self::Answered,
        }
    }

    /// Returns whether the request was certainly not executed.
    pub(in crate::server) fn is_unexecuted(self) -> bool {
        matches!(self, Self::NotHere | Self::Elsewhere | Self::NotNow)
    }
}

/// One request on its way from one deployment to the next.
pub(in crate::server) struct Pursuit<'a> {
    models: &'a Models,
    request: Request<'a>,
    telemetry: &'a Telemetry,
    routes: &'a Routes<Served>,
    search: Search<'a>,
    /// The search for the model that the caller named, once fallbacks are asked. If none of them takes the request, its
    /// refusal is the answer.
    first: Option<(&'a Routes<Served>, Box<Search<'a>>)>,
    /// How often the request was sent again to this model.
    retried: u32,
    fallbacks: std::slice::Iter<'a, String>,
    /// The name under which `routes` were found.
    model: &'a str,
}

impl<'a> Pursuit<'a> {
    pub(in crate::server) fn new(
        models: &'a Models,
        routes: &'a Routes<Served>,
        fallbacks: &'a [String],
        request: Request<'a>,
        telemetry: &'a Telemetry,
    ) -> Self {
        let fallbacks = fallbacks.iter();
        let is_sole_option = fallbacks.len() == 0 && routes.all().nth(1).is_none();
        let search = Search::new(routes.levels(), request, Some(telemetry)).sole_option(is_sole_option);
        Self {
            models,
            request,
            telemetry,
            routes,
            search,
            first: None,
            retried: 0,
            fallbacks,
            model: &request.call.model,
        }
    }

    /// Reserves at the first deployment that takes the request. If none does, waits at one that will soon have room.
    pub(in crate::server) async fn begin(&mut self) -> Option<Granted<'a>> {
        if let Some(granted) = self.search.next().await {
            return Some(granted);
        }
        // Boxed, because every request would carry the memory of what few need.
        Box::pin(self.begin_elsewhere()).await
    }

    async fn begin_elsewhere(&mut self) -> Option<Granted<'a>> {
        if let Some(granted) = self.fall_back().await {
            return Some(granted);
        }
        if let Some((routes, search)) = self.first.take() {
            (self.routes, self.search, self.model) = (routes, *search, &self.request.call.model);
        }
        self.search.wait().await
    }

    /// Reserves at the deployment that gets a failed request next; `None` if the caller gets the last answer. `retries` is
    /// how often the request may be sent again to this model, `asked` how long the upstream wants no requests.
    pub(in crate::server) async fn go_on(
        &mut self,
        fate: Fate,
        retries: u32,
        asked: Option<Duration>,
    ) -> Option<Granted<'a>> {
        if fate.is_unexecuted()
            && let Some(granted) = self.search.next().await
        {
            return Some(granted);
        }
        if matches!(fate, Fate::NotNow | Fate::Failed) && self.retried < retries {
            self.retried += 1;
            if let Some(granted) = self.retry(asked).await {
                return Some(granted);
            }
        }
        self.fall_back().await
    }

    /// Reserves once more at the same deployment.
    pub(in crate::server) async fn again(&mut self, route: &'a Route<Served>) -> Option<Granted<'a>> {
        self.search.again(route).await
    }

    /// The same for a request that was late, or was rejected for a field that the proxy had added. Without room it goes
    /// to another deployment, or waits as a new request does.
    pub(in crate::server) async fn once_more(&mut self, route: &'a Route<Served>) -> Option<Granted<'a>> {
        if let Some(granted) = self.search.again(route).await {
            return Some(granted);
        }
        match self.search.next().await {
            Some(granted) => Some(granted),
            None => self.search.wait_at(route).await,
        }
    }

    /// Reserves at a deployment that was not asked yet. If there is none, waits and begins anew with all of them.
    async fn retry(&mut self, asked: Option<Duration>) -> Option<Granted<'a>> {
        if let Some(granted) = self.search.next().await {
            return Some(granted);
        }
        let wait = (FIRST_WAIT * (1 << (self.retried - 1).min(4))).min(LONGEST_WAIT);
        tokio::time::sleep(asked.filter(|asked| *asked <= LONGEST_ASKED).map_or(wait, |asked| asked.max(wait))).await;
        self.search = Search::new(self.routes.levels(), self.request, Some(self.telemetry));
        self.search.next().await
    }

    /// Reserves at a deployment of the next fallback.
    async fn fall_back(&mut self) -> Option<Granted<'a>> {
        loop {
            let model = self.fallbacks.next()?;
            let Some(routes) = self.models.get(model) else { continue };
            let search = Search::new(routes.levels(), self.request, Some(self.telemetry));
            let before = std::mem::replace(&mut self.search, search);
            self.first.get_or_insert((self.routes, Box::new(before)));
            (self.routes, self.retried, self.model) = (routes, 0, model);
            if let Some(granted) = self.search.next().await {
                return Some(granted);
            }
        }
    }

    /// Returns the model that is being tried: the requested one or a fallback.
    pub(in crate::server) fn model(&self) -> &'a str {
        self.model
    }

    /// Returns how long the request has waited for rights.
    pub(in crate::server) fn waited(&self) -> Duration {
        self.search.waited() + self.first.as_ref().map_or(Duration::ZERO, |(_, search)| search.waited())
    }

    /// Returns what the caller is told if no deployment takes its request, and counts the refusal; `None` if one did.
    pub(in crate::server) fn refusal(&mut self, family: Family) -> Option<Refusal> {
        let refusal =
            |search: &mut Search<'a>| select::refusal(search, &self.request.call.model, family, self.telemetry);
        self.first.as_mut().and_then(|(_, search)| refusal(search)).or_else(|| refusal(&mut self.search))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_have_been_executed_is_told_from_what_cannot() {
        let of = |status: u16| Fate::of(Ok(StatusCode::from_u16(status).unwrap()), true);
        let fates =
            [200, 307, 400, 413, 401, 402, 403, 404, 429, 408, 409, 500, 503, 529].map(|status| (status, of(status)));
        for (status, fate) in fates {
            let expected = match status {
                200 | 307 => Fate::Answered,
                400 | 413 => Fate::Rejected,
                401..=404 => Fate::NotHere,
                429 => Fate::NotNow,
                _ => Fate::Failed,
            };
            assert_eq!(fate, expected, "{status}");
        }
        let broken = Failure::Broken("x".into());
        assert_eq!([true, false].map(|written| Fate::of(Err(&broken), written)), [Fate::Failed, Fate::NotNow]);
        assert_eq!(Fate::of(Err(&Failure::Unprocessed), true), Fate::NotNow);
    }
}
