//! Summaries of configuration problems for the admin port, which needs no credential.
//!
//! A problem's message may quote a value, and that value may be a secret in the wrong field. A summary therefore has
//! the place, the field and a cause from a fixed list. The full message goes to the log and to `check-config`.

use std::path::Path;

use super::problem::Problem;
use super::secret_files::FileError;

/// Maximum number of problems that a summary lists for one file.
const MAX_PROBLEMS: usize = 5;

/// A part of a problem's message, and the cause to show for it. The first match wins.
const CAUSES: [(&str, &str); 24] = [
    ("unknown field", "unknown field"),
    ("would count from zero after a restart", "a dollar limit needs a lasting state directory"),
    ("has a dollar limit, but no ", "a dollar limit needs a fixed id"),
    ("needs a prices file", "a budget needs a prices file"),
    ("anyone can get a JWT", "a public issuer needs `require`"),
    ("No such file", "the file does not exist"),
    ("Permission denied", "permission denied"),
    ("cannot be read", "the file cannot be read"),
    ("Is a directory", "the file is a directory"),
    (" it as UTF-8", "the file is not UTF-8"),
    ("no deployment is listed", "no deployment is listed"),
    ("is too large", "the file is too large"),
    ("lists more than 100,000 keys", "more than 100,000 keys"),
    ("is not a SHA-256", "not a SHA-256 hash"),
    ("is not a number. Write only", "not a number"),
    ("is not a list. Write [", "not a list"),
    ("is not a mapping. Write { name", "not a mapping"),
    ("is missing", "missing"),
    ("is not set", "the environment variable is not set"),
    ("is not one of", "not one of the allowed values"),
    ("must lie between", "out of range"),
    ("must last", "out of range"),
    ("appears twice", "duplicate"),
    ("no credential is required", "reachable from other machines without a credential"),
];

/// Returns one line for each problem, without any value from the file.
pub(crate) fn of(problems: &[Problem]) -> String {
    let line = |problem: &Problem| format!("{}: {}: {}", problem.place, problem.field, cause(problem));
    let mut lines: Vec<String> = problems.iter().take(MAX_PROBLEMS).map(line).collect();

    let more = problems.len().saturating_sub(MAX_PROBLEMS);
    if more > 0
        && let Some(last) = lines.last_mut()
    {
        last.push_str(&format!(" (and {more} more)"));
    }
    lines.join("\n")
}

/// Returns the error of a file with these problems.
pub(in crate::config) fn invalid(path: &Path, problems: &[Problem]) -> FileError {
    let details: Vec<String> = problems.iter().map(ToString::to_string).collect();
    FileError::Invalid { path: path.display().to_string(), details: details.join("; "), summary: of(problems) }
}

fn cause(problem: &Problem) -> &str {
    let field = problem.field.as_str();
    // These messages have the path of the included file and none of its contents.
    if field == "include" || (field == "litellm_config" && problem.unreadable) {
        return &problem.message;
    }

    match CAUSES.iter().find(|(part, _)| problem.message.contains(part)) {
        Some((_, cause)) => cause,
        None if field == "(the file)" => "not a valid YAML mapping",
        None if field.ends_with("_file") || field.contains(".tls.") => "names a file that cannot be used",
        None => "invalid value",
    }
}
