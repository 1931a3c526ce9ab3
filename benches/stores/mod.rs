//! The stores that are measured: Quorate and etcd.

pub(crate) mod usage;
pub(crate) mod limit;
pub(crate) mod cluster;
pub(crate) mod shards;
pub(crate) mod etcd;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::types::Key;
use quorate::wire::tls::directory::ClientTls;
use tokio::time::{Instant, sleep};

use self::cluster::{Cluster, Setup};
use self::etcd::Etcd;
use self::usage::{cpu_seconds, memory_bytes};
use crate::Failed;
use crate::client::etcd::leader_among;
use crate::client::{Api, Way};

/// A node that uses less than this share of a core does no background work.
const IDLE_SHARE: f64 = 0.06;
/// How long the nodes must be idle after a turn, and after they were filled.
const IDLE_AFTER_TURN: Duration = Duration::from_millis(200);
const IDLE_AT_REST: Duration = Duration::from_secs(2);
/// Time limit for background work. Afterwards the benchmark warns and continues.
const BACKGROUND_MAX: Duration = Duration::from_secs(600);

/// A running store with nodes on this machine. Dropping it ends them.
pub(crate) struct Store {
    pub(crate) name: String,
    /// Contains the data of the nodes as `n1`, `n2` and so on.
    pub(crate) directory: PathBuf,
    nodes: Nodes,
}

enum Nodes {
    Quorate(Box<Cluster>),
    Etcd(Etcd),
}

impl Store {
    /// Starts Quorate in a new directory below `parent`.
    pub(crate) async fn start_quorate(name: &str, parent: &Path, setup: &Setup) -> Result<Store, Failed> {
        let directory = tempfile::tempdir_in(parent)?.keep();
        let nodes = Nodes::Quorate(Box::new(Cluster::start(&directory, setup).await?));
        Ok(Store { name: name.to_owned(), directory, nodes })
    }

    /// Starts etcd in a new directory below `parent`, if there is a program.
    pub(crate) async fn maybe_start_etcd(
        program: Option<&Path>,
        parent: &Path,
        nodes: usize,
    ) -> Result<Option<Store>, Failed> {
        let Some(program) = program else { return Ok(None) };
        Store::start_etcd(program, parent, nodes, None).await.map(Some)
    }

    /// Starts etcd in a new directory below `parent`, with the data of `snapshot`.
    pub(crate) async fn start_etcd(
        program: &Path,
        parent: &Path,
        nodes: usize,
        snapshot: Option<&Path>,
    ) -> Result<Store, Failed> {
        let directory = tempfile::tempdir_in(parent)?.keep();
        let nodes = Nodes::Etcd(Etcd::start(program, &directory, nodes, snapshot).await?);
        Ok(Store { name: "etcd".to_owned(), directory, nodes })
    }

    pub(crate) fn api(&self) -> Api {
        match &self.nodes {
            Nodes::Quorate(cluster) if !cluster.has_etcd_api => Api::Quorate,
            Nodes::Quorate(_) | Nodes::Etcd(_) => Api::Etcd,
        }
    }

    /// Whether its clients can use the library.
    pub(crate) fn has_library(&self) -> bool {
        self.api() == Api::Quorate
    }

    pub(crate) fn is_etcd(&self) -> bool {
        matches!(self.nodes, Nodes::Etcd(_))
    }

    /// The nodes, if the store is Quorate.
    pub(crate) fn cluster(&self) -> Result<&Cluster, Failed> {
        match &self.nodes {
            Nodes::Quorate(cluster) => Ok(cluster),
            Nodes::Etcd(_) => Err(format!("{} is not Quorate", self.name).into()),
        }
    }

    pub(crate) fn cluster_mut(&mut self) -> Result<&mut Cluster, Failed> {
        match &mut self.nodes {
            Nodes::Quorate(cluster) => Ok(cluster),
            Nodes::Etcd(_) => Err(format!("{} is not Quorate", self.name).into()),
        }
    }

    /// The nodes, if the store is etcd.
    pub(crate) fn etcd_mut(&mut self) -> Option<&mut Etcd> {
        match &mut self.nodes {
            Nodes::Quorate(_) => None,
            Nodes::Etcd(etcd) => Some(etcd),
        }
    }

    pub(crate) async fn routes(&self) -> Result<Routes, Failed> {
        match &self.nodes {
            Nodes::Quorate(cluster) => cluster.routes().await,
            Nodes::Etcd(etcd) => Routes::of_etcd_api(etcd.addresses()).await,
        }
    }

    /// The processes of the nodes, in the order of their addresses.
    pub(crate) fn pids(&self) -> Vec<u32> {
        match &self.nodes {
            Nodes::Quorate(cluster) => cluster.pids(),
            Nodes::Etcd(etcd) => etcd.pids(),
        }
    }

    /// Processor time that all nodes have used.
    pub(crate) fn cpu_seconds(&self) -> Result<f64, Failed> {
        self.pids().into_iter().try_fold(0.0, |sum, pid| Ok(sum + cpu_seconds(pid)?))
    }

