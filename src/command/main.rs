//! The `quotum` command.
//!
//! Knows the commands, their flags and their exit codes. Must not know how any of them works. The invariant it keeps:
//! standard output is for scripts, standard error is for people, and the exit code tells whose mistake it was.

mod ask;
mod children;
mod client;
mod demo;
mod dev;
mod log;
mod ratelimit;
mod show;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use serde_json::json;

use quotum::config::Flags;
use quotum::pod::terminal;
use quotum::{config, server, stub};

/// Bad usage or configuration.
const BAD_CONFIG: u8 = 64;

/// A port is in use, or the address is not this machine's.
const NO_PORT: u8 = 69;

/// One token budget for a whole fleet of LLM proxy pods, without a store.
#[derive(Debug, Parser)]
#[command(name = "quotum", version = server::VERSION, arg_required_else_help = true, disable_help_subcommand = true)]
#[command(after_help = "Three pods of your own in two minutes: quotum help quickstart")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one pod: proxy, gossip and admin endpoints.
    #[command(after_help = help::SERVE)]
    Serve(Serve),
    /// Run the stub upstream alone.
    #[command(after_help = help::STUB)]
    Stub(Stub),
    /// Watch real pods hold one limit that they break when they are isolated.
    #[command(after_help = help::DEMO)]
    Demo(demo::Options),
    /// Run several pods on this machine, with one address before them.
    #[command(after_help = help::DEV)]
    Dev(dev::Options),
    /// Check a config file, a callers file, or Envoy rule files.
    #[command(after_help = help::CHECK_CONFIG)]
    CheckConfig {
        /// The file, a directory of rule files, or `-` for standard input.
        file: PathBuf,
        /// Look at the text alone: no variable is looked up, and no file that it names is opened.
        #[arg(long)]
        offline: bool,
    },
    /// Show the cluster as one pod sees it.
    #[command(after_help = help::ASK)]
    Status {
        /// The pod's admin endpoints.
        #[arg(long, default_value = "http://127.0.0.1:9090")]
        admin: String,
        /// Print the answer as it is.
        #[arg(long)]
        json: bool,
        /// Show it again every second.
        #[arg(long)]
        watch: bool,
    },
    /// Print the help of a command, or a page of the manual.
    #[command(after_help = help::HELP)]
    Help {
        /// A command, or one of: quickstart, configuration, litellm-config, cloud-identity, envoy, envoy-settings,
        /// networks, operating, performance.
        topic: Option<String>,
    },
    /// Declare a replica dead that will not come back.
    #[command(after_help = help::ASK)]
    Forget {
        /// The replica's id, or an address on the list at which nobody answers.
        replica: String,
        /// The pod's admin endpoints.
        #[arg(long, default_value = "http://127.0.0.1:9090")]
        admin: String,
    },
}

/// Pages of the manual that are part of the command, because `docs/` is not installed with it.
const PAGES: [(&str, &str); 9] = [
    ("quickstart", include_str!("../../docs/quickstart.md")),
    ("configuration", include_str!("../../docs/configuration.md")),
    ("litellm-config", include_str!("../../docs/litellm-config.md")),
    ("cloud-identity", include_str!("../../docs/cloud-identity.md")),
    ("envoy", include_str!("../../docs/envoy.md")),
    ("envoy-settings", include_str!("../../docs/envoy-settings.md")),
    ("networks", include_str!("../../docs/networks.md")),
    ("operating", include_str!("../../docs/operating.md")),
    ("performance", include_str!("../../docs/performance.md")),
];

