//! Bearer tokens from a file, a command or an OAuth response, with their lifetime.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;
use tokio::process::Command;

use super::credential::{Credential, Fetched, time_until, trimmed};

/// The JSON fields in which `az`, `gcloud` and authorization servers put the token and its expiry.
const TOKEN_FIELDS: [&str; 3] = ["accessToken", "access_token", "token"];
const EXPIRY_FIELDS: [&str; 7] =
    ["expires_on", "expires_at", "expiresOn", "expiry", "token_expiry", "expireTime", "expiration"];

/// A Unix time above this is in milliseconds. In seconds it would be after the year 5000.
const MILLISECONDS_FROM: f64 = 1e11;

pub(super) async fn from_file(path: &Path) -> Result<Fetched, String> {
    // Read the modification time first: if the file is replaced in between, its token expires early rather than late.
    let modified = tokio::fs::metadata(path).await.and_then(|about| about.modified());
    let age = modified.ok().and_then(|modified| modified.elapsed().ok()).unwrap_or_default();

    let bytes = tokio::fs::read(path).await.map_err(|error| format!("{}: {error}", path.display()))?;
    parse(&bytes, age).ok_or_else(|| format!("`{}` did not provide a token", path.display()))
}

pub(super) async fn from_command(words: &[impl AsRef<str>]) -> Result<Fetched, String> {
    let (name, arguments) = words.split_first().ok_or("no command")?;
    let name = name.as_ref();

    let mut command = Command::new(name);
    command.args(arguments.iter().map(AsRef::as_ref)).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.map_err(|error| format!("`{name}`: {error}"))?;

    if !output.status.success() {
        return Err(format!("`{name}` failed ({}). Run it by hand to see why", output.status));
    }

    parse(&output.stdout, Duration::ZERO).ok_or_else(|| format!("`{name}` did not provide a token"))
}

/// Returns the token in a text that was written `age` ago. The text is the token itself, or JSON.
pub(super) fn parse(bytes: &[u8], age: Duration) -> Option<Fetched> {
    let text = trimmed(bytes);
    let (token, lifetime) = match serde_json::from_str(&text) {
        Ok(json @ Value::Object(_)) => {
            let token = TOKEN_FIELDS.iter().find_map(|name| json[name].as_str())?;
            (token.to_owned(), lifetime(&json, age))
        }
        Ok(Value::String(token)) => (token, None),
        _ => (text, None),
    };

    Some(Fetched { credential: Credential::bearer(&token)?, lifetime })
}

fn lifetime(json: &Value, age: Duration) -> Option<Duration> {
    // Some tools write 0 for a token that does not expire.
    let number = |value: &Value| value.as_f64().or_else(|| value.as_str()?.parse().ok()).filter(|n: &f64| *n > 0.0);

    let expiry = EXPIRY_FIELDS.iter().find_map(|name| match number(&json[name]) {
        Some(time) => {
            let milliseconds = if time > MILLISECONDS_FROM { time } else { time * 1e3 };
            Timestamp::from_millisecond(milliseconds as i64).ok()
        }
        // A time without a zone, such as `expiresOn` of `az`, is not used. Go writes the year 1 for no expiry.
        None => json[name].as_str()?.parse().ok().filter(|time| *time > Timestamp::UNIX_EPOCH),
    });

    let relative = number(&json["expires_in"]).and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    expiry.map(time_until).or(relative.map(|lifetime| lifetime.saturating_sub(age)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_parsed_from_tool_output() {
        for text in
            ["t.1", "\u{feff}t.1\r\n", "\"t.1\"", r#"{"accessToken": "t.1", "expiresOn": "x"}"#, r#"{"token":"t.1"}"#]
        {
            let fetched = parse(text.as_bytes(), Duration::ZERO).unwrap();
            assert!(matches!(fetched.credential, Credential::Bearer(value) if value == "Bearer t.1"), "{text}");
        }
        for none in ["", "{}", "please run: az login", "{\"token\": 5}"] {
            assert!(parse(none.as_bytes(), Duration::ZERO).is_none(), "{none}");
        }
    }

    #[test]
    fn lifetime_is_parsed_from_all_common_fields() {
        let seconds = |fields: &str| {
            let fetched = parse(format!(r#"{{"token": "t", {fields}}}"#).as_bytes(), Duration::from_secs(10));
            fetched.unwrap().lifetime.map(|lifetime| lifetime.as_secs())
        };
        assert_eq!(seconds(r#""expires_in": 60"#), Some(50));
        assert_eq!(seconds(r#""expires_in": "60""#), Some(50));
        for past in [
            r#""expires_in": 5"#,
            r#""expires_on": 1000000000, "expires_in": 60"#,
            r#""expires_at": 1000000000000"#,
            r#""token_expiry": "2001-01-01T00:00:00Z""#,
        ] {
            assert_eq!(seconds(past), Some(0), "{past}");
        }
        for future in [r#""expires_on": "90000000000""#, r#""expiry": "4000-01-01T00:00:00.5+02:00""#] {
            assert!(seconds(future) > Some(3_600), "{future}");
        }
        for unknown in [
            r#""expires_in": 0"#,
            r#""expires_in": 1e300"#,
            r#""expiresOn": "2001-01-01 00:00:00.000000""#,
            r#""expiry": "0001-01-01T00:00:00Z""#,
        ] {
            assert_eq!(seconds(unknown), None, "{unknown}");
        }
    }
}
