//! Architecture rules that no lint checks: imports between modules, file sizes and item names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The modules without I/O, and what each may import besides the standard library (see ARCHITECTURE.md).
const PURE: [(&str, &[&str]); 6] = [
    ("src/quota", &["crate::", "thiserror::"]),
    ("src/wallet", &["crate::"]),
    ("src/message", &["crate::"]),
    ("src/membership", &["crate::", "thiserror::"]),
    ("src/protocols", &["crate::", "crdts::"]),
    ("src/ledger", &["crate::", "thiserror::"]),
];

/// The state machines that `Fleet` and `Deployments` consist of, each with its module. They must not import each other.
const COMPONENTS: [(&str, &str); 9] = [
    ("Notes", "membership::note"),
    ("Peers", "membership::liveness"),
    ("Roster", "membership::roster"),
    ("ReplicaIndices", "protocols::deployments::peers::index"),
    ("PeerConfigs", "protocols::deployments::peers::config"),
    ("SendCursors", "protocols::deployments::peers::cursors"),
    ("Checkpoint", "protocols::deployments::persist"),
    ("Limits", "protocols::deployments::limits"),
    ("WaitQueues", "protocols::deployments::queue"),
];

/// The top-level modules, lowest layer first. Each may import only those before it. `command` is a separate crate that
/// imports the library.
const LAYERS: [&str; 20] = [
    "quota",
    "wallet",
    "message",
    "membership",
    "protocols",
    "ledger",
    "platform",
    "poison",
    "limiter",
    "log_throttle",
    "layer",
    "cluster",
    "telemetry",
    "pod",
    "config",
    "envoy",
    "stub",
    "record_reader",
    "server",
    "command",
];

/// Maximum number of lines of code in a file. Tests, comments and empty lines do not count.
const MAX_LINES: usize = 600;

/// Attributes that mark the start of a file's inline test module.
const TEST_ATTRIBUTES: [&str; 2] = ["#[cfg(test)]", "#[cfg(all(test, feature = \"tokenizer\"))]"];

/// Words that are too vague to use in item names.
const VAGUE_WORDS: [&str; 8] = ["manager", "helper", "helpers", "util", "utils", "handler", "data", "info"];

/// Exceptions for names that an external API dictates, each with its reason.
const EXTERNAL_NAMES: [(&str, &str); 2] =
    [("Data", "http_body's associated type"), ("data", "the field of an SSE event")];

/// A source file without its test module. `code` also leaves out comment lines.
struct Source {
    path: String,
    code: Vec<String>,
}

fn sources(folder: &str) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut folders: Vec<PathBuf> = vec![root.join(folder)];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the folder can be read") {
            let path = entry.expect("the entry can be read").path();
            let name =
                path.strip_prefix(root).expect("the path is under the crate root").to_string_lossy().replace('\\', "/");
            let is_test = name.ends_with("tests.rs") || name.contains("/tests/");
            if path.is_dir() {
                folders.push(path);
            } else if name.ends_with(".rs") && !is_test {
                let text = fs::read_to_string(&path).expect("sources are UTF-8");
                let lines: Vec<&str> = text.lines().collect();
                let is_end = |pair: &[&str]| TEST_ATTRIBUTES.contains(&pair[0]) && pair[1].ends_with('{');
                let own = &lines[..lines.windows(2).position(is_end).unwrap_or(lines.len())];
                let code = own.iter().map(|line| line.trim()).filter(|line| !line.starts_with("//"));
                found.push(Source { path: name, code: code.map(str::to_owned).collect() });
            }
        }
    }
    assert!(!found.is_empty(), "no sources in {folder}: has it moved?");
    found
}

/// Returns every line of code in `folder` that matches the predicate, prefixed with its file's path.
fn offenders(folder: &str, is_wrong: impl Fn(&Source, &str) -> bool) -> Vec<String> {
    let of = |source: Source| {
        let wrong: Vec<String> = source.code.iter().filter(|line| is_wrong(&source, line)).cloned().collect();
        wrong.into_iter().map(move |line| format!("{}: {line}", source.path)).collect::<Vec<_>>()
    };
    sources(folder).into_iter().flat_map(of).collect()
}

#[test]
fn pure_modules_import_no_io() {
    for (layer, others) in PURE {
        let wrong = offenders(layer, |_, line| {
            let is_pure = |path: &str| {
                ["std::", "core::", "super::", "self::"].iter().chain(others).any(|pure| path.starts_with(pure))
            };
            import(line).is_some_and(|(_, path)| !is_pure(path))
        });
        assert_eq!(wrong, Vec::<String>::new(), "{layer} may import only what PURE lists");
    }
}