/// The texts below the flags in `--help`.
mod help {
    pub(crate) const SERVE: &str = "\
A flag wins over its variable, and a variable over the file; an empty variable is none. Without a flag there are:
  QUOTUM_LINGER        as proxy.linger in the file [default: 0s]
  QUOTUM_DRAIN         as proxy.drain in the file [default: as long as they take]
  QUOTUM_STATE_DIR     as node.state_dir in the file [default: a restart finds nothing]
  QUOTUM_CLOCK_AHEAD   as node.clock_ahead in the file [default: each deployment's edge]
  QUOTUM_FIRST_WINDOW  as gossip.first_window in the file [default: admit]
  QUOTUM_ABSENT_FOR    as gossip.absent_for in the file [default: 5m]
  QUOTUM_ON_SILENCE    as gossip.on_silence in the file [default: fair_share]
  QUOTUM_PATIENCE      as gossip.patience in the file [default: 30s]
  QUOTUM_PODS          as gossip.pods in the file [default: the API server is not asked]
  QUOTUM_NAMESPACE     the namespace of these pods [default: the service account's]
  QUOTUM_FORWARD_PROXY as proxy.forward_proxy in the file; none ignores HTTPS_PROXY and the like [default: environment]
  RUST_LOG             what is logged [default: info,chitchat=warn]

Exit codes: 0 drained and left; 64 bad flags or configuration; 69 a port is in use or a file that the configuration
names cannot be read; 130 or 143 ended at once by a second signal; 1 anything else.

Every field of the file, with its default: quotum help configuration";

    pub(crate) const STUB: &str =
        "Exit codes: 0 told to end; 64 bad flags; 69 it cannot listen there; 1 anything else.";

    pub(crate) const DEMO: &str = "Exit codes: 0 the joined pods held the limit and no request failed; 1 they went over; \
2 requests failed, or it could not be run; 64 bad flags; 130 or 143 interrupted.";

    pub(crate) const DEV: &str = "\
The pods share the file's limits. They read it again when it changes, and all end with this command.

Exit codes: 0 told to end; 64 bad flags; 69 the address is in use; 1 the pods did not start.";

    pub(crate) const CHECK_CONFIG: &str = "\
The kind of file is detected from its top-level fields. A config file is checked together with the callers file and the
rule files that it names, using this machine's variables and files. Away from the pods, use --offline.

Every problem is a line on standard error: file, line and column, field, what is wrong. An invalid rule fails the check,
although a pod would skip it and start.

Exit codes: 0 fine; 64 bad flags or configuration; 69 a file that it names cannot be read and nothing else is wrong.";

    pub(crate) const HELP: &str = "Exit codes: 0 printed; 64 there is no such command or page.";

    pub(crate) const ASK: &str = "Exit codes: 0 done; 64 bad flags; 1 the pod does not answer, or says no.";
}

// The variables are read with the configuration, not by clap: an empty one counts as unset, and what is wrong with one is
// told as the environment's fault. `tests/reference.rs` compares these texts with what is read.
#[derive(Debug, Args)]
struct Serve {
    #[arg(long, help = "The config file [env: QUOTUM_CONFIG] [default: the built-in stub upstream on loopback]")]
    config: Option<PathBuf>,
    #[arg(long, help = "This pod's node name [env: QUOTUM_NODE] [default: the host name]")]
    node: Option<String>,
    #[arg(long, help = "The cluster's name [env: QUOTUM_CLUSTER] [default: quotum]")]
    cluster: Option<String>,
    #[arg(long, help = "Where to listen for gossip, UDP [env: QUOTUM_GOSSIP_LISTEN] [default: [::]:7946]")]
    gossip_listen: Option<String>,
    #[arg(
        long,
        help = "The address peers send to [env: QUOTUM_GOSSIP_ADVERTISE] [default: the one that reaches the first seed]"
    )]
    gossip_advertise: Option<String>,
    #[arg(
        long,
        help = "Comma-separated host:port of every replica, or one headless name [env: QUOTUM_SEEDS] [default: alone]"
    )]
    seeds: Option<String>,
    #[arg(
        long,
        help = "The file with the cluster's keys [env: QUOTUM_GOSSIP_KEY_FILE] [default: none, for loopback only]"
    )]
    gossip_key_file: Option<String>,
    #[arg(
        long,
        help = "Where the admin endpoints listen [env: QUOTUM_ADMIN_LISTEN] [default: [::]:9090, without a file 127.0.0.1:9090]"
    )]
    admin_listen: Option<String>,
    #[arg(
        long,
        help = "Where the proxy listens [env: QUOTUM_PROXY_LISTEN] [default: [::]:4000, without credentials 127.0.0.1:4000]"
    )]
    proxy_listen: Option<String>,
    /// End when standard input does: for programs that start pods of their own.
    #[arg(long, hide = true)]
    end_with_stdin: bool,
    /// Answer as Envoy's rate limit service, also without a section in the file: what the name `ratelimit` stands for.
    #[arg(long, hide = true)]
    is_ratelimit: bool,
    /// The arguments that `ratelimit` was given, for a warning.
    #[arg(long, hide = true)]
    ignored: Vec<String>,
}

