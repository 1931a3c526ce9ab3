//! The stores that are compared.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::client::Admin;
use quorate::types::{GroupId, ShardId};

use crate::client::{Api, Client};
use crate::cluster::{Cluster, Failed, PROGRAM, cpu_seconds, memory_bytes};
use crate::echo;
use crate::etcd::{Etcd, leader_among};
use crate::load::{Case, Operation, Target};

const NODES: usize = 3;
const STATUS_MAX: Duration = Duration::from_secs(5);

/// What is compared, in the order of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Quorate,
    QuorateWithTls,
    OtherBuild,
    Etcd,
    Echo,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Quorate => "Quorate",
            Kind::QuorateWithTls => "Quorate with TLS",
            Kind::OtherBuild => "the other build",
            Kind::Etcd => "etcd",
            Kind::Echo => "echo",
        }
    }
}

/// A running store with nodes on this machine. Dropping it ends them.
pub(crate) struct Store {
    pub(crate) kind: Kind,
    /// The API that receives the requests.
    pub(crate) api: Api,
    nodes: Nodes,
}

enum Nodes {
    Quorate(Cluster, Admin),
    Etcd(Etcd),
    Echo(String),
}

impl Store {
    /// A cluster of Quorate that receives the requests through `api`.
    pub(crate) async fn start_quorate(directory: PathBuf, api: Api) -> Result<Store, Failed> {
        let cluster = Cluster::start_with_etcd(Path::new(PROGRAM), directory, NODES).await?;
        Ok(Store { api, ..Store::quorate(Kind::Quorate, cluster) })
    }

    /// The same with another build of the program.
    pub(crate) async fn start_other_build(
        program: &Path,
        directory: PathBuf,
        api: Api,
    ) -> Result<Store, Failed> {
        let cluster = Cluster::start_with_etcd(program, directory, NODES).await?;
        Ok(Store { api, ..Store::quorate(Kind::OtherBuild, cluster) })
    }

    pub(crate) async fn start_quorate_with_tls(directory: PathBuf) -> Result<Store, Failed> {
        Ok(Store::quorate(Kind::QuorateWithTls, Cluster::start_with_tls(directory, NODES).await?))
    }

    fn quorate(kind: Kind, cluster: Cluster) -> Store {
        let admin = Admin::new(cluster.sender());
        Store { kind, api: Api::Quorate, nodes: Nodes::Quorate(cluster, admin) }
    }

    pub(crate) async fn start_etcd(program: &Path, directory: &Path) -> Result<Store, Failed> {
        let nodes = Nodes::Etcd(Etcd::start(program, directory, NODES).await?);
        Ok(Store { kind: Kind::Etcd, api: Api::Etcd, nodes })
    }

    pub(crate) async fn start_echo() -> Result<Store, Failed> {
        Ok(Store { kind: Kind::Echo, api: Api::Echo, nodes: Nodes::Echo(echo::serve().await?) })
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        match &self.nodes {
            Nodes::Quorate(cluster, _) if self.api == Api::Quorate => {
                (0..NODES).map(|node| cluster.processes.client_address(node)).collect()
            }
            Nodes::Quorate(..) | Nodes::Etcd(_) => self.etcd_addresses(),
            Nodes::Echo(address) => vec![address.clone()],
        }
    }

    /// The addresses of the etcd API without TLS; empty if there is none.
    pub(crate) fn etcd_addresses(&self) -> Vec<String> {
        match &self.nodes {
            Nodes::Quorate(cluster, _) if self.kind != Kind::QuorateWithTls => {
                (0..NODES).map(|node| cluster.processes.etcd_address(node)).collect()
            }
            Nodes::Etcd(etcd) => etcd.addresses(),
            Nodes::Quorate(..) | Nodes::Echo(_) => Vec::new(),
        }
    }

    /// The address of the leader.
    pub(crate) async fn leader(&self) -> Result<String, Failed> {
        match &self.nodes {
            Nodes::Quorate(_, admin) if self.api == Api::Quorate => {
                let status = admin.cluster(STATUS_MAX).await?;
                let leader = status.leader_of(GroupId::Shard(ShardId(1))).ok_or("the shard has no leader")?;
                Ok(status.nodes[&leader].member.client_address.clone())
            }
            Nodes::Quorate(..) | Nodes::Etcd(_) => {
                let addresses = self.etcd_addresses();
                Ok(addresses[leader_among(&addresses).await?].clone())
            }
            Nodes::Echo(address) => Ok(address.clone()),
        }
    }

    /// Gives the keys from this one on a shard of their own, if the store has shards.
    pub(crate) async fn split(&self, at: &'static str) -> Result<(), Failed> {
        if let Nodes::Quorate(_, admin) = &self.nodes {
            admin.split_shard(ShardId(1), at.into(), None).await?;
        }
        Ok(())
    }

    /// A new connection to one of its nodes.
    pub(crate) async fn connect(&self, address: &str) -> Result<Client, Failed> {
        let tls = match &self.nodes {
            Nodes::Quorate(cluster, _) => cluster.tls.clone(),
            Nodes::Etcd(_) | Nodes::Echo(_) => None,
        };
        Client::open(self.api, address, tls).await
    }

    /// The processes of its nodes.
    pub(crate) fn pids(&self) -> Vec<u32> {
        match &self.nodes {
            Nodes::Quorate(cluster, _) => (0..NODES).filter_map(|node| cluster.processes.pid(node)).collect(),
            Nodes::Etcd(etcd) => etcd.pids(),
            Nodes::Echo(_) => vec![std::process::id()],
        }
    }

    /// Processor time that its nodes have used.
    pub(crate) fn cpu_seconds(&self) -> Result<f64, Failed> {
        self.pids().into_iter().map(cpu_seconds).sum()
    }

    /// Memory that one of its nodes uses now, on average.
    pub(crate) fn memory_bytes(&self) -> Result<u64, Failed> {
        let pids = self.pids();
        let nodes = pids.len() as u64;
        let sum = pids.into_iter().map(memory_bytes).sum::<Result<u64, Failed>>()?;
        Ok(sum / nodes)
    }

    /// Kills all nodes of Quorate at once and starts them again. Returns the time until all are ready.
    pub(crate) async fn restart(&mut self) -> Result<Duration, Failed> {
        match &mut self.nodes {
            Nodes::Quorate(cluster, _) => cluster.restart().await,
            Nodes::Etcd(_) | Nodes::Echo(_) => Err("only Quorate is started again".into()),
        }
    }

    pub(crate) fn supports(&self, case: Case) -> bool {
        match self.api {
            Api::Etcd => true,
            Api::Quorate => case.operation != Operation::WatchedUpdate,
            Api::Echo => (case.operation, case.target) == (Operation::Put, Target::Leader),
        }
    }
}
