//! Commands for shards: list, split, transfer-leader. The others are in files of their own.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use futures::StreamExt;
use serde_json::{Map, Value as Json, json};
use tokio::time::Instant;

use quorate_api::error::{Advice, Error};
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::key::{Anchor, KEY_BYTES_MAX, merged};
use quorate_base::types::log::RaftRole;
use quorate_base::types::report::ShardReport;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, Key, KeyRange, NodeId, ShardId};
use quorate_client::Admin;
use quorate_client::admin::{ClusterStatus, ShardView};
use quorate_client::kv::ScanOptions;
use quorate_client::shards::Shards;

use crate::commands::admin::cluster::{NODE_DEADLINE, ask_nodes};
use crate::commands::admin::nodes::{NodeArgs, Nodes};
use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::{Progress, Steps};
use crate::commands::common::render::{NONE, bounds, counted, listed, role, shard_object, shortened, table};
use crate::commands::common::text;
use crate::commands::data::keys::EncodingArgs;
use crate::commands::shards::key_sample::KeySample;
use crate::commands::shards::{explain, merges, moves, replicas};

/// The nodes answer at different moments, so a smaller lag of a read replica means nothing.
const LAG_HIDDEN_MAX: u64 = 100;
/// Maximum number of parts into which one command splits a prefix.
const PARTS_MAX: u64 = 10_000;
/// Number of bytes after the prefix that vary between the split keys of even parts.
const EVEN_BYTES: usize = 2;
/// How long a list waits for the right half of a split, whose replicas start after the split is answered.
const GAP_WAIT_MAX: Duration = Duration::from_secs(3);
/// Attempts for one split while the cluster changes shards.
const SPLIT_ATTEMPTS_MAX: u32 = 5;
/// Pause between two attempts.
const SPLIT_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Characters of a key in the list of shards, so that it fits into a usual terminal.
const KEY_CHARS_MAX: usize = 20;
/// Time that a leadership transfer may take.
const ELECTED_MAX: Duration = Duration::from_secs(5);
/// Pause between two requests for the current leader.
const LEADER_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  quorate shard list
  quorate shard split s1 --at m
  quorate shard merge s1
  quorate shard transfer-leader s1 --to n2
  quorate shard explain s1")]
pub struct ShardArgs {
    #[command(subcommand)]
    command: ShardCommand,
}

#[derive(Debug, Subcommand)]
enum ShardCommand {
    /// List shards in key order
    List(ListArgs),
    /// Split a shard in two, or the keys of a prefix into even parts
    Split(SplitArgs),
    /// Transfer the leadership of a shard to another node
    TransferLeader(TransferLeaderArgs),
    /// Add a replica of a shard on another node
    AddReplica(replicas::AddReplicaArgs),
    /// Remove a replica of a shard
    RemoveReplica(replicas::RemoveReplicaArgs),
    /// Move a replica from one node to another
    Move(moves::MoveArgs),
    /// Merge a shard with its right neighbor
    Merge(merges::MergeArgs),
    /// Explain where a shard is, and what placement plans for it or cannot do
    Explain(explain::ExplainArgs),
}

