//! Commands for keyspaces: create, list, delete.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value as Json, json};

use quorate_base::types::keyspace::{Buckets, Definition, Keyspace, KeyspaceName, Layout};
use quorate_base::types::limits::KeyspaceUsage;
use quorate_base::types::overview::Arrangement;

use crate::commands::admin::limit;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::{counted, table};
use crate::commands::common::{records, render};
use crate::commands::data::keys::EncodingArgs;

/// How long the list waits for the sizes, after placement has answered with the names.
const USAGE_WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub enum KeyspaceCommand {
    /// Create a keyspace
    Create(CreateArgs),
    /// List the keyspaces
    List(ListArgs),
    /// Limit the size of a keyspace
    Limit(limit::KeyspaceArgs),
    /// Delete a keyspace that has no keys
    Delete(DeleteArgs),
}

pub async fn run(command: KeyspaceCommand, context: &Context) -> Result<(), Failure> {
    match command {
        KeyspaceCommand::Create(args) => create(args, context).await,
        KeyspaceCommand::List(args) => list(args, context).await,
        KeyspaceCommand::Limit(args) => limit::keyspace(args, context).await,
        KeyspaceCommand::Delete(args) => delete(args, context).await,
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
A keyspace is a named key prefix. With --hash, keys are distributed over buckets by their hash, so
that consecutive keys go to different shards. Scans of such a keyspace return keys bucket by bucket
instead of in order; everything else works as usual. A keyspace cannot be changed later: choose more
buckets than it will ever have shards.

With --etcd, the keyspace is for clients of etcd alone. They see its keys, revisions, watches and
leases, and nothing else. They choose it by the name of the host to which they connect, such as
acme.etcd.example.com; the nodes need --etcd-domain etcd.example.com for that.

Example:
  quorate keyspace create users
  quorate keyspace create acme --etcd
  quorate keyspace create orders --hash
  quorate keyspace create events --hash --buckets 1024 --parts 32 --prefix e/")]
pub struct CreateArgs {
    /// Name: 1 to 64 characters of a-z, 0-9, dot, underscore and dash
    name: KeyspaceName,
    /// Prefix of the stored keys [default: the name and a slash]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Create a keyspace for clients of etcd, which stays in one shard
    #[arg(long, conflicts_with_all = ["prefix", "hash"])]
    etcd: bool,
    /// Distribute keys over buckets by their hash
    #[arg(long)]
    hash: bool,
    /// Number of buckets: a power of two from 2 to 65536 [default: 256]
    #[arg(long, value_name = "N", requires = "hash")]
    buckets: Option<u32>,
    /// Number of shards at the start, 1 to 256; each has whole buckets [default: 8]
    #[arg(long, value_name = "N", requires = "hash")]
    parts: Option<u32>,
    #[command(flatten)]
    encoding: EncodingArgs,
}

impl CreateArgs {
    fn keyspace(self) -> Result<Keyspace, Failure> {
        if self.etcd {
            return Ok(Keyspace::for_etcd(self.name));
        }
        let prefix = self.prefix.as_ref();
        let prefix = prefix.map(|prefix| self.encoding.decode("--prefix", prefix));
        let layout = match self.hash {
            false => Layout::Ordered,
            true => Layout::Hash(Buckets::of(self.buckets, self.parts)),
        };
        let keyspace = Keyspace::new(self.name, prefix.transpose()?, layout);
        keyspace.map_err(|reason| Failure::bad_input(format!("{reason}; nothing was changed")))
    }
}

async fn create(args: CreateArgs, context: &Context) -> Result<(), Failure> {
    let keyspace = args.keyspace()?;
    let arrangement = Arrangement::CreateKeyspace(keyspace.clone());
    context.admin()?.arrange(arrangement, None).await?;
    let line = format!("created keyspace {}: {}", keyspace.name, sentence(&keyspace));
    let definition = Definition { keyspace, retired: false };
    context.print_result(object(&definition), &line)
}

#[derive(Debug, Args)]
#[command(after_help = "\
SIZE counts the current keys and values, as `quorate keyspace limit` does, and is a few seconds old.
Sizes and limits need the level view.

Example:
  quorate keyspace list
  quorate keyspace list --deleted -o json")]
pub struct ListArgs {
    /// Include deleted keyspaces, whose names and prefixes cannot be used again
    #[arg(long)]
    deleted: bool,
}

async fn list(args: ListArgs, context: &Context) -> Result<(), Failure> {
    let mut keyspaces = context.admin()?.keyspaces(None).await?;
    keyspaces.retain(|known| args.deleted || !known.retired);
    let usage = usage(context).await?;
    let usage_of = |known: &Definition| usage.get(known.keyspace.name.as_str());
    if context.is_json() {
        let with_usage = |known: &Definition| {
            let mut object = object(known);
            object.insert("bytes".into(), usage_of(known).map(|usage| usage.bytes).into());
            object.insert("limit_bytes".into(), usage_of(known).and_then(|usage| usage.limit_bytes).into());
            Json::from(object)
        };
        let keyspaces: Vec<Json> = keyspaces.iter().map(with_usage).collect();
        return context.print_json(json!({ "keyspaces": keyspaces }));
    }
    let bytes = |bytes| indicatif::HumanBytes(bytes).to_string();
    let mut table = table(&["NAME", "PREFIX", "KIND", "BUCKETS", "PARTS", "STATE", "SIZE", "LIMIT"]);
    for known in &keyspaces {
        let keyspace = &known.keyspace;
        let (kind, buckets, parts) = match keyspace.layout {
            Layout::Ordered => ("ordered", String::new(), String::new()),
            Layout::Hash(buckets) => ("hash", buckets.count.to_string(), buckets.parts.to_string()),
        };
        table.add_row([
            keyspace.name.to_string(),
            render::prefix(&keyspace.prefix),
            kind.to_owned(),
            buckets,
            parts,
            state(known).to_owned(),
            usage_of(known).map(|usage| bytes(usage.bytes)).unwrap_or_default(),
            usage_of(known).and_then(|usage| usage.limit_bytes).map(bytes).unwrap_or_default(),
        ]);
    }
    context.environment.print(format!("{table}\n"))
}

/// The sizes by name. The list is useful without them: they need the level `view`.
async fn usage(context: &Context) -> Result<BTreeMap<String, KeyspaceUsage>, Failure> {
    let usage = context.admin()?.keyspace_usage(Some(USAGE_WAIT_MAX)).await.unwrap_or_else(|error| {
        context.environment.notify(format!("sizes and limits are not shown: {error}"));
        Vec::new()
    });
    Ok(usage.into_iter().map(|usage| (usage.name.clone(), usage)).collect())
}

#[derive(Debug, Args)]
#[command(after_help = "\
Refused while the keyspace has keys: delete them first, as in the example. Clients of etcd delete
theirs with `etcdctl del --prefix ''`. All nodes must be running.

This cannot be undone: the name and the prefix of the keyspace are never used again. Even a backup
of it can only be restored under another name, with `restore --as`, or into another cluster.

Example:
  quorate delete --keyspace orders --all
  quorate keyspace delete orders")]
pub struct DeleteArgs {
    /// Name of the keyspace
    name: KeyspaceName,
}

async fn delete(args: DeleteArgs, context: &Context) -> Result<(), Failure> {
    let DeleteArgs { name } = args;
    let arrangement = Arrangement::DeleteKeyspace { name: name.clone() };
    context.admin()?.arrange(arrangement, None).await?;
    let line = format!("deleted keyspace {name}; its name and its prefix cannot be used again");
    context.print_result(json!({ "name": name.as_str() }), &line)
}

fn sentence(keyspace: &Keyspace) -> String {
    let prefix = render::prefix(&keyspace.prefix);
    match keyspace.layout {
        Layout::Ordered if keyspace.is_for_etcd() => {
            format!("for clients of etcd that connect to {}.DOMAIN", keyspace.name)
        }
        Layout::Ordered => format!("ordered, prefix {prefix}"),
        Layout::Hash(Buckets { count, parts }) => {
            let parts = counted(parts, "part");
            format!("{count} buckets in {parts}, prefix {prefix}")
        }
    }
}

fn state(known: &Definition) -> &'static str {
    match known.retired {
        true => "deleted",
        false => "active",
    }
}

fn object(known: &Definition) -> Map<String, Json> {
    let mut object = records::keyspace_object(&known.keyspace);
    object.insert("deleted".into(), known.retired.into());
    object
}
