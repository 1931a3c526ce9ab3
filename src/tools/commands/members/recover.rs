//! `quorate recover`: continues with the surviving replicas after the permanent loss of a majority.

use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep};

use quorate_api::error::{Advice, Effect, Error};
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::access::CERTIFIED;
use quorate_base::types::keyspace::outside_etcd;
use quorate_base::types::recovery::{RecoveredShard, RecoveryReport, RecoveryRequest, UsersChoice};
use quorate_base::types::rule::{Labels, Rule};
use quorate_base::types::{KeyRange, NodeId, Timestamp};
use quorate_client::Admin;

use crate::commands::admin::rule;
use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::Failure;
use crate::commands::common::text;
use crate::commands::common::waiting::POLL_INTERVAL;
use crate::commands::members::recover_endpoints::EndpointAnswers;
use crate::commands::members::recover_running::RunningNodes;

/// Time limit of the recovery, unless `--timeout` is given.
const RECOVERY_MAX: Duration = Duration::from_secs(600);
/// How long the survivors may take to report their labels afterwards.
const REPORTS_MAX: Duration = Duration::from_secs(10);
/// How long an endpoint may take to answer. Those of lost nodes can stay silent, and the recovery has a long time limit.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Running nodes that reach each other have introduced themselves after this time.
const INTRODUCED_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(after_help = "\
Without --plan, prints what would be kept and changes nothing. With --plan, each shard without a majority
continues with the data of one surviving replica, and the lost nodes are removed from the cluster. This
cannot be undone, and acknowledged writes can be lost. If the lost nodes can return, wait for them instead.
After an interruption, repeat the command. With users, it needs the level admin. Name all nodes that are
not lost in --endpoints, so that the recovery misses none. Only endpoints of lost nodes may be silent.

Example:
  quorate recover --lost n2,n3
  quorate recover --lost n2,n3 --plan 48151623")]
pub struct RecoverArgs {
    /// The names or ids of all nodes that are lost permanently; a name counts before an equal id. All other nodes must be
    /// running
    #[arg(long, value_name = "NODE", required = true, value_delimiter = ',')]
    lost: Vec<String>,
    /// Carry out the plan with this id
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    plan: Option<String>,
    /// Create empty shards for keys of which no replica is left
    #[arg(long)]
    accept_loss: bool,
    /// Keep the users that the plan lists, although some may have been deleted while the survivors were down
    #[arg(long, conflicts_with = "suspend_users")]
    keep_users: bool,
    /// Refuse these users, except your own, until `quorate user resume`
    #[arg(long)]
    suspend_users: bool,
}

pub async fn run(args: RecoverArgs, context: &Context) -> Result<(), Failure> {
    let users = if args.suspend_users {
        Some(UsersChoice::Suspend)
    } else {
        args.keep_users.then_some(UsersChoice::Keep)
    };
    let request = RecoveryRequest { lost: args.lost, plan: args.plan, accept_loss: args.accept_loss, users };
    let admin = context.admin()?;
    let mut endpoints = introduced_endpoints(&admin, context).await?;
    for warning in endpoints.ambiguities(&request) {
        context.environment.notify(warning);
    }

    let (_, admin) = context.clients_of(endpoints.cluster(), context.endpoints())?;
    let running = running_nodes(&request, &mut endpoints, &admin, context)
        .await
        .map_err(|error| failure(error, false))?;
    let report = ask(&request, running, &admin, &endpoints.coordinator, context).await?;

    let mut lines = kept(&report);
    let mut object = object(&report, request.plan.is_some());
    if request.plan.is_some() {
        lines.extend(next_steps(&report));
        lines.extend(suspension(&request, &report, context));
        lines.extend(rule_warnings(context).await);
    } else {
        let requirement = endpoints.requirement(&request);
        object["requirement"] = requirement.as_str().into();
        lines.extend(warnings(&report));
        lines.extend([requirement, confirmation(&request, &report, context)]);
    }
    context.print_result(object, &lines.join("\n"))
}

/// The rules that allow no voter on any survivor, as when only read replicas were left. Their shards keep a single voter.
async fn rule_warnings(context: &Context) -> Vec<String> {
    let Ok(admin) = context.admin() else { return Vec::new() };
    let until = Instant::now() + REPORTS_MAX;
    while Instant::now() < until {
        if let Ok(overview) = admin.overview(OverviewQuery::default(), Some(REPORTS_MAX)).await
            && let Some(labels) = overview
                .nodes
                .iter()
                .map(|node| Some(&node.report.as_ref()?.labels))
                .collect::<Option<Vec<_>>>()
        {
            return overview.rules.iter().filter_map(|rule| rule_warning(rule, &labels)).collect();
        }
        sleep(POLL_INTERVAL).await;
    }
    Vec::new()
}

fn rule_warning(rule: &Rule, survivors: &[&Labels]) -> Option<String> {
    survivors.iter().all(|labels| rule.refusal(labels).is_some()).then(|| {
        format!(
            "- The rule for {} allows no voter on any surviving node, so its shards keep a single voter. Add nodes with \
             its labels, or change it with `quorate rule set`.",
            rule::named(&rule.prefix)
        )
    })
}

/// The nodes that must continue. Fails if the answers do not allow a recovery.
async fn running_nodes(
    request: &RecoveryRequest,
    endpoints: &mut EndpointAnswers,
    admin: &Admin,
    context: &Context,
) -> Result<Vec<NodeId>, Error> {
    let limit = context.timeout().min(ANSWER_MAX);
    let running = RunningNodes::find(endpoints, admin, limit).await;
    let ids = running.ids(request)?;

    endpoints.found_elsewhere.clone_from(&ids);
    if let Some(reason) = endpoints.unexplained_silence(request) {
        return Err(Error::invalid("endpoints", reason));
    }
    Ok(ids)
}

/// The answers of the endpoints, once they know each other.
async fn introduced_endpoints(admin: &Admin, context: &Context) -> Result<EndpointAnswers, Failure> {
    let refusal = |reason| failure(Error::invalid("endpoints", reason), false);
    let until = Instant::now() + INTRODUCED_MAX;
    loop {
        let answers = ask_endpoints(admin, context).await?;
        match answers.stranger() {
            None => return Ok(answers),
            Some(reason) if Instant::now() >= until => return Err(refusal(reason)),
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn ask_endpoints(admin: &Admin, context: &Context) -> Result<EndpointAnswers, Error> {
    let endpoints = context.endpoints();
    let limit = context.timeout().min(ANSWER_MAX);
    let answers = join_all(endpoints.iter().map(|address| admin.status_of(address, limit))).await;
    EndpointAnswers::new(endpoints.into_iter().zip(answers))
}

async fn ask(
    request: &RecoveryRequest,
    running: Vec<NodeId>,
    admin: &Admin,
    address: &str,
    context: &Context,
) -> Result<RecoveryReport, Failure> {
    let deadline = context.global.timeout.unwrap_or(RECOVERY_MAX);
    let has_plan = request.plan.is_some();
    let answer = async { Ok(admin.recover_keeping(address, request.clone(), running, deadline).await) };
    match until_interrupted(answer).await {
        Ok(answer) => answer.map_err(|error| failure(error, has_plan)),
        Err(_interrupted) if has_plan => Err(incomplete(Failure::error(""), "interrupted")),
        Err(interrupted) => Err(interrupted),
    }
}

fn failure(error: Error, has_plan: bool) -> Failure {
    match &error {
        Error::Invalid { reason, .. } => {
            Failure { message: Some(format!("{reason}; nothing was changed")), ..error.clone().into() }
        }
        Error::Unknown { reason, .. } => incomplete(Failure::error(""), reason),
        // The connection may have broken after the recovery had begun.
        _ if has_plan && !matches!(error.advice(), Advice::Fix | Advice::Stop) => {
            let reason = error.to_string().replace("; nothing was changed, retry", "");
            incomplete(error.into(), &reason)
        }
        _ => error.into(),
    }
}

fn incomplete(mut failure: Failure, reason: &str) -> Failure {
    failure.message = Some(format!("the recovery is not complete: {reason}; repeat this command"));
    failure.effect = Some(Effect::Unknown);
    failure
}

/// What continues, and what does not.
fn kept(report: &RecoveryReport) -> Vec<String> {
    let placement = report.placement.iter().map(|node| format!("placement: {node} continues"));
    let lost = report.lost_ranges.iter().map(|range| match outside_etcd(range) == [range.clone()] {
        true => format!("no replica left: {range}. Restore it from a backup"),
        false => format!("no replica left: {range}. Restore it from a backup; etcd clients with keys there get errors until then"),
    });
    placement.chain(report.shards.iter().map(shard_line)).chain(lost).collect()
}

fn shard_line(recovered: &RecoveredShard) -> String {
    let RecoveredShard { shard, range, node, complete_up_to, last_contact } = recovered;
    let complete = match *complete_up_to {
        Timestamp::ZERO => "no write is known to be complete".to_owned(),
        time => format!("complete up to {}", time.date()),
    };
    let contact = last_contact.map(|time| format!(", last contact with its group {}", time.date()));
    format!(
        "{shard} {range}: {node} continues, {complete}{}",
        contact.unwrap_or_else(|| ", no contact with its group since the node started".to_owned())
    )
}

fn warnings(report: &RecoveryReport) -> Vec<String> {
    let mut lines = Vec::new();
    if report.placement.is_some() {
        lines.push(
            "The last changes of users, roles, keyspaces, rules and settings can be missing.".to_owned(),
        );
    }
    if !report.users.is_empty() {
        lines.push(format!(
            "These users continue, even if they were deleted while the survivors were down: {}",
            report.users.join(", ")
        ));
    }
    if let Some(whole) = report.whole_up_to() {
        lines.push(
            "Later acknowledged writes can be missing, and writes reported as failed can appear.".to_owned(),
        );
        lines.push("An idle shard has its last write as its time. Recovered shards get new ids.".to_owned());
        let since = if whole == Timestamp::ZERO { String::new() } else { format!(" after {}", whole.date()) };
        lines.push(format!("Writes to several shards{since} can be half applied."));
    }
    if !report.lost_ranges.is_empty() {
        lines.push("Every write to several shards that had a lost key is half applied.".to_owned());
    }
    if !report.undecided_keys.is_empty() {
        let keys: Vec<String> = report.undecided_keys.iter().map(|key| text::shown(key)).collect();
        lines.push(format!("Undecided changes are dropped if their commit is lost: {}", keys.join(", ")));
    }
    if has_new_shards(report) {
        lines.push(match report.is_standby {
            true => "This cluster is a standby, and does not copy missing writes again. If its source runs, create a new standby instead.",
            false => "If the cluster has a standby, promoting that may lose less.",
        }.to_owned());
    }
    lines
}

fn confirmation(request: &RecoveryRequest, report: &RecoveryReport, context: &Context) -> String {
    let command =
        context.command("recover", &[("lost", request.lost.join(",")), ("plan", report.plan.clone())]);
    let accept_loss = if report.lost_ranges.is_empty() { "" } else { " --accept-loss" };
    let (choice, users) = match request.users {
        _ if report.users.is_empty() => ("", ""),
        Some(UsersChoice::Keep) => ("", " --keep-users"),
        Some(UsersChoice::Suspend) => ("", " --suspend-users"),
        None => (
            "Add --keep-users to the command below, or --suspend-users to refuse all users but your own until you resume them.\n",
            "",
        ),
    };
    format!(
        "{choice}Nothing was changed. Destroy the lost nodes first. Then run: {command}{accept_loss}{users}"
    )
}

/// Says how to resume users. An earlier run may have decided about them.
fn suspension(request: &RecoveryRequest, report: &RecoveryReport, context: &Context) -> Option<String> {
    let is_wanted = request.users == Some(UsersChoice::Suspend);
    let mut names = report.suspended_users.clone();
    if is_wanted && report.users.iter().any(|name| name == CERTIFIED) {
        names.push(CERTIFIED.to_owned());
    }

    if !names.is_empty() {
        let command = context.command("user resume", &[]);
        Some(format!(
            "- Users are suspended. Delete those that must not return, and resume the others: {command} {}",
            names.join(" ")
        ))
    } else {
        is_wanted.then(|| "- No user is suspended. Check them with `quorate user list`.".to_owned())
    }
}

fn next_steps(report: &RecoveryReport) -> Vec<String> {
    let mut lines = vec!["The recovery is complete, and the lost nodes are removed. Next:"];
    if !report.lost_ranges.is_empty() {
        lines.push("- Run `quorate restore` with --prefix for the lost keys, before the next backup.");
    }
    lines.extend([
        "- Add nodes with --join until every shard has all its replicas again, and make a backup.",
        "- Watches of recovered keys have ended, also those of etcd clients. Read the keys, and start them again.",
        "- If the cluster has a standby, see `quorate standby run --help`.",
    ]);
    lines.into_iter().map(str::to_owned).collect()
}

fn has_new_shards(report: &RecoveryReport) -> bool {
    !report.shards.is_empty() || !report.lost_ranges.is_empty()
}

fn object(report: &RecoveryReport, is_recovered: bool) -> Json {
    let range = |range: &KeyRange| json!({ "start": text::shown(&range.start), "end": range.end.as_deref().map(text::shown) });
    let shards = report.shards.iter().map(|recovered| {
        json!({
            "shard": recovered.shard.to_string(),
            "range": range(&recovered.range),
            "node": recovered.node,
            "complete_up_to": text::timestamp(recovered.complete_up_to),
            "last_contact": recovered.last_contact.map(Timestamp::date),
        })
    });
    json!({
        "plan": report.plan,
        "recovered": is_recovered,
        "placement": report.placement,
        "users": report.users,
        "suspended_users": report.suspended_users,
        "shards": shards.collect::<Vec<_>>(),
        "lost_ranges": report.lost_ranges.iter().map(range).collect::<Vec<_>>(),
        "whole_up_to": report.whole_up_to().map(text::timestamp),
        "undecided_keys": report.undecided_keys.iter().map(|key| text::shown(key)).collect::<Vec<_>>(),
    })
}
