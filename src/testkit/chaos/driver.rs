//! Runs the plan from `schedule.rs` and collects the `Findings`, from which `evaluation.rs` decides the verdict.
//!
//! 1. `wait_formed` waits for the cluster, and `Changer::spread` distributes the shards if the plan has changes.
//! 2. `Run::start` starts the clients and the watcher of leaders.
//! 3. `Run::inject_all` injects and reverts the faults, one after the other.
//! 4. `Run::heal` waits until the cluster has recovered.
//! 5. `Run::finish` stops the clients, reads all keys and compares the replicas.
//! 6. `Changer::restore_settings` gives a cluster of containers its own settings of placement again.
//!
//! An **error** means that the test could not begin, so there is no verdict. If a fault cannot be injected or ended, the run
//! ends early, and the findings so far still count. A **violation** means that the
//! cluster misbehaved: a node ended unexpectedly or did not recover in time, replicas differ, or placement did not accept
//! its settings afterward. The run continues after a violation, and its verdict is inconsistent.
//!
//! Paused nodes are resumed and disconnected nodes reconnected before a run ends, unless the process is killed. A run
//! that is stopped early still reads the remaining data and can be evaluated.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use quorate_api::error::Error;
use quorate_api::wire::request::Channel;
use quorate_base::env::clock::Clock;
use quorate_base::env::faults::Faults;
use quorate_base::env::rng::Randomness;
use quorate_base::types::Key;
use quorate_client::{RequestIds, Sender, sender};

use crate::chaos::changer::Changer;
use crate::chaos::evaluation::{ExecutedChange, Findings};
use crate::chaos::fault::FaultAction;
use crate::chaos::gaps::InjectedFault;
use crate::chaos::nodes::Nodes;
use crate::chaos::schedule::{Planned, Schedule};
use crate::chaos::watcher::ObservedLeaders;
use crate::chaos::{settled, watcher};
use crate::mix;
use crate::mix::layout::{Kind, Layout};
use crate::mix::{Mix, Target, final_reads};
use crate::observed::{Answer, Moment};

/// How long the cluster may take to become ready, at the start and after the last fault.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Time limit for all final reads.
const READ_WITHIN: Duration = Duration::from_secs(60);
/// Interval between checks of a condition.
const POLL: Duration = Duration::from_millis(100);
/// After this number of further acknowledged writes, the cluster counts as healthy.
const HEALTHY_WRITES: u64 = 20;
/// How long the next fault is delayed until the cluster is healthy.
const HEALTHY_WITHIN: Duration = Duration::from_secs(15);
/// How long clients continue after the cluster has recovered.
const CLIENTS_CONTINUE: Duration = Duration::from_secs(1);
/// Results of changes that were not processed yet. Full: the next change waits.
const CHANGES_WAITING_MAX: usize = 64;

/// The plan of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The faults and changes with their times.
    pub schedule: Schedule,
    /// Duration of the fault phase.
    pub duration: Duration,
    /// The clients.
    pub mix: mix::Options,
    /// Whether the run itself splits and moves shards.
    pub changes: bool,
}

/// What the command shows in its progress line.
#[derive(Debug, Clone, Default)]
pub struct RunProgress {
    /// The current action.
    pub activity: String,
    /// Number of completed faults.
    pub faults_done: usize,
    /// Time since the clients started.
    pub elapsed: Duration,
    /// The progress of the clients.
    pub progress: mix::Progress,
    pub leader_changes: usize,
    pub shards: usize,
}

/// Publishes the progress of a run.
pub type ProgressSender = watch::Sender<RunProgress>;

/// Runs the plan until its end, or until `stop` becomes true. The cluster keeps running without faults.
///
/// # Errors
/// If the cluster did not start. Then there is no result.
pub fn run<'a>(
    nodes: &'a mut Nodes,
    channel: Arc<dyn Channel>,
    plan: &'a Plan,
    progress: &'a ProgressSender,
    stop: watch::Receiver<bool>,
) -> futures::future::LocalBoxFuture<'a, io::Result<Findings>> {
    // Boxed, so that its code is compiled with this package and not again with the caller.
    Box::pin(run_plan(nodes, channel, plan, progress, stop))
}

