//! One run: starts a cluster with clients, injects the planned faults, and then checks that the cluster
//! recovers and no data is missing.

mod read_replicas;
mod only_bank;
mod recovery;
mod absence;
mod liveness;
mod lost_zone;
mod power_cut;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::invariants::{ranges, records};
use quorate::client::kv::WriteOptions;
use quorate::client::{Admin, Kv, RequestIds, Sender, sender};
use quorate::env::clock::Clock;
use quorate::env::rng;
use quorate::env::rng::Randomness;
use quorate::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate::node::changes::merge::MergePlan;
use quorate::node::replicas::registry::Registry;
use quorate::placement::PlacementState;
use quorate::raft::Leadership;
use quorate::testkit::linear::CheckResult;
use quorate::testkit::mix::Mix;
use quorate::testkit::mix::layout::Layout;
use quorate::testkit::mix::lost::lost;
use quorate::testkit::observed::{Answer, Observed};
use quorate::testkit::{linear, mix};
use quorate::types::keyspace::in_etcd_keyspace;
use quorate::types::log::RaftRole;
use quorate::types::node::Duty;
use quorate::types::overview::Arrangement;
use quorate::types::policy::Policy;
use quorate::types::rule::{Rule, rule_of};
use quorate::types::shard::ShardDescriptor;
use quorate::types::{GroupId, Key, NodeId, ReplicaId, ShardId};
use tokio::runtime::RngSeed;
use tokio::time::{Instant, sleep};

use super::bank;
use super::bank::Bank;
use super::changes::ChangeReaders;
use super::claims;
use super::cluster::{Cluster, EPOCH_MS, Opened};
use super::copies::{Copies, new_key};
use super::counters::{self, Counters};
use super::crowds::Crowds;
use super::fault::{
    Crash, FIRST_OF_LIVENESS, FIRST_SEAT, Fault, KEYS, Plan, ReadNodes, Scenario, What, has_patient_clients,
};
use super::large_writes::{KIB_APPLY_MS, LargeWrites};
use super::locks::{self, Locks};
use super::net::{CLIENTS, LinkState, Net};
use super::pointers::{self, Pointers};
use super::reverts::{self, Reverts};
use super::sales::{self, Sales};
use super::seats::{self, Seats};
use super::seeds;
use super::slowness::{self, Slowness};
use super::standby::Standby;
use super::trace::Trace;
use super::watch::{Event, Statistics, Watch};
use super::watchers::{Found, Watcher};
use super::weak_reads::{self, WeakReads};

/// Interval between observations of the cluster.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(25);
/// One in this number of observations also compares the states of all shards.
const DEEP: u64 = 8;
/// The same during a fault of minutes. A comparison reads the whole history.
const DEEP_WHILE_SLOW: u64 = 80;
/// Time limit for events in a healthy cluster.
const PATIENCE: Duration = Duration::from_secs(60);
/// Time limit for the first leaders.
const FIRST: Duration = Duration::from_secs(20);
/// How long no log changes before the last crash, and how long the node is down.
const QUIET: Duration = Duration::from_secs(1);
const ABSENCE: Duration = Duration::from_secs(2);
/// Required number of acknowledged writes after the recovery.
const PROGRESS: u64 = 20;
/// The same for transfers between accounts, which are in several shards.
const TRANSFERS: u64 = 5;

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// All violations. Empty if the run succeeded.
    pub violations: Vec<String>,
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Acknowledged transfers between accounts.
    pub transfers: u64,
    /// Number of shards at the end.
    pub shards: usize,
    /// Statistics of the observed events.
    pub statistics: Statistics,
    /// Virtual duration.
    pub lasted: Duration,
    /// Number of trace lines, and their checksum.
    pub trace: (u64, u32),
    /// The kept lines of the trace.
    pub text: String,
}

/// Runs a plan. The seed determines everything.
pub fn run(seed: u64, plan: &Plan, trace_all: bool) -> Outcome {
    seeds::record_panics();
    let mut outcome = in_virtual_time(seed, async {
        let mut run = Run::new(seed, plan, trace_all);
        run.play_scenario(plan).await;
        run.outcome()
    });
    outcome.violations.extend(seeds::panics());
    outcome
}

/// Whether a run has no violation. Ends soon after the first one, because a broken cluster can take minutes to reach the end.
pub fn passes(seed: u64) -> bool {
    seeds::record_panics();
    let (plan, mut has_panicked) = (Plan::of(seed), false);
    let has_no_violation = in_virtual_time(seed, async {
        let mut run = Run::new(seed, &plan, false);
        let watch = Arc::clone(&run.watch);
        let violated = async {
            while watch.violations().is_empty() && !has_panicked {
                sleep(OBSERVE_INTERVAL).await;
                has_panicked = !seeds::panics().is_empty();
            }
        };
        tokio::select! {
            biased;
            () = run.play_scenario(&plan) => {}
            () = violated => {}
        }
        watch.violations().is_empty()
    });
    seeds::panics().is_empty() && !has_panicked && has_no_violation
}

/// Runs a future on this thread, with the random numbers of a seed.
pub fn in_virtual_time<T>(seed: u64, work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build();
    let runtime = runtime.expect("creating a runtime succeeds");
    let _seeded = rng::seed_thread(seed);
    runtime.block_on(work)
}

