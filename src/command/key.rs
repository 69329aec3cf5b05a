//! The `key` command, which creates an API key and its entry for the callers file.
//!
//! Invariant: without `--json` or `--add-to`, standard output never contains the key, so it can be appended to the
//! callers file.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use quotum::config::callers::{AllowedModels, KEY, MODEL, USER, check_key_name, parse_expiry};
use quotum::config::scalar::duration;
use quotum::config::{ConfigError, add_key};
use quotum::pod::terminal;
use ring::digest::{SHA256, digest};
use serde_json::{Map, Value, json};

use crate::{BAD_CONFIG, print, print_error, to_exit_code};

/// The start of every key, by which secret scanners can recognize one.
const PREFIX: &str = "sk-quotum-";

/// Maximum length of a label's name, in bytes. YAML limits a field's name to 1,024 characters, including escapes.
const MAX_LABEL: usize = 128;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a random API key, and add its entry to the callers file or print it.
    #[command(after_help = crate::help::KEY)]
    New(Options),
}

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Name under which operators see the key, such as `search-prod`.
    #[arg(long, value_parser = name)]
    name: Option<String>,
    /// Value of the label `team`.
    #[arg(long, value_parser = name)]
    team: Option<String>,
    /// Value of the label `user`.
    #[arg(long, value_parser = name)]
    user: Option<String>,
    /// Another label, such as `class=batch`. Can be repeated.
    #[arg(long, value_name = "LABEL=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// When the key stops working: a duration such as `90d`, a date (at 00:00 UTC), or an RFC 3339 time.
    #[arg(long, value_name = "WHEN", value_parser = expiry)]
    expires: Option<Timestamp>,
    /// Comma-separated models that the key may use. A name may end in `*`.
    #[arg(long, value_delimiter = ',', value_parser = model)]
    models: Vec<String>,
    /// Add the entry to this callers file, which is created if it is missing, and print only the key.
    #[arg(long, value_name = "FILE")]
    add_to: Option<PathBuf>,
    /// Print the key and its entry as one JSON object.
    #[arg(long)]
    json: bool,
}

fn name(text: &str) -> Result<String, &'static str> {
    check_key_name(text).map(|()| text.to_owned())
}

fn label(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(label, value)| !label.is_empty() && !value.is_empty());
    match pair.ok_or("write a label and its value, such as class=batch")? {
        (label @ (KEY | MODEL), _) => Err(format!("`{label}` is a built-in label. Choose another name")),
        (label, _) if label.len() > MAX_LABEL => Err(format!("a label's name can have at most {MAX_LABEL} bytes")),
        (label, value) => Ok((label.to_owned(), value.to_owned())),
    }
}

fn expiry(text: &str) -> Result<Timestamp, &'static str> {
    let now = Timestamp::now();
    let time = match duration(text) {
        Ok(duration) => {
            let time = now.checked_add(duration).and_then(|time| Timestamp::from_second(time.as_second()));
            time.map_err(|_| "this is too far in the future")?
        }
        Err(_) => {
            parse_expiry(text).map_err(|_| "write a duration or a time: 90d, 2027-03-31 or 2027-03-31T17:00:00Z")?
        }
    };

    if time > now { Ok(time) } else { Err("this time has passed. A date stands for 00:00 UTC on that day") }
}

fn model(text: &str) -> Result<String, &'static str> {
    let name = text.trim().to_owned();
    AllowedModels::new(vec![name.clone()]).map(|_| name)
}

impl Options {
    /// Returns the fields of the key's entry other than its hash, in the order in which they are printed.
    fn fields(&self) -> Result<Vec<(&'static str, Value)>, String> {
        let own = [("team", &self.team), (USER, &self.user)];
        let own = own.into_iter().filter_map(|(label, value)| Some((label, value.as_ref()?)));

        let mut labels = BTreeMap::new();
        for (label, value) in own.chain(self.label.iter().map(|(label, value)| (label.as_str(), value))) {
            if labels.insert(label, value).is_some() {
                return Err(format!("the label `{label}` is given twice. Remove one of its values"));
            }
        }

        let fields = [
            ("name", json!(self.name)),
            ("team", json!(labels.remove("team"))),
            (USER, json!(labels.remove(USER))),
            ("labels", json!((!labels.is_empty()).then_some(labels))),
            ("expires", json!(self.expires.map(|time| time.to_string()))),
            ("models", json!((!self.models.is_empty()).then_some(&self.models))),
        ];
        Ok(fields.into_iter().filter(|(_, value)| !value.is_null()).collect())
    }
}

pub(crate) fn run(Command::New(options): Command) -> ExitCode {
    let problem = match options.fields() {
        Err(problem) => problem,
        Ok(fields) => match create(fields, &options) {
            Err(error) if error.is::<ConfigError>() => format!("{error}:\n{}", error.root_cause()),
            result => return to_exit_code(result),
        },
    };

    print_error(format_args!("quotum: {problem}"));
    ExitCode::from(BAD_CONFIG)
}

fn create(mut fields: Vec<(&'static str, Value)>, options: &Options) -> anyhow::Result<()> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| anyhow::anyhow!("cannot get random numbers: {error}"))?;
    let key = format!("{PREFIX}{}", hex(&random));

    fields.insert(0, ("sha256", hex(digest(&SHA256, key.as_bytes()).as_ref()).into()));
    let lines: Vec<String> = fields.iter().map(|(name, value)| format!("{name}: {}", yaml(value))).collect();
    let text = format!("  - {}", lines.join("\n    "));

    if let Some(path) = &options.add_to {
        add_key(path, &lines).with_context(|| format!("no key was added to {}", path.display()))?;
    }

    if options.json {
        let entry: Map<String, Value> = fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let all = json!({"key": key, "entry": entry, "yaml": text});
        return Ok(print(format_args!("{}", terminal::json(&all.to_string())))?);
    }

    if let Some(path) = &options.add_to {
        if std::io::stderr().is_terminal() {
            print_error(format_args!("The key's hash was added to {}. Pods reload it within 5 s.", path.display()));
        }
        return print(format_args!("{key}")).context("the key is lost, so remove its entry, which is the last one");
    }

    writeln!(
        std::io::stderr(),
        "API key: {key}\nIt is not stored and cannot be shown again. Its entry belongs under `keys:` in the callers file."
    )
    .context("standard error cannot be written")?;
    Ok(print(format_args!("{text}"))?)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats a value as YAML on one line. Text is always quoted, so that it cannot be read as anything else.
fn yaml(value: &Value) -> String {
    match value {
        Value::Array(list) => format!("[{}]", list.iter().map(yaml).collect::<Vec<_>>().join(", ")),
        Value::Object(map) => {
            let pairs = map.iter().map(|(name, value)| format!("{}: {}", yaml(&json!(name)), yaml(value)));
            format!("{{ {} }}", pairs.collect::<Vec<_>>().join(", "))
        }
        // YAML does not allow these two characters in a file.
        _ => terminal::json(&value.to_string()).replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff"),
    }
}
