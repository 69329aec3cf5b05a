//! Checks that links, anchors and cited paths in the documentation resolve, that banned phrases stay out, and that
//! file names work on every file system and with proptest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// Folders whose files may cite pages of `docs/` in comments, messages and annotations.
const CITING_FOLDERS: [&str; 3] = ["src/", "deploy/", "sim/"];

/// Phrases that the writing rules in CONTRIBUTING.md ban.
const BANNED_PHRASES: [&str; 3] = ["must not know", "see the file's docs", "see the [file's docs]"];

/// The files that list the banned phrases, and so may contain them.
const MAY_USE_BANNED_PHRASES: [&str; 2] = ["CONTRIBUTING.md", "tests/docs.rs"];

static REPOSITORY: LazyLock<Repository> = LazyLock::new(Repository::read);

/// The checked-in files. All paths are relative to the repository's root.
#[derive(Default)]
struct Repository {
    /// Files and folders.
    paths: BTreeSet<String>,
    /// The content of each text file.
    texts: BTreeMap<String, String>,
}

impl Repository {
    fn read() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut repository = Self::default();
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).expect("the folder can be read") {
                let path = entry.expect("the entry can be read").path();
                if is_generated(&path) {
                    continue;
                }
                let name = path.strip_prefix(root).expect("it is below the root").to_string_lossy().replace('\\', "/");
                if path.is_dir() {
                    folders.push(path);
                } else if let Ok(text) = fs::read_to_string(&path) {
                    repository.texts.insert(name.clone(), text);
                }
                repository.paths.insert(name);
            }
        }
        assert!(repository.pages().count() > 10, "the Markdown files were not found");
        repository
    }

    fn pages(&self) -> impl Iterator<Item = (&String, &String)> {
        self.texts.iter().filter(|(path, _)| path.ends_with(".md"))
    }

    /// Returns whether `target`, a path with an optional `#anchor`, exists when read from the folder `base`.
    fn resolves(&self, base: &str, target: &str) -> bool {
        let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
        let Some(path) = join(base, path) else { return false };
        match self.texts.get(&path) {
            Some(text) if path.ends_with(".md") && !anchor.is_empty() => anchors(text).contains(anchor),
            _ => path.is_empty() || self.paths.contains(&path) || self.is_decision_number(&path),
        }
    }

    /// A decision may be cited by its number alone, as in `docs/decisions/0010`.
    fn is_decision_number(&self, path: &str) -> bool {
        let prefix = format!("{path}-");
        path.strip_prefix("docs/decisions/").is_some_and(|number| number.len() == 4)
            && self.paths.iter().any(|known| known.starts_with(&prefix))
    }

    /// Returns whether a word in backticks is meant as a path in this repository.
    fn is_citation(&self, word: &str) -> bool {
        let starts_at_root = word.split_once('/').is_some_and(|(first, _)| self.paths.contains(first));
        let is_source = [".rs", ".md"].iter().any(|extension| word.ends_with(extension) && word != *extension);
        (starts_at_root || is_source) && word.chars().all(is_path_character) && !word.contains("NNNN")
    }

    /// A citation may leave out leading folders, as in `ledger/mod.rs`.
    fn has_suffix(&self, word: &str) -> bool {
        let suffix = format!("/{}", word.trim_end_matches('/'));
        self.paths.iter().any(|known| known.ends_with(&suffix))
    }

    /// Returns the pairs of paths that are the same on a case-insensitive file system.
    fn case_collisions(&self) -> BTreeSet<String> {
        let (mut seen, mut collisions) = (BTreeMap::new(), BTreeSet::new());
        for path in &self.paths {
            if let Some(other) = seen.insert(path.to_lowercase(), path) {
                collisions.insert(format!("{other} and {path}"));
            }
        }
        collisions
    }

    /// Returns the file in which proptest records the failures of a source file. Its folder is beside the nearest one
    /// with a crate root. Without such a folder, the file is beside the source.
    fn regression_file(&self, source: &str) -> Option<String> {
        let stem = source.strip_suffix(".rs")?;
        for (slash, _) in stem.rmatch_indices('/') {
            let (folder, rest) = stem.split_at(slash);
            if ["lib.rs", "main.rs"].iter().any(|root| self.paths.contains(&format!("{folder}/{root}"))) {
                return join(folder, &format!("../proptest-regressions{rest}.txt"));
            }
        }
        Some(format!("{stem}.proptest-regressions"))
    }

    /// Returns the files of recorded failures that belong to no source file with a property test.
    fn orphaned_regression_files(&self) -> BTreeSet<String> {
        let sources = self.texts.iter().filter(|(_, text)| text.contains("proptest"));
        let replayed: BTreeSet<String> = sources.filter_map(|(path, _)| self.regression_file(path)).collect();
        let recorded = self.texts.keys().filter(|path| path.contains("proptest-regressions"));
        recorded.filter(|path| !replayed.contains(path.as_str())).cloned().collect()
    }
}