pub async fn run(args: ShardArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        ShardCommand::List(args) => list(args, context).await,
        ShardCommand::Split(args) => split(args, context).await,
        ShardCommand::TransferLeader(args) => transfer_leader(args, context).await,
        ShardCommand::AddReplica(args) => replicas::add(args, context).await,
        ShardCommand::RemoveReplica(args) => replicas::remove(args, context).await,
        ShardCommand::Move(args) => moves::run(args, context).await,
        ShardCommand::Merge(args) => merges::run(args, context).await,
        ShardCommand::Explain(args) => explain::run(args, context).await,
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each shard has the keys from START up to, but not including, END; - is the start or the end of the
key space. The list comes from the nodes: it lacks shards of which no node answers. --wide shows
whole keys, the role of each replica, and the size and load that placement knows.

A replica that is marked as filling (learner with --wide), failed or silent does not vote now. Do not
count on it when you stop other nodes.

Example:
  quorate shard list
  quorate shard list --sort load
  quorate shard list --prefix user/ -o json")]
struct ListArgs {
    /// Order of the list; load and size: the shard with the most operations per second or bytes first
    #[arg(long, value_enum, default_value_t)]
    sort: Order,
    /// Only shards that may contain keys with this prefix
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Show all columns, and whole keys
    #[arg(long)]
    wide: bool,
    #[command(flatten)]
    encoding: EncodingArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Order {
    #[default]
    Key,
    Load,
    Size,
}

/// The last reports of the shards, if the list needs them. A wide list does without them while placement does not answer.
async fn reports(
    args: &ListArgs,
    context: &Context,
) -> Result<Option<BTreeMap<ShardId, ShardReport>>, Failure> {
    let is_optional = args.sort == Order::Key;
    if is_optional && !args.wide {
        return Ok(None);
    }
    let overview =
        context.admin()?.overview(OverviewQuery { shards: true }, is_optional.then(|| each(context))).await;
    let shards = if is_optional { overview.unwrap_or_default().shards } else { overview?.shards };
    Ok(Some(
        shards.into_iter().filter_map(|shard| shard.report).map(|report| (report.shard, report)).collect(),
    ))
}

/// Asks again while the shards have a gap that no silent node explains.
async fn ask_for_all_shards(context: &Context) -> Result<ClusterStatus, Failure> {
    let admin = context.admin()?;
    let until = Instant::now() + GAP_WAIT_MAX.min(context.timeout());
    loop {
        let cluster = ask_nodes(&admin, context).await?;
        let ranges = merged(cluster.shards().into_iter().map(|view| view.shard.range));
        if ranges == [KeyRange::ALL] || !cluster.silent.is_empty() || Instant::now() >= until {
            return Ok(cluster);
        }
        tokio::time::sleep(SPLIT_RETRY_PAUSE).await;
    }
}

async fn list(args: ListArgs, context: &Context) -> Result<(), Failure> {
    let prefix = match &args.prefix {
        Some(prefix) => args.encoding.decode("--prefix", prefix)?,
        None => Bytes::new(),
    };
    let wanted = KeyRange::of_prefix(&prefix);
    let cluster = ask_for_all_shards(context).await?;

    let mut shards = cluster.shards();
    shards.retain(|view| view.shard.range.overlaps(&wanted));
    for (member, error) in cluster.silent.values() {
        let name = &member.name;
        context.environment.notify(format!("{name}: {error}"));
    }
    let reports = reports(&args, context).await?;
    let report = |view: &ShardView| reports.as_ref()?.get(&view.shard.id);
    let load = |view: &ShardView| report(view).map_or(0, |report| report.load.operations);
    match args.sort {
        Order::Key => {}
        Order::Load => shards.sort_by_key(|view| Reverse(load(view))),
        Order::Size => shards.sort_by_key(|view| Reverse(report(view).map(|report| report.size.bytes))),
    }
    let nodes = Nodes::seen(&cluster);
    if context.is_json() {
        let shards = shards.iter().map(|view| {
            let mut object = view_object(view, &nodes);
            if reports.is_some() {
                let is_known = args.sort == Order::Load || report(view).is_some();
                object.insert("operations_per_second".into(), is_known.then(|| load(view)).into());
                object.insert("keys".into(), report(view).map(|report| report.size.keys).into());
                object.insert("bytes".into(), report(view).map(|report| report.size.bytes).into());
            }
            Json::from(object)
        });
        return context.print_json(json!({ "shards": shards.collect::<Json>() }));
    }
    let (has_load, has_size) = (args.wide || args.sort == Order::Load, args.wide || args.sort == Order::Size);
    let mut columns = vec!["SHARD", "START", "END", "LEADER", "REPLICAS"];
    let has_read_replicas = shards.iter().any(|view| view.shard.read_replicas().next().is_some());
    columns.extend(has_read_replicas.then_some("READ REPLICAS"));
    columns.extend(args.wide.then_some("EPOCH"));
    columns.extend(has_load.then_some("OPERATIONS/S"));
    columns.extend(["KEYS", "SIZE"].into_iter().filter(|_| has_size));
    let mut table = table(&columns);
    for view in &shards {
        let mut cells = row(view, &nodes, args.wide);
        cells.extend(has_read_replicas.then(|| read_replica_cell(view, &cluster, &nodes)));
        cells.extend(args.wide.then(|| format!("{}.{}", view.shard.epoch.bounds, view.shard.epoch.conf)));
        let is_load_known = args.sort == Order::Load || report(view).is_some();
        cells.extend(has_load.then(|| if is_load_known { load(view).to_string() } else { NONE.to_owned() }));
        cells.extend(size_cells(report(view)).into_iter().filter(|_| has_size));
        table.add_row(cells);
    }
    context.environment.print(format!("{table}\n"))
}

fn row(view: &ShardView, nodes: &Nodes, is_wide: bool) -> Vec<String> {
    let shard = &view.shard;
    let (start, end) = bounds(&shard.range);
    let shown = |key: String| if is_wide { key } else { shortened(&key, KEY_CHARS_MAX) };
    let replicas = view.replicas.iter().filter(|seen| !seen.replica.id.is_read_replica());
    let replicas = replicas.map(|seen| match (&seen.role, nodes.shown(seen.replica.node)) {
        (None, node) => format!("{node} silent"),
        (Some(role), node) if is_wide => format!("{node} {role}"),
        (Some(role), node) if role == RaftRole::Learner.as_str() => format!("{node} filling"),
        (Some(role), node) if role == RaftRole::Failed.as_str() => format!("{node} failed"),
        (Some(_), node) => node,
    });
    vec![
        shard.id.to_string(),
        shown(start),
        shown(end),
        view.leader.map_or("none".to_string(), |node| nodes.shown(node)),
        replicas.collect::<Vec<String>>().join(", "),
    ]
}

fn size_cells(report: Option<&ShardReport>) -> [String; 2] {
    match report {
        Some(report) => [report.size.keys.to_string(), indicatif::HumanBytes(report.size.bytes).to_string()],
        None => [NONE, NONE].map(str::to_owned),
    }
}

fn read_replica_cell(view: &ShardView, cluster: &ClusterStatus, nodes: &Nodes) -> String {
    let status_on =
        |node| cluster.nodes.get(&node)?.groups.iter().find(|it| it.group == view.shard.id.group());
    let last = view.leader.and_then(status_on).map_or(0, |leader| leader.applied_index);
    let mut read_replicas: Vec<_> = view.shard.read_replicas().collect();
    read_replicas.sort_by_key(|replica| replica.node);
    let texts = read_replicas.into_iter().map(|replica| {
        let node = nodes.shown(replica.node);
        match status_on(replica.node).map(|status| status.applied_index) {
            None if !cluster.nodes.contains_key(&replica.node) => format!("{node} silent"),
            None | Some(0) => format!("{node} filling"),
            Some(applied) if last > applied + LAG_HIDDEN_MAX => {
                format!("{node} {} entries behind", last - applied)
            }
            Some(_) => node,
        }
    });
    listed(texts, ", ")
}

fn view_object(view: &ShardView, nodes: &Nodes) -> Map<String, Json> {
    let mut object = shard_object(&view.shard);
    let replicas = view.replicas.iter().map(|seen| {
        json!({
            "replica": seen.replica.id.0,
            "node": seen.replica.node.0,
            "node_name": nodes.name(seen.replica.node),
            "role": seen.role.as_deref().map(|reported| role(seen.replica.id, reported)),
        })
    });
    let leader = view.leader.map(|leader| leader.0);
    object.insert("leader".into(), leader.into());
    object.insert("leader_name".into(), view.leader.and_then(|leader| nodes.name(leader)).into());
    object.insert("replicas".into(), replicas.collect::<Vec<Json>>().into());
    object
}

#[derive(Debug, Args)]
#[command(after_help = "\
Splitting moves no data. Splits that already exist are skipped, so the command can be repeated.
Small shards with a small part of the load are merged again after some time. To turn merging off,
use `quorate placement set merge_bytes 0`.

With --prefix and --count, the command reads the keys with the prefix, and gives each part the same
number of them. Without any key yet, it divides the range of bytes: --prefix p --count 4 splits at p
followed by the bytes 40, 80 and c0 (hex). This suits binary keys; for text, use --at instead.

Example:
  quorate shard split --at user/g --at user/p
  quorate shard split s1 --hex --at 80
  quorate shard split --prefix blob/ --count 16")]
struct SplitArgs {
    /// Shard to split, such as s1, with a single --at [default: the shard that contains the key]
    #[arg(value_parser = text::decode_shard, requires = "at")]
    shard: Option<ShardId>,
    /// First key of the new right shard; can be repeated
    #[arg(long, value_name = "KEY", required_unless_present = "prefix")]
    at: Vec<String>,
    /// Split the keys with this prefix into even parts, across all their shards
    #[arg(long, value_name = "KEY", conflicts_with_all = ["shard", "at"], requires = "count")]
    prefix: Option<String>,
    /// Number of parts for --prefix
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["shard", "at"],
        requires = "prefix",
        value_parser = clap::value_parser!(u64).range(2..=PARTS_MAX)
    )]
    count: Option<u64>,
    #[command(flatten)]
    encoding: EncodingArgs,
}

