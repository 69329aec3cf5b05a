//! The `quotum` command: subcommands, flags and exit codes.
//!
//! Invariant: results go to stdout and diagnostics to stderr, and the exit code distinguishes usage errors from
//! failures of the environment.

mod admin;
mod budget;
mod children;
mod client;
mod demo;
mod dev;
mod key;
mod load;
mod log;
mod manual;
mod ratelimit;
#[cfg(test)]
mod tests;
mod usage;
mod verify;

use std::ffi::OsString;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use serde_json::json;

use quotum::config::Flags;
use quotum::pod::commands::output::print;
use quotum::pod::commands::{forget, show, status};
use quotum::pod::terminal;
use quotum::{config, server, stub};

/// Exit code for invalid flags or configuration.
const BAD_CONFIG: u8 = 64;

/// Exit code for a port that is in use, or an address that does not belong to this machine.
const NO_PORT: u8 = 69;

/// Enforces shared LLM token limits across a fleet of proxy pods, without a central store.
#[derive(Debug, Parser)]
#[command(name = "quotum", version = server::VERSION, arg_required_else_help = true, disable_help_subcommand = true)]
#[command(after_help = "New to quotum? Run `quotum help quickstart` to try three pods on this machine.\n\
    `quotum help help` lists all pages of the manual.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one pod: the proxy, gossip with its peers, and the admin endpoints.
    #[command(after_help = help::SERVE)]
    Serve(Serve),
    /// Run a fake LLM provider (the stub upstream) for testing.
    #[command(after_help = help::STUB)]
    Stub(Stub),
    /// Compare per-pod limits with quotum's shared limit, using real pods under overload.
    #[command(after_help = help::DEMO)]
    Demo(demo::Options),
    /// Test whether any OpenAI-compatible gateway holds its token limit, and serves the traffic that fits.
    #[command(after_help = verify::HELP)]
    Verify(verify::Options),
    /// Run several pods on this machine behind one address.
    #[command(after_help = help::DEV)]
    Dev(dev::Options),
    /// Check a config file, a callers file, or Envoy rule files.
    #[command(after_help = help::CHECK_CONFIG)]
    CheckConfig {
        /// The file to check, a directory of rule files, or `-` for standard input.
        #[arg(required_unless_present = "config")]
        file: Option<PathBuf>,
        /// The same as FILE.
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        config: Option<PathBuf>,
        /// Check only the file's text, without reading environment variables or the files that it refers to.
        #[arg(long)]
        offline: bool,
    },
    /// Show limits, usage, peers and problems, as seen by one pod.
    #[command(after_help = help::ADMIN_COMMAND)]
    Status {
        #[command(flatten)]
        admin: admin::Target,
        /// Print the pod's /status response as JSON.
        #[arg(long)]
        json: bool,
        /// Refresh every second.
        #[arg(long)]
        watch: bool,
        /// Only check that the pod is alive, as /livez does. Use it as a container's health check.
        #[arg(long, conflicts_with_all = ["json", "watch"])]
        check: bool,
    },
    /// Show or correct the usage of callers, and of deployments' budgets.
    #[command(after_help = help::BUDGET)]
    Budget(budget::Options),
    /// Total the usage records of all pods, by team, model, day or any other label.
    #[command(after_help = usage::HELP)]
    Usage(usage::Options),
    /// Create API keys for the callers file.
    #[command(subcommand, after_help = help::KEY, flatten_help = true, disable_help_subcommand = true)]
    Key(key::Command),
    /// Print a script that completes quotum's commands and flags in a shell.
    #[command(after_help = help::COMPLETIONS)]
    Completions {
        /// The shell that will load the script.
        shell: Shell,
    },
    /// Print the help for a command, or a page of the manual.
    #[command(after_help = help::HELP)]
    Help {
        #[arg(help = format!("A command, or one of: {}", manual::names()))]
        topic: Option<String>,
    },
    /// Declare a replica permanently dead, so that the other pods can take over its share of the limits.
    #[command(after_help = help::ADMIN_COMMAND, override_usage = "quotum forget [OPTIONS] <REPLICA|--unreachable>")]
    Forget {
        /// The name of an unreachable pod, a replica's id, or the address of an unreachable entry in the seed list.
        #[arg(required_unless_present = "unreachable")]
        replica: Option<String>,
        /// Forget every pod that is unreachable, such as a lost site. Never use it on both sides of a partition.
        #[arg(long, conflicts_with = "replica")]
        unreachable: bool,
        #[command(flatten)]
        admin: admin::Target,
    },
}

