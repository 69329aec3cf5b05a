//! The `/budgets` admin endpoint, which shows and corrects the usage of callers and of deployments' budgets.

pub(super) mod account;
pub(super) mod endpoint;
pub(super) mod request;
