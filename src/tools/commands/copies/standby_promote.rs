//! `quorate standby promote` and `reopen`: move clients from the source to the standby, or give that up.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use quorate_api::error::Error;
use quorate_api::standby_record::ClosureStage;
use quorate_base::types::ClusterId;

use crate::backup::etcd::stays_closed;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::copies::standby_common::{SourceArgs, complete, object};
use crate::commands::copies::{new_history, standby_users};
use crate::standby::closing::{Closer, state_of};
use crate::standby::promote::{self, Promoted};
use crate::standby::source::Source;
use crate::standby::switch::{COPYING_STOPPED, Cause, SourceAfter, Switch, SwitchError};
use crate::standby::target::Target;
use crate::standby::users::UsersRecord;

#[derive(Debug, Args)]
#[command(after_help = "\
With --planned --close-source, the source stops serving its clients first, and no write is lost. All
its nodes must answer, and the caller needs the level operate there. The source stays closed. If the
command is interrupted, repeat it.

Without --planned, the copying must have stopped, because the source or `standby run` is lost. The
command promotes the standby as it is, and prints the time up to which it is complete.

A promotion cannot be undone. The standby accepts writes from then on.

Example:
  quorate standby promote --endpoints us1:7400 --planned --close-source --source eu1:7400
  quorate standby promote --endpoints us1:7400 --planned --drill
  quorate standby promote --endpoints us1:7400")]
#[command(mut_arg("source", |source| source.requires("close_source")))]
pub struct PromoteArgs {
    /// The source runs. Change nothing unless the standby catches up with it. Needs --close-source or --drill
    #[arg(long)]
    planned: bool,
    /// With --planned: make the source refuse its clients, so that the standby gets all their writes
    #[arg(long, requires = "planned", requires = "source")]
    close_source: bool,
    /// With --planned: leave the source in use. The standby does not get its later writes
    #[arg(long, requires = "planned", conflicts_with = "close_source")]
    drill: bool,
    #[command(flatten)]
    source: SourceArgs,
    /// The copying counts as stopped after this time without progress, and a node of the source as silent
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "10s")]
    wait: Duration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
--endpoints and --tls-dir are those of the source. Use the command to give up a promotion that has
failed or was interrupted.

Example:
  quorate standby reopen --endpoints eu1:7400")]
pub struct ReopenArgs {
    /// Open the source although its standby is being promoted, or has been. Each cluster can then have writes that the other lacks
    #[arg(long)]
    force: bool,
}

impl PromoteArgs {
    /// The same command must not close a cluster in production when it is used for a drill, or lose writes when it is not.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if self.planned && !self.close_source && !self.drill {
            return Err(Failure::bad_input(
                "--planned needs a choice; nothing was changed; to move the clients to the standby, add --close-source \
                 --source HOST:PORT; to practice while the source stays in use, add --drill",
            ));
        }
        self.source.check()
    }
}

pub(super) async fn promote(
    args: &PromoteArgs,
    (mut target, standby): (Target, ClusterId),
    context: &Context,
) -> Result<(), Failure> {
    let was_promoted = promote::status(&target).await?.0.is_promoted;
    let ended = if args.close_source {
        switch(args, &mut target, standby, context).await?
    } else {
        promote_alone(args, &mut target).await?
    };

    let Promoted { progress, closed, beginning } = ended.promoted;
    new_history::warn_if_incomplete(beginning, context);
    for name in &closed {
        context.environment.notify(stays_closed(name));
    }

    let loss = match (args.close_source, ended.has_caught_up, progress.has_later) {
        (true, _, _) => "it has all writes that the source has acknowledged, and the source is closed",
        (false, true, _) => {
            "it has all writes that the source acknowledged before this command, but gets no later ones"
        }
        (false, false, false) => "later writes to the source are missing",
        (false, false, true) => "of later writes to the source, some are there and others are missing",
    };
    let mut object = object(&progress);
    object["caught_up"] = ended.has_caught_up.into();
    object["source_closed"] = args.close_source.into();
    object["users_compared"] = standby_users::compared_at(&ended.users).into();
    let users = if was_promoted {
        String::new()
    } else if args.close_source && standby_users::compared_at(&ended.users).is_some() {
        // The record is from before the switch, which has waited for the last change of users.
        "; users are copied up to the closure".to_owned()
    } else {
        standby_users::remark(&ended.users, context)
    };
    context.print_result(object, &format!("promoted: {}; {loss}{users}", complete(&progress)))
}

