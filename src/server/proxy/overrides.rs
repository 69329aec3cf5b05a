//! The fallbacks and retries of one request: those of its model, unless LiteLLM's request fields override them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;
use serde_json::Value;

use crate::config::Deployment;
use crate::layer::parts::Prompt;
use crate::layer::{BadRequest, Call};
use crate::poison::IgnorePoison;
use crate::server::routing::affinity::Session;

/// Maximum number of retries that a caller can request.
const MAX_RETRIES: u64 = 10;

/// Maximum size of an override field's value, in bytes.
const MAX_FIELD: usize = 16 << 10;

/// The failover settings of one request.
#[derive(Debug, Default)]
pub(in crate::server) struct Overrides<'a> {
    pub(in crate::server) fallbacks: Cow<'a, [String]>,
    /// Overrides every deployment's number of retries.
    pub(in crate::server) retries: Option<u32>,
    /// Set if the model has session affinity.
    pub(in crate::server) session: Option<Session>,
}

impl<'a> Overrides<'a> {
    /// Returns the failover settings for a request to `deployment`'s model. If the deployment comes from a LiteLLM
    /// file, LiteLLM's request fields are applied and removed from the body.
    ///
    /// A caller's per-model limits are charged to the requested model. So if `limits_models` returns true, a request
    /// can only choose among the configured fallbacks.
    pub(in crate::server) fn take(
        deployment: &'a Deployment,
        call: &mut Call,
        prompt: &Prompt,
        path: &str,
        limits_models: impl FnOnce() -> bool,
    ) -> Result<Self, BadRequest> {
        let mut fallbacks = Cow::from(&deployment.failing.fallbacks);
        // `configured` has the fallback rules of the LiteLLM file. Other deployments ignore LiteLLM's request fields.
        let Some(configured) = &deployment.access.litellm else { return Ok(Self { fallbacks, ..Self::default() }) };
        // A wildcard serves many models, so its fallbacks depend on the requested name.
        if deployment.access.wildcard.is_some() && !configured.is_empty() {
            fallbacks = configured.chain(&call.model).into();
        }

        let mut retries = None;
        let mut rules = None;
        let mut depth = None;
        let mut is_disabled = false;
        for (name, json) in prompt.take_litellm_fields(&mut call.body, path) {
            match name {
                "num_retries" => retries = Some(count(name, &json)?.min(MAX_RETRIES) as u32),
                "max_fallbacks" => depth = Some(usize::try_from(count(name, &json)?).unwrap_or(usize::MAX)),
                "disable_fallbacks" => is_disabled = parse(name, &json, "true or false", |value| value.as_bool())?,
                "fallbacks" => {
                    rules =
                        Some(parse(name, &json, "a list of at most 16 KiB", |list| list.is_array().then_some(list))?);
                }
                // `Session::of` has already read this field.
                "litellm_session_id" if deployment.failing.session_affinity => {}
                _ => warn_once(name, "quotum does not support it"),
            }
        }

        if deployment.access.is_fallback && (is_disabled || rules.is_some() || depth == Some(0)) {
            let message = "This model has a limit of 0 and is served only by its configured fallbacks. Request another \
                           model, or remove the fallback fields.";
            return Err(BadRequest::new("model", message));
        }

        if is_disabled {
            fallbacks = Cow::default();
        } else if rules.is_some() || depth.is_some() {
            // The request's own rules and depth replace the configured ones, and its fallbacks follow from the result.
            let mut own = (**configured).clone();
            own.depth = depth.unwrap_or(own.depth);
            if rules.is_some_and(|rules| !own.set_rules(&rules)) {
                warn_once("fallbacks[]", "a fallback must be a model name without other parameters");
            }

            let mut chain = own.chain(&call.model);
            if chain.iter().any(|model| !fallbacks.contains(model)) && limits_models() {
                warn_once("fallbacks", "callers have limits per model, so only configured fallbacks are used");
                chain.retain(|model| fallbacks.contains(model));
            }
            fallbacks = chain.into();
        }

        Ok(Self { fallbacks, retries, session: None })
    }
}

/// Parses a whole number, which may also be written as a float or as a string.
fn count(name: &'static str, json: &Bytes) -> Result<u64, BadRequest> {
    parse(name, json, "a non-negative whole number", |value| {
        let number = value.as_f64().or_else(|| value.as_str()?.parse().ok())?;
        (number >= 0.0 && number.fract() == 0.0).then_some(number as u64)
    })
}

fn parse<T>(
    name: &'static str,
    json: &Bytes,
    expected: &str,
    read: impl FnOnce(Value) -> Option<T>,
) -> Result<T, BadRequest> {
    let value = (json.len() <= MAX_FIELD).then(|| serde_json::from_slice(json).ok()).flatten();
    value.and_then(read).ok_or_else(|| BadRequest::new(name, format!("'{name}' must be {expected}")))
}

/// Logs that a field has no effect, once for each name.
fn warn_once(field: &'static str, reason: &'static str) {
    static LOGGED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    if LOGGED.lock().ignore_poison().insert(field) {
        tracing::warn!(field, reason, "a LiteLLM request field was removed and not applied");
    }
}