#[test]
fn components_do_not_import_each_other() {
    let modules = Modules::read();
    for (component, layer) in COMPONENTS {
        let path: Vec<String> = layer.split("::").map(str::to_owned).collect();
        let files: Vec<_> = modules.0.iter().filter(|(name, _)| name.starts_with(&path)).collect();
        assert!(!files.is_empty(), "there is no {layer}: has it moved?");
        for (name, file) in files {
            let others = COMPONENTS
                .iter()
                .map(|(other, _)| *other)
                .chain(["Fleet", "Deployments"])
                .filter(|other| *other != component);
            let seen: Vec<&str> = others.filter(|other| file.needed.contains(*other)).collect();
            assert_eq!(seen, Vec::<&str>::new(), "{name:?}: only Fleet and Deployments may combine components");
        }
    }
}

#[test]
fn protocols_and_inputs_do_not_import_each_other() {
    let modules = Modules::read();
    // quotum's own file names the other inputs, so `config/native` may import them.
    for (parent, child, allowed) in [
        ("protocols", "deployments", &[][..]),
        ("protocols", "short_windows", &[]),
        ("protocols", "long_windows", &[]),
        ("protocols", "slots", &[]),
        ("protocols", "debts", &[]),
        ("config", "model", &[]),
        ("config", "yaml", &["model"]),
        ("config", "litellm", &["model", "yaml"]),
        ("config", "callers", &["model", "yaml"]),
        ("config", "envoy", &["model", "yaml"]),
    ] {
        let path = [parent.to_owned(), child.to_owned()];
        assert!(modules.0.contains_key(&path[..]), "there is no {path:?}: has it moved?");
        for file in modules.0.keys().filter(|file| file.starts_with(&path)) {
            for other in modules.dependencies_of(file).iter().filter(|other| other.starts_with(&path[..1])) {
                let is_allowed = other.get(1).is_some_and(|it| it == child || allowed.contains(&it.as_str()));
                assert!(is_allowed, "{file:?} depends on {other:?}");
            }
        }
    }
}

#[test]
fn modules_import_only_lower_layers() {
    let modules = Modules::read();
    let layer_index = |module: &[String]| module.first().map(|layer| LAYERS.iter().position(|known| layer == known));
    let mut wrong = Vec::new();
    for (module, file) in &modules.0 {
        let Some(own) = layer_index(module) else { continue }; // The crate root only re-exports.
        assert!(own.is_some(), "{module:?} is not in a listed layer");
        let above = file.needed.iter().map(|name| modules.defining_module(&file.imports[name]));
        let above =
            above.filter(|defining_module| layer_index(defining_module).is_some_and(|layer_index| layer_index > own));
        wrong.extend(
            above.map(|defining_module| format!("{} imports {}", module.join("::"), defining_module.join("::"))),
        );
    }
    assert_eq!(wrong, Vec::<String>::new());
}

#[test]
fn files_have_no_import_cycles() {
    assert_no_cycles("src/", &[]);
    assert_no_cycles("sim/src/", &["fleet".into()]);
    assert_no_cycles("bindings/python/src/", &[]);
}

fn assert_no_cycles(root: &str, below: &[String]) {
    let modules = Modules::of_crate(root);
    let needed: BTreeMap<_, _> = modules.0.keys().map(|module| (module, modules.dependencies_of(module))).collect();
    let cycles = needed.iter().filter(|(module, _)| module.starts_with(below)).flat_map(|(module, others)| {
        let others = others.iter().filter(|other| *other != *module && needed[other].contains(*module));
        others.map(|other| format!("{} and {}", module.join("::"), other.join("::")))
    });
    assert_eq!(cycles.collect::<Vec<_>>(), Vec::<String>::new(), "these files depend on each other");
}

#[test]
fn layer_imports_no_networking_or_server_code() {
    let wrong = offenders("src/layer", |_, line| {
        ["tokio::net", "axum", "hyper::", "crate::cluster", "crate::server", "crate::config"]
            .iter()
            .any(|name| line.contains(name))
    });
    assert_eq!(wrong, Vec::<String>::new(), "src/layer must not depend on code that serves or sends requests");
}

#[test]
fn stub_imports_nothing_from_quotum() {
    let wrong = offenders("src/stub", |_, line| line.contains("crate::"));
    assert_eq!(wrong, Vec::<String>::new(), "the stub is the test oracle, so it must share no code with quotum");
}

#[test]
fn only_one_file_uses_chitchat() {
    let wrong = offenders("src", |source, line| {
        source.path != "src/cluster/anti_entropy.rs"
            && (line.contains("chitchat::") || line.starts_with("use chitchat"))
    });
    assert_eq!(wrong, Vec::<String>::new(), "chitchat's public types change with every release (docs/decisions/0001)");
}

#[test]
fn metrics_are_named_in_one_file() {
    let wrong = offenders("src", |source, line| source.path != "src/telemetry.rs" && line.contains("\"quotum_"));
    assert_eq!(wrong, Vec::<String>::new(), "metric names belong to src/telemetry.rs");
}

#[test]
fn files_are_within_the_line_limit() {
    for source in sources("src") {
        let lines = source.code.iter().filter(|line| !line.is_empty()).count();
        assert!(lines <= MAX_LINES, "{} has {lines} lines of code, but the limit is {MAX_LINES}", source.path);
    }
}

