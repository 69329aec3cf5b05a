//! A deployment's settings, with their defaults.
//!
//! Invariant: deployments that share a limit configure it identically.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderName, Uri};

use super::access::Access;
use super::network::UpstreamTls;
use super::scalar::Secret;
use crate::layer::admission::choose::{BURST_WAIT, WAIT};
use crate::layer::parts::{Counting, Inferred, Profile, WrittenCounting, is_paired_bucket, name_for_rules};
use crate::layer::{Reserve, Tokenizer, Unreported};
use crate::ledger::LimitId;
use crate::{Mode, Portion, Quota};

/// One upstream model endpoint with its own limits.
#[derive(Clone, Debug, PartialEq)]
pub struct Deployment {
    pub id: String,
    /// The name callers use; several deployments may share it.
    pub model: String,
    /// The model name sent to the upstream, if it differs from `model`.
    pub upstream_model: Option<String>,
    /// The model behind a name that the user has chosen, such as that of an Azure deployment.
    pub(crate) base_model: Option<String>,
    /// The base URL of the upstream's API, such as `https://example.invalid/v1`.
    pub upstream: axum::http::Uri,
    pub api_key: Option<Secret>,
    pub access: Arc<Access>,
    /// Its own certificate authorities and client certificate.
    pub tls: Option<Arc<UpstreamTls>>,
    pub timeouts: Timeouts,
    pub quotas: Vec<Quota>,
    /// The maximum number of requests in flight across all pods.
    pub max_parallel_requests: Option<u32>,
    /// LiteLLM's own limit on requests in flight, which applies unless there is one for the fleet.
    pub(crate) pod_slots: Option<PodSlots>,
    pub limit_id: Option<String>,
    /// The classes of callers that share its limit.
    pub classes: Classes,
    pub mode: Mode,
    pub wait: Duration,
    /// Whether the file leaves `wait` out.
    pub(crate) has_default_wait: bool,
    /// How long a request may wait for quota during a burst.
    pub burst_wait: Duration,
    pub edge: Duration,
    pub reserve: Reserve,
    /// The value in the file, which moves to `reserve` once all files have been read and the preset is known.
    pub(crate) written_reserve: Option<Reserve>,
    pub tokenizer: Tokenizer,
    pub default_max_tokens: u64,
    pub unreported: Unreported,
    /// Whether a request that is abandoned before its response starts costs only its prompt (`abandoned: prompt`).
    pub is_cancellable: bool,
    /// The weight of a prompt token read from the provider's cache. `None` means full weight.
    pub cached_input: Option<Portion>,
    /// Whether its input limits alone leave out cached tokens, like LiteLLM's `itpm`.
    pub(crate) refunds_cached_input: bool,
    /// Which of a request's tokens count against the provider's limit.
    pub counting: Counting,
    /// Whether the weight of output tokens depends on the model, and neither the model nor a weight is known.
    pub is_output_weight_assumed: bool,
    /// The provider profile, which describes how the provider counts tokens.
    pub provider: &'static Profile,
    pub(crate) written_counting: WrittenCounting,
    /// How tokens are counted if that is inferred from the upstream's host. It is set once all files have been read.
    pub(crate) inferred: Option<Inferred>,
    /// Whether to add `stream_options` to request usage in streams. This stops if the upstream rejects the option.
    pub stream_options: bool,
    /// The routing weight: how often it is tried first among deployments with the same model and order.
    pub weight: u32,
    /// Deployments with a lower order are tried first.
    pub order: i32,
    pub failing: FailoverSettings,
    pub(crate) dollars: super::dollars::Dollars,
}

/// A limit on requests in flight that each pod counts for itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodSlots {
    /// The id of the deployment that sets it. Its aliases share the slots.
    pub(crate) name: String,
    pub(crate) limit: u32,
}

impl Deployment {
    /// Returns a deployment with the default of every other setting.
    pub(crate) fn new(id: String, model: String, upstream: Uri) -> Self {
        Self {
            id,
            model,
            upstream_model: None,
            base_model: None,
            upstream,
            api_key: None,
            access: Arc::default(),
            tls: None,
            timeouts: Timeouts::default(),
            quotas: Vec::new(),
            max_parallel_requests: None,
            pod_slots: None,
            limit_id: None,
            classes: Classes::default(),
            mode: Mode::Strict,
            wait: WAIT,
            has_default_wait: true,
            burst_wait: BURST_WAIT,
            edge: Duration::from_millis(50),
            reserve: Reserve::Auto,
            written_reserve: None,
            tokenizer: Tokenizer::Bytes,
            default_max_tokens: 4_096,
            unreported: Unreported::Reserved,
            is_cancellable: false,
            cached_input: None,
            refunds_cached_input: false,
            counting: Counting::default(),
            is_output_weight_assumed: false,
            provider: Profile::none(),
            written_counting: WrittenCounting::default(),
            inferred: None,
            stream_options: true,
            weight: 1,
            order: 1,
            failing: FailoverSettings::default(),
            dollars: Default::default(),
        }
    }

