//! Commands that change several users, which a role marks. Each can be repeated after an interruption.

use clap::Args;
use serde_json::json;

use quorate_api::error::Error;
use quorate_base::types::access::{AccessChange, AccessName, AccessTable, CERTIFIED, Level};
use quorate_client::Admin;

use crate::commands::admin::access;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::user_copy;

#[derive(Debug, Args)]
#[command(after_help = "\
`quorate recover --suspend-users` gives users the role @suspended, with which they are refused. This removes
that role. `certified` stands for all certificates of the CA that belong to no user.

Example:
  quorate user list
  quorate user resume orders reports")]
pub struct ResumeArgs {
    /// Names of the users
    #[arg(required = true)]
    names: Vec<String>,
}

pub(super) async fn resume(ResumeArgs { names }: ResumeArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let mut table = whole_table(&admin).await?;
    let mark = AccessName::suspended_role();

    let mut changes = Vec::new();
    for name in &names {
        if name == CERTIFIED {
            changes.push(AccessChange::AcceptCertified(true));
            continue;
        }
        let user = table.users.iter_mut().find(|user| user.name.as_str() == name);
        let user =
            user.ok_or_else(|| Failure::not_found(format!("there is no user {name}; nothing was changed")))?;
        if user.is_suspended() {
            user.roles.retain(|role| *role != mark);
            changes.push(AccessChange::PutUser(user.clone()));
        }
    }
    if table.roles.iter().any(|role| role.name == mark) && !table.users.iter().any(|user| user.is_suspended())
    {
        changes.push(AccessChange::DeleteRole(mark));
    }

    access::change_all(changes, &admin, context).await?;
    context.print_result(json!({ "names": names }), &format!("resumed {}", names.join(", ")))
}

#[derive(Debug, Args)]
#[command(after_help = "\
For tools that create users from a list, such as the Helm chart. The tool gives each of its users one further
role without rights, and so finds those that the list no longer has.

Example:
  quorate user prune --role from-git --keep orders --keep reports")]
pub struct PruneArgs {
    /// The role that marks the users
    #[arg(long, value_name = "NAME")]
    role: AccessName,
    /// A user that stays; can be repeated
    #[arg(long, value_name = "NAME")]
    keep: Vec<AccessName>,
}

pub(super) async fn prune(PruneArgs { role, keep }: PruneArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let mut users = whole_table(&admin).await?.users;
    users.retain(|user| user.roles.contains(&role) && !keep.contains(&user.name));

    let deletions = users.iter().map(|user| AccessChange::DeleteUser(user.name.clone()));
    access::change_all(deletions.collect(), &admin, context).await?;

    let names: Vec<&str> = users.iter().map(|user| user.name.as_str()).collect();
    let line =
        if names.is_empty() { "deleted no user".to_owned() } else { format!("deleted {}", names.join(", ")) };
    context.print_result(json!({ "names": names }), &line)
}

/// Below the level `admin`, the list of users has only the caller, and a command would find nothing to do.
async fn whole_table(admin: &Admin) -> Result<AccessTable, Error> {
    Ok(user_copy::driver::read_target(admin).await.map_err(access::needs(Level::Admin))?.table)
}
