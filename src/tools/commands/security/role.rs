//! Commands for roles: set, list, delete.

use clap::{Args, Subcommand};
use serde_json::{Map, Value as Json, json};

use quorate_base::types::KeyRange;
use quorate_base::types::access::{AccessChange, AccessName, AccessRole, KeyGrant, Level};
use quorate_base::types::keyspace::{ETCD_KEYSPACE, KeyspaceName};
use quorate_client::Admin;

use crate::commands::admin::access;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::table;
use crate::commands::common::{render, text};
use crate::commands::data::keys::{EncodingArgs, RangeArgs};
use crate::commands::security::short_passwords;

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Create a role, or replace its rights
    Set(SetArgs),
    /// List the roles
    List(ListArgs),
    /// Delete a role that no user has
    Delete(DeleteArgs),
}

pub async fn run(command: RoleCommand, context: &Context) -> Result<(), Failure> {
    match command {
        RoleCommand::Set(args) => set(args, context).await,
        RoleCommand::List(ListArgs {}) => list(context).await,
        RoleCommand::Delete(args) => delete(args, context).await,
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Replaces all rights of the role. --read and --write apply to the keys that the other options select:
a prefix, a range, a keyspace or all keys. For different rights on different keys, give a user several
roles. Prefixes and ranges select stored keys, which include the prefix of their keyspace.

Levels, each of which includes the ones before:
  none     status of the nodes, names of keyspaces, and metrics
  view     the console, and the lists of nodes, shards and operators
  operate  change shards, rules, settings, keyspaces and nodes
  admin    change users and roles, and read and write all keys

Example:
  quorate role set orders-app --keyspace orders --read --write
  quorate role set reports --prefix orders/ --read --level view
  quorate role set operator --level operate")]
pub struct SetArgs {
    /// Name of the role
    name: AccessName,
    /// All keys of this keyspace
    #[arg(long, value_name = "NAME", conflicts_with_all = ["prefix", "start", "end", "all_keys"])]
    keyspace: Option<KeyspaceName>,
    #[command(flatten)]
    range: RangeArgs,
    /// All keys of the cluster
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    all_keys: bool,
    /// Allow reads of these keys
    #[arg(long)]
    read: bool,
    /// Allow writes and deletes of these keys
    #[arg(long)]
    write: bool,
    /// Right on the cluster itself: none, view, operate or admin
    #[arg(long, value_name = "LEVEL", default_value = "none")]
    level: Level,
    #[command(flatten)]
    encoding: EncodingArgs,
}

impl SetArgs {
    async fn role(&self, admin: &Admin) -> Result<AccessRole, Failure> {
        let range = match &self.keyspace {
            Some(name) => Some(range_of_keyspace(name, admin).await?),
            None if self.all_keys => Some(KeyRange::ALL),
            None => self.given_range()?,
        };
        let (read, write) = (self.read, self.write);
        let keys = match (range, read || write) {
            (Some(range), true) => vec![KeyGrant { range, read, write }],
            (None, false) => Vec::new(),
            (Some(_), false) => return Err(refused("use --read, --write or both for the selected keys")),
            (None, true) => {
                let reason = "select keys with --keyspace, --prefix, --start and --end, or --all-keys";
                return Err(refused(reason));
            }
        };
        Ok(AccessRole { name: self.name.clone(), keys, level: self.level })
    }

    /// An unset shell variable must not select all keys.
    fn given_range(&self) -> Result<Option<KeyRange>, Failure> {
        if self.range.flags().is_empty() {
            return Ok(None);
        }
        let range = self.range.range(&self.encoding)?;
        match range == KeyRange::ALL {
            true => Err(refused("the range has all keys; if you want that, use --all-keys")),
            false => Ok(Some(range)),
        }
    }
}

fn refused(reason: &str) -> Failure {
    Failure::bad_input(format!("{reason}; nothing was changed"))
}

async fn range_of_keyspace(name: &KeyspaceName, admin: &Admin) -> Result<KeyRange, Failure> {
    let keyspaces = admin.keyspaces(None).await?;
    let mut keyspaces = keyspaces.iter().filter(|known| !known.retired);
    let found = keyspaces.find(|known| known.keyspace.name == *name);
    let flag = if name.as_str() == ETCD_KEYSPACE { " --etcd" } else { "" };
    let missing = || {
        Failure::not_found(format!(
            "there is no keyspace {name}; nothing was changed; create it with `quorate keyspace create {name}{flag}`"
        ))
    };
    Ok(found.ok_or_else(missing)?.keyspace.range())
}

async fn set(args: SetArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let role = args.role(&admin).await?;
    short_passwords::check_role(&role, &admin).await?;
    access::change(AccessChange::PutRole(role.clone()), &admin, context).await?;
    let line = format!("role {}: level {}, {}", role.name, role.level, keys(&role));
    context.print_result(object(&role), &line)
}

#[derive(Debug, Args)]
#[command(after_help = "\
Without the level admin, only your own roles are listed.

Example:
  quorate role list
  quorate role list -o json")]
pub struct ListArgs {}

async fn list(context: &Context) -> Result<(), Failure> {
    let roles = context.admin()?.access(None).await?.table.roles;
    if context.is_json() {
        let roles: Vec<Json> = roles.iter().map(object).map(Json::from).collect();
        return context.print_json(json!({ "roles": roles }));
    }
    let mut table = table(&["NAME", "LEVEL", "KEYS"]);
    for role in &roles {
        table.add_row([role.name.to_string(), role.level.to_string(), keys(role)]);
    }
    context.environment.print(format!("{table}\n"))
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  quorate role delete orders-app")]
pub struct DeleteArgs {
    /// Name of the role
    name: AccessName,
}

async fn delete(DeleteArgs { name }: DeleteArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    access::change(AccessChange::DeleteRole(name.clone()), &admin, context).await?;
    context.print_result(json!({ "name": name.as_str() }), &format!("deleted role {name}"))
}

/// The rights on keys.
fn keys(role: &AccessRole) -> String {
    let grants = role.keys.iter().map(|grant| {
        let access = match (grant.read, grant.write) {
            (true, true) => "read and write",
            (true, false) => "read",
            (false, _) => "write",
        };
        let (start, end) = render::bounds(&grant.range);
        match grant.range == KeyRange::ALL {
            true => format!("{access} all keys"),
            false => format!("{access} {start} to {end}"),
        }
    });
    let grants: Vec<String> = grants.collect();
    match (role.level, grants.is_empty()) {
        (Level::Admin, _) => "read and write all keys".to_owned(),
        (_, true) => "no keys".to_owned(),
        (_, false) => grants.join(", "),
    }
}

fn object(role: &AccessRole) -> Map<String, Json> {
    let keys = role.keys.iter().map(|grant| {
        let mut object = Map::new();
        text::insert_bytes(&mut object, "start", &grant.range.start);
        if let Some(end) = &grant.range.end {
            text::insert_bytes(&mut object, "end", end);
        }
        object.insert("read".into(), grant.read.into());
        object.insert("write".into(), grant.write.into());
        Json::from(object)
    });
    let mut object = Map::new();
    object.insert("name".into(), role.name.as_str().into());
    object.insert("level".into(), role.level.as_str().into());
    object.insert("keys".into(), keys.collect::<Vec<Json>>().into());
    object
}