struct Run {
    seed: u64,
    cluster: Cluster,
    watch: Arc<Watch>,
    trace: Trace,
    began: Instant,
    observations: u64,
    acknowledged: u64,
    transfers: u64,
    shards: usize,
    /// Active faults with their end.
    active: Vec<(Instant, What)>,
    /// The permanent errors of clocks, in milliseconds.
    clock_steps: BTreeMap<NodeId, i64>,
    read_nodes: Option<ReadNodes>,
    slowness: Option<Slowness>,
}

/// The active faults of one node.
#[derive(Debug, Clone, Copy, Default)]
struct NodeFaults {
    paused: bool,
    is_full: bool,
    busy_ms: u64,
    apply_ms: u64,
    clock_jump_ms: i64,
}

impl Run {
    fn new(seed: u64, plan: &Plan, trace_all: bool) -> Run {
        let trace = Trace::new(trace_all);
        let watch = Watch::new(plan.least_voters());
        if plan.has_only_crashes {
            watch.require_availability();
        }
        let net = Net::new(trace.clone(), Arc::clone(&watch));
        Run {
            seed,
            cluster: Cluster::new(net, plan, trace.clone()),
            watch,
            trace,
            began: Instant::now(),
            observations: 0,
            acknowledged: 0,
            transfers: 0,
            shards: 0,
            active: Vec::new(),
            clock_steps: BTreeMap::new(),
            read_nodes: plan.read_nodes,
            slowness: None,
        }
    }

    async fn play_scenario(&mut self, plan: &Plan) {
        match plan.scenario {
            Scenario::Mixed => self.play(plan).await,
            Scenario::Bank => self.play_bank(plan).await,
            Scenario::Liveness { is_placement_paused } => self.play_liveness(plan, is_placement_paused).await,
            Scenario::LostZone => self.play_lost_zone(plan).await,
            Scenario::Recovery => self.play_recovery(plan).await,
            Scenario::Absence(absence) => self.play_absence(absence).await.unwrap_or_default(),
        }
    }

