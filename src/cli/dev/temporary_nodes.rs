//! The nodes of a temporary cluster, and the faults that a test asks for. A node never restarts by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_base::env::files::DiskFiles;
use quorate_base::types::ShardId;
use quorate_client::kv::ReadOptions;
use quorate_client::{Admin, Kv, Options};
use quorate_cluster::node::members::member_list::saved_feature_level;
use quorate_testkit::processes::{Signal, send_signal};
use quorate_tools::commands::common::failure::Failure;

use super::control::{Control, KeyInKeyspace};
use super::plan::{Plan, Port};
use super::process::{Process, ended_early, not_ready, spawn};
use super::readiness::{PROBE_INTERVAL, READY_WITHIN, probe};

/// Time limit for finding a leader. An election takes long on a machine that runs many tests.
const LEADER_WITHIN: Duration = Duration::from_secs(20);
const STATUS_WITHIN: Duration = Duration::from_secs(5);

/// Nodes are given by their index.
pub(super) struct TemporaryNodes<'a> {
    plan: &'a Plan,
    /// Has no killed nodes.
    processes: BTreeMap<u16, Process>,
    paused: BTreeSet<u16>,
}

impl<'a> TemporaryNodes<'a> {
    pub(super) fn new(plan: &'a Plan) -> TemporaryNodes<'a> {
        TemporaryNodes { plan, processes: BTreeMap::new(), paused: BTreeSet::new() }
    }

    /// Returns when all nodes are ready.
    pub(super) async fn start_all(&mut self) -> Result<(), Failure> {
        for node_index in self.plan.node_indexes() {
            self.processes.insert(node_index, spawn(self.plan, node_index)?);
        }
        self.wait_ready().await
    }

    /// The client addresses of the nodes that are neither killed nor paused, separated by commas.
    pub(super) fn running_endpoints(&self) -> String {
        let addresses: Vec<String> = self.running().map(|node_index| self.address(node_index)).collect();
        addresses.join(",")
    }

    /// Returns the node that the command has named or found.
    pub(super) async fn apply(&mut self, control: Control) -> Result<u16, Failure> {
        let node_index = match &control {
            Control::Kill(node) | Control::Pause(node) | Control::Resume(node) | Control::Restart(node) => {
                *node
            }
            Control::Leader(key) | Control::KillLeader(key) => {
                self.find_leader(key).await.map_err(|failure| failure.with_context("find the leader"))?
            }
        };

        match control {
            Control::Kill(_) | Control::KillLeader(_) => self.kill(node_index).await?,
            Control::Pause(_) => {
                self.signal(node_index, Signal::STOP)?;
                self.paused.insert(node_index);
            }
            Control::Resume(_) => {
                self.signal(node_index, Signal::CONT)?;
                self.paused.remove(&node_index);
            }
            Control::Restart(_) => self.restart(node_index).await?,
            Control::Leader(_) => {}
        }
        Ok(node_index)
    }

    pub(super) async fn kill_all(&mut self) -> Result<(), Failure> {
        for node_index in self.plan.node_indexes() {
            self.kill(node_index).await?;
        }
        Ok(())
    }

    /// Returns when the process has ended.
    async fn kill(&mut self, node_index: u16) -> Result<(), Failure> {
        if let Some(process) = self.processes.get_mut(&node_index) {
            process.child.kill().await?;
        }
        self.processes.remove(&node_index);
        self.paused.remove(&node_index);
        Ok(())
    }

    fn signal(&self, node_index: u16, signal: Signal) -> Result<(), Failure> {
        let Some(pid) = self.processes.get(&node_index).and_then(|process| process.child.id()) else {
            let name = self.plan.name(node_index);
            return Err(Failure::bad_input(format!("{name} is not running; restart it")));
        };
        Ok(send_signal(pid, signal)?)
    }

    async fn restart(&mut self, node_index: u16) -> Result<(), Failure> {
        self.kill(node_index).await?;
        // Such as a node that the test has removed from the cluster.
        self.processes.retain(|_, process| matches!(process.child.try_wait(), Ok(None)));
        self.processes.insert(node_index, spawn(self.plan, node_index)?);

        // Without a majority, no node becomes ready before the test restarts further ones.
        let has_majority = 2 * self.running().count() > usize::from(self.plan.nodes);
        if has_majority { self.wait_ready().await } else { Ok(()) }
    }

    /// Waits for all running nodes.
    async fn wait_ready(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + READY_WITHIN;
        for node_index in self.running().collect::<Vec<_>>() {
            while let Err(reason) = self.check_ready(node_index).await {
                self.check_processes()?;
                if Instant::now() >= deadline {
                    return Err(not_ready(self.plan, node_index, &reason));
                }
                sleep(PROBE_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn check_ready(&self, node_index: u16) -> Result<(), String> {
        probe(self.plan, node_index).await?;

        // Some requests are refused until all nodes have reported their releases. If a test killed one of several nodes
        // before that, the others would refuse them until its restart.
        let level = saved_feature_level(Arc::new(DiskFiles), &self.plan.data(node_index));
        if self.plan.nodes > 1 && level.map_err(|error| error.to_string())? == 0 {
            return Err("it does not know the releases of the other nodes".to_owned());
        }
        Ok(())
    }

    fn check_processes(&mut self) -> Result<(), Failure> {
        for (node_index, process) in &mut self.processes {
            if let Some(status) = process.child.try_wait()? {
                return Err(ended_early(self.plan, *node_index, status));
            }
        }
        Ok(())
    }

    async fn find_leader(&self, KeyInKeyspace { key, keyspace }: &KeyInKeyspace) -> Result<u16, Failure> {
        let endpoints = self.running_endpoints();
        if endpoints.is_empty() {
            return Err(Failure::unreachable("no node is running"));
        }
        let admin = Admin::connect_with(&endpoints, self.client_options())?;
        let mut kv = Kv::connect_with(&endpoints, self.client_options())?;
        if let Some(keyspace) = keyspace {
            kv = kv.within(keyspace.clone());
        }

        let deadline = Instant::now() + LEADER_WITHIN;
        while Instant::now() < deadline {
            // A linearizable read waits for the end of an election, and names the shard.
            let shard = kv.get(key.clone(), ReadOptions::default()).await?.answered.shard;
            if let Some(node_index) = self.leader_of(&admin, shard).await {
                return Ok(node_index);
            }
            sleep(PROBE_INTERVAL).await;
        }
        Err(Failure::unreachable("no running node leads the shard of the key"))
    }

    /// The newest term decides, since a resumed node may not know yet that it was replaced.
    async fn leader_of(&self, admin: &Admin, shard: ShardId) -> Option<u16> {
        let mut by_term = BTreeMap::new();
        for node_index in self.running() {
            let Ok(status) = admin.status_of(&self.address(node_index), STATUS_WITHIN).await else {
                continue;
            };
            let led = status.groups.iter().find(|it| it.group == shard.group() && it.role == "leader");
            by_term.extend(led.map(|group| (group.term, node_index)));
        }
        by_term.into_values().next_back()
    }

    fn client_options(&self) -> Options {
        let options = Options::default().timeout(LEADER_WITHIN);
        match self.plan.node_tls_dir(0) {
            Some(dir) => options.tls_dir(dir),
            None => options,
        }
    }

    fn running(&self) -> impl Iterator<Item = u16> {
        self.processes.keys().copied().filter(|node_index| !self.paused.contains(node_index))
    }

    fn address(&self, node_index: u16) -> String {
        self.plan.address(node_index, Port::Client).to_string()
    }
}
