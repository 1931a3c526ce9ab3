//! Reads and changes the users and roles of the target of a copy.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_base::types::access::{AccessChange, AccessCopy, AccessTable};
use quorate_base::types::overview::Arrangement;
use quorate_client::Admin;

use crate::user_copy::changes::next_changes;
use crate::user_copy::outcome::{Mode, Outcome};

/// A copy needs one pass for the restrictions, one for the grants, and one that finds no change. The rest is for other commands.
const PASSES_MAX: usize = 5;
/// Nodes report every second.
const CONFIRMATION_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The table of the target. Fails if the caller may not change it.
pub async fn read_target(target: &Admin) -> Result<AccessCopy> {
    let user = match target.copy_access(None).await {
        Ok(copy) if !copy.is_admin => copy.caller.map_or("certified".to_owned(), |name| name.to_string()),
        Err(Error::PermissionDenied { user, .. }) => user,
        read => return read,
    };
    Err(Error::PermissionDenied {
        user,
        reason: "copying users needs a role with the level admin".to_owned(),
    })
}

/// What a copy would do. Changes nothing.
pub fn plan(source: &AccessTable, target: &AccessTable, mode: Mode<'_>) -> Result<Outcome> {
    Outcome::of(source, target, mode).map_err(|reason| Error::invalid("users", reason))
}

/// Changes the target until it has the users and roles of the source. Calls `may_change` before each change. Can be repeated.
pub async fn copy(
    source: &AccessTable,
    target: &Admin,
    mode: Mode<'_>,
    may_change: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    for _ in 0..PASSES_MAX {
        let table = read_target(target).await?.table;
        let changes = next_changes(&plan(source, &table, mode)?, &table);
        if changes.is_empty() {
            return Ok(());
        }

        for change in changes {
            may_change().await?;
            apply(change, target).await?;
        }
    }
    Err(Error::unavailable("the list of users", "another command keeps changing it"))
}

pub(crate) async fn apply(change: AccessChange, target: &Admin) -> Result<()> {
    match target.arrange(Arrangement::ChangeAccess(change), None).await {
        // The answer to the first attempt of a deletion may have been lost.
        Err(Error::NotFound { .. }) => Ok(()),
        applied => applied,
    }
}

/// Waits until all nodes enforce the table. Before that, keys would be open to all certificates at some of them.
pub async fn wait_until_in_force(target: &Admin) -> Result<()> {
    let end = Instant::now() + CONFIRMATION_MAX;
    while let Some(node) = target.access(None).await?.pending.first() {
        if Instant::now() >= end {
            return Err(Error::unavailable(
                format!("the node with the ID {}", node.0),
                "it has not confirmed the users; start it or remove it",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