/// Text shown below the flags in `--help`.
mod help {
    pub(crate) const SERVE: &str = "\
Flags override environment variables, which override the config file. An empty variable counts as unset.

These variables have no flag. The config field that each one sets is in parentheses.
  QUOTUM_PRESET        Set to never_exceed to stay within limits even during failures (preset) [default: whole_limit]
  QUOTUM_DRY_RUN       Set to true to count all limits, but enforce none [default: false]
  QUOTUM_LINGER        How long to keep accepting requests after SIGTERM (proxy.linger) [default: 0s]
  QUOTUM_DRAIN         How long to wait for open requests at shutdown (proxy.drain) [default: no limit]
  QUOTUM_STATE_DIR     Directory that preserves usage across restarts (node.state_dir) [default: none]
  QUOTUM_CLOCK_AHEAD   Maximum clock lead over the provider (node.clock_ahead) [default: each deployment's edge]
  QUOTUM_MAX_CALLERS   How many callers each per-caller limit tracks in a window (node.max_callers) [default: 100000]
  QUOTUM_ADMIN_CREDENTIALS_FILE  The only keys that authorize operators (admin.credentials_file) [default: none]
  QUOTUM_METRICS_CREDENTIALS_FILE  Keys that can only read metrics (admin.metrics_credentials_file) [default: none]
  QUOTUM_ADMIN_KEY     The operator's key that the commands status, budget and forget send [default: none]
  QUOTUM_UPSTREAM_HTTP Set to 1.1 to turn HTTP/2 to upstreams off (proxy.upstream_http) [default: auto]
  QUOTUM_PRICES_FILE   Model prices in LiteLLM's format, for budgets (prices_file) [default: none]
  QUOTUM_USAGE_LOG     Output of usage records: stdout or a file (proxy.usage_log) [default: none]
  QUOTUM_PARALLEL      Set to fleet to apply LiteLLM's max_parallel_requests across all pods [default: on each pod]
  QUOTUM_OVERRUNS      Only for the LiteLLM callback. The proxy warns, and uses `overruns` in its callers file
  QUOTUM_GOSSIP_INTERVAL  How often a pod sends to its peers (gossip.interval) [default: 100ms]
  QUOTUM_FIRST_WINDOW  Whether a new fleet admits requests in its first window (gossip.first_window) [default: admit]
  QUOTUM_ABSENT_FOR    How long a pod must be missing to count as dead (gossip.absent_for) [default: 5m]
  QUOTUM_LOST_PODS     Set to keep to leave a silent pod's share unused (gossip.lost_pods) [default: failover]
  QUOTUM_ON_SILENCE    What a new pod does if a peer never replies (gossip.on_silence) [default: fair_share]
  QUOTUM_PATIENCE      How long a new pod waits for that reply (gossip.patience) [default: 30s]
  QUOTUM_PODS          Label selector to find pods through the Kubernetes API (gossip.pods) [default: API not used]
  QUOTUM_NAMESPACE     Kubernetes namespace of those pods [default: the service account's]
  QUOTUM_CONTAINER     The container that runs quotum, in a Kubernetes pod with several [default: the only one]
  QUOTUM_FORWARD_PROXY Set to none to ignore HTTPS_PROXY and similar (proxy.forward_proxy) [default: environment]
  RUST_LOG             Log filter [default: info,chitchat=warn]

Exit codes: 0 graceful shutdown; 64 invalid flags or configuration; 69 a port is in use, or a file that the
configuration refers to cannot be read; 130 or 143 stopped immediately by a second signal; 1 any other error.

For all config fields and their defaults, run `quotum help configuration`.";

    pub(crate) const STUB: &str =
        "Exit codes: 0 stopped by a signal; 64 invalid flags; 69 cannot listen on the address; 1 any other error.";

    pub(crate) const DEMO: &str = "\
Exit codes: 0 quotum enforced the limit and no request failed; 1 the limit was exceeded with quotum; 2 requests
failed, or the demo could not run; 64 invalid flags; 130 or 143 interrupted.";

    pub(crate) const DEV: &str = "\
The pods share the limits in the config file and reload it when it changes. Without a file, they serve a fake provider.
They all stop when this command exits.

Exit codes: 0 stopped by a signal; 64 invalid flags; 69 the address is in use; 1 the pods failed to start.";

    pub(crate) const CHECK_CONFIG: &str = "\
The kind of file is detected from its top-level fields. A config file is checked together with the callers file and the
rule files that it refers to, using this machine's environment variables and files. Use --offline where those differ
from the pods', for example in CI.

The first line of the output is the verdict. For a config file, the output ends with what the proxy promises with these
settings. `quotum help guarantees` has the conditions.

Each problem is printed to standard error as one line with the file, line, column, field and cause. An invalid rule
fails the check, although a pod would skip it and start.

Exit codes: 0 valid; 64 invalid flags or configuration; 69 the only problem is a referenced file that cannot be read.";

    pub(crate) const BUDGET: &str = "\
Examples:
  quotum budget                                          List budgets, and the callers closest to their limits
  quotum budget user=alice                               Show one caller
  quotum budget user=alice --unit usd --subtract 12.50   Refund part of the caller's usage
  quotum budget --deployment openai --reset              Count the budget's current window from zero

A change applies to the current window, on all pods. Callers and changes need loopback or QUOTUM_ADMIN_KEY.

Exit codes: 0 success; 64 invalid flags; 1 the pod is unreachable, rejected the request, or did not confirm the change.";

    pub(crate) const KEY: &str = "\
Examples:
  quotum key new --team search --add-to callers.yaml
  quotum key new --user alice --name alice-laptop --expires 90d --models gpt-4o,gpt-4o-mini

The key is not stored, and cannot be shown again. With --add-to, standard output has only the key. Without it, the
entry goes to standard output and the key to standard error. To rotate, restrict or revoke a key, run
`quotum help caller-limits`.

Exit codes: 0 success; 64 invalid flags or an invalid callers file; 1 the operating system denied a resource.";

    pub(crate) const COMPLETIONS: &str = "\
Examples:
  source <(quotum completions bash)                                    In ~/.bashrc
  source <(quotum completions zsh)                                     In ~/.zshrc, after compinit
  quotum completions fish > ~/.config/fish/completions/quotum.fish     Once

Exit codes: 0 success; 64 unknown shell.";

    pub(crate) const HELP: &str = "Exit codes: 0 success; 64 unknown command or page.";

    pub(crate) const ADMIN_COMMAND: &str =
        "Exit codes: 0 success; 64 invalid flags; 1 the pod is unreachable or rejected the request.";
}

// The configuration loader reads these variables instead of clap, so that an empty variable counts as unset and errors
// name the variable. `tests/reference.rs` checks this help text against the loader.
#[derive(Debug, Args)]
struct Serve {
    /// Config file. The same as --config.
    #[arg(conflicts_with = "config")]
    file: Option<PathBuf>,
    #[arg(
        long,
        help = "Config file, in quotum's or LiteLLM's format [env: QUOTUM_CONFIG] [default: use the built-in stub \
         upstream on loopback]"
    )]
    config: Option<PathBuf>,
    #[arg(long, help = "Name of this pod, unique in the cluster [env: QUOTUM_NODE] [default: the host name]")]
    node: Option<String>,
    #[arg(long, help = "Name of the cluster to join [env: QUOTUM_CLUSTER] [default: quotum]")]
    cluster: Option<String>,
    #[arg(
        long,
        help = "UDP address to listen on for gossip between pods [env: QUOTUM_GOSSIP_LISTEN] [default: [::]:7946]"
    )]
    gossip_listen: Option<String>,
    #[arg(
        long,
        help = "Address at which other pods reach this pod [env: QUOTUM_GOSSIP_ADVERTISE] [default: the local \
             address that routes to the first seed]"
    )]
    gossip_advertise: Option<String>,
    #[arg(
        long,
        help = "Comma-separated host:port of every pod, or of each site's headless Service [env: QUOTUM_SEEDS] [default: \
             run without peers]"
    )]
    seeds: Option<String>,
    #[arg(
        long,
        help = "File with the keys that encrypt gossip [env: QUOTUM_GOSSIP_KEY_FILE] [default: no keys, allowed \
             only on loopback]"
    )]
    gossip_key_file: Option<String>,
    #[arg(
        long,
        help = "Listen address of the admin port [env: QUOTUM_ADMIN_LISTEN] [default: [::]:9090, or 127.0.0.1:9090 \
             without a config file]"
    )]
    admin_listen: Option<String>,
    #[arg(
        long,
        help = "Listen address of the proxy [env: QUOTUM_PROXY_LISTEN] [default: [::]:4000, or 127.0.0.1:4000 \
             without credentials]"
    )]
    proxy_listen: Option<String>,
    /// Exit when stdin closes. For programs that run pods as child processes.
    #[arg(long, hide = true)]
    end_with_stdin: bool,
    /// Run Envoy's rate limit service even if the config file has no section for it. Set when invoked as `ratelimit`.
    #[arg(long, hide = true)]
    is_ratelimit: bool,
    /// Arguments passed to `ratelimit`. They are ignored and logged in a warning.
    #[arg(long, hide = true)]
    ignored: Vec<String>,
}