    async fn play(&mut self, plan: &Plan) {
        self.cluster.slow_large_entries(KIB_APPLY_MS);
        self.cluster.prepare_mixed_workload();
        for id in self.cluster.ids() {
            self.cluster.start(id);
        }
        if !self.wait_for("a first leader", FIRST, Run::settled).await {
            return;
        }
        self.apply_settings(plan);
        let target = self.target();
        self.slowness = Slowness::start(&target, plan);
        self.inject_during(plan, 0..plan.clients_from_ms()).await;
        let options = mix::Options {
            clients: 5,
            seed: self.seed,
            request_timeout: Duration::from_secs(6),
            attempt: Duration::from_secs(if has_patient_clients(self.seed) { 6 } else { 1 }),
            pause: Duration::from_millis(15),
            ..mix::Options::default()
        };
        let watcher = Watcher::start(&target).await;
        let mix = Mix::start(&target, &options).expect("there are addresses");
        let (copies, bank) = (Copies::start(&target, &new_key()), Bank::start(&target));
        let (locks, weak_reads) = (Locks::start(&target), WeakReads::start(&target));
        let (counters, crowds) = (Counters::start(&target), Crowds::start(&target));
        let (seats, reverts) = (Seats::start(&target), Reverts::start(&target));
        let sales = Sales::start(&target);
        let pointers = Pointers::start(&target);
        let large_writes = LargeWrites::start(&target);
        // Their keyspace adds two shards, and nearly doubles the time of a run.
        if self.seed % 100 < 10 {
            self.cluster.lists.start();
        }
        let standby = Standby::start(&target, plan);
        let change_readers = ChangeReaders::start(&target, plan);
        bank::borders().into_iter().for_each(|border| self.split_at(border));
        self.inject_faults(plan).await;
        self.slowness
            .take()
            .into_iter()
            .flat_map(Slowness::stop)
            .for_each(|violation| self.watch.report(violation));
        let (mut copies, mut claims) = copies.stop();
        claims.extend(change_readers.stop());
        self.trace.log(format_args!("all faults have ended"));
        self.active.clear();
        self.apply_active_faults();
        self.cluster.heal();
        self.wait_for("every node is open and every group led", PATIENCE, Run::settled_roughly).await;
        self.cluster.must_not_fail();
        self.watch.require_availability();
        let healed = Instant::now();
        let nodes = self.cluster.ids().into_iter();
        let serving = nodes.map(|node| Arrangement::SetDuty { node, duty: Duty::Serve });
        self.arrange(serving.collect());
        let goal = mix.progress().acknowledged + PROGRESS;
        let reached = |_: &Run| match mix.progress().acknowledged >= goal {
            true => Ok(()),
            false => Err(format!("{:?}", mix.progress())),
        };
        self.wait_for("clients can write", PATIENCE, reached).await;
        self.write_everywhere().await;
        self.acknowledged = mix.progress().acknowledged;
        self.wait_for_transfers(&bank).await;
        let goal = watcher.changes().map(|changes| changes + PROGRESS);
        let reached = |_: &Run| match watcher.changes() {
            Some(changes) if Some(changes) < goal => Err(format!("{changes} changes of {goal:?}")),
            Some(_) | None => Ok(()),
        };
        self.wait_for("a watch returns changes", PATIENCE, reached).await;
        let taken = locks.taken();
        let reached =
            |_: &Run| (locks.taken() > taken).then_some(()).ok_or_else(|| "it has not ended".to_owned());
        self.wait_for("a lock is taken again", PATIENCE, reached).await;
        let healthy = Instant::now();
        self.wait_for("the standby catches up", PATIENCE, |_| standby.has_caught_up(healthy)).await;
        if !plan.has_wrong_clocks() {
            self.wait_for("every client of the seats progresses", PATIENCE, |_| {
                seats.have_progressed(healed)
            })
            .await;
        }
        reverts.stop().into_iter().for_each(|violation| self.watch.report(violation));
        seats.stop().await.into_iter().for_each(|violation| self.watch.report(violation));
        standby.stop().await.into_iter().for_each(|violation| self.watch.report(violation));
        locks.stop().into_iter().chain(weak_reads.stop()).for_each(|violation| self.watch.report(violation));
        counters.stop().into_iter().chain(crowds.stop()).for_each(|violation| self.watch.report(violation));
        sales
            .stop()
            .into_iter()
            .chain(large_writes.stop())
            .for_each(|violation| self.watch.report(violation));
        pointers.stop().into_iter().for_each(|violation| self.watch.report(violation));
        self.cluster.lists.stop().into_iter().for_each(|violation| self.watch.report(violation));
        let history = mix.stop().await;
        let sums = bank.stop().await.into_iter();
        let Found { states, claims: watched, violations, .. } = watcher.stop();
        claims.extend(watched);
        claims::violations(&claims, &history).into_iter().for_each(|violation| self.watch.report(violation));
        violations.into_iter().for_each(|violation| self.watch.report(violation));
        copies.extend(states);
        let copied = copies.iter_mut().filter_map(|copy| {
            copy.keys.remove(&locks::KEY);
            copy.keys.remove(&counters::KEY);
            copy.keys.remove(&pointers::DATA);
            copy.keys.remove(&pointers::POINTER);
            copy.keys.remove(&weak_reads::KEY);
            copy.keys.retain(|key, _| {
                !slowness::is_of_probe(key) && !reverts::is_own(key) && in_etcd_keyspace(key).is_none()
            });
            let overbooked = seats::take_seats(&mut copy.keys);
            let oversold = sales::take_numbers(&mut copy.keys);
            let violation = bank::take_accounts(&mut copy.keys).or(overbooked).or(oversold)?;
            Some(format!("copy at {}: {violation}", copy.at))
        });
        sums.chain(copied).for_each(|violation| self.watch.report(violation));
        self.end_late_duties();
        // A node that was slow leads nothing for a while. After that, placement balances the leaders again.
        let Policy { slow_recovery, leader_rest, .. } = Policy::default();
        self.wait_until_placed(slow_recovery + leader_rest).await;
        // Changes by placement would disturb the following checks.
        self.arrange(vec![Arrangement::SetPaused(true)]);
        self.wait_for("placement is paused", PATIENCE, Run::paused).await;
        self.wait_for("replicas are equal", PATIENCE, Run::settled).await;
        self.wait_for("no write is undecided", PATIENCE, Run::decided).await;
        self.watch.copies(&copies, &history);
        self.check_confirmed_sizes();
        self.sleep_beside_silent_read_replica().await;
        self.lose_quiet_leader().await;
        self.check(&target, history, options.clients).await;
        self.wait_for("removed replicas leave no records", PATIENCE, Run::has_no_leftovers).await;
        self.cut_all_power().await;
    }

    /// Ends the node that leads most groups after no log has changed for a while. The heartbeats of such groups
    /// do not go through openraft. `Watch::leaders` limits the time until other nodes lead them.
    async fn lose_quiet_leader(&mut self) {
        let before = self.watch.statistics().quiet_heartbeats;
        let quiet_from = Instant::now() + QUIET;
        let is_quiet = move |run: &Run| match run.watch.statistics().quiet_heartbeats > before {
            true if Instant::now() >= quiet_from => Ok(()),
            true => Err("time passes".to_owned()),
            false => Err("all heartbeats go through openraft, although no log changes".to_owned()),
        };
        self.wait_for("heartbeats are quiet", PATIENCE, is_quiet).await;
        let sleeps = |run: &Run| {
            let mut groups = run.cluster.open().into_iter().flat_map(|(_, opened)| opened.registry.groups());
            groups.any(|group| group.is_asleep()).then_some(()).ok_or_else(|| "all are awake".to_owned())
        };
        self.wait_for("a leader sleeps", PATIENCE, sleeps).await;
        let mut led: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (_, view) in self.led().unwrap_or_default().into_values() {
            if let Some(leader) = view.leader {
                *led.entry(leader.node).or_default() += 1;
            }
        }
        if let Some((node, _)) = led.into_iter().max_by_key(|(_, count)| *count) {
            self.cluster.crash(&[node], Crash::Kill { kept: u64::MAX }, None, ABSENCE);
            self.wait_for("replicas are equal after a restart", PATIENCE, Run::settled).await;
        }
    }

    /// Injects all faults of the plan at their times, from the start of its clients on.
    async fn inject_faults(&mut self, plan: &Plan) {
        self.inject_during(plan, plan.clients_from_ms()..plan.ends_ms() + 500).await;
        if plan.has_most_clocks_right() {
            self.check_timestamps();
        }
    }

