//! Merging of the files listed in a LiteLLM `include` section.
//!
//! As in LiteLLM, lists are concatenated, and any other section is replaced by the included file's.

use std::path::{Path, PathBuf};

use serde_saphyr::{DuplicateKeyPolicy, Location, Spanned};

use super::section::{Map, text_of};
use crate::config::model::problem::Problem;
use crate::config::model::secret_files;
use crate::config::stamp_of;
use crate::config::yaml;
use crate::config::yaml::diagnostics::paste_error;
use crate::config::yaml::tree::Tree;

/// Maximum number of files in one configuration.
const MAX_FILES: usize = 100;

/// A merged configuration, and the file that each `model_list` entry comes from.
#[derive(Debug)]
pub(super) struct Merged {
    pub(super) tree: Spanned<Tree>,
    pub(super) origins: Vec<String>,
    /// Included files that an offline check did not open.
    pub(super) unchecked: Vec<String>,
    /// Included files that were read, each with a hash of its content.
    pub(super) files: Vec<(PathBuf, Option<u64>)>,
}

/// One entry of an `include` list.
struct Include {
    /// The path as it is written.
    entry: String,
    declared_in: PathBuf,
    /// The entry's location in the including file.
    place: String,
}

/// Parses YAML into a tree. As in LiteLLM, the last of two duplicate keys wins.
pub(super) fn parse(text: &str, name: &str) -> Result<Spanned<Tree>, Problem> {
    let options = yaml::options(text, DuplicateKeyPolicy::LastWins);
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let at = error.location().filter(|at| at.line() > 0);
        let place = at.map_or_else(|| name.to_owned(), |at| place(Path::new(name), at));
        let message = at.and_then(|at| paste_error(text, at.line())).unwrap_or_else(|| yaml::message(&error));
        Problem { place, field: "(the file)".into(), message, unreadable: false }
    })
}

/// Returns a configuration merged with all the files it includes. If `is_offline`, no file is opened.
pub(super) fn merge_includes(text: &str, name: &str, is_offline: bool) -> Result<Merged, Problem> {
    let mut tree = parse(text, name)?;
    let root = PathBuf::from(name);
    let mut origins = vec![name.to_owned(); Map::of(&tree).list("model_list").len()];
    let mut known = vec![root.clone()];
    let mut unseen = Vec::new();
    let mut files = Vec::new();

    let mut pending = entries(&tree, &root)?;
    while !pending.is_empty() {
        let Include { entry, declared_in, place } = pending.remove(0);
        if is_offline {
            unseen.push(format!("include ({entry})"));
            continue;
        }

        // Paths are relative to the including file, or in older configurations to the root file.
        let path = declared_in.with_file_name(&entry);
        let path = if path.exists() { path } else { root.with_file_name(&entry) };
        if known.contains(&path) {
            continue;
        }
        if known.len() == MAX_FILES {
            return Err(unusable(place, format!("more than {MAX_FILES} files are included"), false));
        }

        files.push((path.clone(), stamp_of(&path)));
        let text = secret_files::read(&path).and_then(|bytes| secret_files::text(&path, bytes));
        let text = text.map_err(|error| {
            unusable(place, error.to_string(), matches!(error, secret_files::FileError::Unreadable(..)))
        })?;

        let file = path.display().to_string();
        let included = parse(&text, &file)?;
        pending.extend(entries(&included, &path)?);
        origins.extend(vec![file; Map::of(&included).list("model_list").len()]);
        join(&mut tree, included);
        known.push(path);
    }

    Ok(Merged { tree, origins, unchecked: unseen, files })
}

fn unusable(place: String, message: String, unreadable: bool) -> Problem {
    Problem { place, field: "include".into(), message, unreadable }
}

/// Returns the includes of a file.
fn entries(tree: &Spanned<Tree>, file: &Path) -> Result<Vec<Include>, Problem> {
    let Some(include) = Map::of(tree).get("include") else { return Ok(Vec::new()) };

    let parse_entry = |written: &Spanned<Tree>| {
        let entry = text_of(&written.value)?;
        Some(Include { entry, declared_in: file.into(), place: place(file, written.referenced) })
    };
    let list: Option<Vec<_>> = Map::of(tree).list("include").iter().map(parse_entry).collect();

    list.filter(|list| !list.is_empty()).ok_or_else(|| {
        let message = "is not a list of files. Write include: [models.yaml]".to_owned();
        Problem { place: place(file, include.referenced), field: "include".into(), message, unreadable: false }
    })
}

fn join(tree: &mut Spanned<Tree>, included: Spanned<Tree>) {
    let (Tree::Map(sections), Tree::Map(more)) = (&mut tree.value, included.value) else { return };
    for (name, value) in more.into_iter().filter(|(name, _)| name != "include") {
        match sections.iter_mut().find(|(known, _)| *known == name) {
            None => sections.push((name, value)),
            Some((_, known)) => match (&mut known.value, value) {
                (Tree::List(list), Spanned { value: Tree::List(more), .. }) => list.extend(more),
                (_, value) => *known = value,
            },
        }
    }
}

/// Formats a location as `file:line:column`.
fn place(file: &Path, at: Location) -> String {
    format!("{}:{}:{}", file.display(), at.line(), at.column())
}