async fn split(args: SplitArgs, context: &Context) -> Result<(), Failure> {
    let encoding = &args.encoding;
    let split_keys = match &args.prefix {
        Some(prefix) => {
            let prefix = decode_split_key(encoding, "--prefix", prefix)?;
            dividing_keys(&prefix, args.count.unwrap_or(2), context).await?
        }
        None => {
            let keys = args.at.iter().map(|at| decode_split_key(encoding, "--at", at));
            keys.collect::<Result<Vec<Key>, Failure>>()?
        }
    };
    if args.shard.is_some() && split_keys.len() > 1 {
        let reason = "SHARD works only with a single --at: after a split, the right half is another shard";
        return Err(Failure::bad_input(reason));
    }
    let mut splitter = Splitter { admin: context.admin()?, context, shards: Shards::default() };
    splitter.load_shards().await?;
    let mut steps = Steps::start(&context.environment, "split", split_keys.len() as u64);
    let mut done = Vec::new();
    for at in &split_keys {
        let halves = until_interrupted(splitter.split_at(at, args.shard)).await.map_err(|failure| {
            steps.clear();
            let splits = counted(done.len(), "split");
            failure.with_context(format!("after {splits}, at {}", text::shown(at)))
        })?;
        done.extend(halves);
        steps.advance();
    }
    steps.clear();
    print_splits(&done, split_keys.len() - done.len(), context)
}

