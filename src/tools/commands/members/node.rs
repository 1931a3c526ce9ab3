//! The command that lists nodes. `node_state.rs` has the commands that change a node's state.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use comfy_table::Table;
use serde_json::{Value as Json, json};

use quorate_api::wire::connector::is_slow_lookup;
use quorate_api::wire::request::{NodeStatus, OverviewQuery};
use quorate_base::types::NodeId;
use quorate_base::types::inspection::{DiskParts, Inspection};
use quorate_base::types::log::RaftRole;
use quorate_base::types::node::Member;
use quorate_base::types::node_condition::NodeCondition;
use quorate_base::types::overview::{NodeOverview, Overview};
use quorate_base::types::report::NodeReport;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::{NODE_DEADLINE, RelayedNodes, ask_nodes_directly, engines_of};
use crate::commands::admin::inspections::{Inspector, condition_of};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::{self, table};
use crate::commands::members::{defrag, node_state};

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List all nodes, including those that do not answer
    List(ListArgs),
    /// Move all leaders off a node before a restart or upgrade
    Drain(node_state::DrainArgs),
    /// Move all leaders and replicas off a node to remove it permanently
    Decommission(node_state::DecommissionArgs),
    /// Remove a dead node from the cluster
    Remove(node_state::RemoveArgs),
    /// Return a drained or decommissioned node to service
    Recommission(node_state::RecommissionArgs),
    /// Return the disk space of deleted and overwritten values now
    Defrag(defrag::DefragArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Commands accept a node's name or its ID. An ID is never used again: a node that lost its data
returns with a new one.

STATE is ready, not ready, no answer, or refuses puts for a node with too little disk space.
GROUPS and LEADERS count the node's replicas, and those that lead.

Placement provides these columns. They are empty while it does not answer:
  HEALTH  up, wrong-clock, slow, suspect or dead
  DUTY    serve, drain (leads nothing) or leave (holds nothing)
  USED    share of the disk that is used, by other files too

--wide adds the size of the disk, the number of shards with a replica on the node, the labels for
placement rules, the addresses, the storage engine, and what the data directory contains:
  STORED    the files of the engine
  VERSIONS  recent changes, and the versions that they have replaced; kept for 10 minutes
  LOG       the write-ahead log
  RESERVE   empty space for the case of a full disk
  OTHER     everything else

Example:
  quorate node list
  quorate node list -o json --endpoints n1:7400,n2:7400")]
pub struct ListArgs {
    /// Show all columns
    #[arg(long)]
    wide: bool,
}

pub async fn run(command: NodeCommand, context: &Context) -> Result<(), Failure> {
    match command {
        NodeCommand::List(args) => list(args, context).await,
        NodeCommand::Drain(args) => node_state::drain(args, context).await,
        NodeCommand::Decommission(args) => node_state::decommission(args, context).await,
        NodeCommand::Remove(args) => node_state::remove(args, context).await,
        NodeCommand::Recommission(args) => node_state::recommission(args, context).await,
        NodeCommand::Defrag(args) => defrag::run(args, context).await,
    }
}

async fn list(args: ListArgs, context: &Context) -> Result<(), Failure> {
    let each = context.timeout().min(NODE_DEADLINE);
    let admin = context.admin()?;
    let ask_placement = || admin.overview(OverviewQuery::default(), Some(each));
    let (cluster, mut overview) = tokio::join!(ask_nodes_directly(&admin, context), ask_placement());
    let mut cluster = cluster?;
    let relayed = RelayedNodes::ask(&admin, &mut cluster, context).await;
    if overview.as_ref().is_err_and(is_slow_lookup) {
        overview = ask_placement().await;
    }

    let members = cluster.nodes.values().map(|status| &status.member);
    let shows_engines = args.wide || context.is_json();
    let reached: Vec<&Member> =
        members.filter(|member| shows_engines && !relayed.contains(member.id)).collect();
    let inspector = Inspector::new(&admin, &cluster, each, context);
    let (engines, inspections) = tokio::join!(
        engines_of(&admin, &reached, each),
        inspector.inspect_answering(cluster.nodes.keys().copied(), None)
    );

    let rows = rows(&cluster, &relayed, overview.as_ref().ok(), &engines, &inspections);
    if context.is_json() {
        return context.print_json(Json::Array(rows.iter().map(Row::json).collect()));
    }
    context.environment.print(format!("{}\n", shown(&rows, args.wide)))?;
    relayed.notify(context);
    for (member, error) in cluster.silent.values() {
        let address = &member.client_address;
        context.environment.notify(format!("{} at {address}: {error}", member.name));
    }
    if let Err(error) = overview {
        context.environment.notify(format!("placement: {error}"));
    }
    Ok(())
}

/// A node with its own status, if it answered, and its state in placement, if that answered.
struct Row<'a> {
    member: &'a Member,
    status: Option<&'a NodeStatus>,
    condition: NodeCondition,
    is_relayed: bool,
    seen: Option<&'a NodeOverview>,
    engine: Option<&'a str>,
    parts: Option<DiskParts>,
}

