//! The command line: all commands, their options and exit codes.
//!
//! Results go to standard output, messages and errors to standard error. Exit codes: 0 success, 1 error,
//! 2 unreachable, 3 invalid input, 4 not found, for `cas` and `txn` 5 outcome
//! unknown, and for `backup create` 6 partial.

pub mod failure;
pub mod text;
pub mod endpoints;
pub mod arguments;
pub mod usage;
pub mod render;
pub mod records;
pub mod environment;
pub mod progress;
pub mod context;
pub mod waiting;
pub mod consistency;
pub mod keys;
pub mod add;
mod watch_portion;
pub mod watch;
pub mod keyspace_map;
pub mod input;
pub mod txn;
pub mod lines;
pub mod etcd_import;
pub mod record_mapper;
pub mod import;
pub mod output;
pub mod export;
pub mod backup;
pub mod restore;
pub mod standby;
pub mod cluster;
pub mod nodes;
pub mod evacuation;
pub mod node_state;
pub mod node;
pub mod replicas;
pub mod target;
pub mod explain;
pub mod manual_operators;
pub mod moves;
pub mod merges;
pub mod key_sample;
pub mod shard;
pub mod operator;
pub mod placement;
pub mod rule_file;
pub mod rule;
pub mod limit;
pub mod keyspace;
mod access;
pub mod role;
pub mod user;
pub mod token;
pub mod load;
pub mod bench;
pub mod verify;
pub mod chaos;
pub mod cert;
pub mod serve;
pub mod dev;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use crate::cli::context::Context;
use crate::cli::endpoints::Endpoints;
use crate::cli::environment::Environment;
use crate::cli::failure::{EXIT_BAD_INPUT, Failure};
use crate::cli::records::{Line, Record};
use crate::cli::text::Format;
use crate::cli::token::Token;
use crate::server::options;
use crate::server::options::{Addresses, InitialCluster};
use crate::testkit::decoders::Decoder;
use crate::types::ClusterId;
use crate::types::keyspace::KeyspaceName;
use crate::types::rule::Label;
use crate::wire::trace::{Exporter, Kind, Parent, Span};
use crate::wire::trace_settings::TraceSettings;

const EXIT_CODES: &str = "\
Exit codes:
  0 success, 1 error, 2 no node could answer, 3 invalid input, 4 not found,
  5 outcome unknown (only cas, txn and add), 6 the backup is incomplete (only backup create)";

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
    version,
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
}

/// Options of every command.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Common options")]
pub struct Global {
    /// Nodes to connect to, as HOST:PORT[,HOST:PORT...]. Any node can answer any request. IPv6: `[::1]:7400`
    #[arg(
        long,
        env = "QUORATE_ENDPOINTS",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:7400",
        global = true
    )]
    pub endpoints: Vec<Endpoints>,
    /// Whether `--endpoints` was typed. Then commands that messages suggest repeat it.
    #[arg(skip)]
    pub has_endpoints: bool,
    /// Connect with TLS. The directory contains ca.crt. To identify yourself, add tls.crt and tls.key; see
    /// `quorate cert`
    #[arg(long, env = "QUORATE_TLS_DIR", value_name = "DIR", global = true)]
    pub tls_dir: Option<PathBuf>,
    /// Whether `--tls-dir` was typed.
    #[arg(skip)]
    pub has_tls_dir: bool,
    /// File with the token of a user. Or set the variable QUORATE_ACCESS_TOKEN to the token itself. Needs --tls-dir
    #[arg(long, value_name = "FILE", value_parser = token::read, global = true)]
    pub access_token_file: Option<Token>,
    /// Output format
    #[arg(
        short = 'o',
        long = "output",
        value_enum,
        value_name = "FORMAT",
        default_value = "table",
        global = true
    )]
    pub format: Format,
    /// Time limit of each request including retries, such as 500ms or 10s [default: 10s; import: 60s; replica
    /// changes: 120s]
    #[arg(long, value_name = "TIME", value_parser = parse_time, global = true)]
    pub timeout: Option<Duration>,
    /// Expected cluster ID, as printed by `status`. Nodes of another cluster refuse the request
    #[arg(long, value_name = "ID", value_parser = parse_cluster, global = true)]
    pub cluster: Option<ClusterId>,
    /// Send a trace of the command to this collector, with OTLP over HTTP
    #[arg(long, value_name = "URL", global = true)]
    pub traces: Option<String>,
}

impl Global {
    /// The token of the user, from the file or the environment. The error is a reason for messages.
    pub fn access_token(&self) -> Result<Option<Token>, String> {
        match &self.access_token_file {
            Some(token) => Ok(Some(token.clone())),
            None => token::of_environment(),
        }
    }
}

