//! The admission state of one deployment (limits, classes, token meter and waits).

use std::sync::Arc;
use std::time::Duration;

use crate::layer::estimate::meter::{Meter, Metering};
use crate::layer::provider::accounting::Counting;
use crate::layer::provider::profile::Profile;
use crate::{Claim, Handle, Quota};

/// The settings of a deployment that are not stored in the limiter.
#[derive(Debug)]
pub struct Settings<'a> {
    pub quotas: Vec<Quota>,
    pub classes: Vec<&'a str>,
    pub metering: Metering,
    pub counting: Counting,
    /// The upstream's model name, which determines how image tokens are counted.
    pub model: &'a str,
    pub burst_wait: Duration,
    pub profile: &'static Profile,
}

/// One deployment, ready to admit requests.
#[derive(Debug)]
#[non_exhaustive]
pub struct Deployment {
    pub handle: Handle,
    pub meter: Arc<Meter>,
    /// Maximum time that a request waits for quota at this deployment.
    pub burst_wait: Duration,
    pub profile: &'static Profile,
    classes: Vec<(String, Handle)>,
}

impl Deployment {
    /// Creates a deployment. After a reload, it inherits the prompt and response statistics of its `previous` version.
    pub fn new(handle: Handle, settings: Settings<'_>, previous: Option<&Self>) -> Self {
        let Settings { quotas, classes, metering, counting, model, burst_wait, profile } = settings;
        let meter = Meter::new(metering, handle.policy().mode, quotas).counting(counting).of_model(model);
        let meter = Arc::new(meter.after(previous.map(|previous| &*previous.meter)));
        let classes = classes.into_iter().filter_map(|class| Some((class.to_owned(), handle.class(class)?))).collect();
        Self { handle, meter, burst_wait, profile, classes }
    }

    /// Returns the handle through which this caller reserves quota. An unknown class maps to the default class.
    pub fn handle_for(&self, class: Option<&str>, caller: Option<&[u8]>, claim: Claim) -> &Handle {
        let own = class.and_then(|class| self.classes.iter().find(|(name, _)| name == class));
        let handle = own.map_or(&self.handle, |(_, handle)| handle);
        caller.map_or(handle, |caller| handle.for_caller(caller, claim))
    }
}
