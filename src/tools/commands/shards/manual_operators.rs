//! Operators that an administrator requests for one shard: submits them, waits for their end and reports
//! failures.

use std::time::Duration;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::inspection::CopyProgress;
use quorate_base::types::operator::Goal;
use quorate_base::types::overview::{Arrangement, NodeOverview, OperatorOverview, Overview};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{ShardId, Timestamp};
use quorate_client::Admin;

use crate::commands::admin::nodes::Nodes;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::LINE_INTERVAL;
use crate::commands::common::waiting::Waiting;
use crate::commands::common::{copy_progress, render};

/// Number of events in the error of a failed operator.
const EVENTS_SHOWN: usize = 3;

/// Submits the request. If the answer was lost, the shard may already have the requested operator, which
/// `is_requested` recognizes.
pub(crate) async fn submit(
    admin: &Admin,
    shard: ShardId,
    arrangement: Arrangement,
    is_requested: impl Fn(&OperatorOverview) -> bool,
) -> Result<(), Failure> {
    let Err(error) = admin.arrange(arrangement, None).await else {
        return Ok(());
    };
    let Ok(overview) = admin.overview(OverviewQuery::default(), None).await else {
        return Err(error.into());
    };
    if manual_operator(&overview, shard).is_some_and(is_requested) {
        return Ok(());
    }
    Err(Nodes::listed(&overview).in_error(error))
}

/// Whether placement knows a shard as its nodes do. It learns of a split only with their next reports, and until then
/// would refuse a request, or plan it for the former shard. The overview must have the shards.
pub(crate) fn is_reported(shard: &ShardDescriptor, overview: &Overview) -> bool {
    overview
        .shards
        .iter()
        .any(|known| known.shard.id == shard.id && !known.shard.epoch.is_before(shard.epoch))
}

/// The operator of a shard that an administrator requested.
fn manual_operator(overview: &Overview, shard: ShardId) -> Option<&OperatorOverview> {
    let mut operators = overview.operators.iter();
    operators.find(|it| it.shard == shard && it.aim == Goal::Order.as_str())
}

/// Says that the operator stays in force after the command has ended. `what` names it.
pub(crate) fn in_force(shard: ShardId, what: &str, context: &Context) -> String {
    let cancel = context.command(&format!("operator cancel {shard}"), &[]);
    format!("the {what} continues; to cancel it: {cancel}")
}

/// Waits until the operator has ended, whether it succeeded or not. Prints each step, and repeats one that takes long.
pub(crate) async fn wait(shard: ShardId, what: &str, context: &Context) -> Result<Overview, Failure> {
    let mut waiting = Waiting::start(context, in_force(shard, what, context))?;
    let resume = format!("placement is paused; to resume it: {}", context.command("placement resume", &[]));
    let (mut last_step, mut shown) = (String::new(), Duration::ZERO);
    loop {
        let overview = waiting.poll().await?;
        let Some(operator) = manual_operator(&overview, shard) else {
            return Ok(overview);
        };
        let step = if overview.paused { &resume } else { &Nodes::listed(&overview).in_text(&operator.step) };
        if *step != last_step {
            context.environment.notify(format!("{shard}: {step}"));
            last_step.clone_from(step);
            shown = waiting.elapsed();
        } else if !overview.paused && waiting.elapsed() - shown >= LINE_INTERVAL {
            shown = waiting.elapsed();
            let (elapsed, ends) = (render::seconds(shown), render::until(overview.at, operator.expires));
            let activity =
                activity(operator, &overview, copy_progress::of_operator(&context.admin()?, operator).await);
            context.environment.notify(format!("{elapsed}: {activity}; it times out {ends}"));
        }
    }
}

