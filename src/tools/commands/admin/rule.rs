//! Commands for placement rules: list, set, delete.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use quorate_api::error::Error;
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::Key;
use quorate_base::types::access::Level;
use quorate_base::types::node::Duty;
use quorate_base::types::overview::{Arrangement, Overview};
use quorate_base::types::read_replicas::{self, ReadReplicas};
use quorate_base::types::rule::{Label, Labels, Rule};
use quorate_client::Admin;

use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::admin::rule_file::GivenRule;
use crate::commands::admin::{access, rule_file};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::table;
use crate::commands::common::{input, render};
use crate::commands::data::keys::EncodingArgs;

#[derive(Debug, Subcommand)]
pub enum RuleCommand {
    /// List the rules
    List(ListArgs),
    /// Set the rule of a prefix, or all rules of a file
    Set(SetArgs),
    /// Delete the rule of a prefix
    Delete(DeleteArgs),
}

pub async fn run(command: RuleCommand, context: &Context) -> Result<(), Failure> {
    match command {
        RuleCommand::List(ListArgs {}) => list(context).await,
        RuleCommand::Set(args) => set(args, context).await,
        RuleCommand::Delete(args) => delete(args, context).await,
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
The rule with the longest matching prefix applies to a shard; - matches every key. Without a rule, a
shard has 3 replicas in different zones.

Example:
  quorate rule list
  quorate rule list -o json")]
pub struct ListArgs {}

async fn list(context: &Context) -> Result<(), Failure> {
    let query = OverviewQuery::default();
    let overview = context.admin()?.overview(query, None).await?;
    if context.is_json() {
        let rules = overview
            .rules
            .iter()
            .map(|rule| render::rule_object(rule, &overview.read_replicas(&rule.prefix)));
        let rules: Vec<Json> = rules.map(Json::from).collect();
        return context.print_json(json!({ "rules": rules }));
    }
    let read_replicas = |rule: &Rule| read_replicas::encode(&overview.read_replicas(&rule.prefix));
    let has_read_replicas = overview.rules.iter().any(|rule| read_replicas(rule).is_some());
    let mut columns = vec!["PREFIX", "REPLICAS", "REQUIRE", "FORBID", "LEADERS", "SPREAD"];
    columns.extend(has_read_replicas.then_some("READ REPLICAS"));
    let mut table = table(&columns);
    for rule in &overview.rules {
        let mut cells = vec![
            render::prefix(&rule.prefix),
            rule.replicas.to_string(),
            render::rule_labels(&rule.required),
            render::rule_labels(&rule.forbidden),
            render::rule_labels(&rule.preferred_leaders),
            rule.spread.clone(),
        ];
        cells.extend(
            has_read_replicas.then(|| read_replicas(rule).unwrap_or_else(|| render::NONE.to_owned())),
        );
        table.add_row(cells);
    }
    context.environment.print(format!("{table}\n"))
}

#[derive(Debug, Args)]
#[command(after_help = "\
Replaces the whole rule of PREFIX: options that are not given get their defaults. Shards are split
at the boundaries of rules. No replica moves to a node that --require or --forbid exclude. With too
few other nodes, replicas stay where they are, and the command prints a warning.

Read replicas are further copies that serve reads and watches. They never vote, so writes do not
wait for them. All other options concern only the replicas that vote.

A file has one [[rule]] for each prefix. Rules of other prefixes do not change:
  [[rule]]
  prefix = \"user/\"
  replicas = 5
  require = [\"region=eu\"]
  forbid = []
  prefer_leader = [\"zone=a\"]
  spread = \"zone\"
  read_replicas = [\"2:region=us\"]
The whole file is checked before the first rule is set. --hex and --base64 also apply to its
prefixes.

Example:
  quorate rule set user/ --replicas 5 --require region=eu --prefer-leader zone=a
  quorate rule set '' --spread rack
  quorate rule set '' --require region=us --read-replicas 2:region=eu
  quorate rule set --file rules.toml")]
pub struct SetArgs {
    /// Key prefix of the rule; '' for every key
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    prefix: Option<String>,
    /// Read rules from a TOML file
    #[arg(
        long,
        value_name = "PATH",
        conflicts_with_all = ["replicas", "require", "forbid", "prefer_leader", "spread", "read_replicas"]
    )]
    file: Option<PathBuf>,
    /// Number of replicas of each shard: 1, 3, 5 or 7
    #[arg(long, value_name = "N", default_value = "3", value_parser = rule_file::parse_replicas)]
    replicas: usize,
    /// Place replicas only on nodes with this label; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    require: Vec<Label>,
    /// Place no replicas on nodes with this label; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    forbid: Vec<Label>,
    /// Prefer leaders on nodes with this label; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    prefer_leader: Vec<Label>,
    /// Label whose values the replicas are distributed over
    #[arg(long, value_name = "NAME", default_value = "zone", value_parser = rule_file::parse_spread)]
    spread: String,
    /// Add COUNT read replicas, or `all` for one on each node with this label; can be repeated
    #[arg(long, value_name = "COUNT:NAME=VALUE")]
    read_replicas: Vec<ReadReplicas>,
    /// Keep a rule that the prefix already has
    #[arg(long)]
    if_absent: bool,
    #[command(flatten)]
    encoding: EncodingArgs,
}

impl SetArgs {
    /// Reads and checks all rules.
    fn rules(self) -> Result<Vec<GivenRule>, Failure> {
        if let Some(path) = &self.file {
            return read_file(path, &self.encoding);
        }
        let prefix = self.prefix.unwrap_or_default();
        let rule = Rule {
            prefix: self.encoding.decode("PREFIX", &prefix)?,
            replicas: self.replicas,
            required: self.require,
            forbidden: self.forbid,
            preferred_leaders: self.prefer_leader,
            spread: self.spread,
        };
        let given = GivenRule { rule, read_replicas: self.read_replicas };
        rule_file::check(&given).map_err(Failure::bad_input)?;
        Ok(vec![given])
    }
}

fn read_file(path: &Path, encoding: &EncodingArgs) -> Result<Vec<GivenRule>, Failure> {
    let named = |error: String| {
        let name = path.display();
        Failure::bad_input(format!("{name}: {error}; nothing was changed"))
    };
    let text = input::read_file(path).map_err(|error| named(error.to_string()))?;
    let decode = |prefix: &str| {
        let decoded = encoding.decode("prefix", prefix);
        decoded.map_err(|failure| failure.to_string())
    };
    rule_file::parse(&text, decode).map_err(named)
}

async fn set(args: SetArgs, context: &Context) -> Result<(), Failure> {
    let (keeps_existing, mut rules) = (args.if_absent, args.rules()?);
    let admin = context.admin()?;
    if keeps_existing {
        let overview =
            admin.overview(OverviewQuery::default(), None).await.map_err(access::needs(Level::Operate))?;
        for kept in
            rules.extract_if(.., |given| overview.rules.iter().any(|rule| rule.prefix == given.rule.prefix))
        {
            context.environment.notify(format!("kept the existing rule for {}", named(&kept.rule.prefix)));
        }
    }
    for (done, given) in rules.iter().enumerate() {
        set_one(given, &admin).await.map_err(|error| {
            let (count, name) = (render::counted(rules.len(), "rule"), named(&given.rule.prefix));
            let failure = Failure::from(error);
            failure.with_context(format!("{done} of {count} were set; rule for {name}"))
        })?;
    }
    // The rules are set. Without the right to see the nodes, there is no warning.
    if let Ok(overview) = admin.overview(OverviewQuery::default(), Some(NODE_DEADLINE)).await {
        for line in rules.iter().flat_map(|given| warnings(given, &overview)) {
            context.environment.notify(line);
        }
    }
    if context.is_json() {
        let rules = rules.iter().map(|given| render::rule_object(&given.rule, &given.read_replicas));
        let rules: Vec<Json> = rules.map(Json::from).collect();
        return context.print_json(json!({ "rules": rules }));
    }
    for GivenRule { rule, read_replicas } in &rules {
        let line = format!("{}: {}\n", named(&rule.prefix), render::rule_sentence(rule, read_replicas));
        context.environment.print(line)?;
    }
    Ok(())
}

/// Sets a rule for restored keys. The keys matter more than its read replicas, so a cluster that refuses these only gets a warning.
pub(crate) async fn restore(given: &GivenRule, admin: &Admin, context: &Context) -> Result<(), Error> {
    let name = named(&given.rule.prefix);
    match set_one(given, admin).await {
        Err(Error::Invalid { field, reason }) if field == "read_replicas" => {
            context
                .environment
                .notify(format!("warning: the rule for {name} gets no read replicas: {reason}"));
            admin.arrange(Arrangement::SetRule(given.rule.clone()), None).await?;
        }
        outcome => outcome?,
    }
    context.environment.notify(format!("created the placement rule for {name}"));
    Ok(())
}

/// Sets the read replicas first: if the cluster refuses them, the rule stays as it was.
async fn set_one(GivenRule { rule, read_replicas }: &GivenRule, admin: &Admin) -> Result<(), Error> {
    let (name, value) = (read_replicas::setting(&rule.prefix), read_replicas::encode(read_replicas));
    admin.arrange(Arrangement::SetSetting { name, value }, None).await?;
    admin.arrange(Arrangement::SetRule(rule.clone()), None).await
}

/// Says where the nodes do not suit a rule.
fn warnings(GivenRule { rule, read_replicas }: &GivenRule, overview: &Overview) -> Vec<String> {
    let of_read_replicas =
        read_replicas.iter().flat_map(|wanted| read_replica_warnings(rule, wanted, overview));
    let of_voters = label_warning(rule, overview).or_else(|| count_warning(rule, overview));
    of_voters.into_iter().chain(of_read_replicas).collect()
}

/// Says that the labels of the rule exclude too many nodes.
fn label_warning(rule: &Rule, overview: &Overview) -> Option<String> {
    let all = node_labels(overview).count();
    let fitting = node_labels(overview).filter(|labels| rule.refusal(labels).is_none()).count();
    (fitting < all.min(rule.replicas)).then(|| {
        let (name, replicas) = (named(&rule.prefix), render::counted(rule.replicas, "replica"));
        format!(
            "warning: only {fitting} of {all} nodes have the labels for {replicas} of {name}; replicas on other \
             nodes stay there until there are enough"
        )
    })
}

/// Says that the cluster has too few nodes for the rule.
fn count_warning(rule: &Rule, overview: &Overview) -> Option<String> {
    let suitable = overview.nodes.iter().filter(|node| node.is_suitable(rule)).count();
    (suitable < rule.replicas).then(|| {
        format!(
            "warning: the rule for {} needs {}, but the cluster has {}; the missing replicas are added when there are enough",
            named(&rule.prefix),
            render::counted(rule.replicas, "replica"),
            render::counted(suitable, "suitable node")
        )
    })
}

fn read_replica_warnings(rule: &Rule, wanted: &ReadReplicas, overview: &Overview) -> Vec<String> {
    let (name, label) = (named(&rule.prefix), &wanted.label);
    let staying = overview.nodes.iter().filter(|node| node.duty != Duty::Leave);
    let staying: Vec<&Labels> = staying.filter_map(|node| Some(&node.report.as_ref()?.labels)).collect();
    let fitting: Vec<&Labels> = staying.iter().copied().filter(|labels| label.is_on(labels)).collect();
    let mut lines = Vec::new();
    if fitting.len() < wanted.count.unwrap_or(1) {
        let (fitting, all) = (fitting.len(), staying.len());
        lines.push(format!(
            "warning: {fitting} of {all} nodes have the label {label}; the missing read replicas of {name} are added when there are enough"
        ));
    }
    let future_node = Labels::from([(label.name.clone(), label.value.clone())]);
    let may_vote = fitting.into_iter().chain([&future_node]).any(|labels| rule.refusal(labels).is_none());
    if may_vote && !rule.required.contains(label) {
        lines.push(format!(
            "warning: nodes with {label} can also get voters of {name}; to prevent that, add --forbid {label}"
        ));
    }
    lines
}

fn node_labels(overview: &Overview) -> impl Iterator<Item = &Labels> {
    overview.nodes.iter().filter_map(|node| Some(&node.report.as_ref()?.labels))
}

pub(crate) fn named(prefix: &[u8]) -> String {
    match prefix.is_empty() {
        true => "every key".to_owned(),
        false => render::prefix(prefix),
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Shards with the prefix then follow the rule with the next shorter matching prefix, or the default.

Example:
  quorate rule delete user/
  quorate rule delete ''")]
pub struct DeleteArgs {
    /// Prefix of the rule; '' for the rule for every key
    prefix: String,
    #[command(flatten)]
    encoding: EncodingArgs,
}

/// Placement answers requests for unknown rules only after a delay, so the rule is looked up first.
async fn delete(args: DeleteArgs, context: &Context) -> Result<(), Failure> {
    let prefix: Key = args.encoding.decode("PREFIX", &args.prefix)?;
    let admin = context.admin()?;
    let overview = admin.overview(OverviewQuery::default(), None).await;
    let overview = overview.map_err(access::needs(Level::Operate))?;
    let name = named(&prefix);
    let Some(rule) = overview.rules.iter().find(|rule| rule.prefix == prefix) else {
        return Err(Failure::not_found(format!("there is no rule for {name}; nothing was changed")));
    };
    admin.arrange(Arrangement::DeleteRule { prefix }, None).await?;
    let line = format!("deleted the rule for {name}");
    context.print_result(render::rule_object(rule, &overview.read_replicas(&rule.prefix)), &line)
}