async fn run_plan(
    nodes: &mut Nodes,
    channel: Arc<dyn Channel>,
    plan: &Plan,
    progress: &ProgressSender,
    stop: watch::Receiver<bool>,
) -> io::Result<Findings> {
    let target =
        Target { channel, addresses: nodes.addresses(), wall: Clock::system(), started: Instant::now() };
    set_activity(progress, "waiting for the cluster");
    wait_formed(nodes, &target).await?;

    let changer = Changer::new(sender(&target)?, target.clone(), split_keys(&plan.mix));

    // Containers keep running after the command. With the settings of a run, they would replace each node that restarts.
    let must_restore = plan.changes && matches!(nodes, Nodes::Containers(_));
    let saved = if must_restore { with_retries(|| changer.save_settings()).await? } else { Vec::new() };

    let findings = run_faults(nodes, target, &changer, plan, progress, stop).await;
    let Err(error) = with_retries(|| changer.restore_settings(&saved)).await else {
        return findings;
    };

    let not_restored = format!("the settings of placement could not be restored: {error}");
    let mut findings = findings.map_err(|error| io::Error::other(format!("{error}; {not_restored}")))?;
    findings.violations.push(not_restored);
    Ok(findings)
}

async fn run_faults(
    nodes: &mut Nodes,
    target: Target,
    setup: &Changer,
    plan: &Plan,
    progress: &ProgressSender,
    stop: watch::Receiver<bool>,
) -> io::Result<Findings> {
    if plan.changes {
        set_activity(progress, "distributing the shards");
        with_retries(|| setup.spread()).await?;
    }

    // Restart the clock, so that the setup does not count toward the times of the schedule and the history.
    let target = Target { started: Instant::now(), ..target };
    let mut run = Run::start(nodes, target, plan, progress, stop)?;
    let changer = Changer::new(sender(&run.target)?, run.target.clone(), split_keys(&plan.mix));
    run.failure = run.inject_all(changer).await.err().map(|error| error.to_string());
    run.heal().await;
    run.finish().await
}

/// The keys at which shards may be split: between kinds of keys, inside some kinds, and once inside a group
/// of keys that is written together, so that some writes span shards.
fn split_keys(mix: &mix::Options) -> Vec<Key> {
    let layout = Layout::new(&mix.prefix);
    let registers = mix.counts.registers;
    let mut split_keys = vec![
        layout.counter(0),
        layout.collection(Kind::List, 0, 0),
        layout.pair(0, 2),
        layout.pair(1, 0),
        layout.register(registers / 4),
        layout.register(registers / 2),
        layout.register(registers * 3 / 4),
        layout.collection(Kind::Set, 0, 0),
        layout.span(0, 0),
        layout.span(0, 4),
        layout.span(1, 0),
    ];

    split_keys.sort();
    split_keys.dedup();
    split_keys
}

fn sender(target: &Target) -> io::Result<Arc<Sender>> {
    let wall = target.wall.clone();
    let ids = RequestIds::new(move || wall.wall_ms(), || Randomness.bytes());
    let options = sender::Options::default();
    let channel = Arc::clone(&target.channel);
    let sender =
        Sender::new(channel, target.addresses.clone(), Arc::new(ids), options).map_err(to_io_error)?;
    Ok(Arc::new(sender))
}

fn to_io_error(error: Error) -> io::Error {
    io::Error::other(error.to_string())
}

fn set_activity(progress: &ProgressSender, activity: impl Into<String>) {
    progress.send_modify(|current| current.activity = activity.into());
}

/// Waits until the cluster is ready. An error includes the nodes' logs, which say why a node ended.
async fn wait_formed(nodes: &mut Nodes, target: &Target) -> io::Result<()> {
    let names = nodes.names();
    let deadline = Instant::now() + READY_WITHIN;
    loop {
        if let Some((node, exit_status)) = nodes.ended().into_iter().next() {
            let name = &names[node];
            let logs = nodes.logs();
            return Err(io::Error::other(format!("{name} ended ({exit_status})\n{logs}")));
        }

        match settled::ready(target, &names).await {
            Ok(()) => return Ok(()),
            Err(why) if Instant::now() > deadline => {
                let limit = READY_WITHIN.as_secs();
                let logs = nodes.logs();
                let what = format!("after {limit} s {why}\n{logs}");
                return Err(io::Error::new(io::ErrorKind::TimedOut, what));
            }
            Err(_) => tokio::time::sleep(POLL).await,
        }
    }
}

