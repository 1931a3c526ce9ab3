//! `quorate standby promote` and `reopen`: move clients from the source to the standby, or give that up.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use quorate_api::error::Error;
use quorate_api::standby_record::Closure;
use quorate_base::types::ClusterId;

use crate::backup::etcd::stays_closed;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::copies::standby_common::{SourceArgs, complete, object};
use crate::commands::copies::{new_history, standby_users};
use crate::standby::closing::{Closer, state_of};
use crate::standby::promote;
use crate::standby::target::Target;
use crate::standby::users::UsersRecord;

const STAYS_CLOSED: &str =
    "the source may be closed; repeat the command, or run `quorate standby reopen` there";

#[derive(Debug, Args)]
#[command(after_help = "\
With --planned --close-source, the source stops serving its clients first, and no write is lost. All
its nodes must answer, and the caller needs the level operate there. The source stays closed.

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
    #[arg(long, alias = "force", requires = "planned", conflicts_with = "close_source")]
    drill: bool,
    #[command(flatten)]
    source: SourceArgs,
    /// The copying counts as stopped after this time without progress, and a node of the source as silent
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "10s")]
    wait: Duration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
--endpoints and --tls-dir are those of the source. Use the command after a promotion that has failed
or was interrupted, if `quorate standby status` shows that the standby is not promoted.

Example:
  quorate standby reopen --endpoints eu1:7400")]
pub struct ReopenArgs {
    /// Open the source although its standby has been promoted. Each cluster then has writes that the other lacks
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
    let source =
        if args.close_source { Some(Switch::prepare(args, &target, standby, context).await?) } else { None };

    // Before the source is closed, so that its clients wait only for the last rounds.
    let has_caught_up = promote::catch_up(&target, args.wait).await?;
    let was_promoted = promote::status(&target).await?.0.is_promoted;
    if !was_promoted {
        check_copying(args.planned, has_caught_up)?;
    }
    let users =
        if has_caught_up { UsersRecord::read_next(&target).await } else { UsersRecord::read(&target).await };
    if let Some(source) = source.as_ref().filter(|_| !was_promoted) {
        source.close(&target).await?;
    }

    let promoted = async {
        new_history::before_promotion(&target, context).await?;
        promote::promote(&mut target, args.drill).await
    };
    let (progress, closed) = promoted.await.map_err(|error| match source {
        Some(_) => {
            Failure::from(error).unfinished("promotion", "the source stays closed; repeat the command")
        }
        None => Failure::from(error).of_several_requests(),
    })?;
    for name in &closed {
        context.environment.notify(stays_closed(name));
    }
    if let Some(source) = &source {
        source.record_promotion(context).await;
    }

    let loss = match (args.close_source, has_caught_up, progress.has_later) {
        (true, _, _) if was_promoted => "an earlier command had promoted it",
        (true, _, _) => "it has all writes that the source has acknowledged, and the source is closed",
        (false, true, _) => {
            "it has all writes that the source acknowledged before this command, but gets no later ones"
        }
        (false, false, false) => "later writes to the source are missing",
        (false, false, true) => "of later writes to the source, some are there and others are missing",
    };
    let mut object = object(&progress);
    object["caught_up"] = has_caught_up.into();
    object["source_closed"] = (args.close_source && !was_promoted).into();
    object["users_compared"] = standby_users::compared_at(&users).into();
    let users = if was_promoted { String::new() } else { standby_users::remark(&users, context) };
    context.print_result(object, &format!("promoted: {}; {loss}{users}", complete(&progress)))
}

/// A planned promotion needs a source that runs, and any other one a source that is lost.
fn check_copying(is_planned: bool, is_copying: bool) -> Result<(), Failure> {
    match (is_planned, is_copying) {
        (true, true) | (false, false) => Ok(()),
        (true, false) => Err(Failure::error(
            "the copying has stopped, so writes could be lost; nothing was changed; check `standby run`",
        )),
        (false, true) => Err(Failure::error(
            "the source still runs, and its later writes would be lost; nothing was changed; add --planned --close-source \
             --source HOST:PORT, or stop the source",
        )),
    }
}