/// Refuses an empty key: it usually comes from an unset shell variable, and an empty prefix selects every key.
fn decode_split_key(encoding: &EncodingArgs, name: &str, text: &str) -> Result<Key, Failure> {
    let key = encoding.decode(name, text)?;
    match key.is_empty() {
        true => Err(Failure::bad_input(format!("{name} is empty; nothing was changed"))),
        false => Ok(key),
    }
}

fn print_splits(
    done: &[(ShardDescriptor, ShardDescriptor)],
    existed: usize,
    context: &Context,
) -> Result<(), Failure> {
    if context.is_json() {
        let splits = done.iter().map(|(left, right)| {
            let (left, right) = (shard_object(left), shard_object(right));
            json!({ "left": left, "right": right })
        });
        let splits: Vec<Json> = splits.collect();
        return context.print_json(json!({ "cuts": splits, "existed": existed }));
    }
    for (left, right) in done {
        let at = text::shown(&right.range.start);
        let line = format!("split {} at {at}; the new shard is {}\n", left.id, right.id);
        context.environment.print(line)?;
    }
    if existed > 0 {
        let line = format!("{} already existed\n", counted(existed, "split"));
        context.environment.print(line)?;
    }
    Ok(())
}

/// Splits shards, and caches the current shards.
struct Splitter<'a> {
    admin: Admin,
    context: &'a Context,
    shards: Shards,
}