    /// Returns the model name that per-caller limits are charged under, for a request that named the model `requested`.
    pub(crate) fn charged_model<'a>(&'a self, requested: &'a str) -> Cow<'a, str> {
        let of_pattern = self.access.wildcard.as_ref().and_then(|wildcard| wildcard.canonical(requested));
        of_pattern.map_or_else(|| self.access.alias_of.as_deref().unwrap_or(requested).into(), Cow::from)
    }

    /// Returns the name that selects the rules for its model, such as the tokens of an image.
    pub(crate) fn name_for_rules(&self) -> Cow<'_, str> {
        let model = self.base_model.as_ref().or(self.upstream_model.as_ref()).unwrap_or(&self.model);
        let is_at_openai = self.provider.serves_openai()
            || self.upstream.host().and_then(Profile::at_host).is_some_and(Profile::serves_openai)
            || self.upstream.path().contains("/openai/deployments/")
            || self.access.provider.as_deref() == Some("azure");
        name_for_rules(model, is_at_openai)
    }

    /// Infers how its tokens are counted from the upstream's host.
    pub(in crate::config) fn infer_counting(&mut self) {
        let host = self.upstream.host().unwrap_or_default();
        let model = self.upstream_model.as_deref().unwrap_or(&self.model);
        let models = self.dollars.names.iter().map(String::as_str).chain([model]);
        self.inferred = Inferred::at(host, self.written_counting, models, self.quotas.iter().copied());
    }

    /// Returns whether it has a rate limit, a limit on parallel requests or a budget.
    pub(crate) fn is_limited(&self) -> bool {
        self.quotas != [no_limit()] || self.max_parallel_requests.is_some() || !self.dollars.budgets.is_empty()
    }

    /// Returns the name of its limit, which other deployments may share.
    pub(in crate::config) fn limit_name(&self) -> &str {
        self.limit_id.as_ref().unwrap_or(&self.id)
    }

    /// Returns a copy of this deployment of `model` that is served as `alias`. Both share one limit.
    pub(in crate::config) fn under_alias(&self, alias: &str, model: &str) -> Self {
        let alias_of = Some(self.charged_model(model).into_owned());
        Self {
            access: Access { wildcard: None, alias_of, ..(*self.access).clone() }.into(),
            id: format!("{}/{alias}", self.id),
            model: alias.to_owned(),
            upstream_model: Some(self.upstream_model.as_ref().unwrap_or(&self.model).clone()),
            limit_id: Some(self.limit_name().to_owned()),
            ..self.clone()
        }
    }
}

/// Returns the placeholder quota of an unlimited deployment, which is too large to ever be reached.
pub(in crate::config) fn no_limit() -> Quota {
    Quota::requests(Quota::MAX_AMOUNT).per_minute()
}

/// Classes of callers that share a limit by weight. Without any, all callers are equal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Classes {
    pub weights: Vec<(String, u32)>,
    pub from: ClassFrom,
    /// The classes with a guaranteed share, and that share in millionths.
    pub(in crate::config) guarantees: Vec<(String, u32)>,
}

impl Classes {
    /// Returns the classes with a guaranteed share, and that share in percent.
    pub fn guarantees(&self) -> impl Iterator<Item = (&str, f64)> {
        let percent = |millionths: u32| crate::quota::Guarantee::percent_of(millionths.into());
        self.guarantees.iter().map(move |(class, millionths)| (class.as_str(), percent(*millionths)))
    }
}

/// The source of a request's class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ClassFrom {
    /// The `class` label of the request's API key in the callers file.
    #[default]
    Key,
    /// This header, for requests that use a gateway's API key.
    Header(HeaderName),
}

/// Retries, cooldown and fallbacks. By default a request that may have been executed is never sent again.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FailoverSettings {
    /// Number of retries for a request that the upstream may already have executed.
    pub retries: u32,
    /// Overrides `retries` for specific response statuses. A timeout counts as 408.
    pub retries_after: BTreeMap<u16, u32>,
    /// Number of failures allowed within `cooldown` before the deployment goes into cooldown.
    pub allowed: Option<u32>,
    /// How long a cooldown lasts.
    pub cooldown: Option<Duration>,
    /// The models to try, in order, if this one fails.
    pub fallbacks: Vec<String>,
    /// Whether the requests of one session prefer the same deployment of the model.
    pub session_affinity: bool,
}

/// How long each phase of an upstream request may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    pub connect: Duration,
    /// From sending the request to receiving the response headers.
    pub first_byte: Duration,
    /// Between two chunks of the response body.
    pub idle: Duration,
    /// How long an idle HTTP/1 connection is reused, unless the upstream announces its own timeout.
    pub keep_alive: Duration,
    /// Whether the operator has set `keep_alive`. It then also caps the upstream's timeout.
    pub is_keep_alive_written: bool,
}