    async fn inject_during(&mut self, plan: &Plan, period_ms: Range<u64>) {
        let began = Instant::now();
        let time_of = |at_ms: u64| began + Duration::from_millis(at_ms - period_ms.start);
        let mut faults = plan.faults.iter().filter(|fault| period_ms.contains(&fault.at_ms)).peekable();
        let ends = time_of(period_ms.end);
        while Instant::now() < ends {
            let now = Instant::now();
            while let Some(fault) = faults.next_if(|fault| time_of(fault.at_ms) <= now) {
                self.inject(fault);
            }
            self.repair();
            // Nothing changes during a pause of all nodes, and observing it would take most of the run.
            if !self.active.iter().any(|(_, what)| matches!(what, What::PauseAll { .. })) {
                self.observe();
            }
            sleep(OBSERVE_INTERVAL).await;
        }
    }

    /// No shard is far ahead of the true time.
    fn check_timestamps(&self) {
        let limit_ms = EPOCH_MS + self.began.elapsed().as_millis() as u64 + OBSERVE_AHEAD_MS_MAX;
        for replica in self.cluster.open().into_iter().flat_map(|(_, opened)| opened.registry.shards()) {
            let (shard, last) = (replica.group().id(), replica.reader().last_timestamp());
            if last.wall_ms() > limit_ms {
                self.watch.report(format!("one wrong clock has given {shard} the timestamp {last}"));
            }
        }
    }

    /// No leader measures a confirmed size again, so it must be exact.
    fn check_confirmed_sizes(&self) {
        for replica in self.cluster.open().into_iter().flat_map(|(_, opened)| opened.registry.shards()) {
            let row = replica.reader().row();
            if row.is_size_confirmed
                && let Ok(Some(measured)) = replica.reader().measure_at(&row, &row.descriptor.range)
                && measured.size != row.size
            {
                let shard = row.descriptor.id;
                self.watch
                    .report(format!("{shard} has {:?}, but {:?} is confirmed", measured.size, row.size));
            }
        }
    }

    fn inject(&mut self, fault: &Fault) {
        self.trace.log(format_args!("fault {:?}", fault.what));
        match fault.what.clone() {
            What::Crash { nodes, how, at_step, back_after_ms } => {
                let nodes: Vec<NodeId> = nodes.into_iter().map(NodeId).collect();
                let back = Duration::from_millis(back_after_ms);
                self.cluster.crash(&nodes, how, at_step, back);
            }
            What::Pause { for_ms, .. }
            | What::PauseAll { for_ms }
            | What::ClockJump { for_ms, .. }
            | What::Cut { for_ms, .. }
            | What::Slow { for_ms, .. }
            | What::NarrowLink { for_ms, .. }
            | What::SlowApply { for_ms, .. }
            | What::ClosedPort { for_ms, .. }
            | What::BlockedCaller { for_ms, .. }
            | What::Lossy { for_ms, .. }
            | What::SlowDisk { for_ms, .. }
            | What::FullDisk { for_ms, .. } => {
                let until = Instant::now() + Duration::from_millis(for_ms);
                self.active.push((until, fault.what.clone()));
                self.apply_active_faults();
            }
            What::FailingSync { node, nth } => {
                self.cluster.fail_sync(NodeId(node), nth);
            }
            What::ClockStep { node, by_ms } => {
                self.clock_steps.insert(NodeId(node), by_ms);
                self.apply_active_faults();
            }
            What::Checkpoint { node } => self.checkpoint(NodeId(node)),
            What::Split { key } => self.split(key),
            What::Merge { key } => self.merge(key),
            What::Transfer { key, to } => self.transfer(key, NodeId(to)),
            What::Move { key, to } => self.move_replica(key, NodeId(to)),
            What::Order { key, to } => self.order(key, NodeId(to)),
            What::Duty { node, duty } => {
                let node = NodeId(node);
                self.arrange(vec![Arrangement::SetDuty { node, duty }]);
            }
            What::Rule { prefix, replicas } => self.set_rule(prefix, replicas),
        }
    }

    /// Ends faults that are due.
    fn repair(&mut self) {
        let now = Instant::now();
        let is_over = |(until, _): &mut (Instant, What)| *until <= now;
        let over: Vec<_> = self.active.extract_if(.., is_over).collect();
        for (_, what) in &over {
            self.trace.log(format_args!("end of {what:?}"));
        }
        if !over.is_empty() {
            self.apply_active_faults();
        }
    }

