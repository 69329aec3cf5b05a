//! Replacement of a request's model name by the one under which that model is configured.

use std::borrow::Cow;

use crate::layer::Call;
use crate::layer::parts::model_ids::{BEDROCK_REGIONS, profile_model};
use crate::layer::parts::{NativeApi, Operation, with_model};
use crate::server::auth::identity::Identity;
use crate::server::auth::model_access::ModelAccess;
use crate::server::routing::models::Models;

/// Renames the request's model. Access rules, limits and records then all see the configured name.
pub(super) fn rename_model(call: &mut Call, operation: Option<Operation>, models: &Models, caller: Option<&Identity>) {
    // A limited model must not escape its limits under another spelling that an unlimited wildcard matches.
    let name = match operation {
        Some(Operation::CountBedrockTokens) => profile_for(&call.model, models, ModelAccess::new(models, caller)),
        _ => models.limited_name(&call.model),
    };
    if let Some(name) = name
        && let Some(body) = with_model(&call.body, &name)
    {
        call.model = name;
        call.body = body;
    }
}

pub(super) fn rename_fallbacks(fallbacks: &mut Cow<'_, [String]>, models: &Models) {
    for index in 0..fallbacks.len() {
        if let Some(name) = models.limited_name(&fallbacks[index]) {
            fallbacks.to_mut()[index] = name;
        }
    }
}

/// Returns the name of an inference profile of `model`, unless the caller can use `model` itself. Bedrock counts tokens
/// only for a model's own id, so clients remove the profile's prefix.
fn profile_for(model: &str, models: &Models, access: ModelAccess<'_>) -> Option<String> {
    let is_usable = |name: &str| {
        let mut backends = models.get(name).into_iter().flat_map(|routes| routes.all());
        backends.any(|backend| backend.configured.serves_native(NativeApi::Bedrock)) && access.allows(name)
    };
    if is_usable(model) {
        return None;
    }

    // Prefer a deployment that is configured with such a profile, and then try the id under each region's prefix.
    let configured = models.all().map(|backend| &backend.configured);
    let named = configured.filter(|deployment| {
        profile_model(deployment.upstream_model.as_ref().unwrap_or(&deployment.model)) == Some(model)
    });
    let prefixed = BEDROCK_REGIONS.iter().map(|region| format!("{region}.{model}"));
    named.map(|deployment| deployment.model.clone()).chain(prefixed).find(|name| is_usable(name))
}