impl Splitter<'_> {
    /// Updates the cached shards.
    async fn load_shards(&mut self) -> Result<(), Failure> {
        for view in ask_nodes(&self.admin, self.context).await?.shards() {
            self.shards.learn(view.shard);
        }
        Ok(())
    }

    /// Makes a shard begin at `at`. Returns both halves, or `None` if a shard already begins there. With
    /// `named`, only that shard may be split. A failed request may have split the shard, and placement
    /// changes shards too, so the shards are loaded again before each retry.
    async fn split_at(
        &mut self,
        at: &Key,
        named: Option<ShardId>,
    ) -> Result<Option<(ShardDescriptor, ShardDescriptor)>, Failure> {
        let mut attempts = 0;
        loop {
            let shard = self.holder(at).await?;
            if shard.range.start == at {
                return Ok(None);
            }
            if let Some(named) = named.filter(|named| *named != shard.id) {
                let reason = format!("the key is in {}, not in {named}; nothing was changed", shard.id);
                return Err(Failure::bad_input(reason));
            }
            let id = shard.id;
            let error = match self.admin.split_shard(id, at.clone(), None).await {
                Ok((left, right)) => {
                    self.shards.learn(left.clone());
                    self.shards.learn(right.clone());
                    return Ok(Some((left, right)));
                }
                Err(error) => error,
            };
            attempts += 1;
            self.load_shards().await?;
            let holder = self.holder(at).await?;
            if holder.range.start == at {
                return Ok(None);
            }
            // Another shard may have received the key since the shards were loaded.
            let is_final = holder.id == id && matches!(error.advice(), Advice::Fix | Advice::Stop);
            if is_final || attempts == SPLIT_ATTEMPTS_MAX {
                return Err(error.into());
            }
            tokio::time::sleep(SPLIT_RETRY_PAUSE).await;
        }
    }

    /// During a split by placement, no node lists the right half for a moment.
    async fn holder(&mut self, at: &Key) -> Result<ShardDescriptor, Failure> {
        for _ in 0..SPLIT_ATTEMPTS_MAX {
            if let Some(shard) = self.shards.at(Anchor::At(at)) {
                return Ok(shard.clone());
            }
            tokio::time::sleep(SPLIT_RETRY_PAUSE).await;
            self.load_shards().await?;
        }
        Err(Failure::unreachable("no reachable node has the shard of this key"))
    }
}

/// The keys that split the stored keys with a prefix into `count` even parts.
async fn dividing_keys(prefix: &Key, count: u64, context: &Context) -> Result<Vec<Key>, Failure> {
    let bytes = even_keys(prefix, count)?;
    let stored = ScanOptions { keys_only: true, ..ScanOptions::of(KeyRange::of_prefix(prefix)) };
    let mut pages = context.kv()?.per_shard().scan(stored);
    let mut sample = KeySample::default();
    let mut progress = Progress::start(&context.environment, "read", None);
    while let Some(page) = pages.next().await {
        let page = match page {
            Ok(page) => page,
            // The right to change shards was enough before the first key was stored.
            Err(error @ Error::PermissionDenied { .. }) => {
                context.environment.notify(format!("the range of bytes is divided, not the keys: {error}"));
                return Ok(bytes);
            }
            Err(error) => {
                return Err(Failure::from(error).with_context("reading the keys; nothing was changed"));
            }
        };
        progress.advance(page.items.len() as u64, page.items.iter().map(|item| item.key.len() as u64).sum());
        page.items.into_iter().for_each(|item| sample.add(item.key));
    }
    progress.clear();
    Ok(if progress.records() == 0 { bytes } else { sample.bounds(count) })
}

