//! What the rooms promise and no lint can see: imports, sizes, names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// What the pure rooms may import besides the standard library (docs: ARCHITECTURE.md, the rooms).
const PURE: [(&str, &[&str]); 4] = [
    ("src/quota", &["crate::quota::", "thiserror::"]),
    ("src/wallet", &["crate::wallet::", "crate::quota::"]),
    ("src/ledger", &["crate::ledger::", "crate::wallet::", "crate::quota::", "crdts::", "thiserror::"]),
    ("src/callers", &["crate::callers::", "crate::ledger::", "crate::wallet::", "crate::quota::"]),
];

/// The machines that the ledger consists of, and the module of each.
const MACHINES: [(&str, &str); 10] = [
    ("Actors", "peers::index"),
    ("Configured", "peers::config"),
    ("Kept", "persist"),
    ("Limits", "limits"),
    ("Notes", "note"),
    ("Peers", "peers::liveness"),
    ("Post", "peers::caller_mailbox"),
    ("Roster", "roster"),
    ("Sending", "peers::outbox"),
    ("Waiting", "queue"),
];

/// The rooms, each after all that it may import. `command` is a crate of its own and imports the library.
const ROOMS: [&str; 14] = [
    "quota",
    "wallet",
    "ledger",
    "callers",
    "limiter",
    "layer",
    "cluster",
    "telemetry",
    "pod",
    "config",
    "envoy",
    "stub",
    "server",
    "command",
];

/// The most lines of a file without its tests.
const LINES: usize = 600;

/// The lines behind which a file has its tests, if they are a module in it.
const TESTS: [&str; 2] = ["#[cfg(test)]", "#[cfg(all(test, feature = \"tokenizer\"))]"];

/// Words too vague to name anything.
const EMPTY_WORDS: [&str; 8] = ["manager", "helper", "helpers", "util", "utils", "handler", "data", "info"];

/// Names that others chose.
const NOT_OURS: [(&str, &str); 2] = [("Data", "http_body's associated type"), ("data", "the field of an SSE event")];

/// A file and its lines of code: without comments, without its test module.
struct Source {
    path: String,
    all_lines: usize,
    code: Vec<String>,
}

fn sources(folder: &str) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut folders: Vec<PathBuf> = vec![root.join(folder)];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the folder can be read") {
            let path = entry.expect("the entry can be read").path();
            let name = path.strip_prefix(root).expect("it is below").to_string_lossy().replace('\\', "/");
            let is_test = name.ends_with("tests.rs") || name.contains("/tests/");
            if path.is_dir() {
                folders.push(path);
            } else if name.ends_with(".rs") && !is_test {
                let text = fs::read_to_string(&path).expect("sources are UTF-8");
                let lines: Vec<&str> = text.lines().collect();
                let is_end = |pair: &[&str]| TESTS.contains(&pair[0]) && pair[1].ends_with('{');
                let own = &lines[..lines.windows(2).position(is_end).unwrap_or(lines.len())];
                let code = own.iter().map(|line| line.trim()).filter(|line| !line.starts_with("//"));
                found.push(Source { path: name, all_lines: own.len(), code: code.map(str::to_owned).collect() });
            }
        }
    }
    assert!(!found.is_empty(), "nothing in {folder}: has it moved?");
    found
}

/// Says of every offending line where it is.
fn offenders(folder: &str, is_wrong: impl Fn(&Source, &str) -> bool) -> Vec<String> {
    let of = |source: Source| {
        let wrong: Vec<String> = source.code.iter().filter(|line| is_wrong(&source, line)).cloned().collect();
        wrong.into_iter().map(move |line| format!("{}: {line}", source.path)).collect::<Vec<_>>()
    };
    sources(folder).into_iter().flat_map(of).collect()
}

#[test]
fn pure_rooms_import_nothing_that_acts() {
    for (room, others) in PURE {
        let wrong = offenders(room, |_, line| {
            let is_pure = |path: &str| {
                ["std::", "core::", "super::", "self::"].iter().chain(others).any(|pure| path.starts_with(pure))
            };
            import(line).is_some_and(|(_, path)| !is_pure(path))
        });
        assert_eq!(wrong, Vec::<String>::new(), "{room} is pure");
    }
}

#[test]
fn the_ledgers_machines_do_not_see_one_another() {
    let modules = Modules::read();
    for (machine, room) in MACHINES {
        let path: Vec<String> = ["ledger"].into_iter().chain(room.split("::")).map(str::to_owned).collect();
        let files: Vec<_> = modules.0.iter().filter(|(name, _)| name.starts_with(&path)).collect();
        assert!(!files.is_empty(), "there is no {room}: has it moved?");
        for (name, file) in files {
            let others = MACHINES.iter().map(|(other, _)| *other).chain(["Ledger"]).filter(|other| *other != machine);
            let seen: Vec<&str> = others.filter(|other| file.needed.contains(*other)).collect();
            assert_eq!(seen, Vec::<&str>::new(), "{name:?}: only the ledger brings machines together");
        }
    }
}

