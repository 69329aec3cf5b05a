//! Insertion of a key's entry into a callers file, for `quotum key new --add-to`.
//!
//! Invariant: the file changes only if it then means the same as before, plus one key. Its comments are kept.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::inspect::{CONFIG_FIELDS, top_level_fields};
use super::model::callers::Callers;
use super::model::problem::ConfigError;
use super::model::secret_files::{self, FileError};
use super::{callers, file_error};

/// Adds a key to a callers file, which is created if it is missing. `fields` are the lines of the key's entry.
///
/// # Errors
/// An [`io::Error`] if the file cannot be written, or a [`ConfigError`] if it is invalid. The file is then unchanged.
pub fn add_key(path: &Path, fields: &[String]) -> anyhow::Result<()> {
    anyhow::ensure!(path != Path::new("-"), invalid(path, "is not a file. To print the entry, omit --add-to".into()));

    // Writing in place keeps the file's owner, links and bind mounts. The lock makes parallel commands take turns.
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    anyhow::ensure!(file.metadata()?.is_file(), io::Error::other("it is not a regular file"));
    file.lock()?;

    let old = secret_files::read(path).map_err(|error| file_error(path, error))?;
    let text = secret_files::text(path, old.clone()).map_err(|error| file_error(path, error))?;
    // `text` lacks only the byte order mark, if the file has one.
    let byte_order_mark = &old[..old.len() - text.len()];
    let new = [byte_order_mark, with_key(path, &text, fields)?.as_bytes()].concat();

    let write = |bytes: &[u8]| file.write_all_at(bytes, 0).and_then(|()| file.set_len(bytes.len() as u64));
    // On a full disk, the old contents still fit.
    Ok(write(&new).and_then(|()| file.sync_all()).inspect_err(|_| drop(write(&old)))?)
}

/// Returns the text with the key added. It is edited as text to keep its comments, and then parsed to check the edit.
fn with_key(path: &Path, text: &str, fields: &[String]) -> Result<String, ConfigError> {
    if top_level_fields(text).iter().any(|field| CONFIG_FIELDS.contains(&field.as_str())) {
        return Err(invalid(
            path,
            "is a config file. Keys belong in the file that its proxy.callers_file names".into(),
        ));
    }

    let parse = |text: &str| callers::parse(text, &path.display().to_string()).map(Option::unwrap_or_default);
    let before = parse(text).map_err(|problems| ConfigError { problems })?;
    let new = inserted(text, fields);
    let has_one_more = |mut after: Callers| {
        let count = after.keys.len();
        after.keys.retain(|hash, _| before.keys.contains_key(hash));
        count == before.keys.len() + 1 && after == before
    };

    let cause = match parse(&new).map(has_one_more) {
        Ok(true) => return Ok(new),
        Ok(false) => "it would change other entries".to_owned(),
        Err(problems) => problems.into_iter().next().map(|problem| problem.message).unwrap_or_default(),
    };

    let advice = "`keys:` must be on a line of its own, with a dash before each entry below it";
    let why = if text.lines().any(|line| keys_comment(line).is_some()) { cause } else { format!("{advice} ({cause})") };
    Err(invalid(path, format!("cannot take this key: {why}")))
}

fn invalid(path: &Path, why: String) -> ConfigError {
    file_error(path, FileError::unusable(path, why))
}

/// If this line starts a block list of keys or has an empty list, returns its comment, which may be empty.
fn keys_comment(line: &str) -> Option<&str> {
    let (field, comment) = line.split_at(line.find('#').unwrap_or(line.len()));
    let (name, value) = field.split_once(':')?;
    let is_empty = matches!(value.trim(), "" | "[]" | "[ ]" | "null" | "~");
    (name.trim_end().trim_matches(['"', '\'']) == "keys" && is_empty).then_some(comment)
}

/// Returns the text with an entry after the last one under `keys:`, indented like the first.
fn inserted(text: &str, fields: &[String]) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let head = text.lines().enumerate().find_map(|(at, line)| Some((at, keys_comment(line)?)));
    let (head, comment) = head.unwrap_or((lines.len(), ""));
    lines.resize(lines.len().max(head + 1), String::new());
    lines[head] = format!("keys: {comment}").trim_end().to_owned();

    let has_content = |line: &str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let list = text.lines().enumerate().skip(head + 1).filter(|(_, line)| has_content(line));
    let list: Vec<_> = list.take_while(|(_, line)| line.starts_with([' ', '-']) && !line.starts_with("---")).collect();
    let indent = list.first().map_or("  ", |(_, line)| &line[..line.len() - line.trim_start().len()]);
    let end = list.last().map_or(head, |(at, _)| *at) + 1;

    let entry =
        fields.iter().enumerate().map(|(at, field)| format!("{indent}{} {field}", if at == 0 { '-' } else { ' ' }));
    lines.splice(end..end, entry);

    let line_end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    lines.join(line_end) + line_end
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn added(text: &str) -> Result<String, String> {
        let [old, new] = ["a", "b"].map(|digit| format!("sha256: {}", digit.repeat(64)));
        let text = with_key(Path::new("c.yaml"), &text.replace("OLD", &old), &[new.clone(), "team: t".into()]);
        text.map(|text| text.replace(&old, "OLD").replace(&new, "NEW")).map_err(|error| error.to_string())
    }

    #[test]
    fn entry_joins_the_list_in_any_usual_layout() {
        for (before, after) in [
            ("", "keys:\n  - NEW\n    team: t\n"),
            ("callers: []", "callers: []\nkeys:\n  - NEW\n    team: t\n"),
            ("keys: [] # all\ncallers: []\n", "keys: # all\n  - NEW\n    team: t\ncallers: []\n"),
            ("---\r\nkeys:\r\n- OLD\r\n", "---\r\nkeys:\r\n- OLD\r\n- NEW\r\n  team: t\r\n"),
            (
                "keys:\n# a\n    - { OLD }\n\n# b\ncallers: []\n",
                "keys:\n# a\n    - { OLD }\n    - NEW\n      team: t\n\n# b\ncallers: []\n",
            ),
        ] {
            assert_eq!(added(before).as_deref(), Ok(after));
        }
    }

    #[test]
    fn other_files_are_rejected_with_the_cause() {
        for (text, cause) in [
            ("keys: [{ OLD }]", "must be on a line of its own"),
            ("{\"keys\": []}", "must be on a line of its own"),
            ("deployments: []", "is a config file"),
            ("key: []", "unknown field"),
            ("keys:\n  - OLD\n    team: |+\n      t\n\n", "would change other entries"),
        ] {
            assert!(added(text).is_err_and(|error| error.contains(cause)), "{:?}", added(text));
        }
    }

    proptest! {
        #[test]
        fn any_text_keeps_its_other_lines(text in "(keys:|\\[\\]|[-# \t\né\u{a0}]){0,30}") {
            let others = |text: &str| -> Vec<String> {
                text.lines().filter(|it| !it.contains("NEW") && keys_comment(it).is_none()).map(Into::into).collect()
            };
            prop_assert_eq!(others(&inserted(&text, &["NEW".into()])), others(&text));
        }
    }
}