/// Returns whether a file or folder belongs to git, a build or an installation.
fn is_generated(path: &Path) -> bool {
    [".git", "target", "node_modules", "__pycache__"].iter().any(|name| path.ends_with(name))
        || ["CACHEDIR.TAG", "pyvenv.cfg"].iter().any(|marker| path.join(marker).exists())
}

fn is_path_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "/._-#".contains(character)
}

fn folder_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// Joins two paths and removes `.` and `..`. Returns `None` if the result is outside the repository.
fn join(base: &str, path: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in base.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// Returns a page with its fenced code blocks blanked out.
fn prose(page: &str) -> String {
    let mut in_fence = false;
    let lines = page.lines().map(|line| {
        let is_fence = line.trim_start().starts_with("```");
        in_fence ^= is_fence;
        if in_fence || is_fence { "" } else { line }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the anchors that GitHub generates for a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(page).lines().filter(|line| line.starts_with('#')) {
        let mut title = line.trim_start_matches('#').trim().to_lowercase();
        for target in link_targets(&title) {
            title = title.replace(&format!("]({target})"), "");
        }
        let slug = title.replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

/// Returns the targets of inline links, link definitions and HTML attributes outside code spans.
fn link_targets(prose: &str) -> Vec<String> {
    let text: String = prose.split('`').step_by(2).collect();
    let mut targets = Vec::new();
    for (open, close) in [("](", ')'), ("href=\"", '"'), ("src=\"", '"')] {
        targets.extend(text.split(open).skip(1).filter_map(|rest| Some(rest.split_once(close)?.0)));
    }
    let definitions = text.lines().filter(|line| line.starts_with('[') && !line.starts_with("[^"));
    targets.extend(definitions.filter_map(|line| line.split_once(']')?.1.strip_prefix(": ")));
    targets.iter().filter_map(|target| target.split_whitespace().next()).map(str::to_owned).collect()
}

#[track_caller]
fn assert_none(problem: &str, found: &BTreeSet<String>) {
    assert!(found.is_empty(), "{problem}:\n{}", found.iter().cloned().collect::<Vec<_>>().join("\n"));
}

#[test]
fn relative_links_and_anchors_resolve() {
    let mut broken = BTreeSet::new();
    for (path, page) in REPOSITORY.pages() {
        // A colon marks a URL, or a Rust path in a page that rustdoc includes.
        for target in link_targets(&prose(page)).iter().filter(|target| !target.contains(':')) {
            let base = if target.starts_with('#') { path } else { folder_of(path) };
            if !REPOSITORY.resolves(base, target) {
                broken.insert(format!("{path}: {target}"));
            }
        }
    }
    assert_none("these links point to a missing file or heading", &broken);
}

#[test]
fn paths_in_backticks_exist() {
    let mut missing = BTreeSet::new();
    for (path, page) in REPOSITORY.pages() {
        let prose = prose(page);
        let words = prose.split('`').skip(1).step_by(2).flat_map(str::split_whitespace);
        for word in words.filter(|word| REPOSITORY.is_citation(word)) {
            let exists = ["", folder_of(path)].iter().any(|base| REPOSITORY.resolves(base, word));
            if !exists && !REPOSITORY.has_suffix(word) {
                missing.insert(format!("{path}: {word}"));
            }
        }
    }
    assert_none("these cited paths do not exist", &missing);
}

#[test]
fn cited_test_binaries_exist() {
    let manifest = &REPOSITORY.texts["Cargo.toml"];
    let mut missing = BTreeSet::new();
    for (path, page) in REPOSITORY.pages() {
        for rest in page.split("--test ").skip(1) {
            let name = rest.split(|c: char| !c.is_ascii_lowercase() && c != '_').next().unwrap_or_default();
            let files = [format!("tests/{name}.rs"), format!("tests/{name}/main.rs"), format!("sim/tests/{name}.rs")];
            let exists = files.iter().any(|file| REPOSITORY.paths.contains(file))
                || manifest.contains(&format!("[[test]]\nname = \"{name}\""));
            if !name.is_empty() && !exists {
                missing.insert(format!("{path}: --test {name}"));
            }
        }
    }
    assert_none("these commands name a test binary that does not exist", &missing);
}

#[test]
fn pages_cited_in_code_and_manifests_exist() {
    let mut missing = BTreeSet::new();
    for (path, text) in &REPOSITORY.texts {
        if !CITING_FOLDERS.iter().any(|folder| path.starts_with(folder)) {
            continue;
        }
        for word in text.split(|c| !is_path_character(c)) {
            // Relative paths and URLs of this repository have a prefix. Other sites' `docs/` do not end in `.md`.
            let cited = match word.find("/docs/") {
                Some(slash) if word.contains(".md") => &word[slash + 1..],
                _ => word,
            };
            if cited.starts_with("docs/") && !REPOSITORY.resolves("", cited.trim_end_matches('.')) {
                missing.insert(format!("{path}: {cited}"));
            }
        }
    }
    assert_none("these cited pages or headings do not exist", &missing);
}

#[test]
fn banned_phrases_are_not_used() {
    let mut found = BTreeSet::new();
    for (path, text) in &REPOSITORY.texts {
        let is_checked = [".rs", ".md", ".py"].iter().any(|extension| path.ends_with(extension));
        // The older Python files that ruff skips are left unchanged.
        let is_exempt = REPOSITORY.texts["ruff.toml"].contains(&format!("\"{path}\""));
        if !is_checked || is_exempt || MAY_USE_BANNED_PHRASES.contains(&path.as_str()) {
            continue;
        }
        // A phrase may be wrapped over two comment lines.
        let words = text.split_whitespace().filter(|word| !["//", "///", "//!", "#"].contains(word));
        let text = words.collect::<Vec<_>>().join(" ").to_lowercase();
        found.extend(BANNED_PHRASES.iter().filter(|phrase| text.contains(*phrase)).map(|it| format!("{path}: {it}")));
    }
    assert_none("these phrases are banned. Describe the item, or state the invariant", &found);
}

#[test]
fn no_paths_differ_only_by_case() {
    assert_none("these paths collide on macOS and Windows. Rename one of each pair", &REPOSITORY.case_collisions());
}

#[test]
fn recorded_property_failures_are_replayed() {
    let orphans = REPOSITORY.orphaned_regression_files();
    assert_none("proptest never reads these files. Move them with their sources, or make them plain tests", &orphans);
}

#[test]
fn colliding_and_orphaned_files_are_detected() {
    let sources = ["src/lib.rs", "src/a/mod.rs", "tests/b/main.rs", "tests/b/c.rs", "tests/d.rs", "A.md", "a.md"];
    let replayed =
        ["proptest-regressions/a/mod.txt", "tests/proptest-regressions/c.txt", "tests/d.proptest-regressions"];
    let orphans = ["proptest-regressions/a.txt", "proptest-regressions/c.txt", "tests/b/c.proptest-regressions"];
    let mut repository = Repository::default();
    for path in sources.into_iter().chain(replayed).chain(orphans) {
        repository.paths.insert(path.to_owned());
        repository.texts.insert(path.to_owned(), "proptest! {}".to_owned());
    }
    assert_eq!(Vec::from_iter(repository.case_collisions()), ["A.md and a.md"]);
    assert_eq!(Vec::from_iter(repository.orphaned_regression_files()), orphans);
}

#[test]
fn anchors_follow_github_rules() {
    let page = "# The `edge`, [again](a.md)\n## 2. Set-up\n```sh\n# comment\n```\n## 2. Set-up\n";
    assert_eq!(Vec::from_iter(anchors(page)), ["2-set-up", "2-set-up-1", "the-edge-again"]);
}

#[test]
fn broken_targets_are_detected() {
    assert_eq!(link_targets("[`a`](a.md#b) `[c](d)`\n[e]: f.md"), ["a.md#b", "f.md"]);
    assert!(REPOSITORY.resolves("docs", "../CONTRIBUTING.md#writing"));
    for target in ["../CONTRIBUTING.md#no-such-heading", "CONTRIBUTING.md", "../../README.md", "decisions/9999"] {
        assert!(!REPOSITORY.resolves("docs", target), "{target}");
    }
}
