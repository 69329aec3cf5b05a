//! One key's limit in a simulated fleet.

use std::rc::Rc;
use std::time::Duration;

use quotum::Quota;
use quotum::layer::admission::callers::Payers;
use quotum::layer::parts::{CallerLabels, Overruns, Payer};
use tokio::runtime::{Builder, Runtime};

use super::Fleet;

pub struct Key {
    /// The key's limit at each pod.
    pub payers: Vec<Rc<Payers>>,
    /// Has the timers of the requests that wait for the key's refunds, or for a pause. Its clock is paused.
    pub runtime: Runtime,
}

impl Key {
    pub fn new(fleet: &Fleet, quota: Quota) -> Self {
        let payers = fleet.pods.iter().map(|pod| {
            let caller = pod.limiter.callers("key", [quota]).unwrap().with_fleet_figures().caller(["a"]);
            let shown = CallerLabels { each: "key".into(), who: "a".into() };
            Rc::new(Payers {
                enforced: vec![Payer { caller, estimates: Default::default(), shown }],
                ..Payers::default()
            })
        });
        Self { payers: payers.collect(), ..Self::unlimited(fleet) }
    }

    pub fn with(self, overruns: Overruns) -> Self {
        self.payers.iter().flat_map(|it| &it.enforced).for_each(|payer| payer.estimates.set_overruns(overruns));
        self
    }

    pub fn unlimited(fleet: &Fleet) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        Self { payers: vec![Rc::default(); fleet.pods.len()], runtime }
    }

    pub fn pass(&self, ms: u64) {
        self.runtime.block_on(tokio::time::advance(Duration::from_millis(ms)));
    }
}
