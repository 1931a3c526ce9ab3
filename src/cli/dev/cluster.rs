//! Starts, restarts and stops the processes of the nodes.

use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use tokio::process::Child;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use quorate_tools::commands::common::failure::Failure;
use quorate_tools::commands::common::render::counted;

use super::plan::{Plan, Port};
use super::process::{Process, ended_early, not_ready, spawn};
use super::readiness::{READY_WITHIN, all_ready, probe};

/// Delay before a node that ended is restarted. Long enough to see that the others continue.
const RESTART_AFTER: Duration = Duration::from_secs(3);

/// Time limit for stopping all nodes. Longer than their drain timeout.
const STOP_WITHIN: Duration = Duration::from_secs(20);

struct Node {
    node_index: u16,
    state: State,
}

enum State {
    Running(Box<Process>),
    Restarting { restart_at: Instant },
}

pub(super) struct Cluster {
    plan: Arc<Plan>,
    nodes: Vec<Node>,
    terminate: Signal,
    interrupt: Signal,
}

/// An event of the running cluster.
enum Event {
    Stop,
    Exited(usize, ExitStatus),
    RestartDue(usize),
}

impl Cluster {
    pub(super) fn start(plan: Arc<Plan>) -> Result<Cluster, Failure> {
        let mut cluster = Cluster {
            nodes: Vec::new(),
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            plan,
        };
        for node_index in cluster.plan.node_indexes() {
            let state = State::Running(Box::new(spawn(&cluster.plan, node_index)?));
            cluster.nodes.push(Node { node_index, state });
        }
        Ok(cluster)
    }

    /// Runs until the cluster is stopped or fails to start.
    pub(super) async fn run_until_stopped(&mut self, found: bool) -> Result<(), Failure> {
        let starting = if found { "starting the existing cluster:" } else { "starting" };
        let (nodes, dir) = (counted(self.plan.nodes, "node"), self.plan.dir.display());
        println!("{starting} {nodes} in {dir}");
        let mut ready = Box::pin(all_ready(Arc::clone(&self.plan)));
        let by = Instant::now() + READY_WITHIN;
        loop {
            tokio::select! {
                biased;
                event = self.next() => match event {
                    Event::Stop => return Ok(()),
                    Event::Exited(index, status) => {
                        return Err(ended_early(&self.plan, self.nodes[index].node_index, status));
                    }
                    Event::RestartDue(_) => {}
                },
                () = &mut ready => break,
                () = tokio::time::sleep_until(by) => return Err(self.never_ready().await),
            }
        }
        self.print_ready();
        loop {
            match self.next().await {
                Event::Stop => return Ok(()),
                Event::Exited(index, status) => self.schedule_restart(index, status),
                Event::RestartDue(index) => self.restart(index)?,
            }
        }
    }