    /// Applies all active faults. Overlapping faults of one kind count only once.
    fn apply_active_faults(&mut self) {
        let mut link_state = LinkState::default();
        let mut nodes: BTreeMap<NodeId, NodeFaults> = BTreeMap::new();
        for (_, what) in &self.active {
            match what {
                What::Pause { node, .. } => nodes.entry(NodeId(*node)).or_default().paused = true,
                What::PauseAll { .. } => {
                    self.cluster.ids().into_iter().for_each(|id| nodes.entry(id).or_default().paused = true);
                }
                What::ClockJump { node, by_ms, .. } => {
                    nodes.entry(NodeId(*node)).or_default().clock_jump_ms = *by_ms;
                }
                What::FullDisk { node, .. } => {
                    nodes.entry(NodeId(*node)).or_default().is_full = true;
                }
                What::SlowDisk { node, busy_ms, .. } => {
                    let known = nodes.entry(NodeId(*node)).or_default();
                    known.busy_ms = known.busy_ms.max(*busy_ms);
                }
                What::SlowApply { node, entry_ms, .. } => {
                    nodes.entry(NodeId(*node)).or_default().apply_ms = *entry_ms;
                }
                What::ClosedPort { node, .. } => {
                    link_state.closed.insert(NodeId(*node));
                }
                What::BlockedCaller { from, to, .. } => {
                    link_state.blocked.insert((NodeId(*from), NodeId(*to)));
                }
                What::Cut { links, .. } => link_state.cut.extend(pairs(links)),
                What::Slow { node, delay_ms, clients, .. } => {
                    let known = link_state.slow.entry(NodeId(*node)).or_default();
                    known.delay_ms = known.delay_ms.max(*delay_ms);
                    known.clients |= clients;
                }
                What::NarrowLink { node, bytes_per_s, .. } => {
                    link_state.narrow.insert(NodeId(*node), *bytes_per_s);
                }
                What::Lossy { lost_per_mille, doubled_per_mille, .. } => {
                    link_state.lost_per_mille = link_state.lost_per_mille.max(*lost_per_mille);
                    link_state.doubled_per_mille = link_state.doubled_per_mille.max(*doubled_per_mille);
                }
                What::Crash { .. }
                | What::FailingSync { .. }
                | What::ClockStep { .. }
                | What::Checkpoint { .. }
                | What::Split { .. }
                | What::Merge { .. }
                | What::Transfer { .. }
                | What::Move { .. }
                | What::Order { .. }
                | What::Duty { .. }
                | What::Rule { .. } => unreachable!("{what:?} has no duration"),
            }
        }
        self.cluster.net.change(|now| *now = link_state);
        for id in self.cluster.ids() {
            let faults = nodes.get(&id).copied().unwrap_or_default();
            self.cluster.pause(id, faults.paused);
            self.cluster.fill_disk(id, faults.is_full);
            self.cluster.slow_disk(id, faults.busy_ms);
            self.cluster.slow_apply(id, faults.apply_ms);
            let step_ms = self.clock_steps.get(&id).copied().unwrap_or(0);
            self.cluster.clock(id).set_offset_ms(step_ms + faults.clock_jump_ms);
        }
    }

    fn observe(&mut self) {
        let ended = self.cluster.collect_ended();
        if !ended.nodes.is_empty() {
            // A crash also removes the faults of the disk.
            self.apply_active_faults();
        }
        for node in ended.nodes {
            self.watch.ended(node);
            self.watch.count(Event::Crash);
        }
        for error in ended.unexpected {
            self.watch.report(error);
        }
        self.observations += 1;
        let is_long = self.slowness.is_some() || self.seed >= FIRST_OF_LIVENESS;
        let deep = self.observations.is_multiple_of(if is_long { DEEP_WHILE_SLOW } else { DEEP });
        let open = self.cluster.open();
        let registries = open.iter().map(|(_, opened)| &*opened.registry);
        self.watch.leaders(registries);
        for (id, opened) in open {
            self.watch.node(id, &opened.registry, deep);
            if let Some(slowness) = &mut self.slowness {
                slowness.observe(id, &opened);
            }
            if let Some(engine) = opened.engine.upgrade() {
                self.watch.range_intents(id, &opened.registry, &*engine);
            }
            if let Some(placement) = opened.registry.placement() {
                self.watch.placement(&placement.state());
            }
        }
    }

    /// Observes the cluster until the condition holds. Records a violation after the time limit.
    async fn wait_for(
        &mut self,
        what: &str,
        within: Duration,
        holds: impl Fn(&Run) -> Result<(), String>,
    ) -> bool {
        let until = Instant::now() + within;
        loop {
            self.observe();
            match holds(self) {
                Ok(()) => return true,
                Err(why) if Instant::now() > until => {
                    self.watch.report(format!("not within {within:?}: {what}: {why}"));
                    return false;
                }
                Err(_) => sleep(OBSERVE_INTERVAL).await,
            }
        }
    }

    /// Checks that every node is open and every group has a leader.
    fn settled_roughly(&self) -> Result<(), String> {
        self.led().map(drop)
    }

    /// Checks that every group has a leader, all replicas have applied the same entries, and no membership
    /// change is in progress.
    fn settled(&self) -> Result<(), String> {
        let led = self.led()?;
        let open: BTreeMap<NodeId, _> = self.cluster.open().into_iter().collect();
        for (id, (leader, view)) in led {
            for replica in &view.replicas {
                let registry = &open[&replica.node].registry;
                let Ok(group) = registry.group(id) else {
                    return Err(format!("{id} is not open on {}", replica.node));
                };
                let other = group.view();
                if group.is_joint() {
                    return Err(format!("{id} has a joint membership"));
                }
                if group.replica() != replica.id {
                    return Err(format!("{id} on {} is not {}", replica.node, replica.id));
                }
                if other.applied_index != view.last_index {
                    return Err(format!(
                        "{id} has applied {} on {}, but its leader {leader} has {}",
                        other.applied_index, replica.node, view.last_index
                    ));
                }
            }
            for (node, opened) in &open {
                let Ok(group) = opened.registry.group(id) else {
                    continue;
                };
                if !view.replicas.iter().any(|replica| replica.id == group.replica()) {
                    return Err(format!("replica {} of {id} was not removed from {node}", group.replica()));
                }
            }
        }
        Ok(())
    }

