//! The commands that use a running cluster, and `cert`.
//!
//! Each module uses only the modules above it.

pub mod common;
pub mod data;
pub mod admin;
pub mod doctor;
pub mod shards;
pub mod members;
pub mod security;
pub mod copies;
pub mod past;
pub mod import;
pub mod measure;

use clap::Subcommand;
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use crate::commands::admin::{cluster, keyspace, operator, placement, rule};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::{backup, etcd, export, restore, standby};
use crate::commands::data::{add, delete, keys, lock, ls, scan, txn, watch};
use crate::commands::measure::bench;
use crate::commands::members::{node, recover};
use crate::commands::past::{history, revert};
use crate::commands::security::{role, user};
use crate::commands::shards::shard;

// Not a doc comment: clap would make it the description of the program.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print the value of a key
    Get(keys::GetArgs),
    /// Store a value
    Put(keys::PutArgs),
    /// Delete a key or a range of keys
    Delete(delete::DeleteArgs),
    /// Compare and set: store a value only if the key is as expected
    Cas(keys::CasArgs),
    /// Add to a number, such as a counter
    Add(add::AddArgs),
    /// Apply several changes together, if all conditions hold
    Txn(txn::TxnArgs),
    /// List keys in order
    Scan(scan::ScanArgs),
    /// List the keys and folders below a prefix
    Ls(ls::LsArgs),
    /// Print changes of keys as they happen
    Watch(watch::WatchArgs),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Print the earlier values of a key
    History(history::HistoryArgs),
    /// Undo a mistake: give keys the values that they had at an earlier moment
    Revert(Box<revert::RevertArgs>),
    /// Import a table (CSV, TSV) or a JSON file, such as an export
    Import(import::ImportArgs),
    /// Export all records, or a range of them, as JSON Lines
    Export(export::ExportArgs),
    /// Schedule, create, list, check and delete backups of the whole cluster
    #[command(
        subcommand,
        after_help = "Example:\n  quorate backup run /backups --keep 7d\n  quorate backup create /backups\n  quorate backup verify /backups"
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
    /// Move from etcd to Quorate
    #[command(subcommand, after_help = "Example:\n  quorate etcd copy --from http://old:2379")]
    Etcd(etcd::EtcdCommand),
    /// Show nodes, groups and leaders
    Status(cluster::StatusArgs),
    /// Find the cause of a problem, such as slow writes or a full disk
    Doctor(doctor::DoctorArgs),
    /// List, drain, decommission and remove nodes
    #[command(subcommand, after_help = "Example:\n  quorate node list\n  quorate node decommission n4")]
    Node(node::NodeCommand),
    /// Continue with the surviving nodes after the permanent loss of a majority
    Recover(recover::RecoverArgs),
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
}

/// Runs a command. Boxed, so that its code is compiled with this package and not again with the caller.
pub fn run(command: Command, context: &Context) -> LocalBoxFuture<'_, Result<(), Failure>> {
    // These commands examine the nodes themselves.
    let examines =
        matches!(command, Command::Status(_) | Command::Doctor(_) | Command::Health(_) | Command::Recover(_));
    async move {
        match dispatch(command, context).await {
            Err(failure) if !examines => Err(cluster::explain_failure(failure, context).await),
            result => result,
        }
    }
    .boxed_local()
}

async fn dispatch(command: Command, context: &Context) -> Result<(), Failure> {
    // These change many keys. The other such commands first check their input.
    if matches!(command, Command::Standby(_) | Command::Etcd(_) | Command::Bench(_)) {
        context.check_endpoints().await?;
    }

    match command {
        Command::Get(args) => keys::get(args, context).await,
        Command::Put(args) => keys::put(args, context).await,
        Command::Delete(args) => delete::delete(args, context).await,
        Command::Cas(args) => keys::cas(args, context).await,
        Command::Add(args) => add::run(args, context).await,
        Command::Txn(args) => txn::run(args, context).await,
        Command::Ls(args) => ls::run(args, context).await,
        Command::Scan(args) => scan::run(args, context).await,
        Command::Watch(args) => watch::run(args, context).await,
        Command::Lock(args) => lock::run(args, context).await,
        Command::History(args) => history::run(args, context).await,
        Command::Revert(args) => revert::run(*args, context).await,
        Command::Import(args) => import::run(args, context).await,
        Command::Export(args) => export::run(args, context).await,
        Command::Backup(command) => backup::run(command, context).await,
        Command::Restore(args) => restore::run(args, context).await,
        Command::Standby(command) => standby::run(command, context).await,
        Command::Etcd(command) => etcd::run(command, context).await,
        Command::Status(args) => cluster::status(args, context).await,
        Command::Doctor(args) => doctor::run(args, context).await,
        Command::Node(command) => node::run(command, context).await,
        Command::Recover(args) => recover::run(args, context).await,
        Command::Shard(args) => shard::run(*args, context).await,
        Command::Operator(command) => operator::run(command, context).await,
        Command::Placement(command) => placement::run(command, context).await,
        Command::Rule(command) => rule::run(command, context).await,
        Command::Keyspace(command) => keyspace::run(command, context).await,
        Command::User(command) => user::run(command, context).await,
        Command::Role(command) => role::run(command, context).await,
        Command::Health(args) => cluster::health(args, context).await,
        Command::Bench(args) => bench::run(args, context).await,
    }
}
