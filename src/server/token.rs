//! Tokens for upstreams that expire. They are read from a file, printed by a command or had from Google, again and again.
//!
//! Knows how a token is written and when to look again. Must not know what it opens. The invariants it keeps: a token
//! is never logged, and the last one stays in use until there is a new one.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderValue;
use gcp_auth::{CustomServiceAccount, TokenProvider};
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::{Secret, TokenSource};
use crate::telemetry::ReloadState;

/// How often a file is read: its writer may change it at any time.
const FILE_EVERY: Duration = Duration::from_secs(10);

/// How often a command is run. `gcloud` and `az` print the same token until it has less than five minutes left.
const COMMAND_EVERY: Duration = Duration::from_secs(240);

/// How long a command may take, and how soon it is tried again once it has failed.
const WITHIN: Duration = Duration::from_secs(30);
const AFTER_FAILURE: Duration = Duration::from_secs(10);

/// `None` before the first look, then the token as a bearer header, or why there is none.
type Found = Option<Result<HeaderValue, String>>;

/// A token that is kept fresh in the background for as long as this value, or a clone of it, exists.
#[derive(Clone, Debug)]
pub(super) struct Token {
    source: TokenSource,
    found: watch::Receiver<Found>,
    reload_state: ReloadState,
}

impl Token {
    fn new(source: TokenSource) -> Self {
        let (sender, found) = watch::channel(None);
        let from = source.clone();
        let reload_state = ReloadState::default();
        let state = reload_state.clone();
        tokio::spawn(async move {
            let mut was_well = true;
            loop {
                let read = read(&from).await;
                if let Err(why) = &read
                    && was_well
                {
                    tracing::warn!(event = "token_failing", %why, "there is no new token: {why}");
                }
                was_well = read.is_ok();
                match (&from, &read) {
                    (TokenSource::File(path), Err(why)) => state.reject(&path.display().to_string(), why.clone()),
                    _ => state.accept(),
                }
                sender.send_if_modified(|found| {
                    let is_better = read.is_ok() || !matches!(found, Some(Ok(_)));
                    if is_better {
                        *found = Some(read);
                    }
                    is_better
                });
                let next = match &from {
                    TokenSource::File(_) => FILE_EVERY,
                    _ if was_well => COMMAND_EVERY,
                    _ => AFTER_FAILURE,
                };
                tokio::select! {
                    () = sender.closed() => return,
                    () = sleep(next) => {}
                }
            }
        });
        Self { source, found, reload_state }
    }

    /// Returns the result of the latest read, if the token comes from a file.
    pub(super) const fn reload_state(&self) -> &ReloadState {
        &self.reload_state
    }

    /// Returns the token as a bearer, or why there is none.
    pub(super) async fn bearer(&self) -> Result<HeaderValue, String> {
        let mut found = self.found.clone();
        let found = found.wait_for(Option::is_some).await;
        let found = found.ok().and_then(|found| found.clone());
        found.unwrap_or_else(|| Err("token: nobody looks for it".into()))
    }
}

/// The tokens of all upstreams. Upstreams with the same source share one.
#[derive(Debug)]
pub(super) struct Tokens(Vec<Token>);

impl Tokens {
    pub(super) fn of(known: impl Iterator<Item = Token>) -> Self {
        Self(known.collect())
    }

    pub(super) fn get(&mut self, source: &TokenSource) -> Token {
        if let Some(known) = self.0.iter().find(|token| token.source == *source) {
            return known.clone();
        }
        let token = Token::new(source.clone());
        self.0.push(token.clone());
        token
    }
}

