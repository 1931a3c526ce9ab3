//! `quorate standby`: keeps a second cluster a few seconds behind the first one, and promotes it.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::json;

use quorate_api::error::Error;
use quorate_api::standby_record::Progress;
use quorate_base::types::{ClusterId, Timestamp};

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::standby_common::{SourceArgs, complete, object};
use crate::commands::copies::standby_promote::{self, PromoteArgs, ReopenArgs};
use crate::commands::copies::{gauges, standby_users};
use crate::standby::promote;
use crate::standby::run::{Ended, Run};
use crate::standby::source::Source;
use crate::standby::target::Target;
use crate::standby::users::{UserCopier, UsersRecord};

/// `quorate standby`. `--endpoints` names the standby, except for `reopen`.
#[derive(Debug, Subcommand)]
pub enum StandbyCommand {
    /// Copy all changes of another cluster into this one, until it is promoted
    Run(RunArgs),
    /// Show how far the standby is behind its source
    #[command(after_help = "Example:\n  quorate standby status --endpoints us1:7400")]
    Status,
    /// End the copying, so that clients can use the standby
    Promote(PromoteArgs),
    /// Open a source again that a planned promotion has closed
    Reopen(ReopenArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
--endpoints and --tls-dir are those of the standby, which must be empty at first. Run the command near
it. It continues after errors of either cluster. If it ends, start it again, on any machine: a later
run replaces an earlier one.

If the source is recovered or put back to a snapshot, the command ends, because the standby may have
writes that the source has lost. Promote or back up the standby, or run the command once with
--accept-recovery.

Example:
  quorate standby run --source eu1:7400,eu2:7400 --endpoints us1:7400,us2:7400")]
#[command(mut_arg("source", |source| source.required(true)))]
pub struct RunArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Also copy users and roles, every 10 seconds. They replace those of the same name. Needs the level admin in the
    /// standby
    #[arg(long)]
    users: bool,
    /// Copy a cluster with users into a standby in which every client can use all keys
    #[arg(long, conflicts_with = "users")]
    accept_open: bool,
    /// After each round, write the time up to which the standby is complete to this file, for Prometheus
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
    /// Follow a source that was recovered or put back to a snapshot, and remove the writes that it has lost from the standby too
    #[arg(long)]
    accept_recovery: bool,
}

pub async fn run(command: StandbyCommand, context: &Context) -> Result<(), Failure> {
    match command {
        StandbyCommand::Run(args) => {
            args.source.check()?;
            copy(&args, connect(context).await?, context).await
        }
        StandbyCommand::Status => status(&connect(context).await?.0, context).await,
        StandbyCommand::Promote(args) => {
            args.check()?;
            standby_promote::promote(&args, connect(context).await?, context).await
        }
        StandbyCommand::Reopen(args) => standby_promote::reopen(&args, context).await,
    }
}

/// The standby, and its id.
async fn connect(context: &Context) -> Result<(Target, ClusterId), Failure> {
    let cluster = context.admin()?.status(None).await?.cluster;
    Ok((Target::new(context.sender_of(cluster, context.endpoints())?), cluster))
}

async fn copy(
    args: &RunArgs,
    (target, standby): (Target, ClusterId),
    context: &Context,
) -> Result<(), Failure> {
    let (sender, cluster) = args.source.connect(context).await?;
    let source = (Source::new(sender), cluster);
    if source.1 == standby {
        return Err(Failure::bad_input(
            "--source and --endpoints name the same cluster; nothing was changed",
        ));
    }

    let users = if args.users { Some(UserCopier::new(&source.0, &target)) } else { None };
    let is_first_copy =
        target.stored().await?.progress.is_none_or(|progress| progress.complete == Timestamp::ZERO);
    if let Some(users) = users.as_ref().filter(|_| is_first_copy) {
        users.check().await.map_err(|error| Failure::from(error).with_context("--users"))?;
    }
    let must_be_closed = !args.users && !args.accept_open && args.source.source_tls_dir.is_some();
    if must_be_closed {
        standby_users::check_closed(&source.0, &target.admin, is_first_copy, context).await?;
    }
    let watched_source = source.0.sibling();
    let watched_target = target.admin.clone();

    context.environment.notify(format!("copying cluster {} into cluster {standby}", source.1));
    let mut run = Run::start(source, target).await?;
    run.end_after_other_promotion(standby);
    if args.accept_recovery {
        run.accept_recovery().await?;
    }

    let Some(users) = users else {
        return tokio::select! {
            biased;
            ended = repeat_rounds(run, args, context) => ended,
            refusal = standby_users::until_exposed(&watched_source, &watched_target, context), if must_be_closed => Err(refusal),
        };
    };
    if is_first_copy {
        let copied = standby_users::copy_first(&users).await;
        copied.map_err(|error| Failure::from(error).unfinished("copy of the users", "repeat the command"))?;
    }
    tokio::select! {
        biased;
        ended = repeat_rounds(run, args, context) => ended,
        never = standby_users::follow(&users, context) => match never {},
    }
}

async fn repeat_rounds(mut run: Run, args: &RunArgs, context: &Context) -> Result<(), Failure> {
    // Each state is reported once.
    let mut reported = None;
    loop {
        let failure = match run.next().await {
            Ok(Some(Ended::Promoted)) => {
                return context.print_result(json!({ "promoted": true }), "the standby has been promoted");
            }
            Ok(Some(Ended::Replaced)) => {
                return Err(Failure::error("another run has taken over the standby"));
            }
            Ok(Some(Ended::SourceRecovered)) => {
                return Err(lost_writes("was recovered after the loss of a majority", run.progress()));
            }
            Ok(Some(Ended::OtherTimeline)) => {
                // A recovery can lose marks before it is recorded.
                let cause = "was recovered, was put back to a snapshot, or is a copy of the original";
                return Err(lost_writes(cause, run.progress()));
            }
            Ok(Some(Ended::OtherStandbyPromoted)) => {
                return Err(Failure::error(
                    "the source is closed, and another standby was promoted; this standby does not get the writes of that cluster, \
                     so the copying has stopped; create a new standby of the promoted cluster, or repeat the command if the \
                     source is opened again",
                ));
            }
            Err(error @ (Error::PermissionDenied { .. } | Error::WrongCluster { .. })) => {
                return Err(Failure::from(error).of_several_requests());
            }
            Err(error) => Some(format!("a round has failed and is repeated: {error}")),
            Ok(None) => write_metrics(args, run.progress()).err(),
        };
        if reported.as_ref() != Some(&failure) {
            context.environment.notify(failure.clone().unwrap_or_else(|| complete(run.progress())));
            reported = Some(failure);
        }
    }
}

fn lost_writes(cause: &str, progress: &Progress) -> Failure {
    Failure::error(format!(
        "the source {cause}, and may lack writes that the standby has; the standby stays {}. Promote it or back it up, or \
         add --accept-recovery to make it equal to the source",
        complete(progress)
    ))
}

/// A time and not an age, so that an alert also works when this process has ended.
fn write_metrics(args: &RunArgs, progress: &Progress) -> Result<(), String> {
    let Some(file) = &args.metrics_file else {
        return Ok(());
    };
    let time = progress.complete.wall_ms() as f64 / 1_000.0;
    let gauge = ("standby_timestamp_seconds", "Time up to which the standby has all writes", time);
    gauges::write(file, &[gauge]).map_err(|error| format!("write {}: {error}", file.display()))
}

async fn status(target: &Target, context: &Context) -> Result<(), Failure> {
    let (progress, age) = promote::status(target).await?;
    let mut object = object(&progress);
    let line = if progress.is_promoted {
        format!("promoted; it was {}", complete(&progress))
    } else if progress.complete == Timestamp::ZERO {
        "the first copy has not ended".to_owned()
    } else {
        object["behind_seconds"] = age.as_secs_f64().into();
        format!("{}, {:.1} s behind", complete(&progress), age.as_secs_f64())
    };
    if progress.is_promoted {
        return context.print_result(object, &line);
    }

    let users = UsersRecord::read(target).await;
    object["users_compared"] = standby_users::compared_at(&users).into();
    context.print_result(object, &(line + &standby_users::remark(&users, context)))
}
