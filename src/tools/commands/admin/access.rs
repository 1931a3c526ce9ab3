//! What commands that need rights have in common: errors that name the right, and for users and roles, sending a change
//! and waiting until it is in force.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::Error;
use quorate_base::types::access::{AccessChange, Level};
use quorate_base::types::overview::Arrangement;
use quorate_client::Admin;

use crate::commands::admin::nodes::Nodes;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::user_copy;

/// How long a command waits for the nodes. They report every second.
const CONFIRMED_MAX: Duration = Duration::from_secs(5);
/// Interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Names the level that a command needs in the error of its first request, for which a lower level would be enough.
pub(crate) fn needs(level: Level) -> impl Fn(Error) -> Error {
    move |error| match error {
        Error::PermissionDenied { user, .. } => {
            Error::PermissionDenied { user, reason: format!("it needs a role with the level {level}") }
        }
        other => other,
    }
}

/// Makes a change and waits until all nodes use it. Names the nodes that have not confirmed it.
pub(crate) async fn change(change: AccessChange, admin: &Admin, context: &Context) -> Result<(), Failure> {
    admin.arrange(Arrangement::ChangeAccess(change), None).await?;
    wait_for_nodes(admin, context).await
}

/// The same for several changes, one after the other. A deletion succeeds also if its user or role is gone by now.
pub(crate) async fn change_all(
    changes: Vec<AccessChange>,
    admin: &Admin,
    context: &Context,
) -> Result<(), Failure> {
    for change in changes {
        user_copy::driver::apply(change, admin).await?;
    }
    wait_for_nodes(admin, context).await
}

async fn wait_for_nodes(admin: &Admin, context: &Context) -> Result<(), Failure> {
    let end = Instant::now() + CONFIRMED_MAX;
    loop {
        let overview = admin.access(None).await;
        if overview.as_ref().is_ok_and(|overview| overview.pending.is_empty()) {
            return Ok(());
        }
        if Instant::now() >= end {
            let reason = match overview {
                Ok(overview) => {
                    let nodes = Nodes::ask(admin, context).await.unwrap_or_default();
                    let names = nodes.all_shown(&overview.pending);
                    format!("{names} did not confirm it and may use the former users and roles")
                }
                Err(error) => format!("it is not known whether all nodes use it: {error}"),
            };
            context.environment.notify(format!("the change is stored, but {reason}"));
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
