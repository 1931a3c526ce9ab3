//! Finds out which groups have a leader. Asks all nodes, and sends a request to each group whose reports leave a doubt.
//!
//! Nodes forward these requests, so the result is also right if the command can reach only one node.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};

use quorate_api::error::Error;
use quorate_api::wire::connector::is_slow_lookup;
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::overview::Overview;
use quorate_base::types::{GroupId, Key};
use quorate_client::admin::ClusterStatus;
use quorate_client::kv::ReadOptions;
use quorate_client::{Admin, Kv, Sender};

use crate::commands::admin::cluster::groups::{
    GroupView, Groups, Leadership, may_be_incomplete, view_groups,
};
use crate::commands::admin::cluster::{NODE_DEADLINE, RelayedNodes};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

/// Reads in progress. Each read of a shard without a majority takes its whole time limit.
const READS_MAX: usize = 256;
/// How much longer nodes are asked while their names are looked up. The system tries its second name server after 5 s.
const LOOKUP_WAIT_MAX: Duration = Duration::from_secs(5);

/// The status of all nodes that answer directly or through another node.
pub(crate) async fn ask_nodes(admin: &Admin, context: &Context) -> Result<ClusterStatus, Error> {
    let mut cluster = ask_nodes_directly(admin, context).await?;
    RelayedNodes::ask(admin, &mut cluster, context).await;
    Ok(cluster)
}

/// The first half of [`ask_nodes`]. If no node answers at once, waits for the first one as long as `--timeout` allows.
pub(crate) async fn ask_nodes_directly(admin: &Admin, context: &Context) -> Result<ClusterStatus, Error> {
    let began = Instant::now();
    let each = context.timeout().min(NODE_DEADLINE);
    let mut cluster = admin.cluster_with_retries(each).await?;

    let end = Instant::now() + context.timeout().saturating_sub(began.elapsed()).min(LOOKUP_WAIT_MAX);
    while cluster.silent.values().any(|(_, error)| is_slow_lookup(error))
        && let Ok(Ok(later)) = timeout_at(end, admin.cluster(each)).await
    {
        cluster = later;
    }
    Ok(cluster)
}

/// The nodes and their groups. Each request has the time limit `each`.
pub(crate) async fn survey(
    cluster: ClusterStatus,
    each: Duration,
    context: &Context,
) -> Result<(ClusterStatus, Groups), Failure> {
    let mut groups = view_groups(&cluster);
    let is_incomplete = may_be_incomplete(&cluster, &groups);
    if is_incomplete || groups.values().any(is_in_doubt) {
        let prober = Prober::new(&cluster, each, context)?;
        let mut placement = groups.remove(&GroupId::Placement);
        let (overview, ()) = tokio::join!(
            prober.check_placement(&mut placement, is_incomplete),
            prober.check_shards(&mut groups)
        );
        groups.extend(placement.map(|view| (GroupId::Placement, view)));
        if let Some(overview) = overview {
            prober.add_unreported(overview, &mut groups).await;
        }
    }
    Ok((cluster, groups))
}

/// The endpoints that have answered, or else the addresses of the nodes that have.
pub(crate) fn answering_addresses(cluster: &ClusterStatus, context: &Context) -> Vec<String> {
    let mut addresses = context.endpoints();
    addresses.retain(|address| !cluster.unreachable.contains_key(address));
    if addresses.is_empty() {
        addresses.extend(cluster.nodes.values().map(|status| status.member.client_address.clone()));
    }
    addresses
}

fn is_in_doubt(view: &GroupView) -> bool {
    matches!(view.leadership, Leadership::Reported(_))
}

/// The result of a request to a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Answered,
    Unanswered,
    /// The request says nothing about the group. For example, the caller may not read it.
    Refused,
}

impl Probe {
    fn of<T>(answer: &Result<T, Error>) -> Probe {
        match answer {
            Ok(_) => Probe::Answered,
            Err(Error::Unavailable { .. } | Error::Timeout { .. } | Error::NotLeader { .. }) => {
                Probe::Unanswered
            }
            Err(_) => Probe::Refused,
        }
    }
}

