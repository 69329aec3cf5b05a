//! Generators for the manual's lists of flags and metrics, and tests that the committed pages are current.

use std::fmt::Write;

use clap::{Command, CommandFactory};

use super::deploy::deploy;
use super::monitoring::{every_metric, full_scrape};
use super::reference::file;
use crate::Cli;

const START: &str = "<!-- generated -->\n";
const END: &str = "<!-- end -->\n";

/// Compares the part of a page between the markers with `text`. With `UPDATE_DOCS` set, replaces it instead.
fn check(path: &str, text: &str) {
    let page = file(path);
    let (before, after) = (page.split_once(START).unwrap().0, page.split_once(END).unwrap().1);
    let current = format!("{before}{START}\n{}\n\n{END}{after}", text.trim());
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(deploy().join("..").join(path), current).unwrap();
    } else {
        assert!(page == current, "{path} is outdated. Run UPDATE_DOCS=1 cargo test --workspace --bin quotum generated");
    }
}

fn cell(text: &str) -> String {
    text.replace('|', "\\|")
}

fn describe(parent: &str, command: &Command, text: &mut String) {
    let name = format!("{parent} {}", command.get_name());
    writeln!(text, "\n### `{name}`\n\n{}.", command.get_about().unwrap()).unwrap();
    for (number, arg) in command.get_arguments().filter(|arg| !arg.is_hide_set()).enumerate() {
        if number == 0 {
            text.push_str("\n| argument | description |\n|---|---|\n");
        }
        let flag =
            arg.get_long().map_or_else(|| arg.get_value_names().unwrap()[0].to_string(), |long| format!("--{long}"));
        let mut help = arg.get_help().unwrap().to_string();
        if arg.get_action().takes_values() {
            let values: Vec<_> = arg.get_possible_values().iter().map(|it| format!("`{}`", it.get_name())).collect();
            let default: Vec<_> = arg.get_default_values().iter().map(|it| format!("`{}`", it.display())).collect();
            for (label, list) in [("values", values), ("default", default)].iter().filter(|(_, list)| !list.is_empty())
            {
                write!(help, " [{label}: {}]", list.join(", ")).unwrap();
            }
        }
        let required = if arg.is_required_set() { " [required]" } else { "" };
        writeln!(text, "| `{flag}` | {}{required} |", cell(&help)).unwrap();
    }
    let is_repeated = command.get_subcommands().any(|inner| inner.get_after_help() == command.get_after_help());
    if let Some(notes) = command.get_after_help().filter(|_| !is_repeated) {
        writeln!(text, "\n```\n{notes}\n```").unwrap();
    }
    command.get_subcommands().for_each(|inner| describe(&name, inner, text));
}

#[test]
fn the_list_of_commands_is_current() {
    let mut text = String::new();
    Cli::command().get_subcommands().for_each(|command| describe("quotum", command, &mut text));
    check("docs/cli.md", &text);
}

#[test]
fn the_list_of_metrics_is_current() {
    let (scrape, samples) = (full_scrape(), every_metric());
    let comments = |kind: &'static str| scrape.lines().filter_map(move |line| line.strip_prefix(kind)?.split_once(' '));
    let mut rows = Vec::new();
    for ((family, help), (_, kind)) in comments("# HELP ").zip(comments("# TYPE ")) {
        let name =
            if kind == "counter" { format!("{}_total", family.trim_end_matches("_total")) } else { family.to_owned() };
        let sample = if kind == "histogram" { format!("{name}_count") } else { name.clone() };
        let labels: Vec<_> = samples[&sample].iter().map(|label| format!("`{label}`")).collect();
        rows.push(format!("| `{name}` | {kind} | {} | {} |\n", labels.join(", "), cell(help)));
    }
    rows.sort();
    check("docs/metrics.md", &format!("| metric | type | labels | meaning |\n|---|---|---|---|\n{}", rows.concat()));
}