    /// Intents of keys or ranges and commit records remain nowhere.
    fn decided(&self) -> Result<(), String> {
        for (node, opened) in self.cluster.open() {
            for replica in opened.registry.shards() {
                let row = replica.reader().row();
                if !row.undecided.is_empty() {
                    return Err(format!("{} on {node} has {:?}", row.descriptor.id, row.undecided));
                }
            }
        }
        Ok(())
    }

    fn has_no_leftovers(&self) -> Result<(), String> {
        for (node, opened) in self.cluster.open() {
            let engine = opened.engine.upgrade().ok_or("a node has ended")?;
            records::have_owners(&engine, &opened.registry).map_err(|why| format!("on {node}: {why}"))?;
        }
        Ok(())
    }

    /// The leader of each group, with its view.
    fn led(&self) -> Result<BTreeMap<GroupId, (ReplicaId, quorate::raft::GroupView)>, String> {
        let open = self.cluster.open();
        if open.len() < self.cluster.ids().len() {
            return Err(format!("{} nodes are open", open.len()));
        }
        let mut led = BTreeMap::new();
        let mut known = BTreeSet::new();
        for (_, opened) in &open {
            for group in opened.registry.groups() {
                known.insert(group.id());
                let view = group.view();
                let leads = view.leader.is_some_and(|leader| leader.id == group.replica());
                if view.role == RaftRole::Leader && leads {
                    let newer = led.get(&group.id()).is_none_or(
                        |(_, other): &(ReplicaId, quorate::raft::GroupView)| other.term < view.term,
                    );
                    if newer {
                        led.insert(group.id(), (group.replica(), view));
                    }
                }
            }
        }
        match known.iter().find(|id| !led.contains_key(id)) {
            Some(id) => Err(format!("{id} has no leader")),
            None if known.len() < 2 => Err("there are no groups yet".to_owned()),
            None => Ok(led),
        }
    }

    fn target(&self) -> mix::Target {
        mix::Target {
            channel: self.cluster.net.channel(CLIENTS),
            addresses: self.cluster.ids().iter().map(NodeId::to_string).collect(),
            wall: Clock::virtual_from(1_750_000_000_000, 0),
            started: self.began,
        }
    }

    async fn check(&mut self, target: &mix::Target, mut history: Vec<Observed>, client: u32) {
        let finals = mix::final_reads(target, &history, client, PATIENCE).await;
        let finals = finals.expect("there are addresses");
        let lost = lost(&history, &finals, &Layout::new(""));
        for detail in lost.details {
            self.watch.report(format!("lost: {detail}"));
        }
        for read in finals.iter().filter(|read| !is_found(read)) {
            self.watch.report(format!("cannot be read after the recovery: {:?}", read.asked));
        }
        history.extend(finals);
        match linear::check(&history, &linear::Options::default()) {
            CheckResult::Linearizable(_) => {}
            result @ (CheckResult::Violated(_) | CheckResult::Inconclusive { .. }) => {
                self.watch.report(result.to_string());
            }
        }
        // Placement may have transferred leaders during the check.
        self.wait_for("every group is led", PATIENCE, Run::settled_roughly).await;
        let led = self.led();
        let open: BTreeMap<NodeId, _> = self.cluster.open().into_iter().collect();
        let mut shards: BTreeMap<ShardId, ShardDescriptor> = BTreeMap::new();
        for opened in open.values() {
            for replica in opened.registry.shards() {
                let descriptor = replica.reader().descriptor();
                let leads = led.as_ref().is_ok_and(|led| {
                    let id = GroupId::Shard(descriptor.id);
                    led.get(&id).is_some_and(|(leader, _)| *leader == replica.group().replica())
                });
                if leads {
                    shards.insert(descriptor.id, descriptor);
                }
            }
        }
        let shards: Vec<ShardDescriptor> = shards.into_values().collect();
        self.shards = shards.len();
        if let Err(why) = ranges::cover(&shards) {
            self.watch.report(why);
        }
        for (id, opened) in &open {
            self.watch.node(*id, &opened.registry, true);
        }
    }

    fn checkpoint(&self, id: NodeId) {
        let open = self.cluster.open().into_iter().find(|(node, _)| *node == id);
        if let Some((_, opened)) = open {
            let flush = opened.checkpoints.as_flush();
            tokio::spawn(async move { flush().await });
        }
    }