/// Sends requests to groups through the endpoints that have answered.
struct Prober<'a> {
    cluster: &'a ClusterStatus,
    sender: Arc<Sender>,
    each: Duration,
}

impl<'a> Prober<'a> {
    fn new(cluster: &'a ClusterStatus, each: Duration, context: &Context) -> Result<Prober<'a>, Failure> {
        let addresses = answering_addresses(cluster, context);
        let status = cluster.nodes.values().next().expect("a status has at least one node");
        Ok(Prober { cluster, sender: context.sender_of(status.cluster, addresses)?, each })
    }

    /// Returns placement's overview, with all shards if the reports may be incomplete.
    async fn check_placement(&self, view: &mut Option<GroupView>, is_incomplete: bool) -> Option<Overview> {
        if !is_incomplete && !view.as_ref().is_some_and(is_in_doubt) {
            return None;
        }
        let admin = Admin::new(self.sender_without_routes());
        let answer = admin.overview(OverviewQuery { shards: is_incomplete }, Some(self.each)).await;
        match (view.as_mut(), &answer) {
            (Some(known), Ok(overview)) => known.leadership = Leadership::Confirmed(overview.driver),
            (Some(known), Err(_)) => self.settle(known, Probe::of(&answer)),
            (None, _) if Probe::of(&answer) == Probe::Unanswered => *view = Some(GroupView::unreported(None)),
            (None, _) => {}
        }
        answer.ok()
    }

    async fn check_shards(&self, shards: &mut Groups) {
        let doubted: Vec<&mut GroupView> = shards.values_mut().filter(|view| is_in_doubt(view)).collect();
        let probes = self.read_all(doubted.iter().map(|view| view.probe_key()).collect()).await;
        for (view, probe) in doubted.into_iter().zip(probes) {
            self.settle(view, probe);
        }
    }

    /// Adds the shards that only placement knows, if they do not answer.
    async fn add_unreported(&self, overview: Overview, groups: &mut Groups) {
        let shards = overview.shards.into_iter().map(|known| known.shard);
        let shards = shards.filter(|shard| !groups.contains_key(&shard.id.group()));
        let views: Vec<(GroupId, GroupView)> =
            shards.map(|shard| (shard.id.group(), GroupView::unreported(Some(shard)))).collect();
        let probes = self.read_all(views.iter().map(|(_, view)| view.probe_key()).collect()).await;
        let unanswered = views.into_iter().zip(probes).filter(|(_, probe)| *probe == Probe::Unanswered);
        groups.extend(unanswered.map(|(group, _)| group));
    }

    fn settle(&self, view: &mut GroupView, probe: Probe) {
        let Leadership::Reported(node) = view.leadership else {
            return;
        };
        view.leadership = match probe {
            Probe::Answered => Leadership::Confirmed(node),
            Probe::Unanswered => Leadership::None,
            // A node that can read no shard is not ready, and every caller sees that.
            Probe::Refused if view.lacks_majority(self.cluster) && view.has_no_ready_node(self.cluster) => {
                Leadership::None
            }
            Probe::Refused => Leadership::Reported(node),
        };
    }

    async fn read_all(&self, keys: Vec<Option<Key>>) -> Vec<Probe> {
        stream::iter(keys).map(|key| self.read(key)).buffered(READS_MAX).collect().await
    }

    async fn read(&self, key: Option<Key>) -> Probe {
        let Some(key) = key else {
            return Probe::Refused;
        };
        let options = ReadOptions { deadline: Some(self.each), ..ReadOptions::default() };
        Probe::of(&Kv::new(self.sender_without_routes()).get(key, options).await)
    }

    /// With routes, a request would go directly to the leader, which may be unreachable from here.
    fn sender_without_routes(&self) -> Arc<Sender> {
        Arc::new(self.sender.with_attempt(self.each).expect("the sender has addresses"))
    }
}
