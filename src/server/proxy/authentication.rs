//! Authentication of a request, and the tenant and sender that follow from it.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};

use super::{Head, Proxy};
use crate::config::Bounds;
use crate::layer::parts::refusal::Refusal;
use crate::server::auth::callers::Authenticated;
use crate::server::auth::credentials::invalid_key;
use crate::server::auth::model_access::ModelAccess;
use crate::server::auth::sender::Sender;
use crate::server::downstream::body_memory::Tenant;
use crate::server::records::trace::Trace;
use crate::server::upstream::passthrough;

impl Proxy {
    /// Sets a request's caller and tenant, or rejects it if it has too many headers or no accepted credential.
    pub(super) async fn authenticate(&self, head: &mut Head) -> Result<(), Refusal> {
        self.check_header_limits(&head.parts.headers)?;
        head.caller = self.identify(&head.parts).await?;
        head.tenant = self.tenant(head);
        Ok(())
    }

    /// Applies any change to the request's key, including its revocation, since the start of a possibly slow upload.
    pub(super) async fn authenticate_again(&self, head: &mut Head) -> Result<(), Refusal> {
        if !self.is_current(head) {
            head.caller = self.identify(&head.parts).await?;
        }
        Ok(())
    }

    /// Rejects a request whose caller has lost its access to a model while it waited, or since its last attempt.
    pub(super) async fn check_access(&self, head: &Head, model: &str) -> Result<(), Refusal> {
        if self.is_current(head) {
            return Ok(());
        }
        let caller = Box::pin(self.identify(&head.parts)).await?;
        ModelAccess::new(&self.models(), caller.as_ref().map(|caller| &caller.identity)).check(model)
    }

    /// Returns whether the result of the request's authentication still holds.
    fn is_current(&self, head: &Head) -> bool {
        match &head.caller {
            Some(caller) => self.callers.is_current(caller),
            None => self.accepts_unlisted(&head.parts.headers),
        }
    }

    /// Returns whether a request is accepted without an entry in the callers file.
    fn accepts_unlisted(&self, headers: &HeaderMap) -> bool {
        !self.requires_key || self.credentials.accept(headers)
    }

    /// Returns a request's caller, and adds it to the trace. `None` is a request that is accepted without being listed
    /// in the callers file.
    async fn identify(&self, request: &Parts) -> Result<Option<Authenticated>, Refusal> {
        let headers = &request.headers;
        let unknown = "Incorrect API key provided. Send your quotum API key as `Authorization: Bearer KEY` or in `x-api-key`. With \
             an AWS SDK, make it the session token. Beside a provider's key, use `x-quotum-key`.";
        let caller = match self.callers.by_key(headers) {
            Some(caller) => caller,
            None if self.accepts_unlisted(headers) => return Ok(None),
            // Last, because an API key may have the form of a JWT.
            None => self.callers.by_jwt(headers).await?.ok_or_else(|| invalid_key(unknown))?,
        };

        if let Some(trace) = Trace::of(request) {
            trace.set_caller(&caller.identity, request);
        }
        caller.authorize(headers).map(Some)
    }

    /// Returns the tenant whose share of memory and upload slots a request uses.
    fn tenant(&self, head: &Head) -> Tenant {
        let credentials = &self.credentials;
        let headers = &head.parts.headers;
        // A gateway's users are told apart within its key. Without API keys, each client address is a tenant.
        match head.identity() {
            Some(identity) => Tenant {
                credential: credentials.hash(&identity.hash),
                user: credentials.hash(&identity.gateway_user(headers)),
            },
            None if self.requires_key => Tenant { credential: credentials.caller(headers).unwrap_or(0), user: 0 },
            // A request without an address comes from this process.
            None => {
                Tenant { credential: credentials.hash(&head.from.unwrap_or(IpAddr::from([127, 0, 0, 1]))), user: 0 }
            }
        }
    }

    /// Returns the sender of an authenticated request, to which its upstream failures and pauses are attributed.
    pub(super) fn sender(&self, head: &Head, passes_credential: bool) -> Sender {
        // All requests that pass no provider credential share the account 0.
        let account =
            if passes_credential { self.credentials.hash(&passthrough::account(&head.parts.headers)) } else { 0 };
        // Without API keys, only their addresses distinguish callers.
        if !self.requires_key {
            let id = self.credentials.hash(&head.from);
            return Sender { id, account, is_only_caller: self.addresses.is_only(id) };
        }

        let headers = &head.parts.headers;
        let id = match head.identity() {
            Some(identity) => self.credentials.hash(&identity.id(headers)),
            None => head.tenant.credential,
        };
        // The configuration decides whether there are other callers, because this pod may not have seen them.
        Sender { id, account, is_only_caller: self.callers.count().saturating_add(self.credentials.count()) == 1 }
    }

    fn check_header_limits(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let Bounds { headers: max_count, header_bytes: max_bytes, .. } = self.bounds;
        let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        if headers.len() <= max_count && bytes <= max_bytes {
            return Ok(());
        }

        self.telemetry.turned_away("headers");
        let message = format!(
            "The request has {} headers totalling {bytes} bytes. This proxy allows at most {max_count} headers and \
             {max_bytes} bytes.",
            headers.len()
        );
        let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
        Err(Refusal::invalid(status, message, None, Some("headers_too_large")))
    }
}