/// All nodes, sorted by id.
fn rows<'a>(
    cluster: &'a ClusterStatus,
    relayed: &RelayedNodes,
    overview: Option<&'a Overview>,
    engines: &'a BTreeMap<NodeId, String>,
    inspections: &BTreeMap<NodeId, Inspection>,
) -> Vec<Row<'a>> {
    let answered = cluster.nodes.values();
    let answered = answered.map(|status| (&status.member, Some(status)));
    let silent = cluster.silent.values().map(|(member, _)| (member, None));
    let seen = |id| {
        let mut nodes = overview?.nodes.iter();
        nodes.find(|node| node.member.id == id)
    };
    let rows = answered.chain(silent).map(|(member, status)| Row {
        member,
        status,
        condition: condition_of(member.id, cluster, inspections.get(&member.id)),
        is_relayed: relayed.contains(member.id),
        seen: seen(member.id),
        engine: engines.get(&member.id).map(String::as_str),
        parts: inspections.get(&member.id).and_then(|inspection| inspection.disk),
    });
    let mut rows: Vec<Row<'_>> = rows.collect();
    rows.sort_by_key(|row| row.member.id);
    rows
}

impl Row<'_> {
    fn groups(&self) -> Option<usize> {
        Some(self.status?.groups.len())
    }

    fn leaders(&self) -> Option<usize> {
        let groups = self.status?.groups.iter();
        Some(groups.filter(|group| group.has_role(RaftRole::Leader)).count())
    }

    fn uptime(&self) -> String {
        self.status.map_or("-".into(), |status| {
            humantime::format_duration(Duration::from_secs(status.uptime_s)).to_string()
        })
    }

    fn report(&self) -> Option<&NodeReport> {
        self.seen?.report.as_ref()
    }

    fn disk(&self) -> String {
        let capacity = self.report().map(|report| report.capacity_bytes).filter(|bytes| *bytes > 0);
        capacity.map_or(render::NONE.to_owned(), |bytes| indicatif::HumanBytes(bytes).to_string())
    }

    fn labels(&self) -> String {
        let labels = self.report().map(|report| &report.labels);
        labels.map_or(render::NONE.to_owned(), render::node_labels)
    }

    fn used(&self) -> String {
        match self.report() {
            Some(report) if report.capacity_bytes > 0 => {
                format!("{} %", 100 * report.used_bytes / report.capacity_bytes)
            }
            Some(_) | None => render::NONE.to_owned(),
        }
    }

    fn json(&self) -> Json {
        let report = self.report();
        json!({
            "id": self.member.id.0,
            "name": self.member.name,
            "client_address": self.member.client_address,
            "node_address": self.member.node_address,
            "incarnation": self.member.incarnation.to_string(),
            "relayed": self.is_relayed,
            "reachable": self.status.is_some(),
            "ready": self.status.is_some_and(|status| status.ready),
            "state": self.condition.as_str(),
            "groups": self.groups(),
            "leaders": self.leaders(),
            "uptime_s": self.status.map(|status| status.uptime_s),
            "health": self.seen.map(|seen| &seen.health),
            "silent_for_s": self.seen.map(|seen| seen.silent_for.as_secs()),
            "duty": self.seen.map(|seen| seen.duty.as_str()),
            "role": report.map(|report| report.role.to_string()),
            "labels": report.map(|report| &report.labels),
            "capacity_bytes": report.map(|report| report.capacity_bytes),
            "used_bytes": report.map(|report| report.used_bytes),
            "replicas": self.seen.map(|seen| seen.replicas),
            "shards_led": self.seen.map(|seen| seen.leaders),
            "engine": self.engine,
            "data_directory_bytes": self.parts.map(|parts| Json::from_iter(parts.named())),
        })
    }
}

/// Columns that fit into a usual terminal, and those that are added by `--wide`.
const COLUMNS: [&str; 8] = ["NODE", "NAME", "STATE", "HEALTH", "DUTY", "LEADERS", "GROUPS", "USED"];
const WIDE_COLUMNS: [&str; 8] =
    ["DISK", "REPLICAS", "UP", "LABELS", "CLIENTS", "NODES", "INCARNATION", "ENGINE"];
const PART_COLUMNS: [&str; 5] = ["STORED", "VERSIONS", "LOG", "RESERVE", "OTHER"];

fn shown(rows: &[Row<'_>], is_wide: bool) -> Table {
    let wide = if is_wide { [&WIDE_COLUMNS[..], &PART_COLUMNS].concat() } else { Vec::new() };
    let mut table = table(&[&COLUMNS[..], &wide].concat());
    for row in rows {
        let mut cells = Vec::from(row.cells());
        if is_wide {
            cells.extend(row.wide_cells());
            cells.extend(row.part_cells());
        }
        table.add_row(cells);
    }
    table
}

impl Row<'_> {
    fn cells(&self) -> [String; COLUMNS.len()] {
        let word = |word: Option<&str>| word.unwrap_or(render::NONE).to_owned();
        [
            self.member.id.to_string(),
            self.member.name.clone(),
            self.condition.as_str().to_string(),
            word(self.seen.map(|seen| seen.health.as_str())),
            word(self.seen.map(|seen| seen.duty.as_str())),
            count(self.leaders()),
            count(self.groups()),
            self.used(),
        ]
    }

    fn part_cells(&self) -> [String; PART_COLUMNS.len()] {
        match self.parts {
            Some(parts) => parts.named().map(|(_, bytes)| indicatif::HumanBytes(bytes).to_string()),
            None => PART_COLUMNS.map(|_| render::NONE.to_owned()),
        }
    }

    fn wide_cells(&self) -> [String; WIDE_COLUMNS.len()] {
        [
            self.disk(),
            count(self.seen.map(|seen| seen.replicas as usize)),
            self.uptime(),
            self.labels(),
            self.member.client_address.clone(),
            self.member.node_address.clone(),
            self.member.incarnation.to_string(),
            self.engine.unwrap_or(render::NONE).to_owned(),
        ]
    }
}

fn count(count: Option<usize>) -> String {
    count.map_or(render::NONE.to_owned(), |count| count.to_string())
}