/// The keys that split the range of a prefix into `count` even parts. The help of the command explains the formula.
fn even_keys(prefix: &[u8], count: u64) -> Result<Vec<Key>, Failure> {
    if prefix.len() + EVEN_BYTES > KEY_BYTES_MAX {
        let max = KEY_BYTES_MAX - EVEN_BYTES;
        return Err(Failure::bad_input(format!(
            "--prefix has {} bytes, but at most {max} are possible; nothing was changed",
            prefix.len()
        )));
    }
    let keys = (1..count).map(|part| {
        let number = u16::try_from(part * 65_536 / count);
        let [high, low] = number.expect("part < count, so the number is below 65536").to_be_bytes();
        let behind: &[u8] = if low == 0 { &[high] } else { &[high, low] };
        Key::from([prefix, behind].concat())
    });
    Ok(keys.collect())
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  quorate shard transfer-leader s1 --to n2
  quorate shard transfer-leader placement")]
struct TransferLeaderArgs {
    /// The shard, such as s1, or placement
    #[arg(value_name = "SHARD", value_parser = text::decode_group)]
    group: GroupId,
    /// Name or ID of the new leader [default: the current leader chooses]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    #[command(flatten)]
    by: NodeArgs,
}

async fn transfer_leader(args: TransferLeaderArgs, context: &Context) -> Result<(), Failure> {
    let TransferLeaderArgs { group, to, by } = args;
    let admin = context.admin()?;
    let to = match to {
        Some(word) => Some(Nodes::ask(&admin, context).await?.find(&word, by)?),
        None => None,
    };
    let cluster = ask_nodes(&admin, context).await?;
    let (before, nodes) = (cluster.leader_of(group), Nodes::seen(&cluster));
    if to.is_none() || to != before {
        admin.transfer_leader(group, to, None).await.map_err(|error| nodes.in_error(error))?;
    }
    let leader = wait_for_leader(&admin, group, (before, to), context).await?;
    let object = json!({
        "group": group.to_string(),
        "to": to.map(|node| node.0),
        "leader": leader.0,
        "leader_name": nodes.name(leader),
    });
    context.print_result(object, &format!("{} leads {group}", nodes.shown(leader)))
}

/// Waits until `to` leads or, without `to`, until the leader changes. The old leader only starts the
/// transfer: if the election fails, it or a third node leads.
async fn wait_for_leader(
    admin: &Admin,
    group: GroupId,
    (before, to): (Option<NodeId>, Option<NodeId>),
    context: &Context,
) -> Result<NodeId, Failure> {
    let end = Instant::now() + context.timeout().min(ELECTED_MAX);
    loop {
        let cluster = ask_nodes(admin, context).await?;
        let leader = cluster.leader_of(group);
        let is_done = match to {
            Some(_) => leader == to,
            None => leader != before,
        };
        match leader {
            Some(leader) if is_done => return Ok(leader),
            _ if Instant::now() < end => tokio::time::sleep(LEADER_PAUSE).await,
            Some(leader) => {
                let leader = Nodes::seen(&cluster).shown(leader);
                return Err(Failure::error(format!(
                    "the leadership of {group} was not transferred: {leader} leads it; retry"
                )));
            }
            None => {
                let status = context.command("status", &[]);
                return Err(Failure::unreachable(format!("{group} has no leader yet; check with: {status}")));
            }
        }
    }
}

/// Time limit for the request to each node.
fn each(context: &Context) -> Duration {
    context.timeout().min(NODE_DEADLINE)
}

#[cfg(test)]
mod tests {
    use quorate_base::types::ReplicaId;
    use quorate_base::types::shard::{Epoch, Replica};
    use quorate_client::admin::ReplicaView;

    use super::*;

    fn check(prefix: &str, count: u64, expected: &[&[u8]]) {
        let keys = even_keys(prefix.as_bytes(), count).unwrap();
        let expected = expected.iter().map(|key| Key::copy_from_slice(key));
        assert_eq!(keys, expected.collect::<Vec<_>>(), "{prefix} {count}");
    }

    #[test]
    fn replicas_that_do_not_vote_are_marked() {
        let roles = [Some("leader"), Some("follower"), Some("learner"), Some("failed"), None];
        let replicas = (1..).zip(roles).map(|(id, role)| ReplicaView {
            replica: Replica { id: ReplicaId(id), node: NodeId(id) },
            role: role.map(str::to_owned),
        });
        let shard = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        let view = ShardView { shard, leader: None, replicas: replicas.collect() };
        let cluster =
            ClusterStatus { nodes: BTreeMap::new(), silent: BTreeMap::new(), unreachable: BTreeMap::new() };

        let cells = row(&view, &Nodes::seen(&cluster), false);
        assert_eq!(cells[4], "n1, n2, n3 filling, n4 failed, n5 silent");
    }

    #[test]
    fn even_parts_vary_two_bytes_after_the_prefix() {
        check("", 2, &[&[0x80]]);
        check("", 4, &[&[0x40], &[0x80], &[0xc0]]);
        check("p", 3, &[b"p\x55\x55", b"p\xaa\xaa"]);
    }

    #[test]
    fn split_keys_rise_and_keep_the_prefix_for_every_count() {
        let inside = KeyRange::of_prefix(b"p/");
        for count in [2, 3, 7, 255, 256, 257, 1_000, PARTS_MAX] {
            let keys = even_keys(b"p/", count).unwrap();
            assert_eq!(keys.len() as u64, count - 1);
            assert!(keys.is_sorted_by(|one, other| one < other), "{count}");
            assert!(keys.iter().all(|key| inside.contains(key) && key != "p/"));
        }
        assert!(even_keys(&[b'x'; KEY_BYTES_MAX - 1], 2).is_err());
    }
}
