//! `quorate backup`: the list of its commands.

use clap::Subcommand;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::{
    backup_create, backup_keys, backup_list, backup_prune, backup_run, backup_verify,
};

/// The commands for backups.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Make backups on a schedule, delete old ones, and prove that they can be restored
    Run(Box<backup_run::RunArgs>),
    /// Back up all shards at one timestamp, while clients write
    Create(backup_create::CreateArgs),
    /// List the backups in a directory or bucket
    #[command(after_help = "Example:\n  quorate backup list /backups")]
    List {
        /// Directory or s3://BUCKET/PATH with the backups
        place: String,
    },
    /// Read a whole backup, check it, and print the SHA-256 of its records
    Verify(backup_verify::VerifyArgs),
    /// Delete old backups of the cluster
    Prune(backup_prune::PruneArgs),
    /// Add a key for encrypted backups to a key file
    NewKey(backup_keys::NewKeyArgs),
}

pub async fn run(command: BackupCommand, context: &Context) -> Result<(), Failure> {
    match command {
        BackupCommand::Run(args) => backup_run::run(*args, context).await,
        BackupCommand::Create(args) => backup_create::run(args, context).await,
        BackupCommand::List { place } => backup_list::run(&place, context).await,
        BackupCommand::Verify(args) => backup_verify::run(args, context).await,
        BackupCommand::Prune(args) => backup_prune::run(args, context).await,
        BackupCommand::NewKey(args) => backup_keys::add(args, context),
    }
}