/// Every command.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print the value of a key
    Get(keys::GetArgs),
    /// Store a value
    Put(keys::PutArgs),
    /// Delete a key or a range of keys
    Delete(keys::DeleteArgs),
    /// Compare and set: store a value only if the key is as expected
    Cas(keys::CasArgs),
    /// Add to a number, such as a counter
    Add(add::AddArgs),
    /// Apply several changes together, if all conditions hold
    Txn(txn::TxnArgs),
    /// List keys in order
    Scan(keys::ScanArgs),
    /// Print changes of keys as they happen
    Watch(watch::WatchArgs),
    /// Import records from a JSON Lines file, such as an export
    Import(import::ImportArgs),
    /// Export all records, or a range of them, as JSON Lines
    Export(export::ExportArgs),
    /// Create, list, check and delete backups of the whole cluster
    #[command(
        subcommand,
        after_help = "Example:\n  quorate backup create /backups\n  quorate backup verify /backups"
    )]
    Backup(backup::BackupCommand),
    /// Restore a backup into a new or a running cluster, without overwriting newer data
    Restore(restore::RestoreArgs),
    /// Keep a second cluster a few seconds behind the first one, and promote it
    #[command(
        subcommand,
        after_help = "Example:\n  quorate standby run --source eu1:7400 --endpoints us1:7400\n  quorate standby promote --endpoints us1:7400"
    )]
    Standby(standby::StandbyCommand),
    /// Show nodes, groups and leaders
    Status(cluster::StatusArgs),
    /// List, drain, decommission and remove nodes
    #[command(subcommand, after_help = "Example:\n  quorate node list\n  quorate node decommission n4")]
    Node(node::NodeCommand),
    /// List, split, merge and explain shards, and move their leaders and replicas
    Shard(Box<shard::ShardArgs>),
    /// List and cancel the changes that placement makes to shards
    #[command(subcommand, after_help = "Example:\n  quorate operator list")]
    Operator(operator::OperatorCommand),
    /// Show placement's status, change its settings, and pause or resume automatic rebalancing
    #[command(subcommand, after_help = "Example:\n  quorate placement status\n  quorate placement pause")]
    Placement(placement::PlacementCommand),
    /// Choose the number and the location of replicas for a key prefix
    #[command(subcommand, after_help = "Example:\n  quorate rule set user/ --replicas 5 --require region=eu")]
    Rule(rule::RuleCommand),
    /// Manage keyspaces: named key prefixes, optionally distributed over shards by hash
    #[command(
        subcommand,
        after_help = "Example:\n  quorate keyspace create orders --hash\n  quorate put --keyspace orders 1001 shipped"
    )]
    Keyspace(keyspace::KeyspaceCommand),
    /// Manage users: applications and persons with a token or a certificate
    #[command(subcommand, after_help = "Example:\n  quorate user create orders --role orders-app --token")]
    User(user::UserCommand),
    /// Manage roles: rights on keys and on the cluster
    #[command(
        subcommand,
        after_help = "Example:\n  quorate role set orders-app --keyspace orders --read --write"
    )]
    Role(role::RoleCommand),
    /// Check whether a node is ready, for container health checks
    Health(cluster::HealthArgs),
    /// Measure throughput and latency
    Bench(bench::BenchArgs),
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
    /// Run a local cluster for development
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
}

/// Parses the arguments of the process; the first one is the program's name.
pub fn parse(arguments: Vec<OsString>) -> Result<Cli, clap::Error> {
    let command = usage::with_flowing_help(Cli::command());
    let mut root = command.clone();
    root.build();
    let arguments = arguments::separate_values(&root, arguments);
    let matches = command.try_get_matches_from(&arguments);
    let matches = matches.map_err(|error| usage::clarify(error, &root, &arguments))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut root))?;
    let is_typed = |name| matches.value_source(name) == Some(ValueSource::CommandLine);
    (cli.global.has_endpoints, cli.global.has_tls_dir) = (is_typed("endpoints"), is_typed("tls_dir"));
    Ok(cli)
}

/// Runs the command. Boxed, so that the code of all commands is compiled once, with this library, and not again with
/// the program.
pub fn run(cli: Cli, environment: Environment) -> LocalBoxFuture<'static, Result<(), Failure>> {
    run_command(cli, environment).boxed_local()
}

