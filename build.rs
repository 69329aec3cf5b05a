//! Build script that adds the git commit to the version string of release builds.
//!
//! `release/build` sets `QUOTUM_VERSION` itself. Debug builds omit the commit, so that committing causes no rebuild.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=QUOTUM_VERSION");
    let is_optimised = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    // Without its own `.git`, git would report the commit of an enclosing repository.
    if std::env::var_os("QUOTUM_VERSION").is_some() || !is_optimised || !Path::new(".git").exists() {
        return;
    }
    let Ok(output) = Command::new("git").args(["rev-parse", "--git-path", "logs/HEAD", "--short=12", "HEAD"]).output()
    else {
        return;
    };
    if let Ok(text) = String::from_utf8(output.stdout)
        && let Some((log, commit)) = text.trim().split_once('\n')
    {
        println!("cargo::rerun-if-changed={log}");
        println!("cargo::rustc-env=QUOTUM_VERSION={} ({commit})", env!("CARGO_PKG_VERSION"));
    }
}
