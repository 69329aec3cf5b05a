//! Upstream credentials that expire: token files and commands, and the identities of AWS, Azure and Google
//! (docs/decisions/0053).
//!
//! Each source is a function that fetches one credential. `refresh` calls it in the background. No credential ever
//! appears in a log or an error.

mod aws;
mod azure;
mod bearer;
mod credential;
pub(in crate::server) mod endpoint;
mod google;
mod refresh;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::timeout;

use self::credential::Fetched;
pub(in crate::server) use self::refresh::Lease;
use self::refresh::{Refresh, Refreshed};
use super::client::Client;
use crate::config::{Secret, TokenSource};
use crate::poison::IgnorePoison;
use crate::telemetry::Telemetry;

/// Maximum interval between reads of a token file, which may be rewritten at any time.
const FILE_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum interval between runs of a token command. `gcloud` and `az` print the same token until it has less than five
/// minutes left.
const COMMAND_INTERVAL: Duration = Duration::from_secs(240);

/// Maximum interval between requests to a token endpoint. Credentials usually last an hour, or six with EKS Pod
/// Identity.
const ENDPOINT_INTERVAL: Duration = Duration::from_secs(1_800);

/// How long one fetch may take.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The credential of one source. It is refreshed for as long as this value or a clone of it exists.
#[derive(Clone, Debug)]
pub(in crate::server) struct Token {
    source: Arc<TokenSource>,
    /// Replaced on reload, so that changed TLS settings apply without losing the credential.
    client: Arc<Mutex<Client>>,
    refreshed: Refreshed,
}

impl Token {
    fn new(source: &TokenSource, client: &Client, telemetry: &Telemetry) -> Self {
        let name = source.to_string();
        let (name, max_interval, states) = match source {
            TokenSource::File(path) => (path.display().to_string(), FILE_INTERVAL, telemetry.reload_states()),
            // Google's default credentials may come from `gcloud`.
            TokenSource::Command(_) | TokenSource::Google(None) => {
                (name, COMMAND_INTERVAL, telemetry.credential_states())
            }
            _ => (name, ENDPOINT_INTERVAL, telemetry.credential_states()),
        };

        let source = Arc::new(source.clone());
        let client = Arc::new(Mutex::new(client.clone()));

        let task_source = Arc::clone(&source);
        let task_client = Arc::clone(&client);
        let refreshed = Refreshed::spawn(Refresh { name, max_interval, state: states.add() }, move || {
            let source = Arc::clone(&task_source);
            let client = task_client.lock().ignore_poison().clone();
            async move {
                let fetched = timeout(FETCH_TIMEOUT, fetch(&source, &client)).await;
                fetched.unwrap_or_else(|_| Err(format!("{source}: no credential in {FETCH_TIMEOUT:?}")))
            }
        });

        Self { source, client, refreshed }
    }

    /// Returns the current credential, or why there is none. Waits only for the first fetch.
    pub(in crate::server) async fn lease(&self) -> Result<Arc<Lease>, String> {
        self.refreshed.lease().await
    }
}

/// The tokens of one configuration. Deployments with the same source share one, also across a reload.
#[derive(Debug)]
pub(in crate::server) struct Tokens {
    previous: Vec<Token>,
    current: Vec<Token>,
}

impl Tokens {
    pub(in crate::server) fn after(previous: impl Iterator<Item = Token>) -> Self {
        Self { previous: previous.collect(), current: Vec::new() }
    }

    /// Returns the token of a source. It is fetched with the client of the first deployment that has this source.
    pub(in crate::server) fn get(&mut self, source: &TokenSource, client: &Client, telemetry: &Telemetry) -> Token {
        let find = |tokens: &[Token]| tokens.iter().find(|token| *token.source == *source).cloned();
        if let Some(token) = find(&self.current) {
            return token;
        }

        let token = find(&self.previous).unwrap_or_else(|| Token::new(source, client, telemetry));
        *token.client.lock().ignore_poison() = client.clone();
        self.current.push(token.clone());
        token
    }
}

async fn fetch(source: &TokenSource, client: &Client) -> Result<Fetched, String> {
    match source {
        TokenSource::File(path) => bearer::from_file(path).await,
        TokenSource::Command(words) => bearer::from_command(words).await,
        TokenSource::Google(credentials) => google::fetch(credentials.as_ref().map(Secret::reveal), client)
            .await
            .map_err(|why| format!("Google: {why}")),
        TokenSource::Azure(identity) => azure::fetch(identity, client).await.map_err(|why| format!("{source}: {why}")),
        TokenSource::Aws(identity) => aws::fetch(identity, client).await.map_err(|why| format!("{source}: {why}")),
    }
}
