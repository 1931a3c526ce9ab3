//! Collects the observations: asks all nodes and placement every few seconds.

use std::cmp::Reverse;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use tokio::time::{Instant, sleep_until, timeout_at};

use quorate_api::error::Error;
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::engine_advice;
use quorate_base::types::outliers::BUSY_PERCENT;
use quorate_base::types::overview::{Overview, ShardOverview};
use quorate_base::types::policy::Policy;
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::{NODE_DEADLINE, answering_addresses, ask_nodes, engines_of, survey};
use crate::commands::admin::inspections::Inspector;
use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::Failure;
use crate::commands::doctor::observations::{Observations, Placement, Round, leading_node, policy_of};
use crate::commands::doctor::probes;

/// The time is divided into this many parts, with a round before and after each.
const PARTS: u32 = 4;
/// The busy shards about which placement is asked.
const EXPLAINED_MAX: usize = 8;

/// A round that fails or does not end in time is left out, unless it is the only one.
pub(super) async fn watch(duration: Duration, context: &Context) -> Result<Observations, Failure> {
    let (admin, began) = (context.admin()?, Instant::now());
    let end = began + duration + context.timeout();
    let late = |_| Failure::unreachable("the cluster has not answered in time; raise --timeout");
    let first =
        until_interrupted(timeout_at(end, round(&admin, began, context)).map(Ok)).await?.map_err(late)??;

    let answering = answering_admin(&first.cluster, context)?;
    let timestamps = probes::timestamps(&answering, &first.groups, context.timeout().min(NODE_DEADLINE), end);
    let rounds = all_rounds(first.clone(), &admin, began, duration, context);
    let both = async { Ok(tokio::join!(rounds, timestamps)) };
    let (rounds, timestamps) = until_interrupted(both).await?;
    Ok(Observations::new(rounds, timestamps))
}

async fn all_rounds(
    first: Round,
    admin: &Admin,
    began: Instant,
    duration: Duration,
    context: &Context,
) -> Vec<Round> {
    let end = began + duration + context.timeout();
    let mut rounds = vec![first];
    for part in 1..=PARTS {
        let due = began + duration * part / PARTS;
        // Nodes that hang make rounds long. Two rounds must still be apart.
        let pause = (duration / PARTS / 2).min(NODE_DEADLINE);
        let earliest = began + rounds[rounds.len() - 1].at + pause;
        if part < PARTS && due < earliest {
            continue;
        }
        sleep_until(due.max(earliest)).await;
        rounds.extend(timeout_at(end, round(admin, began, context)).await.ok().and_then(Result::ok));
    }
    rounds
}

/// Uses only the endpoints that have answered. Others may hang.
fn answering_admin(cluster: &ClusterStatus, context: &Context) -> Result<Admin, Failure> {
    let id = cluster.nodes.values().next().expect("a status has at least one node").cluster;
    let (_, admin) = context.clients_of(id, answering_addresses(cluster, context))?;
    Ok(admin)
}

async fn round(admin: &Admin, began: Instant, context: &Context) -> Result<Round, Failure> {
    let each = context.timeout().min(NODE_DEADLINE);
    let (cluster, groups) = survey(ask_nodes(admin, context).await?, each, context).await?;
    let admin = answering_admin(&cluster, context)?;
    let (inspector, at) = (Inspector::new(&admin, &cluster, each, context), began.elapsed());
    let members = cluster.nodes.keys().chain(cluster.silent.keys()).copied();
    let (answers, placement, failed_calls) = tokio::join!(
        inspector.inspect(members, None),
        ask_placement(&admin, each),
        probes::failed_calls(&admin, &cluster, answering_addresses(&cluster, context), each)
    );

    let mut errors =
        answers.values().filter_map(|answer| answer.as_ref().err()).chain(placement.as_ref().err());
    if let Some(denied) = errors.find(|error| matches!(error, Error::PermissionDenied { .. })) {
        return Err(denied.clone().into());
    }
    let inspections = answers.into_iter().filter_map(|(node, answer)| Some((node, answer.ok()?))).collect();
    Ok(Round { at, cluster, groups, inspections, failed_calls, placement: placement.ok() })
}

async fn ask_placement(admin: &Admin, each: Duration) -> Result<Placement, Error> {
    let overview = admin.overview(OverviewQuery { shards: true }, Some(each)).await?;
    let policy = policy_of(&overview);
    let mut busy: Vec<_> =
        overview.shards.iter().filter(|shard| is_busy(shard, &overview, &policy)).collect();
    busy.sort_by_key(|shard| Reverse(shard.report.as_ref().map(|report| report.load.cost(&policy))));
    let explained =
        join_all(busy.iter().take(EXPLAINED_MAX).map(|shard| admin.explain(shard.shard.id, Some(each))));
    let large = engine_advice::large_nodes(&overview);
    let (keyspaces, usage, explained, engines) = tokio::join!(
        admin.keyspaces(Some(each)),
        admin.keyspace_usage(Some(each)),
        explained,
        engines_of(admin, &large, each)
    );
    let explained = explained.into_iter().flatten().collect();
    Ok(Placement { overview, keyspaces: keyspaces?, usage: usage?, explained, engines })
}

/// Whether placement may want to split the shard.
fn is_busy(shard: &ShardOverview, overview: &Overview, policy: &Policy) -> bool {
    if !shard.busy_for.is_zero() && shard.busy_for >= policy.split_sustained {
        return true;
    }

    let leader = overview.nodes.iter().find(|node| Some(node.member.id) == leading_node(shard));
    let percent = leader.and_then(|node| node.report.as_ref()?.processor_percent);
    let load = shard.report.as_ref().map_or(0, |report| report.load.cost(policy));
    percent >= Some(BUSY_PERCENT) && load >= policy.split_operations_min()
}