#[test]
fn ledger_operations_are_in_ops() {
    let is_allowed = |path: &str| path == "src/ledger/mod.rs" || path.starts_with("src/ledger/ops/");
    let wrong = offenders("src", |source, line| line.starts_with("impl Ledger") && !is_allowed(&source.path));
    assert_eq!(wrong, Vec::<String>::new(), "move these to src/ledger/ops/");
}

#[test]
fn rooms_import_only_those_below_them() {
    let modules = Modules::read();
    let floor = |module: &[String]| module.first().map(|room| ROOMS.iter().position(|known| room == known));
    let mut wrong = Vec::new();
    for (module, file) in &modules.0 {
        let Some(own) = floor(module) else { continue }; // The root only passes on what the rooms have.
        assert!(own.is_some(), "{module:?} is in no room that has a floor");
        let above = file.needed.iter().map(|name| modules.home(&file.imports[name]));
        let above = above.filter(|home| floor(home).is_some_and(|floor| floor > own));
        wrong.extend(above.map(|home| format!("{} needs {}", module.join("::"), home.join("::"))));
    }
    assert_eq!(wrong, Vec::<String>::new());
}

#[test]
fn no_two_files_need_one_another() {
    let modules = Modules::read();
    let needed: BTreeMap<_, _> = modules.0.keys().map(|module| (module, modules.needed_by(module))).collect();
    let circles = needed.iter().flat_map(|(module, others)| {
        let others = others.iter().filter(|other| *other != *module && needed[other].contains(*module));
        others.map(|other| format!("{} and {}", module.join("::"), other.join("::")))
    });
    assert_eq!(circles.collect::<Vec<_>>(), Vec::<String>::new(), "one of them is to be read first");
}

#[test]
fn the_layer_knows_no_socket_and_no_server() {
    let wrong = offenders("src/layer", |_, line| {
        ["tokio::net", "axum", "hyper::", "crate::cluster", "crate::server", "crate::config"]
            .iter()
            .any(|name| line.contains(name))
    });
    assert_eq!(wrong, Vec::<String>::new(), "what serves or sends stands outside of it");
}

#[test]
fn the_stub_knows_nothing_of_quotum() {
    let wrong = offenders("src/stub", |_, line| line.contains("crate::"));
    assert_eq!(wrong, Vec::<String>::new(), "its count judges quotum, so it shares no code with it");
}

#[test]
fn only_one_file_names_chitchat() {
    let wrong = offenders("src", |source, line| {
        source.path != "src/cluster/anti_entropy.rs"
            && (line.contains("chitchat::") || line.starts_with("use chitchat"))
    });
    assert_eq!(wrong, Vec::<String>::new(), "its public types change with every release (docs/decisions/0001)");
}

#[test]
fn metrics_are_named_in_one_file() {
    let wrong = offenders("src", |source, line| source.path != "src/telemetry.rs" && line.contains("\"quotum_"));
    assert_eq!(wrong, Vec::<String>::new(), "metric names belong to src/telemetry.rs");
}

#[test]
fn files_can_be_read_in_one_sitting() {
    for source in sources("src") {
        assert!(source.all_lines <= LINES, "{} has {} lines of {LINES}", source.path, source.all_lines);
    }
}

#[test]
fn names_say_something() {
    const KINDS: [&str; 8] = ["struct", "enum", "trait", "type", "fn", "mod", "const", "static"];
    let wrong = offenders("src", |_, line| {
        let words: Vec<&str> = words(line).collect();
        words.windows(2).filter(|pair| KINDS.contains(&pair[0])).any(|pair| {
            let ours = !NOT_OURS.iter().any(|(name, _)| *name == pair[1]);
            ours && parts(pair[1]).iter().any(|part| EMPTY_WORDS.contains(&part.as_str()))
        })
    });
    assert_eq!(wrong, Vec::<String>::new(), "these names are too vague; use a specific noun");
}

/// Splits `snake_case` and `CamelCase` into lower-case words.
fn parts(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for c in name.chars() {
        if c.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push('_');
        }
        spaced.push(c);
    }
    spaced.to_lowercase().split('_').map(str::to_owned).collect()
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// Returns what the first line of a `use` statement names, and whether the file passes it on.
fn import(line: &str) -> Option<(bool, &str)> {
    let (before, path) = line.split_once("use ")?;
    (before.is_empty() || before.starts_with("pub")).then_some((!before.is_empty(), path))
}

