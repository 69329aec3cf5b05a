//! A request that has passed all checks, with the settings by which it was routed.

use std::sync::Arc;

use super::head::Head;
use super::overrides::Overrides;
use crate::layer::admission::deployment::Deployment;
use crate::layer::parts::Prompt;
use crate::layer::{Call, Dialect};
use crate::server::routing::backend::Backend;
use crate::server::routing::models::Models;
use crate::server::routing::weighted::Routes;
use crate::server::settings_version::SettingsVersion;
use crate::server::upstream::Target;

/// A request that is ready to be forwarded. It is passed by reference, because copies would enlarge the future of
/// every request.
pub(super) struct Routed<'a> {
    pub(super) dialect: &'a Arc<dyn Dialect>,
    pub(super) head: &'a Head,
    pub(super) call: &'a Call,
    pub(super) prompt: &'a Prompt,
    pub(super) to: Target<'a>,
    pub(super) models: &'a Models,
    /// The deployments of the requested model.
    pub(super) routes: &'a Routes<Backend>,
    pub(super) overrides: &'a Overrides<'a>,
    pub(super) version: SettingsVersion<'a>,
}

impl Routed<'_> {
    /// Returns the deployments of the model and of its fallbacks, each with the model name that selects it.
    pub(super) fn backends(&self) -> impl Iterator<Item = (&str, &Backend)> {
        let fallbacks = self.overrides.fallbacks.iter().filter_map(|model| Some((model, self.models.get(model)?)));
        let models = std::iter::once((&self.call.model, self.routes)).chain(fallbacks);
        models.flat_map(|(model, routes)| routes.all().map(|backend| (model.as_str(), backend)))
    }

    /// Returns the limits of all [`Routed::backends`].
    pub(super) fn deployments(&self) -> impl Iterator<Item = &Deployment> {
        self.backends().map(|(_, backend)| &backend.limits)
    }
}