/// The part of a planned promotion that concerns the source.
struct Switch {
    source: Closer,
    closure: Closure,
    /// Whether an earlier command has closed the source. It may still run, so this one never opens the source.
    was_closed: bool,
    patience: Duration,
}

impl Switch {
    /// Checks that the source is the one of this standby, and that no other standby has taken over. Changes nothing.
    async fn prepare(
        args: &PromoteArgs,
        target: &Target,
        standby: ClusterId,
        context: &Context,
    ) -> Result<Switch, Failure> {
        let copied = promote::status(target).await?.0.source;
        let (sender, cluster) = args.source.connect(context).await?;
        if cluster.to_string() != copied {
            return Err(Failure::bad_input(format!(
                "the standby copies cluster {copied}, but --source is cluster {cluster}; nothing was changed"
            )));
        }

        let source = Closer::new(sender);
        let earlier = source.closure().await?;
        if let Some(other) = earlier.as_ref().filter(|earlier| earlier.standby != standby.to_string()) {
            return Err(Failure::error(format!("the source is {}; nothing was changed", state_of(other))));
        }

        let was_closed = earlier.is_some();
        let closure = earlier.unwrap_or_else(|| source.new_closure(standby.to_string()));
        Ok(Switch { source, closure, was_closed, patience: args.wait })
    }

    /// Returns when the source is closed, and the standby has all its writes. After an error, tries to leave the source as it was.
    async fn close(&self, target: &Target) -> Result<(), Failure> {
        let checked = self.source.check_nodes(self.patience).await;
        checked.map_err(|error| Failure::from(error).without_effect())?;

        let error = match self.close_and_catch_up(target).await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        if self.was_closed || self.source.open().await.is_err() {
            return Err(Failure::from(error).unfinished("promotion", STAYS_CLOSED));
        }
        Err(Failure::from(error).unfinished("promotion", "the source is open again; repeat the command"))
    }

    async fn close_and_catch_up(&self, target: &Target) -> Result<(), Error> {
        self.source.close(&self.closure, self.patience).await?;

        let has_caught_up = promote::catch_up(target, self.patience).await?;
        if self.source.closure().await?.is_none_or(|closure| closure.id != self.closure.id) {
            return Err(Error::unavailable("the source", "another command has opened it"));
        }
        // A repetition of this command can have overtaken it. Then the source must stay closed.
        if !has_caught_up && !promote::status(target).await?.0.is_promoted {
            return Err(Error::unavailable("the last round", "the copying has stopped; check `standby run`"));
        }
        Ok(())
    }

    /// Protects the source from a careless `reopen`. The promotion is complete without that.
    async fn record_promotion(&self, context: &Context) {
        let recorded = async {
            if self.source.closure().await?.as_ref() != Some(&self.closure) {
                return Ok(());
            }
            self.source.close(&Closure { is_promoted: true, ..self.closure.clone() }, self.patience).await
        };
        if let Err(error) = recorded.await {
            context.note(&format!(
                "warning: the source may not know of the promotion; repeat the command: {error}"
            ));
        }
    }
}

pub(super) async fn reopen(args: &ReopenArgs, context: &Context) -> Result<(), Failure> {
    let cluster = context.admin()?.status(None).await?.cluster;
    let source = Closer::new(context.sender_of(cluster, context.endpoints())?);

    let Some(closure) = source.closure().await? else {
        let line = format!("cluster {cluster} is not closed; nothing was changed");
        return context.print_result(json!({ "opened": false }), &line);
    };
    if closure.is_promoted && !args.force {
        return Err(Failure::error(format!(
            "the cluster is {}, and lacks the later writes; nothing was changed; to use both clusters, add --force",
            state_of(&closure)
        )));
    }

    source.open().await?;
    context.print_result(json!({ "opened": true }), &format!("cluster {cluster} is open again"))
}