    /// Writes to every shard, because a leader that cannot propose looks like any other.
    async fn write_everywhere(&mut self) {
        let open = self.cluster.open().into_iter();
        let shards = open.flat_map(|(_, opened)| opened.registry.shards());
        let starts = shards.map(|replica| replica.reader().descriptor().range.start);
        let starts: BTreeSet<Key> = starts.filter(|start| in_etcd_keyspace(start).is_none()).collect();
        let kv = Kv::new(self.sender());
        let writing = tokio::spawn(async move {
            for start in starts {
                // No client writes this key.
                let key = Key::from([&start[..], b"\0none"].concat());
                let options = WriteOptions { deadline: Some(PATIENCE), ..WriteOptions::default() };
                let written = kv.delete(key, options).await;
                written.map_err(|error| format!("after {start:?}: {error}"))?;
            }
            Ok::<(), String>(())
        });
        let has_ended = |_: &Run| match writing.is_finished() {
            true => Ok(()),
            false => Err("some writes have not ended".to_owned()),
        };
        let what = "every shard accepts a write";
        if self.wait_for(what, PATIENCE, has_ended).await
            && let Err(why) = writing.await.expect("it does not panic")
        {
            self.watch.report(format!("violated: {what}: {why}"));
        }
    }

    fn admin(&self) -> Admin {
        Admin::new(self.sender())
    }

    fn sender(&self) -> Arc<Sender> {
        let addresses = self.cluster.ids().iter().map(NodeId::to_string).collect();
        let clock = Clock::virtual_from(1_750_000_000_000, 0);
        let ids = RequestIds::new(move || clock.wall_ms(), || Randomness.bytes());
        let channel = self.cluster.net.channel(CLIENTS);
        let first = Randomness.below(self.cluster.ids().len() as u64) as usize;
        let options = sender::Options {
            attempt: Duration::from_secs(3),
            deadline: Duration::from_secs(6),
            first,
            ..sender::Options::default()
        };
        let sender = Sender::new(channel, addresses, Arc::new(ids), options);
        Arc::new(sender.expect("there are addresses"))
    }

    /// The shard that contains a key, as reported by any node.
    fn shard_of(&self, key: &Key) -> Option<ShardDescriptor> {
        let mut open = self.cluster.open().into_iter();
        open.find_map(|(_, opened)| {
            let replica = opened.registry.shard_of(key).ok()?;
            Some(replica.reader().descriptor())
        })
    }

    fn split(&self, key: u64) {
        self.split_at(key_of(key));
    }

    fn split_at(&self, key: Key) {
        let Some(shard) = self.shard_of(&key) else {
            return;
        };
        let (admin, trace) = (self.admin(), self.trace.clone());
        let watch = Arc::clone(&self.watch);
        tokio::spawn(async move {
            let done = admin.split_shard(shard.id, key, None).await;
            if done.is_ok() {
                watch.count(Event::Split);
            }
            trace.log(format_args!("split of {}: {:?}", shard.id, done.map(|(_, right)| right.id)));
        });
    }

    /// Asks the leader of a shard several times to merge it, as placement does. The merge may be impossible.
    fn merge(&self, key: u64) {
        let Some(left) = self.shard_of(&key_of(key)) else {
            return;
        };
        let mut open = self.cluster.open().into_iter();
        let leading = open.find_map(|(node, opened)| {
            let group = opened.registry.group(left.id.group()).ok()?;
            let leads = matches!(*group.leadership().borrow(), Leadership::Leading { .. });
            leads.then_some((node, opened))
        });
        let Some((node, Opened { registry, merges, life, .. })) = leading else {
            return;
        };
        let trace = self.trace.clone();
        tokio::spawn(life.run(async move {
            for _ in 0..5 {
                let Some(wanted) = local_replicas(&registry, left.id) else {
                    return;
                };
                let done = merges.merge(wanted).await;
                trace.log(format_args!(
                    "merge of {} with {} by {node}: {:?}",
                    wanted.left,
                    wanted.right,
                    done.as_ref().map(|shard| shard.epoch)
                ));
                match done {
                    Ok(_) => return,
                    Err(_) => sleep(Duration::from_millis(300)).await,
                }
            }
        }));
    }

    /// Sends requests to placement one after the other.
    fn arrange(&self, arrangements: Vec<Arrangement>) {
        let (admin, trace) = (self.admin(), self.trace.clone());
        tokio::spawn(async move {
            for arrangement in arrangements {
                let done = admin.arrange(arrangement.clone(), Some(PATIENCE)).await;
                trace.log(format_args!("{arrangement:?}: {:?}", done.is_ok()));
            }
        });
    }

    fn apply_settings(&self, plan: &Plan) {
        let set = |(name, value): (&str, String)| Arrangement::SetSetting {
            name: name.to_owned(),
            value: Some(value),
        };
        self.arrange(plan.settings.iter().cloned().map(set).collect());
    }

    /// The request of a fault is retried, so it can arrive after the one that ends it.
    fn end_late_duties(&self) {
        let Ok(state) = self.placement() else { return };
        for node in self.cluster.ids().into_iter().filter(|node| state.node(*node).duty != Duty::Serve) {
            self.arrange(vec![Arrangement::SetDuty { node, duty: Duty::Serve }]);
        }
    }

    fn order(&self, key: u64, to: NodeId) {
        let Some(shard) = self.shard_of(&key_of(key)) else {
            return;
        };
        let leaving = shard.replicas[Randomness.below(shard.replicas.len() as u64) as usize];
        self.arrange(vec![Arrangement::MoveReplica { shard: shard.id, from: leaving.node, to }]);
    }

    /// Checks that placement is paused. Operators that were started before end long before the final checks.
    fn paused(&self) -> Result<(), String> {
        match self.placement()?.is_paused() {
            true => Ok(()),
            false => Err("placement is not paused".to_owned()),
        }
    }