    /// The share of a core that all nodes use from now on for this time.
    pub(crate) async fn cpu_share(&self, time: Duration) -> Result<f64, Failed> {
        let (before, began) = (self.cpu_seconds()?, Instant::now());
        sleep(time).await;
        Ok((self.cpu_seconds()? - before) / began.elapsed().as_secs_f64())
    }

    /// The memory that each node uses now.
    pub(crate) fn memory_bytes(&self) -> Result<Vec<u64>, Failed> {
        self.pids().into_iter().map(memory_bytes).collect()
    }

    /// Waits until the leaders are spread, and compactions and other background work have ended.
    pub(crate) async fn wait_at_rest(&self) -> Result<(), Failed> {
        if let Nodes::Quorate(cluster) = &self.nodes {
            cluster.wait_balanced().await?;
        }
        self.wait_idle_for(IDLE_AT_REST).await
    }

    /// Waits until the nodes have done the work that their last requests have left.
    pub(crate) async fn wait_idle(&self) -> Result<(), Failed> {
        self.wait_idle_for(IDLE_AFTER_TURN).await
    }

    async fn wait_idle_for(&self, time: Duration) -> Result<(), Failed> {
        let began = Instant::now();
        while self.cpu_share(time).await? > IDLE_SHARE * self.pids().len() as f64 {
            if began.elapsed() > BACKGROUND_MAX {
                eprintln!("warning: {} is still busy after {BACKGROUND_MAX:?} without requests", self.name);
                break;
            }
        }
        Ok(())
    }

    /// Kills all nodes at once and starts them again. Returns the time until all can read `stored`.
    pub(crate) async fn restart(&mut self, stored: &Key) -> Result<Duration, Failed> {
        let etcd = match &mut self.nodes {
            Nodes::Quorate(cluster) => return cluster.restart().await,
            Nodes::Etcd(etcd) => etcd,
        };
        let nodes = 0..etcd.addresses().len();
        nodes.clone().try_for_each(|node| etcd.kill(node))?;

        let began = Instant::now();
        nodes.clone().try_for_each(|node| etcd.start_node(node))?;
        for node in nodes {
            etcd.wait_for_key(node, stored).await?;
        }
        Ok(began.elapsed())
    }

    /// Kills one node, as `kill -9` does.
    pub(crate) fn kill(&mut self, node: usize) -> Result<(), Failed> {
        match &mut self.nodes {
            Nodes::Quorate(cluster) => Ok(cluster.processes.kill(node)?),
            Nodes::Etcd(etcd) => etcd.kill(node),
        }
    }

    /// Starts a killed node, and waits until it can read `stored`.
    pub(crate) async fn start_node(&mut self, node: usize, stored: &Key) -> Result<(), Failed> {
        match &mut self.nodes {
            Nodes::Quorate(cluster) => {
                cluster.processes.start(node)?;
                cluster.ready().await
            }
            Nodes::Etcd(etcd) => {
                etcd.start_node(node)?;
                etcd.wait_for_key(node, stored).await
            }
        }
    }

    /// Ends the nodes and deletes their data.
    pub(crate) fn remove(self) -> Result<(), Failed> {
        drop(self.nodes);
        Ok(std::fs::remove_dir_all(self.directory)?)
    }
}

/// A store, and the way in which its clients send requests.
#[derive(Clone, Copy)]
pub(crate) struct Contestant<'a> {
    pub(crate) store: &'a Store,
    pub(crate) way: Way,
}

impl<'a> Contestant<'a> {
    /// A store without the library gets calls.
    pub(crate) fn new(store: &'a Store, way: Way) -> Contestant<'a> {
        Contestant { store, way: if store.has_library() { way } else { Way::Calls } }
    }

    pub(crate) fn name(self) -> String {
        match self.store.api() {
            Api::Quorate => format!("{}, {}", self.store.name, self.way),
            Api::Etcd => self.store.name.clone(),
        }
    }

    pub(crate) async fn routes(self) -> Result<Routes, Failed> {
        Ok(Routes { way: self.way, ..self.store.routes().await? })
    }
}

/// Where the requests for a store go.
#[derive(Clone)]
pub(crate) struct Routes {
    pub(crate) api: Api,
    pub(crate) way: Way,
    pub(crate) tls: Option<ClientTls>,
    pub(crate) addresses: Vec<String>,
    /// For the first key of each shard, the index of its leader among the addresses.
    pub(crate) leaders: BTreeMap<Key, usize>,
}

impl Routes {
    async fn of_etcd_api(addresses: Vec<String>) -> Result<Routes, Failed> {
        let leader = leader_among(&addresses).await?;
        Ok(Routes::with_one_leader(Api::Etcd, addresses, leader))
    }

    fn with_one_leader(api: Api, addresses: Vec<String>, leader: usize) -> Routes {
        Routes { api, way: Way::Calls, tls: None, addresses, leaders: [(Key::new(), leader)].into() }
    }

    /// The index of the key's leader among the addresses.
    pub(crate) fn leader_of(&self, key: &[u8]) -> usize {
        let mut before = self.leaders.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().map_or(0, |(_, leader)| *leader)
    }
}