impl Default for Timeouts {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        // Matches the SDKs' timeout. With a shorter one, callers would retry and the upstream would do the work twice.
        let first_byte = seconds(600);
        let idle = seconds(600);
        // uvicorn, and therefore vLLM, closes idle connections after 5 s without announcing that.
        Self { connect: seconds(5), first_byte, idle, keep_alive: seconds(4), is_keep_alive_written: false }
    }
}

/// The limits seen so far, by limit id, each as configured by the first deployment that uses it.
#[derive(Debug, Default)]
pub(in crate::config) struct SharedLimits(BTreeMap<String, FirstSharer>);

/// The first deployment that uses a limit, with the settings that the others must repeat.
#[derive(Debug)]
struct FirstSharer {
    id: String,
    quotas: Vec<Quota>,
    mode: Mode,
    classes: Classes,
}

impl SharedLimits {
    /// Compares a deployment with the first one that has the same limit id. Returns an error message if their limits or
    /// classes differ, and another if their modes differ.
    pub(in crate::config) fn differences(&mut self, deployment: &Deployment) -> (Option<String>, Option<String>) {
        // Compare the limits without their order, and without the buckets that a provider's profile pairs with them.
        let mut quotas = deployment.quotas.clone();
        quotas.retain(|quota| !is_paired_bucket(*quota, deployment.quotas.iter().copied()));
        quotas.sort();

        let limit = deployment.limit_name();
        let first = self.0.entry(limit.to_owned()).or_insert_with(|| FirstSharer {
            id: deployment.id.clone(),
            quotas: quotas.clone(),
            mode: deployment.mode,
            classes: deployment.classes.clone(),
        });
        let FirstSharer { id: sharer, quotas: shared, mode, classes } = first;

        let has_same_classes =
            classes.weights == deployment.classes.weights && classes.guarantees == deployment.classes.guarantees;
        let limits = if *shared != quotas {
            Some(format!(
                "shares the limit `{limit}` with deployment `{sharer}` but has different limits. Use the same \
                 limits in both"
            ))
        } else if !has_same_classes {
            Some(format!(
                "shares the limit `{limit}` with deployment `{sharer}` but has different `classes`. Use the same \
                 classes in both"
            ))
        } else {
            None
        };

        let mode = (*mode != deployment.mode).then(|| {
            format!(
                "shares the limit `{limit}` with deployment `{sharer}`, whose mode is {mode}. Use the same mode \
                 in both"
            )
        });
        (limits, mode)
    }
}

/// Returns the tokenizer of `base_model`, or else of the upstream's model name. On Azure the user chooses that name, so
/// it does not identify the model and bytes are counted instead.
pub(in crate::config) fn tokenizer_of(base_model: Option<&str>, upstream_model: &str, upstream: &Uri) -> Tokenizer {
    if let Some(base) = base_model {
        // Prices files put a provider and a region first, as in `azure/eu/gpt-4o`.
        return Tokenizer::of_model(base.rsplit_once('/').map_or(base, |(_, model)| model));
    }

    let is_azure = upstream.host().is_some_and(|host| host.to_ascii_lowercase().ends_with(".azure.com"))
        || upstream.path().contains("/openai/deployments/");
    if is_azure { Tokenizer::Bytes } else { Tokenizer::of_model(upstream_model) }
}

/// Returns the default id of a deployment.
///
/// Every pod derives the same id from the same configuration. The URL's query is left out because it may contain a
/// secret.
pub(in crate::config) fn default_id(model: &str, upstream_model: &str, upstream: &Uri) -> String {
    let base = format!(
        "{}://{}{}",
        upstream.scheme_str().unwrap_or_default(),
        upstream.authority().map_or("", |authority| authority.as_str()),
        upstream.path()
    );
    let hash = LimitId::of(&format!("{model}\0{upstream_model}\0{base}"));
    format!("{model}-{:016x}", hash.bits())
}

pub(in crate::config) fn upstream_base(text: &str) -> Result<Uri, String> {
    // The URL may contain a credential, so no message includes it.
    let invalid = "is not a valid base URL. Write it like https://example.invalid/v1";
    if text.contains("${") || text.contains("{{") {
        return Err("contains a variable reference, which is not expanded. Write the value itself".into());
    }

    let uri: Uri = text.parse().map_err(|_| invalid.to_owned())?;
    let authority = uri.authority().ok_or(invalid)?;
    if authority.as_str().contains('@') {
        return Err("must not contain a user name or password. Use api_key instead".into());
    }
    if authority.port_u16().is_none() && authority.as_str().ends_with(|c: char| c.is_ascii_digit() || c == ':') {
        // `Uri` accepts any digits as a port, and the client would fall back to the default port for an invalid one.
        let host = authority.as_str().strip_prefix(authority.host()).unwrap_or_default();
        if !host.is_empty() {
            return Err("has an invalid port. Use a port between 1 and 65535".into());
        }
    }

    if text.contains('#') {
        return Err(format!("{invalid}, without a fragment"));
    }
    match uri.scheme_str() {
        Some("http" | "https") => Ok(uri),
        _ => Err(format!("{invalid}. Only http and https are supported")),
    }
}
