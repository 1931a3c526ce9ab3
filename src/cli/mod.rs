//! The command line: all commands, their options and exit codes.
//!
//! Results go to standard output, messages and errors to standard error. Exit codes: 0 success, 1 error,
//! 2 unreachable, 3 invalid input, 4 not found, for `cas` and `txn` 5 outcome
//! unknown, and for `backup create` 6 partial.

pub mod arguments;
mod guesses;
pub mod usage;
mod warnings;
mod wildcard;
pub mod host_names;
mod manual_pages;
pub mod decoders;
pub mod verify;
mod allocator;
mod shared_memory;
pub mod chaos;
pub mod serve;
pub mod dev;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use quorate_api::wire::trace::settings::TraceSettings;
use quorate_api::wire::trace::{Exporter, Kind, Parent, Span};
use quorate_tools::commands;
use quorate_tools::commands::common::context::Context;
use quorate_tools::commands::common::environment::Environment;
use quorate_tools::commands::common::failure::{EXIT_BAD_INPUT, Failure};
use quorate_tools::commands::common::global::Global;
use quorate_tools::commands::security::cert;

use self::guesses::Guess;
use self::wildcard::Wildcard;

const EXIT_CODES: &str = "\
Exit codes:
  0 success, 1 error, 2 no node could answer, 3 invalid input, 4 not found,
  5 outcome unknown (only cas, txn, add and delete --expect), 6 the backup is incomplete (only backup create);
  lock has further codes";

const JSON_ERRORS: &str = "\
With -o json, an error is one JSON object on standard error:
  error           what happened
  exit_code       as above
  kind            for example TIMEOUT; as `reason` in the ErrorInfo of gRPC
  effect          \"none\": nothing was changed; \"unknown\": it may have been
  retry           \"later\"; \"same_request_id\": only with --request-id;
                  \"after_change\": fix the cause first
  retry_after_ms  when to retry
  request_id      of a write with an unknown outcome
Unknown fields are omitted.";

/// The whole command line.
#[derive(Debug, Parser)]
#[command(
    name = "quorate",
    version = version(),
    about,
    after_help = EXIT_CODES,
    after_long_help = format!("{EXIT_CODES}\n\n{JSON_ERRORS}")
)]
pub struct Cli {
    /// Options of every command.
    #[command(flatten)]
    pub global: Global,
    /// The command with its own options.
    #[command(subcommand)]
    pub command: Command,
    /// For arguments that may be mistakes.
    #[arg(skip)]
    warnings: Vec<String>,
    #[arg(skip)]
    wildcard: Option<Wildcard>,
}

/// Every command.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// The commands that use a running cluster.
    #[command(flatten)]
    Client(Box<commands::Command>),
    /// Check the data directory of a stopped node
    Verify(verify::VerifyArgs),
    /// Inject faults into a temporary cluster and check that no write is lost and all reads are consistent
    Chaos(Box<chaos::ChaosArgs>),
    /// Create and renew the certificates for TLS
    #[command(
        subcommand,
        after_help = "Example:\n  quorate cert node n1 n2 n3\n  quorate cert client orders"
    )]
    Cert(cert::CertCommand),
    /// Run a node
    Serve(Box<serve::Args>),
    /// Run a local cluster for development or for a test
    Dev(dev::Args),
    /// Create a directory that every user can write to, for container images without a shell
    #[command(hide = true, after_help = "Example:\n  quorate make-data-directory /data")]
    MakeDataDirectory {
        /// The directory
        path: PathBuf,
    },
    /// Print a completion script for a shell
    #[command(
        after_help = "Example:\n  quorate completions bash > ~/.local/share/bash-completion/completions/quorate"
    )]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command into a directory
    #[command(after_help = "Example:\n  quorate manual-pages ~/.local/share/man/man1")]
    ManualPages {
        /// The directory; it is created if it is missing
        directory: PathBuf,
    },
}

/// Parses the arguments of the process; the first one is the program's name.
pub fn parse(arguments: Vec<OsString>) -> Result<Cli, clap::Error> {
    let command = usage::with_flowing_help(Cli::command());
    let mut root = command.clone();
    root.build();
    let misspelt_options = arguments::warnings(&root, &arguments);
    let arguments = arguments::separate_values(&root, arguments);
    usage::refuse_backup_keys(&root, &arguments)?;
    let unused = unused_variables(&root, &arguments).iter();
    let command =
        unused.fold(command, |command, id| command.mut_arg(id, |option| option.env(Resettable::Reset)));
    let matches = command.try_get_matches_from(&arguments);
    let matches = matches.map_err(|error| usage::clarify(error, &root, &arguments))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut root))?;
    let is_typed = |name| matches.value_source(name) == Some(ValueSource::CommandLine);
    cli.global.has_endpoints = is_typed("endpoints");
    cli.global.has_tls_dir = is_typed("tls_dir");
    cli.global.has_tls_name = is_typed("tls_name");

    let (selected, given) = warnings::selected(&root, &matches);
    cli.warnings = [misspelt_options, warnings::of_values(selected, given)].concat();
    cli.wildcard = Wildcard::find(selected, given);
    Ok(cli)
}

