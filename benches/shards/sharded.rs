//! A cluster with a fixed number of shards of the same size.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::client::Admin;
use quorate::types::ShardId;
use quorate::types::overview::{Arrangement, Overview};
use quorate::wire::request::OverviewQuery;
use tokio::time::{Instant, sleep};

use crate::client::Api;
use crate::cluster::{CHANGE_MAX, Cluster, Failed};
use crate::load::{KEYS, Routes, key};

/// Placement has had no operator for so long in a balanced cluster.
const QUIET: Duration = Duration::from_secs(10);
const BALANCE_MAX: Duration = Duration::from_secs(240);
const POLL: Duration = Duration::from_millis(500);

pub(crate) struct Sharded {
    pub(crate) cluster: Cluster,
    pub(crate) shards: u64,
    admin: Admin,
}

/// The number of the first key of a shard.
pub(crate) fn first_key(shard: u64, shards: u64) -> u64 {
    (shard * KEYS).div_ceil(shards)
}

impl Sharded {
    /// Starts three nodes. Placement neither splits nor merges their shards.
    pub(crate) async fn start(program: &Path, directory: PathBuf, shards: u64) -> Result<Sharded, Failed> {
        let cluster = Cluster::start_build(program, directory, 3).await?;
        let admin = Admin::new(cluster.sender());
        for (name, value) in [("merge_bytes", "0"), ("split_operations", "1000000")] {
            set(&admin, name, Some(value)).await?;
        }
        let mut last = ShardId(1);
        for shard in 1..shards {
            last = admin.split_shard(last, key(first_key(shard, shards)), Some(CHANGE_MAX)).await?.1.id;
        }
        Ok(Sharded { cluster, shards, admin })
    }

    /// Waits for the first balance, with settings that shorten the wait. Afterwards they have their defaults again.
    pub(crate) async fn balance_quickly(&self) -> Result<(), Failed> {
        const HURRIED: [(&str, &str); 2] = [("transfers_per_node", "100"), ("leader_rest", "1s")];
        for (name, value) in HURRIED {
            set(&self.admin, name, Some(value)).await?;
        }
        self.wait_balanced().await?;
        for (name, _) in HURRIED {
            set(&self.admin, name, None).await?;
        }
        Ok(())
    }

    async fn overview(&self) -> Result<Overview, Failed> {
        Ok(self.admin.overview(OverviewQuery { shards: true }, Some(CHANGE_MAX)).await?)
    }

    /// The addresses of the nodes, and the leaders that placement knows.
    pub(crate) async fn routes(&self) -> Result<Routes, Failed> {
        let overview = self.overview().await?;
        let leaders = overview.shards.iter().map(|shard| {
            let leader = shard.report.as_ref().map(|report| report.leader);
            let leader = shard.shard.replicas.iter().find(|replica| Some(replica.id) == leader);
            overview.nodes.iter().position(|node| Some(node.member.id) == leader.map(|leader| leader.node))
        });
        Ok(Routes {
            api: Api::Quorate,
            leaders: leaders.map(Option::unwrap_or_default).collect(),
            addresses: overview.nodes.iter().map(|node| node.member.client_address.clone()).collect(),
        })
    }

    /// Waits until the cluster is balanced. Returns how long the last change took to end.
    pub(crate) async fn wait_balanced(&self) -> Result<Duration, Failed> {
        let (began, mut changed) = (Instant::now(), Instant::now());
        while changed.elapsed() < QUIET {
            let overview = self.overview().await?;
            if !overview.operators.is_empty() || !self.is_balanced(&overview) {
                changed = Instant::now();
            }
            if began.elapsed() > BALANCE_MAX {
                return Err(format!("not balanced: {:#?}", (overview.shares(), &overview.events)).into());
            }
            sleep(POLL).await;
        }
        Ok(changed - began)
    }

    /// Whether every node leads its share of the shards, within one shard or a tenth.
    fn is_balanced(&self, overview: &Overview) -> bool {
        let shares = overview.shares();
        let leaders = |node| shares.get(&node).map_or(0, |share| share.leaders) as f64;
        let leaders: Vec<f64> = overview.nodes.iter().map(|node| leaders(node.member.id)).collect();
        let mean = self.shards as f64 / leaders.len() as f64;
        let is_near = |count: &f64| (count - mean).abs() <= (mean / 10.0).max(1.0);
        leaders.iter().sum::<f64>() == self.shards as f64 && leaders.iter().all(is_near)
    }

    /// The number of log entries of all groups.
    pub(crate) async fn entries(&self) -> Result<u64, Failed> {
        Ok(self.cluster.ready_status(0).await?.groups.iter().map(|group| group.last_index).sum())
    }
}

async fn set(admin: &Admin, name: &str, value: Option<&str>) -> Result<(), Failed> {
    let (name, value) = (name.to_owned(), value.map(str::to_owned));
    Ok(admin.arrange(Arrangement::SetSetting { name, value }, None).await?)
}
