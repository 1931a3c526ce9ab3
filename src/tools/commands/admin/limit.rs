//! `quorate keyspace limit` and `quorate user limit`.

use clap::Args;
use serde_json::json;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::access::{AccessName, AccessTable, Level};
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::limits::Limited;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::size::Bytes;
use quorate_client::Admin;

use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

#[derive(Debug, Args)]
#[command(after_help = "\
Counts the current keys and values once, without replicas and older versions. When the keyspace has
reached its limit, writes that need more space in it are refused within a few seconds. Reads, deletes
and writes that free as much as they store still work. `quorate keyspace list` shows sizes and limits.

Example:
  quorate keyspace limit orders --bytes 20GiB")]
pub struct KeyspaceArgs {
    /// Name of the keyspace
    name: KeyspaceName,
    /// The limit, such as 20GiB; 0 removes it
    #[arg(long, value_name = "SIZE")]
    bytes: Bytes,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each key in a request is one operation, and so is each page of a scan. Requests above the limit wait
for up to a second; further ones are refused as OVERLOADED. Requests of etcd clients do not count.
`quorate placement settings` lists all limits. Setting and removing a limit need the level operate.

Example:
  quorate user limit alice --operations-per-second 2000")]
pub struct UserArgs {
    /// Name of the user
    name: AccessName,
    /// The limit on each node; 0 removes it
    #[arg(long, value_name = "N")]
    operations_per_second: u64,
}

/// Sets the limit of a keyspace.
pub async fn keyspace(KeyspaceArgs { name, bytes }: KeyspaceArgs, context: &Context) -> Result<(), Failure> {
    let known = context.admin()?.keyspaces(None).await?;
    let exists = known.iter().any(|known| known.keyspace.name == name && !known.retired);
    let subject = format!("keyspace {name}");
    set((Limited::Keyspace(name), subject, exists), (bytes.0, bytes.to_string()), context).await
}

/// Sets the limit of a user.
pub async fn user(args: UserArgs, context: &Context) -> Result<(), Failure> {
    let UserArgs { name, operations_per_second: rate } = args;
    let table = context.admin()?.access(None).await?.table;
    let is_listed = table.user(&name).is_some();
    let (is_hidden, subject) = (!is_listed && may_hide_users(&table), format!("user {name}"));
    let note = format!("only the level admin can see all users; check that {subject} exists");
    set(
        (Limited::User(name), subject, is_listed || is_hidden),
        (rate, format!("{rate} operations per second on each node")),
        context,
    )
    .await?;
    if is_hidden && rate > 0 {
        context.environment.notify(note);
    }
    Ok(())
}

/// A limit belongs to a name, so a new user gets that of a deleted one. The user exists by now, so errors are ignored.
pub(crate) async fn warn_of_earlier_limit(name: &AccessName, admin: &Admin, context: &Context) {
    let Ok(overview) = admin.overview(OverviewQuery::default(), Some(NODE_DEADLINE)).await else {
        return;
    };

    let setting = Limited::User(name.clone()).setting();
    if let Some(limit) = overview.settings.iter().find(|known| known.name == setting) {
        let remove = context.command(&format!("user limit {name} --operations-per-second 0"), &[]);
        context.environment.notify(format!(
            "warning: user {name} has the limit of an earlier user with this name, {} operations per second on each node; \
             to remove it: {remove}",
            limit.value
        ));
    }
}

/// Whether this can be the table as a caller below the level `admin` receives it, with only its own record.
fn may_hide_users(table: &AccessTable) -> bool {
    table.users.len() == 1 && table.roles.iter().all(|role| role.level < Level::Admin)
}

async fn set(
    (limited, subject, exists): (Limited, String, bool),
    (limit, shown): (u64, String),
    context: &Context,
) -> Result<(), Failure> {
    let limit = Some(limit).filter(|limit| *limit > 0);
    if limit.is_some() && !exists {
        return Err(Failure::not_found(format!("there is no {subject}; nothing was changed")));
    }
    let setting =
        Arrangement::SetSetting { name: limited.setting(), value: limit.map(|limit| limit.to_string()) };
    context.admin()?.arrange(setting, None).await?;
    let line =
        limit.map_or(format!("{subject} has no limit"), |_| format!("{subject} is limited to {shown}"));
    context.print_result(json!({ "name": limited.setting(), "limit": limit }), &line)
}