    /// The next event. Cancel-safe: it changes nothing.
    async fn next(&mut self) -> Event {
        let events = self.nodes.iter_mut().enumerate().map(|(index, node)| {
            Box::pin(async move {
                match &mut node.state {
                    State::Running(process) => {
                        let status = process.child.wait().await;
                        Event::Exited(index, status.unwrap_or_default())
                    }
                    State::Restarting { restart_at } => {
                        tokio::time::sleep_until(*restart_at).await;
                        Event::RestartDue(index)
                    }
                }
            })
        });
        let first = futures::future::select_all(events);
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Event::Stop,
            _ = self.terminate.recv() => Event::Stop,
            (event, ..) = first => event,
        }
    }

    async fn never_ready(&self) -> Failure {
        let seconds = READY_WITHIN.as_secs();
        for node_index in self.plan.node_indexes() {
            if let Err(reason) = probe(&self.plan, node_index).await {
                return not_ready(&self.plan, node_index, &reason);
            }
        }
        Failure::unreachable(format!("the cluster was not ready within {seconds} s"))
    }

    fn print_ready(&self) {
        let plan = &self.plan;
        match plan.nodes {
            1 => println!("\n1 node is ready:\n"),
            nodes => println!("\n{nodes} nodes are ready:\n"),
        }
        for node in &self.nodes {
            let node_index = node.node_index;
            println!(
                "  {}  clients {}  {}  pid {}  log {}",
                plan.name(node_index),
                plan.address(node_index, Port::Client),
                plan.console(node_index),
                pid(node),
                plan.log(node_index).display()
            );
        }
        let last = plan.nodes - 1;
        println!("\nTry:\n  {} put hello world", plan.program(0));
        println!("  {} get hello", plan.program(last));
        let scheme = if plan.tls { "https" } else { "http" };
        match plan.api.first().map(|node_index| plan.address(*node_index, Port::Api)) {
            Some(address) => {
                println!("  curl{} {scheme}://{address}/v1/keys/hello", plan.certificate_options());
                println!("  {scheme}://{address}/browse/ in a browser");
            }
            None => println!("  (the HTTP API is off: {} is in use)", plan.address(0, Port::Api)),
        }
        match plan.etcd.first() {
            Some(node_index) => {
                let address = plan.address(*node_index, Port::Etcd);
                println!("  etcdctl --endpoints {address}{} put hello world", plan.certificate_options());
            }
            None => println!("\nThe etcd API is off: {} is in use.", plan.address(0, Port::Etcd)),
        }
        if let Some(victim) = self.nodes.get(1) {
            println!("\nStop a node and see that put and get continue:");
            println!("  kill -9 {}", pid(victim));
            println!("{} is restarted after {} s.", plan.name(victim.node_index), RESTART_AFTER.as_secs());
        }
        println!("\nCtrl-C stops the nodes and keeps their data.");
    }

    fn schedule_restart(&mut self, index: usize, status: ExitStatus) {
        let node = &mut self.nodes[index];
        println!(
            "{} ended ({status}); it is restarted in {} s; its log: {}",
            self.plan.name(node.node_index),
            RESTART_AFTER.as_secs(),
            self.plan.log(node.node_index).display()
        );
        node.state = State::Restarting { restart_at: Instant::now() + RESTART_AFTER };
    }

    fn restart(&mut self, index: usize) -> Result<(), Failure> {
        let node = &mut self.nodes[index];
        node.state = State::Running(Box::new(spawn(&self.plan, node.node_index)?));
        println!("{} is running again, pid {}", self.plan.name(node.node_index), pid(node));
        Ok(())
    }

    /// Closes the standard input of all children and waits for their end. After a time limit or a second
    /// Ctrl-C, kills those that still run, which is safe: acknowledged writes are on disk.
    pub(super) async fn stop(mut self) -> Result<(), Failure> {
        let nodes = std::mem::take(&mut self.nodes);
        let children = nodes.into_iter().filter_map(|node| match node.state {
            // This drops the standard input.
            State::Running(process) => Some((node.node_index, process.child)),
            State::Restarting { .. } => None,
        });
        let mut children: Vec<(u16, Child)> = children.collect();
        let waits = children.iter_mut().map(|(_, child)| child.wait());
        let all = futures::future::join_all(waits);
        let late = tokio::select! {
            biased;
            _ = all => None,
            _ = self.interrupt.recv() => Some("killed after the second Ctrl-C"),
            _ = tokio::time::sleep(STOP_WITHIN) => Some("did not stop in time; killed"),
        };
        let Some(how) = late else {
            return Ok(());
        };
        for (node_index, child) in &mut children {
            if child.try_wait()?.is_none() {
                println!("{}: {how}", self.plan.name(*node_index));
                child.kill().await?;
            }
        }
        Ok(())
    }
}

fn pid(node: &Node) -> String {
    match &node.state {
        State::Running(process) => process.child.id().map_or_else(|| "?".to_owned(), |pid| pid.to_string()),
        State::Restarting { .. } => "-".to_owned(),
    }
}