async fn run_command(cli: Cli, environment: Environment) -> Result<(), Failure> {
    let context = Context::new(cli.global, environment);
    let result = match (&context.global.traces, cli.command) {
        // A node has the same option for itself.
        (None, command) | (_, command @ Command::Serve(_)) => dispatch(command, &context).await,
        (Some(collector), command) => traced(command, collector, &context).await,
    };
    // Output printed before the failure must still reach the reader.
    let flushed = context.environment.flush();
    let failure = match result.and(flushed) {
        Ok(()) => return Ok(()),
        Err(failure) => failure,
    };
    context.print_failure(&failure);
    Err(failure)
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
        Command::Get(args) => keys::get(args, context).await,
        Command::Put(args) => keys::put(args, context).await,
        Command::Delete(args) => keys::delete(args, context).await,
        Command::Cas(args) => keys::cas(args, context).await,
        Command::Add(args) => add::run(args, context).await,
        Command::Txn(args) => txn::run(args, context).await,
        Command::Scan(args) => keys::scan(args, context).await,
        Command::Watch(args) => watch::run(args, context).await,
        Command::Import(args) => import::run(args, context).await,
        Command::Export(args) => export::run(args, context).await,
        Command::Backup(command) => backup::run(command, context).await,
        Command::Restore(args) => restore::run(args, context).await,
        Command::Standby(command) => standby::run(command, context).await,
        Command::Status(args) => cluster::status(args, context).await,
        Command::Node(command) => node::run(command, context).await,
        Command::Shard(args) => shard::run(*args, context).await,
        Command::Operator(command) => operator::run(command, context).await,
        Command::Placement(command) => placement::run(command, context).await,
        Command::Rule(command) => rule::run(command, context).await,
        Command::Keyspace(command) => keyspace::run(command, context).await,
        Command::User(command) => user::run(command, context).await,
        Command::Role(command) => role::run(command, context).await,
        Command::Health(args) => cluster::health(args, context).await,
        Command::Bench(args) => bench::run(args, context).await,
        Command::Verify(args) => verify::run(args, context),
        Command::Chaos(args) => chaos::run(*args, context).await,
        Command::Cert(command) => cert::run(command, context),
        Command::Serve(args) => serve::run(*args).await,
        Command::Dev(args) => dev::run(args).await,
        Command::MakeDataDirectory { path } => serve::make_data_directory(&path),
        Command::Completions { shell } => completions(shell, context),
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
    clap_complete::generate(shell, &mut Cli::command(), "quorate", &mut script);
    context.environment.print(script)
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time.is_zero() {
        return Err("must be greater than zero".to_string());
    }
    Ok(time)
}

fn parse_cluster(text: &str) -> Result<ClusterId, String> {
    text::decode_id(text).map(ClusterId)
}

/// Decoders of command-line arguments and files, in addition to [`crate::testkit::decoders`].
pub const DECODERS: &[Decoder] = &[
    Decoder { name: "import line", read: read_line },
    Decoder { name: "argument", read: read_argument },
    Decoder { name: "rule file", read: read_rule_file },
    Decoder { name: "transaction file", read: read_transaction_file },
];

fn read_line(bytes: &[u8]) -> bool {
    let Ok(line) = records::parse(bytes) else {
        return false;
    };
    let again = match &line {
        Line::Record(record) => {
            let Record { key, value, ttl, hash_keyspace } = record;
            records::format(key, value, *ttl, hash_keyspace.as_ref())
        }
        Line::Keyspace(keyspace) => records::format_keyspace(keyspace),
    };
    assert_eq!(records::parse(again.as_bytes()), Ok(line));
    true
}

fn read_rule_file(bytes: &[u8]) -> bool {
    let text = std::str::from_utf8(bytes);
    let decode = |prefix: &str| text::Encoding::Text.decode(prefix);
    text.is_ok_and(|text| rule_file::parse(text, decode).is_ok())
}

fn read_transaction_file(bytes: &[u8]) -> bool {
    let text = std::str::from_utf8(bytes);
    let decode = |argument: &str| text::Encoding::Text.decode(argument);
    text.is_ok_and(|text| txn::Script::parse(text, decode).is_ok())
}

fn read_argument(bytes: &[u8]) -> bool {
    let Ok(word) = std::str::from_utf8(bytes) else {
        return false;
    };
    let understood = [
        text::decode_hex(word).is_ok(),
        text::decode_id(word).is_ok(),
        text::decode_request_id(word).is_ok(),
        text::decode_group(word).is_ok(),
        text::decode_shard(word).is_ok(),
        text::decode_node(word).is_ok(),
        text::Encoding::Base64.decode(word).is_ok(),
        word.parse::<Endpoints>().is_ok(),
        parse_time(word).is_ok(),
        parse_cluster(word).is_ok(),
        word.parse::<InitialCluster>().is_ok(),
        word.parse::<Label>().is_ok(),
        word.parse::<KeyspaceName>().is_ok(),
        rule_file::parse_replicas(word).is_ok(),
        word.parse::<Addresses>().is_ok(),
        word.parse::<options::Bytes>().is_ok(),
    ];
    understood.contains(&true)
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
