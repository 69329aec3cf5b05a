//! Discovery and reading of the rule files below a directory.
//!
//! Each file is read once, however many links lead to it. A scan during which a link changed is repeated, so the atomic
//! swap of a Kubernetes volume or of `RUNTIME_ROOT` is seen entirely or not at all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use crate::config::model::secret_files::FileError;

/// The link to the current contents of a Kubernetes volume.
const VOLUME: &str = "..data";

/// Maximum size of a file with a YAML extension, and of all optional files together.
const MAX_BYTES: u64 = 64 << 20;

/// Maximum size of any other file.
const MAX_OTHER_BYTES: u64 = 4 << 20;

/// After this many files and directories, no further subdirectory is entered.
const MAX_ENTRIES: usize = 10_000;

const MAX_SCANS: usize = 10;

/// Options that select which rule files are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Selection {
    /// Names that start with a dot are skipped.
    pub(crate) ignores_dotfiles: bool,
    /// Files such as `config.yaml` next to the directory `config` are also read, as envoyproxy/ratelimit does when it
    /// watches the root.
    pub(crate) has_siblings: bool,
}

/// A file and its contents.
#[derive(Debug, Hash)]
pub(crate) struct RuleFile {
    pub(crate) path: PathBuf,
    /// False only for a file that is named directly, and for `*.yaml` and `*.yml` at the top level.
    pub(crate) is_optional: bool,
    /// The bytes, or why they cannot be read.
    pub(crate) bytes: Result<Vec<u8>, String>,
}

/// Joins the parts and removes `.` and `..` lexically, as Go's `filepath.Join` does.
pub(crate) fn join(parts: &[String]) -> PathBuf {
    let parts: Vec<&str> = parts.iter().map(String::as_str).filter(|part| !part.is_empty()).collect();
    let joined = parts.join("/");

    let mut clean = PathBuf::new();
    for component in Path::new(&joined).components() {
        match (component, clean.components().next_back()) {
            (Component::CurDir, _) | (Component::ParentDir, Some(Component::RootDir)) => {}
            (Component::ParentDir, Some(Component::Normal(_))) => _ = clean.pop(),
            _ => clean.push(component),
        }
    }

    if clean.as_os_str().is_empty() { ".".into() } else { clean }
}

/// Returns the files below a directory, or the one file that `root` names. Earlier files win conflicts.
///
/// # Errors
/// If `root` itself cannot be read.
pub(crate) fn read(root: &Path, selection: Selection) -> Result<Vec<RuleFile>, FileError> {
    let unreadable = |why: String| FileError::Unreadable(root.display().to_string(), why);
    for _ in 0..MAX_SCANS {
        let mut scan = Scan { selection, ..Scan::default() };
        let files = scan.run(root);
        if scan.links.iter().all(|(link, target)| fs::canonicalize(link).ok() == *target) {
            return files.map_err(|error| unreadable(error.to_string()));
        }
    }
    Err(unreadable("its symbolic links keep changing".into()))
}

/// A file or directory.
struct Node {
    /// The path that is shown, which stays the same when a link changes.
    path: PathBuf,
    /// The path without links.
    real: PathBuf,
    /// 1 for an entry of the rules directory.
    depth: usize,
}

#[derive(Default)]
struct Scan {
    selection: Selection,
    /// Every link that was followed, and its target.
    links: Vec<(PathBuf, Option<PathBuf>)>,
    directories: VecDeque<Node>,
    files: Vec<Node>,
    failures: Vec<RuleFile>,
    entries: usize,
}

impl Scan {
    fn run(&mut self, root: &Path) -> io::Result<Vec<RuleFile>> {
        let top = self.resolve(root);
        if let Ok(real) = &top
            && real.is_file()
        {
            let bytes = Ok(contents(real, MAX_BYTES)?);
            return Ok(vec![RuleFile { path: root.into(), is_optional: false, bytes }]);
        }

        if self.selection.has_siblings {
            self.siblings(root);
        }

        let mut seen = BTreeSet::new();
        match top {
            Ok(real) => {
                // A link to a parent would bring in files from outside the rules directory.
                seen.extend(real.ancestors().map(Path::to_owned));
                self.enter(&Node { path: root.into(), real, depth: 0 })?;
            }
            // The directory may be missing if files beside it were found.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.files.is_empty() => {}
            Err(error) => return Err(error),
        }

        while let Some(directory) = self.directories.pop_front() {
            if self.entries > MAX_ENTRIES {
                self.fail(directory.path, format!("the rules directory has more than {MAX_ENTRIES} entries"));
            } else if seen.insert(directory.real.clone())
                && let Err(error) = self.enter(&directory)
            {
                self.fail(directory.path, error.to_string());
            }
        }

        Ok(self.read_files())
    }

