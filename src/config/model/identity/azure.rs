//! Microsoft Entra ID: the client credentials grant, with a federated token (workload identity) or a client secret.

use std::fmt;

use axum::http::Uri;

use super::input::{SecretSource, endpoint, is_https_or_loopback, variable};
use crate::config::model::scalar::Secret;
use crate::pod::Environment;

const AUTHORITY: &str = "https://login.microsoftonline.com";
const SCOPE: &str = "https://cognitiveservices.azure.com/.default";

/// How an access token is obtained from Entra ID.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AzureIdentity {
    /// The tenant's token endpoint.
    pub endpoint: Uri,
    pub client_id: String,
    pub scope: String,
    pub proof: AzureProof,
}

/// How the client authenticates itself.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AzureProof {
    FederatedToken(SecretSource),
    ClientSecret(Secret),
}

impl fmt::Display for AzureIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.proof {
            AzureProof::FederatedToken(_) => "Azure workload identity",
            AzureProof::ClientSecret(_) => "Azure client secret",
        })?;

        // Anything but a UUID may be a secret in the wrong field.
        let id = &self.client_id;
        let is_uuid = id.len() == 36 && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        if is_uuid { write!(f, " of client {id}") } else { Ok(()) }
    }
}

/// The Azure settings of one deployment. Each that is missing is taken from the environment.
#[derive(Debug, Default)]
pub(in crate::config) struct Settings {
    pub(in crate::config) tenant_id: Option<String>,
    pub(in crate::config) client_id: Option<String>,
    pub(in crate::config) scope: Option<String>,
}

/// Returns the token that the workload identity webhook of AKS mounted.
pub(in crate::config) fn federated_token(env: Environment<'_>) -> Option<SecretSource> {
    variable(env, &["AZURE_FEDERATED_TOKEN_FILE"]).map(|path| SecretSource::File(path.into()))
}

pub(in crate::config) fn resolve(
    settings: Settings,
    proof: AzureProof,
    env: Environment<'_>,
) -> Result<Box<AzureIdentity>, String> {
    let required = |value: Option<String>, field: &str, name: &str| {
        let problem = || format!("signs in with Entra ID but has no {field}. Write it, or set {name}");
        value.or_else(|| variable(env, &[name])).ok_or_else(problem)
    };
    let tenant = required(settings.tenant_id, "tenant_id", "AZURE_TENANT_ID")?;
    let client_id = required(settings.client_id, "client_id", "AZURE_CLIENT_ID")?;
    if !tenant.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.')) {
        return Err("its tenant_id is not valid. Write the tenant's UUID or domain name".into());
    }

    let authority = variable(env, &["AZURE_AUTHORITY_HOST"]).unwrap_or_else(|| AUTHORITY.into());
    // Azure's SDKs accept a host name without a scheme.
    let scheme = if authority.contains("://") { "" } else { "https://" };
    let url = format!("{scheme}{}/{tenant}/oauth2/v2.0/token", authority.trim_end_matches('/'));
    let endpoint = endpoint(&url, "AZURE_AUTHORITY_HOST")?;
    if !is_https_or_loopback(&endpoint) {
        return Err("AZURE_AUTHORITY_HOST uses plain HTTP to another machine. Use https".into());
    }

    let scope = settings.scope.or_else(|| variable(env, &["AZURE_SCOPE"])).unwrap_or_else(|| SCOPE.into());
    Ok(Box::new(AzureIdentity { endpoint, client_id, scope, proof }))
}
