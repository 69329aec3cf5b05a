//! Argument handling when the binary is invoked as `ratelimit`, as a drop-in for envoyproxy/ratelimit. That program
//! ignores all arguments, and some manifests pass one.

use std::ffi::OsString;
use std::path::Path;

/// Returns the arguments to parse. If the binary is invoked as `ratelimit`, they are replaced by arguments that start
/// the rate limit service, unless the first is one of `commands` or a help or version flag.
pub(crate) fn arguments(mut given: Vec<OsString>, commands: &[&str]) -> Vec<OsString> {
    let name = given.first().map(Path::new).and_then(Path::file_name);
    let is_known =
        |first: &OsString| commands.iter().chain(&["-h", "--help", "-V", "--version"]).any(|known| first == known);
    if name.is_none_or(|name| name != "ratelimit") || given.get(1).is_some_and(is_known) {
        return given;
    }

    let ignored = redact_values(&given.split_off(1));
    given.extend(["serve", "--is-ratelimit"].map(Into::into));
    given.extend(ignored.iter().map(|argument| format!("--ignored={argument}").into()));
    given
}

/// Returns the arguments for logging, with flag values redacted because they may be secrets.
fn redact_values(arguments: &[OsString]) -> Vec<String> {
    let mut follows_flag = false;
    let shown = arguments.iter().map(|argument| {
        let argument = argument.to_string_lossy();
        let is_flag = argument.starts_with('-');
        let is_value = follows_flag && !is_flag;
        follows_flag = is_flag && !argument.contains('=');

        if is_value {
            return "<hidden>".to_owned();
        }
        match argument.split_once('=') {
            Some((name, _)) => format!("{name}=<hidden>"),
            None => argument.to_string(),
        }
    });
    shown.collect()
}
