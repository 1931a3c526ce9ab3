//! The shards of a cluster: creates them, waits for their balance, and finds their leaders.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::client::Admin;
use quorate::error::Error;
use quorate::types::overview::{Arrangement, Overview, ShardOverview};
use quorate::types::{GroupId, Key, NodeId, ShardId};
use quorate::wire::request::OverviewQuery;
use tokio::time::{Instant, sleep};

use super::Routes;
use super::cluster::{CHANGE_MAX, Cluster};
use crate::Failed;
use crate::client::{Api, Way};

/// Placement has had no operator for so long in a balanced cluster. Two checkpoints shorten the log meanwhile.
const QUIET: Duration = Duration::from_secs(12);
/// Time limit for an unbalanced cluster without an operator.
const UNBALANCED_MAX: Duration = Duration::from_secs(240);
/// Time limit for moving leaders.
const TRANSFERS_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(500);

impl Cluster {
    /// Gives a new cluster one shard for each of these first keys. Placement neither splits nor merges them.
    pub(crate) async fn split(&self, first_keys: impl Iterator<Item = Key>) -> Result<(), Failed> {
        self.set("merge_bytes", Some("0")).await?;
        self.set("split_operations", Some("1000000")).await?;
        let (admin, mut last) = (Admin::new(self.sender()), ShardId(1));
        for key in first_keys.skip(1) {
            last = admin.split_shard(last, key, Some(CHANGE_MAX)).await?.1.id;
        }
        Ok(())
    }

    /// Waits for the first balance, with settings that shorten the wait. Afterwards they have their defaults again.
    pub(crate) async fn balance_quickly(&self) -> Result<(), Failed> {
        const HURRIED: [(&str, &str); 2] = [("transfers_per_node", "100"), ("leader_rest", "1s")];
        for (name, value) in HURRIED {
            self.set(name, Some(value)).await?;
        }
        self.wait_balanced().await?;
        for (name, _) in HURRIED {
            self.set(name, None).await?;
        }
        Ok(())
    }

    /// Waits until the leaders are spread and placement has nothing to do. Returns how long the last change took to end.
    pub(crate) async fn wait_balanced(&self) -> Result<Duration, Failed> {
        let began = Instant::now();
        let (mut changed, mut last_operator) = (began, began);
        while changed.elapsed() < QUIET {
            let overview = self.overview().await?;
            if !overview.operators.is_empty() {
                (changed, last_operator) = (Instant::now(), Instant::now());
            } else if !has_spread_leaders(&overview) {
                changed = Instant::now();
            }
            if last_operator.elapsed() > UNBALANCED_MAX {
                return Err(format!("not balanced: {:#?}", (overview.shares(), &overview.events)).into());
            }
            sleep(POLL).await;
        }
        Ok(changed - began)
    }

    /// The addresses of the nodes, and the leaders that placement knows.
    pub(crate) async fn routes(&self) -> Result<Routes, Failed> {
        if self.has_etcd_api {
            let addresses = (0..self.processes.count()).map(|node| self.processes.etcd_address(node));
            return Routes::of_etcd_api(addresses.collect()).await;
        }
        let (overview, addresses) = (self.overview().await?, self.addresses());
        let leader_of = |shard: &ShardOverview| {
            let node = leading_node(shard)?;
            let member = &overview.nodes.iter().find(|known| known.member.id == node)?.member;
            addresses.iter().position(|address| *address == member.client_address)
        };
        let shards = overview.shards.iter();
        let leaders =
            shards.map(|shard| (shard.shard.range.start.clone(), leader_of(shard).unwrap_or_default()));
        let (tls, leaders) = (self.tls.clone(), leaders.collect());
        Ok(Routes { api: Api::Quorate, way: Way::Calls, tls, leaders, addresses })
    }

    /// The leaders that placement knows.
    pub(crate) async fn leaders(&self) -> Result<BTreeMap<ShardId, NodeId>, Failed> {
        let shards = self.overview().await?.shards;
        Ok(shards.iter().filter_map(|shard| Some((shard.shard.id, leading_node(shard)?))).collect())
    }

    /// Makes these nodes the leaders, and waits until placement knows it. Placement must be paused.
    pub(crate) async fn move_leaders(&self, wanted: &BTreeMap<ShardId, NodeId>) -> Result<(), Failed> {
        let (admin, began) = (Admin::new(self.sender()), Instant::now());
        while began.elapsed() < TRANSFERS_MAX {
            let known = self.leaders().await?;
            if wanted.iter().all(|(shard, node)| known.get(shard) == Some(node)) {
                return Ok(());
            }
            for (shard, node) in wanted {
                if known.get(shard).is_some_and(|leader| leader != node) {
                    let group = GroupId::Shard(*shard);
                    match admin.transfer_leader(group, Some(*node), Some(TRANSFERS_MAX)).await {
                        // The node leads already, but placement does not know that yet.
                        Ok(()) | Err(Error::Invalid { .. }) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
            }
            sleep(POLL).await;
        }
        Err(format!("the leaders are not {wanted:?} after {TRANSFERS_MAX:?}").into())
    }

    /// Pauses or resumes placement.
    pub(crate) async fn set_paused(&self, is_paused: bool) -> Result<(), Failed> {
        Ok(Admin::new(self.sender()).arrange(Arrangement::SetPaused(is_paused), None).await?)
    }

    pub(crate) async fn overview(&self) -> Result<Overview, Failed> {
        Ok(Admin::new(self.sender()).overview(OverviewQuery { shards: true }, Some(CHANGE_MAX)).await?)
    }

    /// Changes a setting of placement. `None` is its default.
    pub(crate) async fn set(&self, name: &str, value: Option<&str>) -> Result<(), Failed> {
        let (name, value) = (name.to_owned(), value.map(str::to_owned));
        Ok(Admin::new(self.sender()).arrange(Arrangement::SetSetting { name, value }, None).await?)
    }

    /// The number of log entries of all groups on the first node.
    pub(crate) async fn entries(&self) -> Result<u64, Failed> {
        Ok(self.status(0).await?.groups.iter().map(|group| group.last_index).sum())
    }
}

pub(crate) fn leading_node(shard: &ShardOverview) -> Option<NodeId> {
    let leader = shard.report.as_ref()?.leader;
    Some(shard.shard.replicas.iter().find(|replica| replica.id == leader)?.node)
}

/// Whether every node leads its share of the shards, within one shard or a tenth.
fn has_spread_leaders(overview: &Overview) -> bool {
    let shares = overview.shares();
    let leaders = |node| shares.get(&node).map_or(0, |share| share.leaders);
    let leaders: Vec<usize> = overview.nodes.iter().map(|node| leaders(node.member.id)).collect();
    let mean = overview.shards.len() as f64 / leaders.len() as f64;
    let is_near = |count: &usize| (*count as f64 - mean).abs() <= (mean / 10.0).max(1.0);
    leaders.iter().sum::<usize>() == overview.shards.len() && leaders.iter().all(is_near)
}
