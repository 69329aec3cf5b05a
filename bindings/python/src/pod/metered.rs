//! Reservations for the requests of wrapped clients, in the process that has the limiter.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quotum::layer::parts::{Charge, Meter, Prompts};
use quotum::layer::{Call, Metering, Observer, Reserve, Tokenizer};
use quotum::{Handle, Limiter};
use serde::{Deserialize, Serialize};

use super::direct::{Held, class_handle};
use super::message::Refusal;
use crate::process::lock;

/// The size of a request, as the worker that sends it has counted it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Estimate {
    pub(crate) deployment: String,
    pub(crate) class: Option<String>,
    pub(crate) reserve: Reserve,
    pub(crate) tokenizer: Tokenizer,
    pub(crate) prompts: Prompts,
    pub(crate) cap: Option<u64>,
    pub(crate) choices: u64,
}

/// The meters of a deployment: one for each way in which its clients count.
type Variants = Vec<(Metering, Arc<Meter>)>;

/// The meters of all deployments, which learn from the responses of all workers.
#[derive(Debug, Default)]
pub(crate) struct Meters(Mutex<BTreeMap<String, Variants>>);

impl Meters {
    /// Reserves for a request. With `waits` it waits for up to the deployment's `wait`.
    pub(crate) async fn reserve(
        &self,
        handle: Handle,
        estimate: Estimate,
        waits: bool,
        observer: Arc<dyn Observer>,
    ) -> Result<Held, Box<Refusal>> {
        let Estimate { deployment, class, reserve, tokenizer, prompts, cap, choices } = estimate;
        let meter = self.meter(&handle, Metering { reserve, tokenizer, ..Metering::default() });
        let prompt = prompts.by(Tokenizer::Bytes);
        let call = Call { model: String::new(), prompt, cap, choices, body: bytes::Bytes::new(), hide_usage: false };
        let handle = class_handle(handle, class.as_deref());
        let (claim, outlook) = (meter.claim(&call, &prompts), || meter.outlook(&call, &prompts));
        let decision = match waits {
            true => handle.acquire(claim).in_bursts(handle.policy().wait, &outlook).await,
            false => handle.try_acquire(claim),
        };
        let permit = decision.map_err(|denied| Refusal::of(&deployment, &denied))?.into_owned();
        Ok(Held::Request(Box::new(Charge::new(permit, meter.clone(), observer, (&call, &prompts)))))
    }

    fn meter(&self, handle: &Handle, metering: Metering) -> Arc<Meter> {
        let mut all = lock(&self.0);
        let variants = all.entry(handle.deployment().to_owned()).or_default();
        if let Some((_, meter)) = variants.iter().find(|(known, _)| *known == metering) {
            return meter.clone();
        }
        let meter = Arc::new(Meter::of(handle, metering));
        variants.push((metering, meter.clone()));
        meter
    }

    /// Applies changed limits, and keeps what was learned.
    pub(super) fn reconfigure(&self, limiter: &Limiter) {
        for (id, variants) in lock(&self.0).iter_mut() {
            let Ok(handle) = limiter.handle(id) else { continue };
            for (metering, meter) in variants {
                *meter = Arc::new(Meter::of(&handle, *metering).after(Some(meter)));
            }
        }
    }
}
