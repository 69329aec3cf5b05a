//! The bounds of a request's prompt at all deployments that may serve it.
//!
//! Invariant: a prompt is tokenized only if its count can change what is reserved.

use super::Proxy;
use super::routed::Routed;
use crate::layer::Tokenizer;
use crate::layer::admission::callers::Payers;
use crate::layer::admission::selector::Bill;
use crate::layer::parts::{Demand, Prompts};
use crate::server::routing::backend::Backend;
use crate::server::upstream::Target;

/// The context window that Anthropic's beta `context-1m` enables. The prices file lists the usual one.
const LONG_CONTEXT: u64 = 1_000_000;

fn has_long_context(betas: &[u8]) -> bool {
    memchr::memmem::find(betas, b"context-1m-").is_some()
}

/// Returns whether the request or one of its deployments enables [`LONG_CONTEXT`].
fn enables_long_context(routed: &Routed<'_>) -> bool {
    let Routed { dialect, head, call, to, .. } = routed;
    let mut from_caller = head.parts.headers.get_all("anthropic-beta").into_iter();
    let mut configured = routed.backends().flat_map(|(_, backend)| &backend.configured.access.headers);
    // At Bedrock and Vertex AI, the betas are in the body.
    let in_body = || to.bulk.chunks(call.body.clone()).iter().any(|chunk| has_long_context(chunk));

    // Only the paths of native operations start with a colon.
    from_caller.any(|value| has_long_context(value.as_bytes()))
        || configured.any(|(_, value)| has_long_context(value.as_bytes()))
        || (dialect.path().starts_with(':') && in_body())
}

impl Proxy {
    /// Sizes a prompt for all deployments of the model and its fallbacks.
    pub(super) async fn size(&self, routed: &Routed<'_>, payers: &Payers) -> (Prompts, Demand) {
        let Routed { dialect, head, call, prompt, to: Target { bulk, .. }, .. } = *routed;
        let mut prompts = Prompts::uncounted(&**dialect, call, *prompt).reported_early(prompt.is_reported_early);
        prompts = prompts.within(routed.backends().map(|(model, backend)| backend.context_window(call, model)));
        if enables_long_context(routed) {
            prompts.extended_window = LONG_CONTEXT;
        }

        // A deployment's own reservation can sometimes do without a count. Budgets and callers' token limits need one.
        let for_callers = payers.count_tokens();
        let tokenizer_of = |Backend { limits, budgets, .. }: &Backend| {
            if for_callers || !budgets.is_empty() {
                limits.meter.model_tokenizer()
            } else {
                limits.meter.tokenizer_for(call)
            }
        };
        let is_wanted =
            |tokenizer: &Tokenizer| routed.backends().any(|(_, backend)| tokenizer_of(backend) == *tokenizer);
        let tokenizers = [Tokenizer::O200k, Tokenizer::Cl100k].map(|tokenizer| Some(tokenizer).filter(is_wanted));

        // A request that a spent limit rejects whatever its count is not worth tokenizing.
        let demand =
            |prompts: &Prompts| Demand::new((call, prompts), routed.deployments().map(|limits| &*limits.meter));
        let least_cost = || {
            let bill = |model| Bill { payers: &[], model, path: dialect.path(), bulk };
            let quotes =
                routed.backends().map(|(model, backend)| backend.quote_without_budgets(call, &prompts, bill(model)));
            quotes.flatten().map(|quote| quote.least_cost()).min().unwrap_or_default()
        };
        if tokenizers != [None; 2] && !payers.reject_any_count(&demand(&prompts), least_cost) {
            // These are the tenant's permits to tokenize on a blocking thread.
            let turns = || self.body_reader.turns(head.tenant);
            prompts = prompts.counted(dialect, call, bulk, tokenizers.into_iter().flatten(), turns).await;
        }

        (prompts, demand(&prompts))
    }
}
