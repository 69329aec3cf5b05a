//! The files that a configuration of LiteLLM's includes, made one with it.
//!
//! Knows where they are looked for, and how LiteLLM joins them: lists grow, and of everything else the included file's
//! holds. Must not know what any section means.

use std::path::{Path, PathBuf};

use serde_saphyr::{DuplicateKeyPolicy, Location, Spanned};

use super::section::{Map, text_of};
use crate::config::diagnostics::foreign;
use crate::config::tree::Tree;
use crate::config::yaml;
use crate::config::{Problem, secret_files, stamp_of};

/// The most files that one configuration may be made of.
const MOST: usize = 100;

/// A configuration, and from which file each entry of its `model_list` comes.
#[derive(Debug)]
pub(super) struct Whole {
    pub(super) tree: Spanned<Tree>,
    pub(super) origins: Vec<String>,
    /// Files that were not opened.
    pub(super) unseen: Vec<String>,
    /// Those that were, each with the stamp of what stood in it.
    pub(super) files: Vec<(PathBuf, Option<u64>)>,
}

/// Returns a text's tree. Of a section that stands twice the last holds, as there.
pub(super) fn parse(text: &str, name: &str) -> Result<Spanned<Tree>, Problem> {
    let options = yaml::options(text, DuplicateKeyPolicy::LastWins);
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let at = error.location().filter(|at| at.line() > 0);
        let place = at.map_or_else(|| name.to_owned(), |at| place(Path::new(name), at));
        let message = at.and_then(|at| foreign(text, at.line())).unwrap_or_else(|| yaml::message(&error));
        Problem { place, field: "(the file)".into(), message, unreadable: false }
    })
}

/// Returns a configuration with all that it includes; without opening a file, if `is_offline`.
pub(super) fn whole(text: &str, name: &str, is_offline: bool) -> Result<Whole, Problem> {
    let mut tree = parse(text, name)?;
    let root = PathBuf::from(name);
    let mut origins = vec![name.to_owned(); Map::of(&tree).list("model_list").len()];
    let mut known = vec![root.clone()];
    let mut unseen = Vec::new();
    let mut files = Vec::new();
    let mut pending = entries(&tree, &root)?;
    while let Some((entry, declared_in, place)) = (!pending.is_empty()).then(|| pending.remove(0)) {
        if is_offline {
            unseen.push(format!("include ({entry})"));
            continue;
        }
        // Older files mean the folder of the outermost one.
        let path = declared_in.with_file_name(&entry);
        let path = if path.exists() { path } else { root.with_file_name(&entry) };
        if known.contains(&path) {
            continue;
        }
        if known.len() == MOST {
            return Err(unusable(place, format!("more than {MOST} files are included"), false));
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
    Ok(Whole { tree, origins, unseen, files })
}

fn unusable(place: String, message: String, unreadable: bool) -> Problem {
    Problem { place, field: "include".into(), message, unreadable }
}

/// Returns what a file includes, in which file and where that stands.
fn entries(tree: &Spanned<Tree>, file: &Path) -> Result<Vec<(String, PathBuf, String)>, Problem> {
    let Some(include) = Map::of(tree).get("include") else { return Ok(Vec::new()) };
    let list: Option<Vec<_>> = Map::of(tree)
        .list("include")
        .iter()
        .map(|entry| Some((text_of(&entry.value)?, file.into(), place(file, entry.referenced))))
        .collect();
    list.filter(|list| !list.is_empty()).ok_or_else(|| {
        let message = "is no list of files; write include: [models.yaml]".to_owned();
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

/// Returns a place as messages name it.
fn place(file: &Path, at: Location) -> String {
    format!("{}:{}:{}", file.display(), at.line(), at.column())
}