#[test]
fn item_names_are_not_vague() {
    const KINDS: [&str; 8] = ["struct", "enum", "trait", "type", "fn", "mod", "const", "static"];
    let wrong = offenders("src", |_, line| {
        let words: Vec<&str> = words(line).collect();
        words.windows(2).filter(|pair| KINDS.contains(&pair[0])).any(|pair| {
            let ours = !EXTERNAL_NAMES.iter().any(|(name, _)| *name == pair[1]);
            ours && parts(pair[1]).iter().any(|part| VAGUE_WORDS.contains(&part.as_str()))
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

/// If `line` starts a `use` statement, returns whether it is a re-export, and the text after `use`.
fn import(line: &str) -> Option<(bool, &str)> {
    let (before, path) = line.split_once("use ")?;
    let is_visibility = before.starts_with("pub") && before.ends_with(' ');
    (before.is_empty() || is_visibility).then_some((!before.is_empty(), path))
}

/// The crate's modules, keyed by their path from the crate root.
struct Modules(BTreeMap<Vec<String>, Module>);

/// The imports of one file.
#[derive(Default)]
struct Module {
    /// The full path of each import, keyed by its local name.
    imports: BTreeMap<String, Vec<String>>,
    /// The imported names that the file uses itself, as opposed to only re-exporting them. Includes `crate::` and
    /// `super::` paths written inline.
    needed: BTreeSet<String>,
}

impl Modules {
    fn read() -> Self {
        Self::of_crate("src/")
    }

    fn of_crate(root: &str) -> Self {
        let modules = sources(root).into_iter().map(|source| {
            let path = source.path.trim_start_matches(root).trim_end_matches(".rs");
            let path = path.trim_end_matches("/mod").trim_end_matches("/main");
            let name: Vec<String> = path.split('/').filter(|part| *part != "lib").map(str::to_owned).collect();
            let module = Module::of(&name, &source);
            (name, module)
        });
        Self(modules.collect())
    }

    /// Returns all modules that this one depends on, directly or transitively.
    fn dependencies_of(&self, module: &[String]) -> BTreeSet<Vec<String>> {
        let (mut found, mut left) = (BTreeSet::new(), vec![module.to_vec()]);
        while let Some(next) = left.pop() {
            let module = &self.0[&next];
            let needed = module
                .needed
                .iter()
                .map(|name| self.defining_module(&module.imports[name]))
                .filter(|defining_module| *defining_module != next);
            left.extend(needed.filter(|defining_module| found.insert(defining_module.clone())));
        }
        found
    }

    /// Returns the module that defines the item at `path`, following re-exports.
    fn defining_module(&self, path: &[String]) -> Vec<String> {
        let end = (0..=path.len())
            .rev()
            .find(|end| self.0.contains_key(&path[..*end]))
            .expect("the crate root matches every path");
        let (module, rest) = path.split_at(end);
        match rest.first().and_then(|name| self.0[module].imports.get(name)) {
            // An import such as `anyhow::anyhow` hides the name of its own crate.
            Some(from) if !from.starts_with(&path[..=end]) => self.defining_module(&[from, &rest[1..]].concat()),
            _ => module.to_vec(),
        }
    }
}

impl Module {
    fn of(name: &[String], source: &Source) -> Self {
        let (mut module, mut reexports, mut code) = (Self::default(), Vec::new(), BTreeSet::new());
        let mut lines = source.code.iter();
        while let Some(line) = lines.next() {
            let Some((is_reexport, tree)) = import(line) else {
                code.extend(words(line));
                // A visibility such as `pub(in crate::ledger)` is not an import.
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
                tree.push_str(lines.next().expect("a use statement ends with a semicolon"));
            }
            for path in paths(tree.trim_end_matches(';')) {
                let (path, known_as) =
                    path.split_once(" as ").unwrap_or((&path, path.rsplit("::").next().unwrap_or("")));
                if is_reexport {
                    reexports.push(known_as.to_owned());
                } else {
                    module.needed.insert(known_as.to_owned());
                }
                module.imports.insert(known_as.to_owned(), from_root(name, path));
            }
        }
        module.needed.extend(reexports.into_iter().filter(|name| code.contains(name.as_str())));
        module
    }
}

/// Expands a `use` tree: `a::{b, c::d}` becomes `a::b` and `a::c::d`.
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

/// Resolves a path written in `module` to a path from the crate root.
fn from_root(module: &[String], path: &str) -> Vec<String> {
    let mut path: Vec<&str> = path.split("::").filter(|part| *part != "self").collect();
    let ups = path.iter().take_while(|part| **part == "super").count();
    let is_command = module.first().is_some_and(|layer| layer == "command");
    match path.first() {
        Some(&"crate") if is_command => path[0] = "command",
        Some(&"crate") => _ = path.remove(0),
        Some(&"quotum") if is_command => _ = path.remove(0),
        _ => return module[..module.len() - ups].iter().cloned().chain(path.drain(ups..).map(str::to_owned)).collect(),
    }
    path.into_iter().map(str::to_owned).collect()
}
