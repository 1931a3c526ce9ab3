//! Commands for placement rules: list, set, delete.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use crate::commands::admin::cluster::{NODE_DEADLINE, table};
use crate::commands::admin::{access, rule_file};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::{input, render};
use crate::commands::data::keys::EncodingArgs;
use crate::types::Key;
use crate::types::access::Level;
use crate::types::overview::{Arrangement, Overview};
use crate::types::rule::{Label, Rule};
use crate::wire::request::OverviewQuery;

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
        let rules = overview.rules.iter().map(render::rule_object);
        let rules: Vec<Json> = rules.map(Json::from).collect();
        return context.print_json(json!({ "rules": rules }));
    }
    let mut table = table(&["PREFIX", "REPLICAS", "REQUIRE", "FORBID", "LEADERS", "SPREAD"]);
    for rule in &overview.rules {
        table.add_row([
            render::prefix(&rule.prefix),
            rule.replicas.to_string(),
            render::rule_labels(&rule.required),
            render::rule_labels(&rule.forbidden),
            render::rule_labels(&rule.preferred_leaders),
            rule.spread.clone(),
        ]);
    }
    context.environment.print(format!("{table}\n"))
}

#[derive(Debug, Args)]
#[command(after_help = "\
Replaces the whole rule of PREFIX: options that are not given get their defaults. Shards are split
at the boundaries of rules. No replica moves to a node that --require or --forbid exclude. With too
few other nodes, replicas stay where they are, and the command prints a warning.

A file has one [[rule]] for each prefix. Rules of other prefixes do not change:
  [[rule]]
  prefix = \"user/\"
  replicas = 5
  require = [\"region=eu\"]
  forbid = []
  prefer_leader = [\"zone=a\"]
  spread = \"zone\"
The whole file is checked before the first rule is set. --hex and --base64 also apply to its
prefixes.

Example:
  quorate rule set user/ --replicas 5 --require region=eu --prefer-leader zone=a
  quorate rule set '' --spread rack
  quorate rule set --file rules.toml")]
pub struct SetArgs {
    /// Key prefix of the rule; '' for every key
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    prefix: Option<String>,
    /// Read rules from a TOML file
    #[arg(
        long,
        value_name = "PATH",
        conflicts_with_all = ["replicas", "require", "forbid", "prefer_leader", "spread"]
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
    #[command(flatten)]
    encoding: EncodingArgs,
}

impl SetArgs {
    /// Reads and checks all rules.
    fn rules(self) -> Result<Vec<Rule>, Failure> {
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
        rule_file::check(&rule).map_err(Failure::bad_input)?;
        Ok(vec![rule])
    }
}

fn read_file(path: &Path, encoding: &EncodingArgs) -> Result<Vec<Rule>, Failure> {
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
    let rules = args.rules()?;
    let admin = context.admin()?;
    for (done, rule) in rules.iter().enumerate() {
        let arrangement = Arrangement::SetRule(rule.clone());
        admin.arrange(arrangement, None).await.map_err(|error| {
            let (count, name) = (render::counted(rules.len(), "rule"), named(&rule.prefix));
            let failure = Failure::from(error);
            failure.with_context(format!("{done} of {count} were set; rule for {name}"))
        })?;
    }
    // The rules are set. Without the right to see the nodes, there is no warning.
    if let Ok(overview) = admin.overview(OverviewQuery::default(), Some(NODE_DEADLINE)).await {
        for line in rules.iter().filter_map(|rule| warning(rule, &overview)) {
            context.environment.notify(line);
        }
    }
    if context.is_json() {
        let rules = rules.iter().map(render::rule_object);
        let rules: Vec<Json> = rules.map(Json::from).collect();
        return context.print_json(json!({ "rules": rules }));
    }
    for rule in &rules {
        let line = format!("{}: {}\n", named(&rule.prefix), render::rule_sentence(rule));
        context.environment.print(line)?;
    }
    Ok(())
}

/// Says that the labels of the rule exclude too many nodes.
fn warning(rule: &Rule, overview: &Overview) -> Option<String> {
    let labels = overview.nodes.iter().filter_map(|node| Some(&node.report.as_ref()?.labels));
    let all = labels.clone().count();
    let fitting = labels.filter(|labels| rule.refusal(labels).is_none()).count();
    (fitting < all.min(rule.replicas)).then(|| {
        let (name, replicas) = (named(&rule.prefix), render::counted(rule.replicas, "replica"));
        format!(
            "warning: only {fitting} of {all} nodes have the labels for {replicas} of {name}; replicas on other \
             nodes stay there until there are enough"
        )
    })
}

fn named(prefix: &[u8]) -> String {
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
    context.print_result(render::rule_object(rule), &line)
}
