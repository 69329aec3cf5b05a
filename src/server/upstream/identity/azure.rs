//! Access tokens from Microsoft Entra ID.

use super::credential::{Fetched, read_secret};
use super::endpoint;
use crate::config::model::identity::{AzureIdentity, AzureProof};
use crate::server::upstream::client::Client;

pub(super) async fn fetch(identity: &AzureIdentity, client: &Client) -> Result<Fetched, String> {
    let assertion;
    let mut fields =
        vec![("grant_type", "client_credentials"), ("client_id", &identity.client_id), ("scope", &identity.scope)];
    match &identity.proof {
        AzureProof::ClientSecret(secret) => fields.push(("client_secret", secret.reveal())),
        AzureProof::FederatedToken(token) => {
            assertion = read_secret(token).await?;
            fields.push(("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-bearer"));
            fields.push(("client_assertion", &assertion));
        }
    }

    endpoint::access_token(client, endpoint::form(identity.endpoint.clone(), &fields)).await
}
