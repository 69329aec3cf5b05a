//! Reservations for the HTTP requests of clients from `Limiter.wrap`, made in the process that runs the limiter.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quotum::layer::admission::choose::BURST_WAIT;
use quotum::layer::admission::deployment::{Deployment, Settings};
use quotum::layer::admission::selector::Selector;
use quotum::layer::parts::{Counting, Inferred, Profile};
use quotum::layer::{Metering, Observer};
use quotum::{Limiter, Mode, Slot};

use super::context::{Candidate, ReservationContext, plain_refusal};
use super::direct::Held;
use super::feedback::{Feedback, PAUSE_WAIT};
use super::message::{Estimate, Refusal, Reply};
use crate::limits::terms_of;
use crate::process::lock;

/// A deployment's usage estimators, one for each combination of `reserve` setting and tokenizer that clients use. All
/// of them reserve from the same limits.
type Variants = Vec<(Variant, Arc<Deployment>)>;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Variant {
    metering: Metering,
    counting: Counting,
    profile: &'static Profile,
    inferred: Option<Inferred>,
    waits_in_burst: bool,
}

/// The limiter's coarse clock lags by less than this.
const CLOCK_LAG: Duration = Duration::from_millis(20);

/// An admitted request.
#[derive(Debug)]
pub(crate) struct Admitted {
    pub(crate) held: Held,
    /// The Unix time after which it must be reserved again before it is sent.
    pub(crate) until: Option<f64>,
    /// Set if the deployment limits requests in flight.
    pub(crate) slot: Option<Slot>,
    pub(crate) feedback: Option<Feedback>,
}

/// The usage estimators for clients from `Limiter.wrap`, by deployment id. They learn typical response sizes from the
/// responses of all workers.
#[derive(Debug, Default)]
pub(crate) struct Deployments(Mutex<BTreeMap<String, Variants>>);

impl Deployments {
    /// Reserves for a request, once its provider's pause is over.
    ///
    /// # Errors
    /// The reply to a request that is not admitted.
    pub(crate) async fn reserve(
        &self,
        limiter: &Limiter,
        estimate: Estimate,
        observer: Arc<dyn Observer>,
    ) -> Result<Admitted, Box<Reply>> {
        let Estimate { deployment: id, reserve, tokenizer, request, provider, model, host } = estimate;
        let terms = terms_of(provider.as_deref()).map_err(Reply::Wrong)?;
        // The quotas are read only for a host at which counting is inferred.
        let quotas = limiter.handle(&id).into_iter().flat_map(|handle| handle.quotas().collect::<Vec<_>>());
        let variant = Variant {
            metering: Metering { reserve, ..terms.metering(tokenizer) },
            counting: terms.counting([model.as_str(), &id]).0,
            profile: terms.profile(),
            inferred: Inferred::at(&host, terms.written_counting(), [model.as_str(), &id], quotas),
            waits_in_burst: request.waits,
        };
        let deployment = self.find(limiter, &id, variant).map_err(Reply::Wrong)?;

        let handle = deployment.handle.clone();
        // A deployment without a provider ignores pauses, and so does a dry run.
        let obeys_pauses = variant.profile != Profile::none() && handle.policy().mode != Mode::Observe;
        let pause = || match handle.paused_until() {
            Some(until) if obeys_pauses => Some(until.since(handle.now())),
            _ => None,
        };

        let levels = [[Candidate { id: &id, deployment }]];
        let call = request.call();
        // `waits` is set if the program has configured no `wait`.
        let max_wait = if request.waits { PAUSE_WAIT } else { handle.policy().wait };
        let mut waited = Duration::ZERO;
        loop {
            while let Some(left) = pause() {
                waited += left;
                if waited > max_wait {
                    return Err(Reply::Refused(paused(&id, left)).into());
                }
                // Sleep a little longer, so that the pause has also ended by the limiter's coarse clock.
                tokio::time::sleep(left + CLOCK_LAG).await;
            }

            // A written `wait` is one deadline for pauses and for quota.
            let earlier = if request.waits { Duration::ZERO } else { waited };
            let selector = Selector::new(levels.iter(), request.for_selector(&call), None);
            let mut selector = selector.sole_option(true).after(earlier, false);
            let Some(granted) = selector.next().await else { return Err(plain_refusal(selector.rejection()).into()) };
            if pause().is_none() {
                let asked = ReservationContext::new(&granted, &request);
                let until = Some(asked.until(granted.permit.reserved_at()));
                let held = Held::Request(Box::new(asked.charge(granted.permit, &observer)));
                return Ok(Admitted { held, until, slot: granted.slot, feedback: Feedback::new(asked) });
            }

            // A pause began while the request was reserving, so it starts over.
            waited += selector.waited().saturating_sub(earlier);
            granted.permit.refund();
        }
    }

    fn find(&self, limiter: &Limiter, id: &str, variant: Variant) -> Result<Arc<Deployment>, String> {
        let mut all = lock(&self.0);
        if let Some((_, known)) = all.get(id).into_iter().flatten().find(|(known, _)| *known == variant) {
            return Ok(known.clone());
        }

        let new = deployment(limiter, id, variant, None)?;
        all.entry(id.to_owned()).or_default().push((variant, new.clone()));
        Ok(new)
    }

    /// Switches to a limiter with changed limits, and keeps the usage estimates learned so far.
    pub(super) fn reconfigure(&self, limiter: &Limiter) {
        for (id, variants) in lock(&self.0).iter_mut() {
            for (variant, known) in variants {
                if let Ok(new) = deployment(limiter, id, *variant, Some(known)) {
                    *known = new;
                }
            }
        }
    }
}

fn paused(id: &str, left: Duration) -> Refusal {
    let why = format!("the provider of {id:?} has asked for a pause. Try again in {left:?}");
    Refusal { deployment: id.to_owned(), reason: "exhausted".to_owned(), ..Refusal::blocked(&why, left) }
}

fn deployment(
    limiter: &Limiter,
    id: &str,
    Variant { metering, counting, profile, inferred, waits_in_burst }: Variant,
    previous: Option<&Deployment>,
) -> Result<Arc<Deployment>, String> {
    let handle = limiter.handle(id).map_err(|error| error.to_string())?;
    let settings = Settings {
        metering,
        counting,
        // No upstream model name is configured, because a client from `Limiter.wrap` sends the one in its request.
        model: &quotum::layer::parts::name_for_rules("", profile.serves_openai()),
        burst_wait: if waits_in_burst { BURST_WAIT } else { handle.policy().wait },
        profile,
        inferred,
    };
    Ok(Arc::new(Deployment::new(handle, settings, previous)))
}