    fn resolve(&mut self, link: &Path) -> io::Result<PathBuf> {
        let target = fs::canonicalize(link);
        self.links.push((link.into(), target.as_ref().ok().cloned()));
        target
    }

    fn fail(&mut self, path: PathBuf, why: String) {
        self.failures.push(RuleFile { path, is_optional: true, bytes: Err(why) });
    }

    /// Adds the entries beside `root` whose names start with its name and a dot. Their depth of 2 makes them optional.
    fn siblings(&mut self, root: &Path) {
        let (Some(parent), Some(name)) = (root.parent(), root.file_name()) else { return };
        let prefix = [name.as_encoded_bytes(), b"."].concat();
        let Ok(entries) = list(&Path::new(".").join(parent)) else { return };
        for (name, at) in entries.into_iter().filter(|(name, _)| name.as_encoded_bytes().starts_with(&prefix)) {
            self.add(parent.join(name), &at, 2);
        }
    }

    fn enter(&mut self, directory: &Node) -> io::Result<()> {
        let mut entries = list(&directory.real)?;
        if let Some(link) = entries.get(OsStr::new(VOLUME)).filter(|link| link.is_symlink()).cloned() {
            // Kubernetes adds and removes the visible links after the swap, so they may be out of date.
            entries.retain(|_, at| !fs::read_link(at).is_ok_and(|target| target.starts_with(VOLUME)));
            for (name, at) in list(&self.resolve(&link)?)? {
                entries.entry(name).or_insert(at);
            }
        }

        for (name, at) in entries {
            // Kubernetes keeps a volume's versions in directories whose names start with `..`.
            let is_internal = name.as_encoded_bytes().starts_with(b"..") && !at.is_file();
            if !(is_internal || self.selection.ignores_dotfiles && is_hidden(&name)) {
                self.add(directory.path.join(name), &at, directory.depth + 1);
            }
        }
        Ok(())
    }

    fn add(&mut self, path: PathBuf, at: &Path, depth: usize) {
        self.entries += 1;
        match self.resolve(at).and_then(|real| Ok((fs::metadata(&real)?, real))) {
            Ok((metadata, real)) if metadata.is_dir() => self.directories.push_back(Node { path, real, depth }),
            Ok((metadata, real)) if metadata.is_file() => self.files.push(Node { path, real, depth }),
            Ok(_) => self.fail(path, "it is not a regular file".into()),
            // It was deleted after the directory was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !at.is_symlink() => {}
            Err(error) => self.fail(path, error.to_string()),
        }
    }

    fn read_files(&mut self) -> Vec<RuleFile> {
        let is_yaml = |file: &Node| file.path.extension().is_some_and(|end| end == "yaml" || end == "yml");
        let is_optional = |file: &Node| file.depth > 1 || !is_yaml(file);
        // Earlier files win conflicts, and a file that several links lead to is listed under its first path.
        self.files.sort_by_cached_key(|file| {
            let hidden = file.path.iter().rev().take(file.depth).any(is_hidden);
            (is_optional(file), hidden, !is_yaml(file), file.depth, file.path.clone())
        });

        let mut files = Vec::new();
        let mut seen = BTreeSet::new();
        let mut remaining = MAX_BYTES;
        for file in &self.files {
            if !seen.insert(&file.real) {
                continue;
            }

            let is_optional = is_optional(file);
            let max_bytes = if is_yaml(file) { MAX_BYTES } else { MAX_OTHER_BYTES };
            let bytes = match contents(&file.real, if is_optional { max_bytes.min(remaining) } else { max_bytes }) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                bytes => bytes.map_err(|error| error.to_string()),
            };
            if is_optional && let Ok(bytes) = &bytes {
                remaining -= bytes.len() as u64;
            }
            files.push(RuleFile { path: file.path.clone(), is_optional, bytes });
        }

        files.append(&mut self.failures);
        files
    }
}

fn is_hidden(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b".")
}

fn list(directory: &Path) -> io::Result<BTreeMap<OsString, PathBuf>> {
    fs::read_dir(directory)?.map(|entry| entry.map(|entry| (entry.file_name(), entry.path()))).collect()
}

fn contents(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let too_large = || io::Error::other("it is too large for a rule file");
    let file = fs::File::open(path)?;
    if file.metadata()?.len() > max_bytes {
        return Err(too_large());
    }

    // The file may have grown since its size was read.
    let mut bytes = Vec::new();
    let length = file.take(max_bytes + 1).read_to_end(&mut bytes)?;
    if length as u64 > max_bytes {
        return Err(too_large());
    }
    Ok(bytes)
}