/// The current step of an operator, and why it can take long.
pub(crate) fn activity(
    operator: &OperatorOverview,
    overview: &Overview,
    copy: Option<CopyProgress>,
) -> String {
    let nodes = Nodes::listed(overview);
    let step = format!("{}: {}", operator.shard.group(), nodes.in_text(&operator.step));
    let is_needed = |node: &&NodeOverview| operator.to_node == Some(node.member.id);
    if let Some(node) = overview.nodes.iter().find(is_needed).filter(|node| node.health != "up") {
        return format!("{step} ({} is {})", nodes.shown(node.member.id), node.health);
    }
    if let Some(copy) = copy {
        return format!("{step} ({})", copy_progress::text(copy));
    }
    match (operator.right_shard, operator.bytes) {
        (Some(_), _) => format!(
            "{step} (a merge waits until all replicas keep up, and while long backups, exports or a standby hold \
             history; the shard's leader logs the reason)"
        ),
        (None, 0) => step,
        (None, bytes) => format!("{step} (the shard has {})", indicatif::HumanBytes(bytes)),
    }
}

/// The error of a failed operator, with the latest events of the shard. Those before `since` are of other operators.
pub(crate) fn failure_with_events(
    mut message: String,
    shard: ShardId,
    since: Timestamp,
    ended: &Overview,
) -> Failure {
    let named = events_of(ended, shard, since);
    let last = named.len().saturating_sub(EVENTS_SHOWN);
    for event in &named[last..] {
        message.push_str("\n  ");
        message.push_str(&Nodes::listed(ended).in_text(event));
    }
    Failure::error(message)
}

/// The events that mention a shard, oldest first.
fn events_of(overview: &Overview, shard: ShardId, since: Timestamp) -> Vec<String> {
    let name = shard.to_string();
    let is_named = |text: &str| {
        let mut words = text.split(|letter: char| !letter.is_alphanumeric());
        words.any(|word| word == name)
    };
    let events = overview.events.iter();
    let named = events.filter(|event| event.at >= since && is_named(&event.text));
    named.map(|event| format!("{}: {}", render::ago(event.at, overview.at), event.text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::overview::Event;

    fn overview(texts: &[&str]) -> Overview {
        let events =
            texts.iter().map(|text| Event { at: Timestamp::from_wall(1_000), text: (*text).to_owned() });
        Overview { at: Timestamp::from_wall(4_000), events: events.collect(), ..Overview::default() }
    }

    #[test]
    fn a_long_step_is_shown_with_its_possible_reason() {
        let copy = OperatorOverview {
            shard: ShardId(5),
            number: 1,
            aim: String::new(),
            action: String::new(),
            reason: String::new(),
            step: "add a replica on n4".to_owned(),
            progress: String::new(),
            bytes: 3 << 20,
            expires: Timestamp::ZERO,
            from_node: None,
            to_node: None,
            right_shard: None,
        };
        assert_eq!(activity(&copy, &overview(&[]), None), "s5: add a replica on n4 (the shard has 3.00 MiB)");
        let merge = OperatorOverview { right_shard: Some(ShardId(6)), ..copy };
        assert!(activity(&merge, &overview(&[]), None).contains("long backups"));
    }

    #[test]
    fn events_belong_to_the_shard_that_they_mention() {
        let seen = overview(&["s1: a", "done: s12: b", "given up: s1: c", "n1 is silent"]);
        let named = events_of(&seen, ShardId(1), Timestamp::from_wall(1_000));
        assert_eq!(named, ["3s ago: s1: a", "3s ago: given up: s1: c"]);
        assert_eq!(events_of(&seen, ShardId(1), Timestamp::from_wall(1_001)), [""; 0]);
    }

    #[test]
    fn a_failure_contains_the_latest_events() {
        let seen = overview(&["s1: one", "s1: two", "s1: three", "s1: four"]);
        let error = failure_with_events("s1 was not moved".to_owned(), ShardId(1), Timestamp::ZERO, &seen);
        let expected = "s1 was not moved\n  3s ago: s1: two\n  3s ago: s1: three\n  3s ago: s1: four";
        assert_eq!(error.to_string(), expected);
    }
}