/// What the command reports.
struct Ended {
    promoted: Promoted,
    has_caught_up: bool,
    /// From before the promotion, which deletes the record.
    users: quorate_api::error::Result<UsersRecord>,
}

async fn switch(
    args: &PromoteArgs,
    target: &mut Target,
    standby: ClusterId,
    context: &Context,
) -> Result<Ended, Failure> {
    let progress = promote::status(target).await?.0;
    let copied = &progress.source;
    let (sender, cluster) = args.source.connect(context).await?;
    if cluster.to_string() != *copied {
        return Err(Failure::bad_input(format!(
            "the standby copies cluster {copied}, but --source is cluster {cluster}; nothing was changed"
        )));
    }

    // Closing a copy would leave the original open.
    let timeline = Source::new(sender.clone()).timeline().await?;
    if !progress.is_promoted && progress.is_of_other_timeline(timeline.as_ref()) {
        return Err(Failure::bad_input(
            "--source is a copy of the cluster that the standby follows, or was put back to a snapshot; nothing was changed",
        ));
    }

    let users = UsersRecord::read(target).await;
    let switch = Switch { source: Closer::new(sender), target, standby, patience: args.wait };
    let promoted = switch.run().await.map_err(failure_of)?;
    Ok(Ended { promoted, has_caught_up: true, users })
}

fn failure_of(error: SwitchError) -> Failure {
    let failure = match error.cause {
        Cause::Refused(reason) => Failure::error(reason),
        Cause::Failed(error) => Failure::from(error),
    };
    let next_step = match error.source {
        SourceAfter::Unchanged => return failure.without_effect(),
        SourceAfter::Open => "the source is open again; repeat the command",
        SourceAfter::MaybeClosed => {
            "the source may be closed; repeat the command, or run `quorate standby reopen` there"
        }
        SourceAfter::Closed => "the source stays closed; repeat the command",
        SourceAfter::Explained => return failure,
    };
    failure.unfinished("promotion", next_step)
}

/// A drill, or a promotion after the loss of the source.
async fn promote_alone(args: &PromoteArgs, target: &mut Target) -> Result<Ended, Failure> {
    let has_caught_up = promote::catch_up(target, args.wait).await?;
    if !promote::status(target).await?.0.is_promoted {
        check_copying(args.planned, has_caught_up)?;
    }
    let users =
        if has_caught_up { UsersRecord::read_next(target).await } else { UsersRecord::read(target).await };

    let promoted = promote::promote(target, args.drill).await;
    let promoted = promoted.map_err(|error| Failure::from(error).of_several_requests())?;
    Ok(Ended { promoted, has_caught_up, users })
}

/// A planned promotion needs a source that runs, and any other one a source that is lost.
fn check_copying(is_planned: bool, is_copying: bool) -> Result<(), Failure> {
    match (is_planned, is_copying) {
        (true, true) | (false, false) => Ok(()),
        (true, false) => Err(Failure::error(COPYING_STOPPED).without_effect()),
        (false, true) => Err(Failure::error(
            "the source still runs, and its later writes would be lost; nothing was changed; add --planned --close-source \
             --source HOST:PORT, or stop the source",
        )),
    }
}

pub(super) async fn reopen(args: &ReopenArgs, context: &Context) -> Result<(), Failure> {
    let cluster = context.admin()?.status(None).await?.cluster;
    let source = Closer::new(context.sender_of(cluster, context.endpoints())?);

    let Some(closure) = source.read().await.map_err(with_level_of_reopening)?.closure else {
        let line = format!("cluster {cluster} is not closed; nothing was changed");
        return context.print_result(json!({ "opened": false }), &line);
    };

    let stage_max = if args.force { ClosureStage::Promoted } else { ClosureStage::Closed };
    if let Some(kept) = source.open(&closure, stage_max).await? {
        return Err(Failure::error(format!(
            "the cluster is {}, and does not get the standby's writes; nothing was changed; to use both clusters, add --force",
            state_of(&kept)
        )));
    }
    context.print_result(json!({ "opened": true }), &format!("cluster {cluster} is open again"))
}

/// A node names the level for reading the closure, which is not enough to remove it.
fn with_level_of_reopening(error: Error) -> Error {
    match error {
        Error::PermissionDenied { user, reason } => {
            Error::PermissionDenied { user, reason: reason.replace("level view", "level operate") }
        }
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_reopening_names_the_level_of_the_whole_command() {
        let denied = |level: &str| Error::PermissionDenied {
            user: "app".to_owned(),
            reason: format!("it needs a role with the level {level}"),
        };
        assert_eq!(with_level_of_reopening(denied("view")), denied("operate"));
    }
}
