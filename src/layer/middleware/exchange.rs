//! One request's way through the middleware: admission, the inner service, and the metered response.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use http_body::Body;
use http_body_util::{Either, Full};
use tower_service::Service;

use super::deployment::Deployment;
use super::progress::Progress;
use super::request;
use super::route::{NotSent, Route};
use crate::layer::admission::callers::{CallerAdmission, MAX_RENEWALS, Payers};
use crate::layer::admission::metrics::Metrics;
use crate::layer::admission::selector::{self, Bill, Granted, Selector};
use crate::layer::admission::wait_time::MaxWaits;
use crate::layer::dialect::{Bulk, Call, Dialect, Prompt};
use crate::layer::estimate::callers::CallerEstimates;
use crate::layer::estimate::demand::Demand;
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::observer::Observer;
use crate::layer::refusal::{self, Refusal};
use crate::layer::response::body::{BoxError, Form, Metered};
use crate::layer::response::charge::Charge;
use crate::layer::response::format;
use crate::layer::response::observation::Ending;
use crate::layer::response::settle::Settle;
use crate::{Claim, Slot};

/// A response body: either the inner service's metered body, or the body of a rejection.
pub type Answer<B> = Either<Metered<B>, Full<Bytes>>;

/// The settings that all services of one layer share.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) dialect: Arc<dyn Dialect>,
    pub(super) deployment: Deployment,
    pub(super) route: Arc<ChooseRoute>,
    pub(super) metrics: Arc<dyn Metrics>,
    /// Reports to `metrics` and to the host's own observer.
    pub(super) observer: Arc<dyn Observer>,
    pub(super) estimates: Arc<CallerEstimates>,
    pub(super) max_body: usize,
    pub(super) idle: Duration,
    /// Set once the layer's pod has begun to shut down.
    pub(super) is_draining: Arc<AtomicBool>,
}

type ChooseRoute = dyn Fn(&Parts, &Call) -> Route + Send + Sync;

/// What an admitted request holds. The slots follow the charge, so that they are released after its refund.
struct Admitted<'a> {
    deployment: &'a Deployment,
    claim: Claim,
    charge: Charge,
    slot: Option<Slot>,
    callers: &'a CallerAdmission<'a>,
    waited: Duration,
}

impl Shared {
    /// Serves a request. `C` is the type of body that the inner service takes.
    pub(super) async fn serve<S, B, C, A>(
        self: Arc<Self>,
        service: S,
        request: Request<B>,
    ) -> Result<Response<Answer<A>>, S::Error>
    where
        S: Service<Request<C>, Response = Response<A>>,
        B: Body<Data = Bytes>,
        B::Error: Into<BoxError>,
        C: From<Bytes>,
        A: Body<Data = Bytes> + Unpin,
    {
        let is_http1 = request.version() <= Version::HTTP_11;
        let mut response = self.exchange(service, request).await?;

        // Otherwise the client would send its next request just as the host's server closes the connection.
        if is_http1 && self.is_draining.load(Ordering::Relaxed) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    /// Admits a request, calls the inner service, and meters its response.
    async fn exchange<S, B, C, A>(&self, mut service: S, request: Request<B>) -> Result<Response<Answer<A>>, S::Error>
    where
        S: Service<Request<C>, Response = Response<A>>,
        B: Body<Data = Bytes>,
        B::Error: Into<BoxError>,
        C: From<Bytes>,
        A: Body<Data = Bytes> + Unpin,
    {
        let (mut head, body) = request.into_parts();
        let (call, prompt) = match request::read(&*self.dialect, &mut head, body, self.max_body).await {
            Ok(Some(parsed)) => parsed,
            Ok(None) => {
                // The request runs no model, so it passes unmetered.
                let response = service.call(Request::from_parts(head, Bytes::new().into())).await?;
                let charge = Charge::default();
                let dialect = self.dialect.clone();
                let unmetered = |body| Metered::new(body, charge, dialect, Form::Unreadable, Duration::MAX);
                return Ok(response.map(unmetered).map(Either::Left));
            }
            Err(mut refusal) => {
                let standings = self.deployment.0.limits.handle.standings();
                refusal::set_standings(&mut refusal.headers, &standings, self.dialect.family());
                return Ok(self.reject(refusal));
            }
        };

        let mut route = (self.route)(&head, &call);
        if let Some(refusal) = route.rejection {
            return Ok(self.reject(refusal));
        }
        if route.deployments.is_empty() {
            route.deployments.push(self.deployment.clone());
        }

        let progress = Progress::begin(&self.metrics, &mut route);
        let payers = route.take_payers(&self.estimates);
        let Route { deployments, class, labels, .. } = route;
        let prompts = &self.count(&call, prompt, &deployments, &payers).await;
        let class = class.as_deref();
        let caller = labels.first().map(|caller| caller.who.as_bytes());
        let request =
            selector::Request { call: &call, prompts, class, caller, sender: 0, account: 0, gateway_headers: None };

        let demand = Demand::new((&call, prompts), deployments.iter().map(|deployment| &*deployment.0.limits.meter));
        let mut callers = CallerAdmission::of(&payers, demand, Vec::new(), &*self.metrics);
        let mut admitted = match self.admit(request, &deployments, &payers, &mut callers).await {
            Ok(admitted) => admitted,
            Err(refusal) => {
                if refusal.is_by_limit() {
                    payers.count_rejection(&*self.observer);
                }
                let response = self.reject(refusal);
                progress.responded(response.status(), true);
                return Ok(response);
            }
        };

        progress.admitted(admitted.deployment);
        admitted.charge.attach_observer(progress.clone());
        let (mut head, body) = send(service, head, request, &mut admitted, &progress).await?.into_parts();

        let Admitted { deployment, slot, callers, waited, mut charge, .. } = admitted;
        let form = format::form(head.status, &mut head.headers, &mut charge, &call);
        let slots = callers.finish().await;

        // The rejection of an inner layer keeps the headers of its own limit.
        if !head.headers.contains_key(refusal::LIMIT) {
            let mut standings = deployment.0.limits.handle.standings();
            standings.extend(payers.standings());
            refusal::set_standings(&mut head.headers, &standings, self.dialect.family());
        }
        refusal::set_wait(&mut head.headers, waited);

        let metered = Metered::new(body, charge, self.dialect.clone(), form, self.idle).with_slots(slot, slots);
        Ok(Response::from_parts(head, Either::Left(metered)))
    }

    /// Counts the prompt with each tokenizer that a reservation needs.
    async fn count(&self, call: &Call, prompt: Prompt, deployments: &[Deployment], payers: &Payers) -> Prompts {
        // A caller's limits and budgets reserve the upper bound, even where the deployment needs no count.
        let needs_bound = !(payers.enforced.is_empty() && payers.budgets.is_empty());
        let meters = deployments.iter().map(|deployment| &deployment.0.limits.meter);
        let tokenizers: Vec<_> =
            meters.map(|meter| if needs_bound { meter.model_tokenizer() } else { meter.tokenizer_for(call) }).collect();
        Prompts::count(&self.dialect, (call, prompt), tokenizers).await.reported_early(prompt.is_reported_early)
    }

    /// Reserves in the caller's limits, and then at the first deployment with capacity.
    async fn admit<'a, 'p: 'a>(
        &'a self,
        request: selector::Request<'a>,
        deployments: &'a [Deployment],
        payers: &'a Payers,
        callers: &'a mut CallerAdmission<'p>,
    ) -> Result<Admitted<'a>, Refusal> {
        let selector::Request { call, prompts, .. } = request;
        let family = self.dialect.family();
        let limits = || deployments.iter().map(|deployment| &deployment.0.limits);
        callers.acquire_slots(Vec::new(), &call.model, || MaxWaits::of(limits())).await?;
        callers.begin((call, prompts), family, limits).await?;