/// Retries all errors, since placement may not be ready yet.
async fn with_retries<T, F: Future<Output = Result<T, Error>>>(attempt: impl Fn() -> F) -> io::Result<T> {
    let deadline = Instant::now() + READY_WITHIN;
    loop {
        match attempt().await {
            Ok(answer) => return Ok(answer),
            Err(error) if Instant::now() > deadline => return Err(to_io_error(error)),
            Err(_) => tokio::time::sleep(POLL).await,
        }
    }
}

/// A run in progress.
struct Run<'a> {
    nodes: &'a mut Nodes,
    names: Vec<String>,
    target: Target,
    plan: &'a Plan,
    progress: &'a ProgressSender,
    stop: watch::Receiver<bool>,
    mix: Mix,
    observed_leaders: ObservedLeaders,
    /// Stops with the run.
    watcher: JoinSet<()>,

    // The remaining fields become part of `Findings`, which documents them.
    faults: Vec<InjectedFault>,
    changes: Vec<ExecutedChange>,
    violations: Vec<String>,
    failure: Option<String>,
    healed: Moment,
    interrupted: bool,
    late: Duration,
    skipped_faults: usize,
}

impl<'a> Run<'a> {
    fn start(
        nodes: &'a mut Nodes,
        target: Target,
        plan: &'a Plan,
        progress: &'a ProgressSender,
        stop: watch::Receiver<bool>,
    ) -> io::Result<Run<'a>> {
        let observed_leaders = ObservedLeaders::default();
        let mut watcher = JoinSet::new();
        watcher.spawn(watcher::watch(target.clone(), observed_leaders.clone()));