async fn read(source: &TokenSource) -> Result<HeaderValue, String> {
    let (name, said) = match source {
        TokenSource::File(path) => {
            let said = tokio::fs::read(path).await.map_err(|error| format!("token: {}: {error}", path.display()))?;
            (path.display().to_string(), said)
        }
        TokenSource::Command(words) => {
            let (name, arguments) = words.split_first().ok_or("token: no command")?;
            let running = Command::new(name).args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
            let ended = timeout(WITHIN, running).await.map_err(|_| format!("token: `{name}` takes too long"))?;
            let ended = ended.map_err(|error| format!("token: `{name}`: {error}"))?;
            if !ended.status.success() {
                return Err(format!("token: `{name}` failed ({}); run it by hand to see why", ended.status));
            }
            (name.clone(), ended.stdout)
        }
        TokenSource::Google(credentials) => {
            let credentials = credentials.as_ref().map(Secret::reveal);
            let found = timeout(WITHIN, google(credentials)).await;
            let found = found.map_err(|_| "token: Google takes too long".to_owned())?;
            ("Google".to_owned(), found.map_err(|error| format!("token: Google: {}", told(&error)))?.into_bytes())
        }
    };
    let said = String::from_utf8_lossy(&said);
    let token = token_in(said.trim().trim_start_matches('\u{feff}'));
    let bearer = token.and_then(|token| HeaderValue::from_str(&format!("Bearer {token}")).ok());
    let mut bearer = bearer.ok_or_else(|| format!("token: `{name}` did not provide a token"))?;
    bearer.set_sensitive(true);
    Ok(bearer)
}

/// Signs in to Google as its own libraries do: with these credentials, or with those that the machine has.
async fn google(credentials: Option<&str>) -> Result<String, gcp_auth::Error> {
    let account: Arc<dyn TokenProvider> = match credentials {
        Some(json) if json.trim_start().starts_with('{') => Arc::new(CustomServiceAccount::from_json(json)?),
        Some(path) => Arc::new(CustomServiceAccount::from_file(path)?),
        None => gcp_auth::provider().await?,
    };
    Ok(account.token(&["https://www.googleapis.com/auth/cloud-platform"]).await?.as_str().to_owned())
}

/// Returns what is wrong, without what credentials hold.
fn told(error: &gcp_auth::Error) -> String {
    match error {
        gcp_auth::Error::Json(what, _) => (*what).to_owned(),
        gcp_auth::Error::NoAuthMethod(..) => {
            "no credentials are found; set GOOGLE_APPLICATION_CREDENTIALS, or give the pod a service account".to_owned()
        }
        other => other.to_string(),
    }
}

/// Returns the token in a text, which is the token itself, or JSON as `az`, `gcloud` and sign-in services write it.
fn token_in(said: &str) -> Option<String> {
    let json: Option<Value> = serde_json::from_str(said).ok();
    let token = match json {
        Some(Value::Object(fields)) => {
            let names = ["accessToken", "access_token", "token"];
            names.iter().find_map(|name| fields.get(*name)?.as_str()).map(str::to_owned)
        }
        Some(Value::String(token)) => Some(token),
        _ => Some(said.to_owned()),
    };
    token.filter(|token| !token.is_empty() && !token.contains(char::is_whitespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_found_in_what_tools_print() {
        for said in ["t.1", "\"t.1\"", r#"{"accessToken": "t.1", "expiresOn": "x"}"#, r#"{"token":"t.1"}"#] {
            assert_eq!(token_in(said).as_deref(), Some("t.1"), "{said}");
        }
        for none in ["", "{}", "please run: az login", "{\"token\": 5}"] {
            assert_eq!(token_in(none), None, "{none}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_token_takes_the_place_of_the_old_and_a_failure_does_not() {
        let path = std::env::temp_dir().join(format!("quotum-token-{}", std::process::id()));
        std::fs::write(&path, "one\n").unwrap();
        let mut tokens = Tokens::of(std::iter::empty());
        let token = tokens.get(&TokenSource::File(path.clone()));
        assert_eq!(token.bearer().await.unwrap(), "Bearer one");
        std::fs::write(&path, "two").unwrap();
        let mut changes = tokens.get(&TokenSource::File(path.clone())).found;
        changes.mark_unchanged();
        changes.changed().await.unwrap();
        assert_eq!(token.bearer().await.unwrap(), "Bearer two");
        std::fs::remove_file(&path).unwrap();
        sleep(FILE_EVERY * 3).await;
        assert_eq!(token.bearer().await.unwrap(), "Bearer two");
        let gone = tokens.get(&TokenSource::File("/nowhere/token".into()));
        assert!(gone.bearer().await.unwrap_err().contains("/nowhere/token"));
    }
}
