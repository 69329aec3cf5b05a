//! Tests of quotum's support for the environment variables and arguments of envoyproxy/ratelimit: the list of them, the
//! warnings, and real processes on loopback.

mod connections;
mod list;

use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::Value;

use crate::harness::{Folder, Pod, Variables, combined_output};

const SECRET: &str = "hunter2";

/// Returns the command with `name` as `argv[0]`, free loopback ports, and rules read from the folder's `config/`.
fn command(name: &str, folder: &Folder, arguments: &[&str], variables: Variables<'_>) -> Command {
    let mut command = folder.quotum(arguments);
    command.arg0(name);
    command.envs([("HOST", "127.0.0.1"), ("PORT", "0"), ("GRPC_HOST", "127.0.0.1"), ("GRPC_PORT", "0")]);
    command.envs([("QUOTUM_ADMIN_LISTEN", "127.0.0.1:0"), ("RUNTIME_ROOT", ".")]).envs(variables.iter().copied());
    command
}

/// Returns a folder with one rule file, and a config file that only turns the service on.
fn folder() -> Folder {
    let folder = Folder::new();
    std::fs::create_dir(folder.path("config")).unwrap();
    folder.write(
        "config/d.yaml",
        "domain: d\ndescriptors: [{ key: k, rate_limit: { unit: day, requests_per_unit: 9 } }]",
    );
    folder.write("quotum.yaml", "rls: {}");
    folder
}

fn start(arguments: &[&str], variables: Variables<'_>) -> Pod {
    let folder = folder();
    Pod::spawn(&folder, "pod", &mut command("/bin/ratelimit", &folder, arguments, variables))
}

/// Runs a command that ends by itself. Returns its exit code and all its output.
fn run(name: &str, arguments: &[&str], variables: Variables<'_>) -> (i32, String) {
    combined_output(&mut command(name, &folder(), arguments, variables))
}

#[test]
fn unknown_arguments_are_reported_without_their_values() {
    let pod = start(&["--quotaRateLimitServiceAddr=hunter2", "word", "-password", SECRET, "-host=hunter2"], &[]);
    let log = pod.log();
    assert!(
        log.contains("ignored: --quotaRateLimitServiceAddr=<hidden> word -password <hidden> -host=<hidden>."),
        "{log}"
    );
    assert!(!log.contains(SECRET), "{log}");
    let response = pod.get("rls/http", "/healthcheck");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    let log = start(&[], &[]).log();
    // The daily rule warns at a first start, and that line may not be written yet.
    assert!(log.lines().all(|line| !line.contains("WARN") || line.contains("callers_recounted")), "{log}");
}

#[test]
fn commands_still_work_under_the_name_ratelimit() {
    for (arguments, code, text) in [
        (&["--help"][..], 0, "Usage:"),
        (&["-h"], 0, "Usage:"),
        (&["--version"], 0, "quotum "),
        (&["help", "envoy-settings"], 0, "GRPC_UDS"),
        (&["status", "--help"], 0, "--admin"),
        (&["check-config", "quotum.yaml"], 0, "fine"),
        (&["serve", "--unknown"], 64, "--unknown"),
    ] {
        let (found, output) = run("ratelimit", arguments, &[]);
        assert!(found == code && output.contains(text), "{arguments:?}: {found}: {output}");
    }
    assert_eq!(run("quotum", &["--unknown"], &[]).0, 64);
}

#[test]
fn the_start_and_check_config_report_unsupported_variables() {
    let variables = [("TRACING_ENABLED", "true"), ("EXTRA_TAGS", "a:hunter2"), ("REDIS_AUTH", SECRET)];
    let (code, checked) = run("quotum", &["check-config", "quotum.yaml"], &variables);
    assert_eq!(code, 0, "{checked}");
    for output in [checked, start(&[], &variables).log()] {
        assert!(output.contains("TRACING_ENABLED is unsupported. No traces are exported."), "{output}");
        assert!(output.contains("EXTRA_TAGS") && !output.contains("REDIS") && !output.contains(SECRET), "{output}");
    }
}

#[test]
fn log_level_applies_unless_rust_log_is_set() {
    let warning = ("DEBUG_PORT", "6070");
    for (variables, has_info, has_warning) in [
        (&[warning][..], true, true),
        (&[warning, ("LOG_LEVEL", "")], true, true),
        (&[warning, ("LOG_LEVEL", "loud")], true, true),
        (&[warning, ("LOG_LEVEL", "WARNING")], false, true),
        (&[warning, ("LOG_LEVEL", "error")], false, false),
        (&[warning, ("LOG_LEVEL", "fatal"), ("RUST_LOG", "info")], true, true),
    ] {
        let log = start(&[], variables).log();
        assert_eq!(
            (log.contains("started"), log.contains("DEBUG_PORT")),
            (has_info, has_warning),
            "{variables:?}: {log}"
        );
    }
    let log = start(&["serve", "--config", "quotum.yaml"], &[("LOG_LEVEL", "error")]).log();
    assert!(log.contains("started") && log.contains("LOG_LEVEL applies only"), "{log}");
}

#[test]
fn log_format_selects_text_or_json() {
    for (format, is_json) in [("", true), ("JSON", true), ("text", false)] {
        let log = start(&[], &[("LOG_FORMAT", format)]).log();
        assert_eq!(serde_json::from_str::<Value>(log.lines().next().unwrap()).is_ok(), is_json, "{log}");
        assert!(!log.contains('\x1b'), "{log}");
    }
}