/// The common options whose variables the selected command does not read, so that an empty one does not stop it. All other
/// commands refuse an empty one: a mistake in a script must not reach the default cluster.
fn unused_variables(root: &clap::Command, words: &[OsString]) -> &'static [&'static str] {
    let name = arguments::command_of(root, words).and_then(|(command, _)| command.get_bin_name());
    match name.unwrap_or_default().split(' ').skip(1).collect::<Vec<_>>()[..] {
        ["serve" | "chaos"] => &["endpoints"],
        ["dev" | "cert" | "verify" | "completions" | "manual-pages" | "make-data-directory", ..]
        | ["backup", "list" | "verify" | "new-key"] => &["endpoints", "tls_dir"],
        _ => &[],
    }
}

/// Runs the command. Boxed, so that the code of all commands is compiled once, with this library, and not again with
/// the program.
pub fn run(cli: Cli, environment: Environment) -> LocalBoxFuture<'static, Result<(), Failure>> {
    run_command(cli, environment).boxed_local()
}

async fn run_command(cli: Cli, environment: Environment) -> Result<(), Failure> {
    let context = Context::new(cli.global, environment);
    for warning in cli.warnings {
        context.environment.notify(format!("warning: {warning}"));
    }
    if let Some(wildcard) = cli.wildcard {
        wildcard.maybe_warn(&context).await;
    }

    let result = match (&context.global.traces, cli.command) {
        // A node has the same option for itself.
        (None, command) | (_, command @ Command::Serve(_)) => dispatch(command, &context).await,
        (Some(collector), command) => traced(command, collector, &context).await,
    };
    // Output printed before the failure must still reach the reader.
    let flushed = context.environment.flush();
    let failure = match result.and(flushed) {
        Ok(()) => return Ok(()),
        Err(failure) => with_tip(failure),
    };
    context.print_failure(&failure);
    Err(failure)
}

fn with_tip(mut failure: Failure) -> Failure {
    if let Some(message) = &mut failure.message
        && let Some(tip) = guesses::tip(Guess::Failure(message))
    {
        message.push_str(&format!("; {tip}"));
    }
    failure
}

async fn traced(command: Command, collector: &str, context: &Context) -> Result<(), Failure> {
    let (settings, ignored) = TraceSettings::read(Some(collector), &|name| std::env::var(name).ok());
    ignored.iter().for_each(|reason| context.environment.notify(format!("warning: {reason}; it is ignored")));
    let exporter = Exporter::install(settings.expect("a collector turns traces on"), "command line", 0);
    let exporter = exporter.map_err(|reason| Failure::bad_input(format!("--traces: {reason}")))?;
    let span = Span::begin("command", Kind::Internal, Parent::of_new_trace());
    let result = span.around(Box::pin(dispatch(command, context))).await;
    if let Err(reason) = exporter.finish().await {
        context.environment.notify(format!("the trace was not sent: {reason}"));
    }
    result
}

async fn dispatch(command: Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Client(command) => commands::run(*command, context).await,
        Command::Verify(args) => verify::run(args, context),
        Command::Chaos(args) => chaos::run(*args, context).await,
        Command::Cert(command) => cert::run(command, context),
        Command::Serve(args) => serve::run(*args).await,
        Command::Dev(args) => dev::run(args, context).await,
        Command::MakeDataDirectory { path } => serve::make_data_directory(&path),
        Command::Completions { shell } => completions(shell, context),
        Command::ManualPages { directory } => manual_pages::write(Cli::command(), &directory),
    }
}

/// The exit code after a parsing error, or after `--help` and `--version`.
pub fn usage_exit_code(error: &clap::Error) -> u8 {
    if error.use_stderr() { EXIT_BAD_INPUT } else { 0 }
}

/// A parsing error as a [`Failure`], for JSON output.
pub fn usage_failure(error: &clap::Error) -> Failure {
    let text = error.to_string();
    // Drop the usage and the tips that follow the first paragraph.
    let message = text.split("\n\n").next().unwrap_or_default();
    let message = message.strip_prefix("error: ").unwrap_or(message);
    let words: Vec<&str> = message.split_whitespace().collect();
    Failure::bad_input(words.join(" "))
}

fn completions(shell: clap_complete::Shell, context: &Context) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut usage::without_hidden(&Cli::command()), "quorate", &mut script);
    context.environment.print(script)
}

/// The version, with the commit if `deploy/build` or `deploy/release` has named it, and a remark on a slow build.
fn version() -> String {
    let version = env!("CARGO_PKG_VERSION");
    let commit = option_env!("QUORATE_COMMIT").filter(|commit| !commit.is_empty());
    let slow = cfg!(debug_assertions).then_some("not fully optimized");

    let remarks: Vec<&str> = commit.into_iter().chain(slow).collect();
    if remarks.is_empty() { version.to_owned() } else { format!("{version} ({})", remarks.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_of_the_command_line_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_client_command_has_an_example_in_its_help() {
        for command in Cli::command().get_subcommands() {
            if ["serve", "dev", "help"].contains(&command.get_name()) {
                continue;
            }
            let help = command.get_after_help().map(ToString::to_string);
            let name = command.get_name();
            let example = help.is_some_and(|help| help.contains(&format!("quorate {name}")));
            assert!(example, "{name}");
            for inner in command.get_subcommands() {
                let help = inner.get_after_help().map(ToString::to_string);
                let words = format!("quorate {name} {}", inner.get_name());
                assert!(help.is_some_and(|help| help.contains(&words)), "{words}");
            }
        }
    }
}