    /// The state of placement on its leader.
    fn placement(&self) -> Result<Arc<PlacementState>, String> {
        let led = self.led()?;
        let (leader, _) = led.get(&GroupId::Placement).ok_or("placement has no leader")?;
        let mut open = self.cluster.open().into_iter();
        let driver = open.find(|(_, opened)| {
            let group = opened.registry.group(GroupId::Placement);
            group.is_ok_and(|group| group.replica() == *leader)
        });
        let (_, driver) = driver.ok_or("placement's leader is not open")?;
        let reader = driver.registry.placement();
        Ok(reader.ok_or("placement has no state")?.state())
    }

    /// Waits until placement has nothing to do, for `more` than the usual time.
    async fn wait_until_placed(&mut self, more: Duration) {
        const WHAT: &str = "placement has nothing to do";
        let asks_at = Instant::now() + PATIENCE;
        let is_due = move |run: &Run| if Instant::now() < asks_at { run.placed() } else { Ok(()) };
        self.wait_for(WHAT, PATIENCE, is_due).await;
        if self.placed().is_err() {
            let pause = self.pause_after_rejection().await;
            self.wait_for(WHAT, more + pause, Run::placed).await;
        }
    }

    /// Checks that no operator is in progress and each shard has the configured number of replicas, as far as
    /// there are nodes.
    fn placed(&self) -> Result<(), String> {
        let (led, state) = (self.led()?, self.placement()?);
        if let Some((operator, _)) = state.operators().next() {
            return Err(format!("in progress: {operator}"));
        }
        let default = Rule::default();
        for (id, (_, view)) in &led {
            let GroupId::Shard(shard) = id else { continue };
            let shard = state.shard(*shard).ok_or("placement does not know a shard")?;
            let rule = rule_of(state.rules(), &default, &shard.range);
            let wanted = rule.replicas.min(self.cluster.ids().len());
            let has = view.replicas.iter().filter(|replica| !replica.id.is_read_replica()).count();
            if has != wanted {
                return Err(format!("{id} has {has} replicas of {wanted}"));
            }
            self.has_read_replicas(view, &rule.prefix)?;
        }
        Ok(())
    }

    fn transfer(&self, key: u64, to: NodeId) {
        let Some(shard) = self.shard_of(&key_of(key)) else {
            return;
        };
        let (admin, trace) = (self.admin(), self.trace.clone());
        tokio::spawn(async move {
            let group = GroupId::Shard(shard.id);
            let done = admin.transfer_leader(group, Some(to), None).await;
            trace.log(format_args!("transfer of {} to {to}: {done:?}", shard.id));
        });
    }

    /// Adds a replica on a node and removes another one. Only removes one if the node already has a replica.
    fn move_replica(&self, key: u64, to: NodeId) {
        let Some(shard) = self.shard_of(&key_of(key)) else {
            return;
        };
        let (admin, trace) = (self.admin(), self.trace.clone());
        let watch = Arc::clone(&self.watch);
        let victim = shard.replicas[Randomness.below(shard.replicas.len() as u64) as usize];
        tokio::spawn(async move {
            let added = admin.add_replica(shard.id, to, Some(PATIENCE)).await;
            trace.log(format_args!("add of {} on {to}: {:?}", shard.id, added.is_ok()));
            if added.is_ok() && victim.node != to {
                let done = admin.remove_replica(shard.id, victim.id, Some(PATIENCE)).await;
                trace.log(format_args!("removal of {} from {}: {:?}", victim.id, shard.id, done.is_ok()));
                if done.is_ok() {
                    watch.count(Event::Move);
                }
            }
        });
    }

    fn outcome(self) -> Outcome {
        Outcome {
            violations: self.watch.violations(),
            acknowledged: self.acknowledged,
            transfers: self.transfers,
            shards: self.shards,
            statistics: self.watch.statistics(),
            lasted: self.trace.elapsed(),
            trace: self.trace.sum(),
            text: self.trace.text(),
        }
    }
}

/// A shard and the one to its right, as a node currently has them.
fn local_replicas(registry: &Registry, left: ShardId) -> Option<MergePlan> {
    let left = registry.shard(left).ok()?.reader().descriptor();
    let right = registry.shard_of(left.range.end.as_ref()?).ok()?;
    let right = right.reader().descriptor();
    Some(MergePlan { left: left.id, left_epoch: left.epoch, right: right.id, right_epoch: right.epoch })
}

fn is_found(read: &Observed) -> bool {
    matches!(read.answer, Answer::Found(..))
}

fn pairs(links: &[(u64, u64)]) -> Vec<(NodeId, NodeId)> {
    links.iter().map(|(from, to)| (NodeId(*from), NodeId(*to))).collect()
}

/// A key of the mixed workload, an account or a seat.
pub(super) fn key_of(number: u64) -> Key {
    if let Some(seat) = number.checked_sub(FIRST_SEAT) {
        return seats::seat(seat);
    }
    if let Some(account) = number.checked_sub(KEYS) {
        return bank::account(account);
    }
    let kind = ["count", "list", "pair", "reg", "reg", "reg", "set", "span"][(number % 8) as usize];
    Key::from(format!("{kind}/{:04}", number / 8 * 3))
}