#[derive(Debug, Args)]
struct Stub {
    /// Where to listen.
    #[arg(long, default_value = "127.0.0.1:4010")]
    listen: SocketAddr,
    /// From a request's last byte to the answer's first, in milliseconds.
    #[arg(long, default_value_t = 0)]
    first_byte_ms: u64,
    /// From the answer's first byte to its last, in milliseconds.
    #[arg(long, default_value_t = 0)]
    body_ms: u64,
    /// How many bytes of text count as one token.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    bytes_per_token: u64,
    /// End when standard input does: for programs that start stubs of their own.
    #[arg(long, hide = true)]
    end_with_stdin: bool,
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse_from(arguments(std::env::args_os().collect())) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version are asked for; the rest is bad usage.
            let code = if error.use_stderr() { BAD_CONFIG } else { 0 };
            let _ = error.print();
            return ExitCode::from(code);
        }
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            complain(format_args!("quotum: the runtime does not start: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let code = runtime.block_on(run(cli.command));
    // Tasks that still run are no longer needed.
    runtime.shutdown_timeout(Duration::from_millis(100));
    code
}

/// Returns the arguments to parse, which depend on the command's name.
fn arguments(given: Vec<OsString>) -> Vec<OsString> {
    let command = Cli::command();
    ratelimit::arguments(given, &command.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>())
}

async fn run(command: Command) -> ExitCode {
    match command {
        Command::Serve(flags) => serve(flags).await,
        Command::Stub(options) => serve_stub(options).await,
        Command::Demo(options) => demo::run(options).await,
        Command::Dev(options) => dev::run(options).await,
        Command::CheckConfig { file, offline } => check_config(&file, offline),
        Command::Status { admin, json, watch } => done(ask::show_status(&admin, json, watch).await),
        Command::Help { topic } => help(topic.as_deref()),
        Command::Forget { replica, admin } => done(ask::forget(&replica, &admin).await),
    }
}

fn help(topic: Option<&str>) -> ExitCode {
    let mut command = Cli::command();
    command.build();
    let page = PAGES.iter().find(|(name, _)| Some(*name) == topic).map(|(_, page)| (*page).to_owned());
    let text = page.or_else(|| match topic {
        None => Some(command.render_long_help().to_string()),
        // With its full name in the line of its usage.
        Some(topic) => Some(command.find_subcommand_mut(topic)?.render_long_help().to_string()),
    });
    match text {
        Some(text) => done(print(format_args!("{}", text.trim_end())).map_err(Into::into)),
        None => {
            let pages = PAGES.map(|(name, _)| name).join(", ");
            complain(format_args!("quotum: there is no command and no page of that name; the pages are {pages}"));
            ExitCode::from(BAD_CONFIG)
        }
    }
}

fn done(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(format_args!("quotum: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Prints a command's output. If its reader has gone, as in `quotum status | head -1`, that is no error.
fn print(text: std::fmt::Arguments<'_>) -> std::io::Result<()> {
    is_read("", text).map(drop)
}

/// Prints a control sequence and escaped text, and returns whether the output is still read.
fn is_read(control: &'static str, text: std::fmt::Arguments<'_>) -> std::io::Result<bool> {
    let text = format!("{control}{}\n", terminal::lines(&text.to_string()));
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(std::io::Error::new(error.kind(), format!("standard output cannot be written: {error}"))),
        Ok(()) => Ok(true),
    }
}

/// Ends this process when its standard input closes. That happens when the process that started it has ended, even by
/// SIGKILL.
fn end_with_stdin() -> std::io::Result<()> {
    let waiting = std::thread::Builder::new().name("stdin".into()).spawn(|| {
        // Nothing is ever written there. An input that cannot be read counts as closed.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        std::process::exit(0);
    });
    waiting.map(drop)
}

/// Tells people what is wrong. If that cannot be written, the exit code still tells it.
fn complain(what: std::fmt::Arguments<'_>) {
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
    if serve.end_with_stdin
        && let Err(error) = end_with_stdin()
    {
        return done(Err(error.into()));
    }
    let flags = Flags {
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
    let source = config::Source { path: serve.config, flags };
    let config = match source.load() {
        Ok(config) => config,
        Err(error) => {
            complain(format_args!("{error}"));
            return ExitCode::from(error.exit_code());
        }
    };
    match server::serve(config, source).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(format_args!("quotum: {error}"));
            ExitCode::from(error.exit_code())
        }
    }
}

async fn serve_stub(options: Stub) -> ExitCode {
    match server::listen::bind_at(options.listen).await {
        Ok(listener) => done(serve_stub_at(options, listener).await),
        Err(error) => {
            let at = options.listen;
            complain(format_args!("quotum: cannot listen at {at}: {error}; free the port or choose another one"));
            ExitCode::from(NO_PORT)
        }
    }
}

async fn serve_stub_at(options: Stub, listener: tokio::net::TcpListener) -> anyhow::Result<()> {
    if options.end_with_stdin {
        end_with_stdin()?;
    }
    if let Err(error) = print(format_args!("{}", json!({"stub": listener.local_addr()?.to_string()}))) {
        complain(format_args!("quotum: {error}; the stub serves all the same"));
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
        Ok(lines) => done(print(format_args!("{}", lines.join("\n"))).map_err(Into::into)),
        Err(error) => {
            complain(format_args!("{error}"));
            ExitCode::from(error.exit_code())
        }
    }
}