        let callers = &*callers;
        let bill = Bill { payers: &payers.budgets, model: &call.model, path: self.dialect.path(), bulk: Bulk::none() };
        // Each deployment is a level of its own, so they are tried in the order of the route.
        let selector = Selector::new(deployments.chunks(1), request, Some(&*self.metrics));
        let mut selector = selector.with_budgets(bill).with_callers(callers).sole_option(deployments.len() == 1);

        let mut granted = selector.next().await;
        for _ in 0..=MAX_RENEWALS {
            if granted.is_none() {
                granted = Box::pin(selector.wait()).await;
            }
            let Some(Granted { candidate: deployment, permit, spend, slot, .. }) = granted else { break };
            let observer = Arc::clone(&self.observer);
            let mut charge = Charge::new(permit, deployment.0.limits.meter.clone(), observer, (call, prompts));
            for (owner, quota) in spend.iter().flat_map(|spend| spend.exceeded()) {
                self.metrics.budget_would_refuse(owner, quota);
            }
            charge.attach_spend(spend);

            if callers.is_in_time(&charge) {
                callers.start_attempt(&mut charge);
                return Ok(Admitted {
                    deployment,
                    claim: charge.estimate(),
                    charge,
                    slot,
                    callers,
                    waited: selector.waited(),
                });
            }

            // The window has ended since the reservation.
            drop((charge, slot));
            granted = Box::pin(selector.again(deployment)).await;
        }

        Err(selector.refusal(&call.model, family).unwrap_or_else(refusal::never_in_time))
    }

    fn reject<A>(&self, refusal: Refusal) -> Response<Answer<A>> {
        let mut response = refusal.response::<Full<Bytes>>(self.dialect.family()).map(Either::Right);
        response.extensions_mut().insert(NotSent);
        response
    }
}

/// Calls the inner service. Settles the request if it gets no response, or was not sent.
async fn send<S, C, A>(
    mut service: S,
    mut head: Parts,
    selector::Request { call, prompts, caller, .. }: selector::Request<'_>,
    Admitted { deployment, claim, charge, callers, .. }: &mut Admitted<'_>,
    progress: &Progress,
) -> Result<Response<A>, S::Error>
where
    S: Service<Request<C>, Response = Response<A>>,
    C: From<Bytes>,
{
    head.headers.remove(header::TRANSFER_ENCODING);
    head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(call.body.len()));
    // Usage cannot be read from a compressed response.
    head.headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    head.extensions.insert(deployment.clone());

    let limits = &deployment.0.limits;
    let usage_before = limits.profile.mark(&limits.handle);
    charge.start();
    let response = service.call(Request::from_parts(head, call.body.clone().into())).await.inspect_err(|_| {
        progress.responded(StatusCode::BAD_GATEWAY, false);
        charge.observation().responded(None);
        callers.end_attempt(charge, Ending::Failed);
    })?;

    let is_unsent = response.extensions().get::<NotSent>().is_some();
    progress.responded(response.status(), is_unsent);
    if is_unsent {
        callers.end_attempt(charge, Ending::Unsent);
    } else if prompts.shows_limits(response.status().is_success()) {
        let caller = caller.map(|caller| BuildHasherDefault::<DefaultHasher>::default().hash_one(caller));
        let rejection = (response.status() == StatusCode::TOO_MANY_REQUESTS).then_some("");
        limits.profile.learn_from(caller, &limits.handle, usage_before, (response.headers(), rejection), *claim);
    }
    Ok(response)
}
