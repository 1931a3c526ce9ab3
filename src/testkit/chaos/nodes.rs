//! The nodes under test, as processes or containers: injects and ends their faults.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use quorate_base::env::faults::Faults;

use crate::chaos::containers::Containers;
use crate::processes;
use crate::processes::Processes;
use crate::relay::{Link, Relay, Rule};

/// How long a node may take to shut down.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// The nodes, numbered from 0. Dropping it ends child processes.
#[derive(Debug)]
pub enum Nodes {
    /// Child processes behind a relay.
    Processes(Box<Processes>),
    /// Existing containers, which keep running.
    Containers(Containers),
}

impl Nodes {
    /// Starts nodes as child processes with additional `arguments`. They get the `engines` in turn.
    /// Data and logs are below `dir`. Needs a
    /// runtime.
    pub fn processes(
        binary: PathBuf,
        count: usize,
        dir: PathBuf,
        arguments: Vec<String>,
        engines: &[&str],
        seed: u64,
    ) -> io::Result<Nodes> {
        let options = processes::Options { binary, nodes: count, dir, arguments };
        let mut processes = Processes::behind(Relay::new(seed), options)?;
        processes.use_faults_files();
        for node in 0..count {
            write_faults(&processes, node, Faults::default())?;
        }
        for (node, engine) in (0..count).zip(engines.iter().cycle()) {
            processes.set_arguments(node, &["--engine", engine]);
        }
        processes.start_all()?;
        Ok(Nodes::Processes(Box::new(processes)))
    }

    pub fn count(&self) -> usize {
        match self {
            Nodes::Processes(processes) => processes.count(),
            Nodes::Containers(containers) => containers.count(),
        }
    }

    pub fn names(&self) -> Vec<String> {
        match self {
            Nodes::Processes(processes) => {
                (1..=processes.count()).map(|number| format!("n{number}")).collect()
            }
            Nodes::Containers(containers) => containers.names(),
        }
    }

    /// The client addresses of the nodes.
    pub fn addresses(&self) -> Vec<String> {
        match self {
            Nodes::Processes(processes) => {
                (0..processes.count()).map(|node| processes.client_address(node)).collect()
            }
            Nodes::Containers(containers) => containers.addresses(),
        }
    }

    /// Kills nodes at the same time and waits until they have ended.
    pub fn kill(&mut self, nodes: &[usize]) -> io::Result<()> {
        match self {
            Nodes::Processes(processes) => processes.kill_these(nodes),
            Nodes::Containers(containers) => containers.all("kill", nodes),
        }
    }

    /// Starts killed nodes.
    pub fn start(&mut self, nodes: &[usize]) -> io::Result<()> {
        match self {
            Nodes::Processes(processes) => nodes.iter().try_for_each(|node| processes.start(*node)),
            Nodes::Containers(containers) => containers.all("start", nodes),
        }
    }

    pub fn pause(&self, nodes: &[usize]) -> io::Result<()> {
        match self {
            Nodes::Processes(processes) => nodes.iter().try_for_each(|node| processes.pause(*node)),
            Nodes::Containers(containers) => containers.all("pause", nodes),
        }
    }

    /// Resumes paused nodes.
    pub fn resume(&self, nodes: &[usize]) -> io::Result<()> {
        match self {
            Nodes::Processes(processes) => nodes.iter().try_for_each(|node| processes.resume(*node)),
            Nodes::Containers(containers) => containers.all("unpause", nodes),
        }
    }

    /// Shuts a node down and starts it again.
    pub async fn restart(&mut self, node: usize) -> io::Result<()> {
        match self {
            Nodes::Processes(processes) => {
                processes.terminate(node, STOP_WITHIN).await?;
                processes.start(node)
            }
            Nodes::Containers(containers) => containers.restart(node).await,
        }
    }

    /// Sets a rule for connections between nodes. Fails with containers.
    pub fn set_links(&self, links: &[Link], rule: Rule) -> io::Result<()> {
        match self {
            Nodes::Processes(processes) => {
                relay(processes).set(links, rule);
                Ok(())
            }
            Nodes::Containers(_) => Err(not_with_containers()),
        }
    }

    /// Disconnects a node from all others, or reconnects it.
    pub fn set_isolated(&self, node: usize, isolated: bool) -> io::Result<()> {
        let all: Vec<usize> = (0..self.count()).collect();
        let rule = if isolated { Rule::CUT } else { Rule::default() };
        match self {
            Nodes::Processes(processes) => {
                relay(processes).set(&Link::between(&[node], &all), rule);
                Ok(())
            }
            Nodes::Containers(containers) => containers.set_isolated(node, isolated),
        }
    }

    /// Sets the faults of a node's disk and clock.
    pub fn fail(&self, node: usize, faults: Faults) -> io::Result<()> {
        match self {
            Nodes::Processes(processes) => write_faults(processes, node, faults),
            Nodes::Containers(_) => Err(not_with_containers()),
        }
    }

    /// Ends all faults of the network between nodes.
    pub fn heal_links(&self) {
        match self {
            Nodes::Processes(processes) => relay(processes).heal(),
            // Isolated containers are reconnected at the end of their fault.
            Nodes::Containers(_) => {}
        }
    }

    /// Nodes that ended unexpectedly, with the reason. Each event is returned once.
    pub fn ended(&mut self) -> Vec<(usize, String)> {
        match self {
            Nodes::Processes(processes) => {
                let ended = processes.ended().into_iter();
                ended.map(|(node, status)| (node, status.to_string())).collect()
            }
            Nodes::Containers(containers) => containers.ended(),
        }
    }

    /// The last log lines of all nodes.
    pub fn logs(&self) -> String {
        match self {
            Nodes::Processes(processes) => processes.logs(),
            Nodes::Containers(containers) => containers.logs(),
        }
    }
}

fn not_with_containers() -> io::Error {
    io::Error::other("this fault is not possible with containers")
}

fn relay(processes: &Processes) -> &Relay {
    processes.relay().expect("these processes were created behind a relay")
}

/// Replaces the file atomically, so that the node never reads a part of it.
fn write_faults(processes: &Processes, node: usize, faults: Faults) -> io::Result<()> {
    let json = serde_json::to_vec(&faults)?;
    let path = processes.faults_file(node);
    let draft = path.with_extension("draft");
    fs::write(&draft, json)?;
    fs::rename(draft, path)
}
