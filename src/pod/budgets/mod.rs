//! The `/budgets` admin endpoint, which shows and corrects the usage of callers and of deployments' budgets. The proxy
//! and LiteLLM's pods share it. This is not a stable API.

pub mod account;
pub mod endpoint;
pub mod request;