        Ok(Run {
            names: nodes.names(),
            nodes,
            mix: Mix::start(&target, &plan.mix).map_err(to_io_error)?,
            watcher,
            observed_leaders,
            target,
            plan,
            progress,
            stop,
            faults: Vec::new(),
            changes: Vec::new(),
            violations: Vec::new(),
            failure: None,
            healed: Moment(0),
            interrupted: false,
            late: Duration::ZERO,
            skipped_faults: 0,
        })
    }

    /// Injects each fault at its time, until the end of the fault phase or until the run is stopped.
    async fn inject_all(&mut self, changer: Changer) -> io::Result<()> {
        let (report, mut changes) = mpsc::channel(CHANGES_WAITING_MAX);
        let mut tasks = JoinSet::new();
        if self.plan.changes {
            let planned = self.plan.schedule.changes.clone();
            tasks.spawn(changer.run(planned, report));
        }

        self.set_activity("no fault");
        for planned in &self.plan.schedule.faults {
            if !self.wait_until(planned.at).await {
                break;
            }
            if !self.wait_healthy().await {
                break;
            }

            // The first fault is never skipped: a run without faults is inconclusive.
            let is_out_of_time = self.target.started.elapsed() >= self.plan.duration;
            if is_out_of_time && !self.faults.is_empty() {
                self.skipped_faults = self.plan.schedule.faults.len() - self.faults.len();
                break;
            }

            self.run_fault(planned).await?;
            self.set_activity("no fault");
            while let Ok(change) = changes.try_recv() {
                self.changes.push(change);
            }
        }

        self.wait_until(self.plan.duration).await;
        tasks.shutdown().await;
        while let Ok(change) = changes.try_recv() {
            self.changes.push(change);
        }
        Ok(())
    }

    /// Waits until writes are acknowledged again, or until a time limit. The effect of a fault is only
    /// visible on a healthy cluster. Returns false if the run was stopped.
    async fn wait_healthy(&mut self) -> bool {
        let goal = self.mix.progress().acknowledged + HEALTHY_WRITES;
        let deadline = Instant::now() + HEALTHY_WITHIN;
        while self.mix.progress().acknowledged < goal && Instant::now() < deadline {
            if !self.wait(POLL).await {
                return false;
            }
        }
        !self.is_stopped()
    }

    /// Injects one fault, reverts it after its duration, and records it.
    async fn run_fault(&mut self, planned: &Planned) -> io::Result<()> {
        let action = planned.fault.action(self.observed_leaders.leader());
        let what = action.describe(&self.names);
        self.set_activity(what.clone());

        let began = self.target.moment();
        let injected = self.inject(&action, planned.lasts).await;
        // Revert even if the injection failed, so that no fault remains.
        let reverted = self.revert(&action);
        injected.and(reverted)?;

        self.faults.push(InjectedFault {
            kind: planned.fault.kind,
            what,
            began,
            ended: self.target.moment(),
        });
        self.progress.send_modify(|current| current.faults_done += 1);
        Ok(())
    }

    /// Starts the fault and returns when it is due to be reverted.
    async fn inject(&mut self, action: &FaultAction, lasts: Duration) -> io::Result<()> {
        match action {
            FaultAction::Kill(nodes) => self.nodes.kill(nodes)?,
            FaultAction::Pause(nodes) => self.nodes.pause(nodes)?,
            FaultAction::Restart(nodes) => return self.rolling_restart(nodes).await,
            FaultAction::Net(links, rule) => self.nodes.set_links(links, *rule)?,
            FaultAction::Isolate(node) => self.nodes.set_isolated(*node, true)?,
            FaultAction::Flap(node, interval) => return self.flap(*node, *interval, lasts).await,
            FaultAction::SlowSync(nodes, delay) => {
                let faults = Faults {
                    sync_delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX),
                    ..Faults::default()
                };
                self.set_faults(nodes, faults)?;
            }
            FaultAction::Full(nodes) => {
                let faults = Faults { full: true, ..Faults::default() };
                self.set_faults(nodes, faults)?;
            }
            FaultAction::Clock(node, offset_ms) => {
                let faults = Faults { clock_offset_ms: *offset_ms, ..Faults::default() };
                self.set_faults(&[*node], faults)?;
            }
        }

        self.wait(lasts).await;
        Ok(())
    }

    fn revert(&mut self, action: &FaultAction) -> io::Result<()> {
        match action {
            FaultAction::Kill(nodes) => self.nodes.start(nodes),
            FaultAction::Pause(nodes) => self.nodes.resume(nodes),
            FaultAction::Restart(_) => Ok(()),
            FaultAction::Net(..) => {
                self.nodes.heal_links();
                Ok(())
            }
            FaultAction::Isolate(node) | FaultAction::Flap(node, _) => self.nodes.set_isolated(*node, false),
            FaultAction::SlowSync(nodes, _) | FaultAction::Full(nodes) => {
                self.set_faults(nodes, Faults::default())
            }
            FaultAction::Clock(node, _) => self.set_faults(&[*node], Faults::default()),
        }
    }

    /// Replaces the disk and clock faults of these nodes.
    fn set_faults(&self, nodes: &[usize], faults: Faults) -> io::Result<()> {
        for node in nodes {
            self.nodes.fail(*node, faults)?;
        }
        Ok(())
    }

    /// Restarts one node at a time. A node that is not ready again in time is a violation.
    async fn rolling_restart(&mut self, nodes: &[usize]) -> io::Result<()> {
        for node in nodes {
            if self.is_stopped() {
                break;
            }
            self.nodes.restart(*node).await?;

            let deadline = Instant::now() + READY_WITHIN;
            while let Err(why) = settled::node(&self.target, &self.names, *node).await {
                if Instant::now() > deadline {
                    self.violations.push(format!("after a restart: {why}"));
                    break;
                }
                if !self.wait(POLL).await {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Alternately isolates and reconnects a node, for `interval` each.
    async fn flap(&mut self, node: usize, interval: Duration, lasts: Duration) -> io::Result<()> {
        let deadline = Instant::now() + lasts;
        let mut isolated = true;
        while Instant::now() < deadline && !self.is_stopped() {
            self.nodes.set_isolated(node, isolated)?;
            self.wait(interval).await;
            isolated = !isolated;
        }
        Ok(())
    }

    /// Ends all faults and waits until every replica is ready. Exceeding the time limit is a violation, unless the run has
    /// failed: then a fault may remain.
    async fn heal(&mut self) {
        self.set_activity("ending all faults");
        self.nodes.heal_links();
        self.interrupted = self.is_stopped();
        self.healed = self.target.moment();

        let deadline = Instant::now() + if self.failure.is_some() { HEALTHY_WITHIN } else { READY_WITHIN };
        loop {
            self.restart_ended_nodes();
            self.show_progress();
            match settled::ready(&self.target, &self.names).await {
                Ok(()) => break,
                Err(_) if Instant::now() > deadline && self.failure.is_some() => break,
                Err(why) if Instant::now() > deadline => {
                    let limit = READY_WITHIN.as_secs();
                    self.violations.push(format!("{limit} s after the last fault: {why}"));
                    break;
                }
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }

        tokio::time::sleep(CLIENTS_CONTINUE).await;
    }

    /// Stops the clients, reads the remaining data and compares the replicas.
    async fn finish(mut self) -> io::Result<Findings> {
        self.restart_ended_nodes();
        self.show_progress();
        self.watcher.shutdown().await;
        let history = self.mix.stop().await;
        let ended = self.target.moment();

        set_activity(self.progress, "reading all keys");
        let final_reader = self.plan.mix.clients;
        let mut finals =
            final_reads(&self.target, &history, final_reader, READ_WITHIN).await.map_err(to_io_error)?;

        // After a failure, a fault may remain. It can keep keys unreadable, and replicas behind.
        if self.failure.is_none() {
            set_activity(self.progress, "comparing the replicas");
            self.violations.extend(settled::differences(&self.target, &self.names).await);
        } else if finals.iter().any(|read| !matches!(read.answer, Answer::Found(..))) {
            finals.clear();
        }
        for (node, exit_status) in self.nodes.ended() {
            let name = &self.names[node];
            self.violations.push(format!("{name} ended unexpectedly at the end ({exit_status})"));
        }

        Ok(Findings {
            seed: self.plan.mix.seed,
            nodes: self.names,
            duration: self.plan.duration,
            prefix: self.plan.mix.prefix.clone(),
            history,
            finals,
            faults: self.faults,
            changes: self.changes,
            leaders: self.observed_leaders.log(),
            healed: self.healed,
            ended,
            violations: self.violations,
            failure: self.failure,
            interrupted: self.interrupted,
            late: self.late,
            skipped_faults: self.skipped_faults,
        })
    }

    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Restarts nodes that ended unexpectedly, so that the run can continue, and records this as a violation.
    fn restart_ended_nodes(&mut self) {
        for (node, exit_status) in self.nodes.ended() {
            let name = &self.names[node];
            let at_ms = self.target.moment().0 / 1_000;
            self.violations.push(format!("{name} ended unexpectedly at {at_ms} ms ({exit_status})"));
            if let Err(error) = self.nodes.start(&[node]) {
                self.violations.push(format!("{name} could not be restarted: {error}"));
            }
        }
    }

    fn set_activity(&self, activity: impl Into<String>) {
        let activity = activity.into();
        self.progress.send_modify(|current| current.activity = activity);
    }

    fn show_progress(&self) {
        let counts = self.observed_leaders.counts();
        self.progress.send_modify(|current| {
            current.elapsed = self.target.started.elapsed();
            current.progress = self.mix.progress();
            current.leader_changes = counts.leader_changes;
            current.shards = counts.shards;
        });
    }

    /// Returns false if the run was stopped.
    async fn wait(&mut self, time: Duration) -> bool {
        let passed = self.target.started.elapsed();
        self.wait_until(passed + time).await
    }

    /// Waits until this time after the start of the run. Returns false if the run was stopped.
    ///
    /// Meanwhile restarts nodes that ended, publishes the progress, and measures how late its own timers fire.
    async fn wait_until(&mut self, elapsed: Duration) -> bool {
        let deadline = self.target.started + elapsed;
        loop {
            self.restart_ended_nodes();
            self.show_progress();
            if self.is_stopped() {
                return false;
            }
            let now = Instant::now();
            if now >= deadline {
                return true;
            }

            let until = deadline.min(now + POLL);
            tokio::select! {
                biased;
                _ = self.stop.wait_for(|stop| *stop) => return false,
                () = tokio::time::sleep_until(until) => {}
            }
            self.late = self.late.max(until.elapsed());
        }
    }
}