#[derive(Debug, Args)]
struct Stub {
    /// Address to listen on.
    #[arg(long, default_value = "127.0.0.1:4010")]
    listen: SocketAddr,
    /// Delay between the end of a request and the first byte of its response, in milliseconds.
    #[arg(long, default_value_t = 0)]
    first_byte_ms: u64,
    /// Time from the first to the last byte of a response, in milliseconds.
    #[arg(long, default_value_t = 0)]
    body_ms: u64,
    /// Number of bytes of text that count as one token.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    bytes_per_token: u64,
    /// Exit when stdin closes. For programs that run stubs as child processes.
    #[arg(long, hide = true)]
    end_with_stdin: bool,
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse_from(arguments(std::env::args_os().collect())) {
        Ok(cli) => cli,
        Err(error) => {
            // clap also returns `--help` and `--version` as errors. Those exit with 0.
            let code = if error.use_stderr() { BAD_CONFIG } else { 0 };
            let _ = error.print();
            return ExitCode::from(code);
        }
    };

    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(format_args!("quotum: cannot start the async runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };

    let code = runtime.block_on(run(cli.command));
    // Do not wait for background tasks that are still running.
    runtime.shutdown_timeout(Duration::from_millis(100));
    code
}

/// Returns the arguments to parse, which differ if the binary is invoked as `ratelimit`.
fn arguments(given: Vec<OsString>) -> Vec<OsString> {
    let command = Cli::command();
    ratelimit::arguments(given, &command.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>())
}

async fn run(command: Command) -> ExitCode {
    match command {
        Command::Serve(flags) => serve(flags).await,
        Command::Stub(options) => serve_stub(options).await,
        Command::Demo(options) => demo::run(options).await,
        Command::Verify(options) => verify::run(options).await,
        Command::Dev(options) => dev::run(options).await,
        Command::CheckConfig { file, config, offline } => check_config(&file.or(config).unwrap_or_default(), offline),
        Command::Status { admin, check: true, .. } => to_exit_code(status::check(&admin.address()).await),
        Command::Status { admin, json, watch, .. } => {
            to_exit_code(status::show_status(&admin.address(), json, watch).await)
        }
        Command::Budget(options) => to_exit_code(budget::run(options).await),
        Command::Usage(options) => usage::run(options),
        Command::Key(command) => key::run(command),
        Command::Completions { shell } => completions(shell),
        Command::Help { topic } => help(topic.as_deref()),
        Command::Forget { replica, admin, .. } => to_exit_code(forget::run(replica.as_deref(), &admin.address()).await),
    }
}

fn completions(shell: Shell) -> ExitCode {
    // The generator panics if a write fails, as it would on a closed pipe, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "quotum", &mut script);
    to_exit_code(print(format_args!("{}", String::from_utf8_lossy(&script).trim_end())).map_err(Into::into))
}

fn help(topic: Option<&str>) -> ExitCode {
    let mut command = Cli::command();
    command.build();

    let page = topic.and_then(manual::page).map(str::to_owned);
    let text = page.or_else(|| match topic {
        None => Some(command.render_long_help().to_string()),
        // `build` above makes the usage line show the full name, such as `quotum serve`.
        Some(topic) => Some(command.find_subcommand_mut(topic)?.render_long_help().to_string()),
    });

    match text {
        Some(text) => to_exit_code(print(format_args!("{}", text.trim_end())).map_err(Into::into)),
        None => {
            let pages = manual::names();
            print_error(format_args!("quotum: unknown command or manual page. Available pages: {pages}"));
            ExitCode::from(BAD_CONFIG)
        }
    }
}

fn to_exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(format_args!("quotum: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Exits this process when stdin closes, which happens when the parent process exits, even by SIGKILL.
fn end_with_stdin() -> std::io::Result<()> {
    let waiting = std::thread::Builder::new().name("stdin".into()).spawn(|| {
        // The parent never writes to the pipe. A read error counts as closed.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        std::process::exit(0);
    });
    waiting.map(drop)
}

/// Prints a line to stderr. Write errors are ignored, because the exit code still reports the failure.
fn print_error(what: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{}", terminal::lines(&what.to_string()));
}

async fn serve(serve: Serve) -> ExitCode {
    log::start(config::environment("RUST_LOG").as_deref(), serve.is_ratelimit);

    if !serve.ignored.is_empty() {
        tracing::warn!(
            event = "config_remark",
            "These arguments are ignored: {}. Configure `ratelimit` with environment variables, or run `quotum serve`.",
            serve.ignored.join(" ")
        );
    }
    if config::environment("QUOTUM_OVERRUNS").is_some() {
        tracing::warn!(
            event = "config_remark",
            "QUOTUM_OVERRUNS is ignored, because only the LiteLLM callback reads it. Set `overruns` in the callers file."
        );
    }

    if serve.end_with_stdin
        && let Err(error) = end_with_stdin()
    {
        return to_exit_code(Err(error.into()));
    }

    let flags = Flags {
        running: None,
        node: serve.node,
        cluster: serve.cluster,
        gossip_listen: serve.gossip_listen,
        gossip_advertise: serve.gossip_advertise,
        seeds: serve.seeds,
        gossip_key_file: serve.gossip_key_file,
        admin_listen: serve.admin_listen,
        proxy_listen: serve.proxy_listen,
        is_ratelimit: serve.is_ratelimit,
    };
    let source = config::Source { path: serve.config.or(serve.file), flags };

    let config = match source.load() {
        Ok(config) => config,
        Err(error) => {
            log::fatal(format_args!("{error}"));
            return ExitCode::from(error.exit_code());
        }
    };

    match server::serve(config, source).await {
        Ok(()) => {
            quotum::telemetry::LogOutput::finish();
            ExitCode::SUCCESS
        }
        Err(error) => {
            log::fatal(format_args!("quotum: {error}"));
            ExitCode::from(error.exit_code())
        }
    }
}

async fn serve_stub(options: Stub) -> ExitCode {
    match server::listener::bind_at(options.listen).await {
        Ok(listener) => to_exit_code(serve_stub_at(options, listener).await),
        Err(error) => {
            let at = options.listen;
            print_error(format_args!(
                "quotum: cannot listen on {at}: {error}. Free the port, or choose another with --listen."
            ));
            ExitCode::from(NO_PORT)
        }
    }
}

async fn serve_stub_at(options: Stub, listener: tokio::net::TcpListener) -> anyhow::Result<()> {
    if options.end_with_stdin {
        end_with_stdin()?;
    }

    let startup_line = json!({"stub": listener.local_addr()?.to_string()});
    if let Err(error) = print(format_args!("{startup_line}")) {
        print_error(format_args!("quotum: {error}. The stub keeps running."));
    }

    let behaviour = stub::Behaviour {
        first_byte: Duration::from_millis(options.first_byte_ms),
        body: Duration::from_millis(options.body_ms),
        bytes_per_token: options.bytes_per_token,
    };

    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let stop = async move {
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    };

    stub::serve(stub::Stub::new(behaviour), listener, stop).await;
    Ok(())
}

fn check_config(file: &Path, offline: bool) -> ExitCode {
    let file = if file == Path::new("-") { Path::new("/dev/stdin") } else { file };
    match config::check_path(file, offline) {
        Ok(lines) => to_exit_code(print(format_args!("{}", lines.join("\n"))).map_err(Into::into)),
        Err(error) => {
            print_error(format_args!("{error}"));
            ExitCode::from(error.exit_code())
        }
    }
}
