//! `quorate standby`: keeps a second cluster a few seconds behind the first one, and promotes it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use quorate_api::error::Error;
use quorate_api::standby_record::Progress;
use quorate_api::wire::channel::GrpcChannel;
use quorate_api::wire::request::Channel;
use quorate_api::wire::tls::directory::ClientTls;
use quorate_api::wire::tls::name::TlsName;
use quorate_base::types::{ClusterId, Timestamp};
use quorate_client::endpoints::Endpoints;
use quorate_client::{Admin, Sender, sender};

use crate::backup::catalog::time_of;
use crate::backup::etcd::stays_closed;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::common::token::Token;
use crate::commands::common::{text, token};
use crate::commands::copies::{gauges, standby_users};
use crate::standby::promote;
use crate::standby::run::{Ended, Run};
use crate::standby::source::Source;
use crate::standby::target::Target;
use crate::standby::users::{UserCopier, UsersRecord};

/// `quorate standby`. `--endpoints` names the standby.
#[derive(Debug, Subcommand)]
pub enum StandbyCommand {
    /// Copy all changes of another cluster into this one, until it is promoted
    Run(RunArgs),
    /// Show how far the standby is behind its source
    #[command(after_help = "Example:\n  quorate standby status --endpoints us1:7400")]
    Status,
    /// End the copying, so that clients can use the standby
    Promote(PromoteArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
--endpoints and --tls-dir are those of the standby, which must be empty at first. Run the command near
it. It continues after errors of either cluster. If it ends, start it again, on any machine: a later
run replaces an earlier one.

After `quorate recover` on the source, the command ends, because the standby may have writes that the
source has lost. Promote or back up the standby, or run the command once with --accept-recovery.

Example:
  quorate standby run --source eu1:7400,eu2:7400 --endpoints us1:7400,us2:7400")]
pub struct RunArgs {
    /// Nodes of the cluster that is copied
    #[arg(long, value_name = "HOST:PORT", required = true)]
    source: Vec<Endpoints>,
    /// Like --tls-dir, for the source
    #[arg(long, value_name = "DIR")]
    source_tls_dir: Option<PathBuf>,
    /// Like --tls-name, for the source
    #[arg(long, value_name = "NAME", requires = "source_tls_dir")]
    source_tls_name: Option<TlsName>,
    /// Like --access-token-file, for the source
    #[arg(long, value_name = "FILE", value_parser = token::read, requires = "source_tls_dir")]
    source_access_token_file: Option<Token>,
    /// Also copy users and roles, every 10 seconds. They replace those of the same name. Needs the level admin in the
    /// standby, and for passwords in the source too
    #[arg(long)]
    users: bool,
    /// After each round, write the time up to which the standby is complete to this file, for Prometheus
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
    /// Follow a source that was recovered, and remove the writes that it has lost from the standby too
    #[arg(long)]
    accept_recovery: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Waits until the standby has all writes of the source, so stop its clients first. If the copying has
stopped, because the source or `standby run` is lost, promotes the standby as it is and prints the time
up to which it is complete. A promotion cannot be undone. The standby accepts writes from then on.

Example:
  quorate standby promote --endpoints us1:7400 --planned
  quorate standby promote --endpoints us1:7400")]
pub struct PromoteArgs {
    /// Change nothing unless the standby has all writes of the source, and no client still writes there
    #[arg(long)]
    planned: bool,
    /// With --planned: promote although clients still write to the source. Their later writes are lost
    #[arg(long, requires = "planned")]
    force: bool,
    /// The copying counts as stopped after this time without progress
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "10s")]
    wait: Duration,
}

pub async fn run(command: StandbyCommand, context: &Context) -> Result<(), Failure> {
    if let StandbyCommand::Run(RunArgs { source, source_tls_dir: None, .. }) = &command {
        source
            .iter()
            .try_for_each(|some| some.check_plaintext("--source-tls-dir"))
            .map_err(Failure::bad_input)?;
    }

    let cluster = context.admin()?.status(None).await?.cluster;
    let target = Target::new(context.sender_of(cluster, context.endpoints())?);
    match command {
        StandbyCommand::Run(args) => copy(&args, (target, cluster), context).await,
        StandbyCommand::Status => status(&target, context).await,
        StandbyCommand::Promote(args) => promote(&args, target, context).await,
    }
}

impl RunArgs {
    /// A client that refuses other clusters, since the source could be created anew at the same address.
    async fn source(&self, context: &Context) -> Result<(Source, ClusterId), Error> {
        let tls = self.source_tls_dir.as_deref().map(|dir| ClientTls::of(dir, self.source_tls_name.clone()));
        let channel: Arc<dyn Channel> = Arc::new(match (tls, &self.source_access_token_file) {
            (None, _) => GrpcChannel::of_client(),
            (Some(tls), None) => GrpcChannel::of_client_with_tls(tls),
            (Some(tls), Some(token)) => GrpcChannel::with_token(tls, token.shared.clone()),
        });
        let sender = |cluster| {
            let endpoints = self.source.iter().flat_map(Endpoints::addresses).collect();
            let options =
                sender::Options { deadline: context.timeout(), cluster, ..sender::Options::default() };
            Sender::new(Arc::clone(&channel), endpoints, Arc::new(context.environment.ids()), options)
                .map(Arc::new)
        };
        let cluster = Admin::new(sender(None)?).status(None).await?.cluster;
        Ok((Source::new(sender(Some(cluster))?), cluster))
    }
}

async fn copy(
    args: &RunArgs,
    (target, standby): (Target, ClusterId),
    context: &Context,
) -> Result<(), Failure> {
    let source =
        args.source(context).await.map_err(|error| Failure::from(error).with_context("the source"))?;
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
    if users.is_none() && context.global.tls_dir.is_some() {
        standby_users::warn_of_open_keys(&source.0, &target, context).await;
    }

    context.environment.notify(format!("copying cluster {} into cluster {standby}", source.1));
    let mut run = Run::start(source, target).await?;
    if args.accept_recovery {
        run.accept_recovery().await?;
    }

    let Some(users) = users else {
        return repeat_rounds(run, args, context).await;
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
                return Err(Failure::error(format!(
                    "the source was recovered after the loss of a majority, and may lack writes that the standby has; the \
                     standby stays {}. Promote it or back it up, or add --accept-recovery to make it equal to the source",
                    complete(run.progress())
                )));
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

async fn promote(args: &PromoteArgs, mut target: Target, context: &Context) -> Result<(), Failure> {
    let has_caught_up = promote::catch_up(&target, args.wait).await?;
    let users =
        if has_caught_up { UsersRecord::read_next(&target).await } else { UsersRecord::read(&target).await };
    let was_promoted = promote::status(&target).await?.0.is_promoted;
    if args.planned && !was_promoted {
        check_planned(args, &target, has_caught_up).await?;
    }
    let (progress, closed) =
        promote::promote(&mut target).await.map_err(|error| Failure::from(error).of_several_requests())?;
    for name in &closed {
        context.environment.notify(stays_closed(name));
    }
    let loss = match (has_caught_up, progress.has_later) {
        (true, _) => "it has all writes that the source acknowledged before this command",
        (false, false) => "later writes to the source are missing",
        (false, true) => "of later writes to the source, some are there and others are missing",
    };
    let mut object = object(&progress);
    object["caught_up"] = has_caught_up.into();
    object["users_compared"] = standby_users::compared_at(&users).into();
    let users = if was_promoted { String::new() } else { standby_users::remark(&users, context) };
    context.print_result(object, &format!("promoted: {}; {loss}{users}", complete(&progress)))
}

/// Refuses a promotion that could lose writes.
async fn check_planned(args: &PromoteArgs, target: &Target, has_caught_up: bool) -> Result<(), Failure> {
    let is_written = match (has_caught_up, args.force) {
        (false, _) => None,
        (true, true) => return Ok(()),
        (true, false) => promote::is_source_written(target, args.wait).await?,
    };
    match is_written {
        Some(false) => Ok(()),
        Some(true) => Err(Failure::error(
            "clients still write to the source, and their writes would be lost; nothing was changed; stop them, or add \
             --force",
        )),
        None => Err(Failure::error(
            "the copying has stopped, so writes could be lost; nothing was changed; check `standby run`",
        )),
    }
}

fn complete(progress: &Progress) -> String {
    format!("complete up to {}", time_of(progress.complete))
}

fn object(progress: &Progress) -> Json {
    let complete = Some(progress.complete).filter(|at| *at != Timestamp::ZERO);
    json!({
        "source": progress.source, "time": complete.map(time_of), "timestamp": complete.map(text::timestamp),
        "has_later_writes": progress.has_later, "promoted": progress.is_promoted,
    })
}