/// The files of the library as modules, by their names from the root of the crate.
struct Modules(BTreeMap<Vec<String>, Module>);

/// What one file imports.
#[derive(Default)]
struct Module {
    /// The paths that its `use` statements name, by the name that each has in the file.
    imports: BTreeMap<String, Vec<String>>,
    /// The names that the file needs itself, and does not only pass on by `pub use`. A path that stands in the middle of
    /// the code is a name, too.
    needed: BTreeSet<String>,
}

impl Modules {
    fn read() -> Self {
        let modules = sources("src").into_iter().map(|source| {
            let path = source.path.trim_start_matches("src/").trim_end_matches(".rs");
            let path = path.trim_end_matches("/mod").trim_end_matches("/main");
            let name: Vec<String> = path.split('/').filter(|part| *part != "lib").map(str::to_owned).collect();
            let module = Module::of(&name, &source);
            (name, module)
        });
        Self(modules.collect())
    }

    /// Returns all modules that this one needs, directly or because others need them.
    fn needed_by(&self, module: &[String]) -> BTreeSet<Vec<String>> {
        let (mut found, mut left) = (BTreeSet::new(), vec![module.to_vec()]);
        while let Some(next) = left.pop() {
            let module = &self.0[&next];
            let needed = module.needed.iter().map(|name| self.home(&module.imports[name])).filter(|home| *home != next);
            left.extend(needed.filter(|home| found.insert(home.clone())));
        }
        found
    }

    /// Returns the module in which something is defined, even if others pass it on.
    fn home(&self, path: &[String]) -> Vec<String> {
        let end = (0..=path.len()).rev().find(|end| self.0.contains_key(&path[..*end])).expect("the root is there");
        let (module, rest) = path.split_at(end);
        match rest.first().and_then(|name| self.0[module].imports.get(name)) {
            Some(from) if from != path => self.home(&[from, &rest[1..]].concat()),
            _ => module.to_vec(),
        }
    }
}

impl Module {
    fn of(name: &[String], source: &Source) -> Self {
        let (mut module, mut passed_on, mut code) = (Self::default(), Vec::new(), BTreeSet::new());
        let mut lines = source.code.iter();
        while let Some(line) = lines.next() {
            let Some((is_passed_on, tree)) = import(line) else {
                code.extend(words(line));
                // Who may see something, as in `pub(in crate::ledger)`, is no import.
                let line = line.replace("(in crate", "");
                for path in line.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)) {
                    if path.starts_with("crate::") || path.starts_with("super::") {
                        module.needed.insert(path.to_owned());
                        module.imports.insert(path.to_owned(), from_root(name, path));
                    }
                }
                continue;
            };
            let mut tree = tree.to_owned();
            while !tree.ends_with(';') {
                tree.push_str(lines.next().expect("a statement has an end"));
            }
            for path in paths(tree.trim_end_matches(';')) {
                let (path, known_as) =
                    path.split_once(" as ").unwrap_or((&path, path.rsplit("::").next().unwrap_or("")));
                if is_passed_on {
                    passed_on.push(known_as.to_owned());
                } else {
                    module.needed.insert(known_as.to_owned());
                }
                module.imports.insert(known_as.to_owned(), from_root(name, path));
            }
        }
        module.needed.extend(passed_on.into_iter().filter(|name| code.contains(name.as_str())));
        module
    }
}

/// Returns each path of a `use` tree: those of `a::{b, c::d}` are `a::b` and `a::c::d`.
fn paths(tree: &str) -> Vec<String> {
    let Some((before, inside)) = tree.split_once('{') else { return vec![tree.trim().to_owned()] };
    let mut depth = 0;
    let parts = inside.trim_end().trim_end_matches('}').split(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    });
    let parts = parts.filter(|part| !part.trim().is_empty()).flat_map(paths);
    parts.map(|path| format!("{}{path}", before.trim())).collect()
}

/// Returns a path as it is seen from the root of the crate.
fn from_root(module: &[String], path: &str) -> Vec<String> {
    let mut path: Vec<&str> = path.split("::").filter(|part| *part != "self").collect();
    let ups = path.iter().take_while(|part| **part == "super").count();
    let is_command = module.first().is_some_and(|room| room == "command");
    match path.first() {
        Some(&"crate") if is_command => path[0] = "command",
        Some(&"crate") => _ = path.remove(0),
        Some(&"quotum") if is_command => _ = path.remove(0),
        _ => return module[..module.len() - ups].iter().cloned().chain(path.drain(ups..).map(str::to_owned)).collect(),
    }
    path.into_iter().map(str::to_owned).collect()
}
