//! A short run in which a majority is lost during splits, merges and writes to several shards, and the cluster is recovered.
//!
//! Survivors lag behind, and end at any step of the recovery. Afterwards the lost nodes start again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::TryStreamExt;
use quorate::client::Kv;
use quorate::client::kv::ScanOptions;
use quorate::env::rng::{Randomness, Seeded};
use quorate::error::{Error, Result};
use quorate::types::recovery::{RecoveryReport, RecoveryRequest};
use quorate::types::rule::{Rule, rule_of};
use quorate::types::shard::{Epoch, ShardDescriptor};
use quorate::types::{GroupId, KeyRange, NodeId, ReplicaId, Timestamp};
use quorate::wire::request::{Call, CreateReplica, InternalRequest, Page};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::super::cluster::EPOCH_MS;
use super::super::fault::{Plan, crash};
use super::super::invariants::ranges;
use super::super::ledger::Ledger;
use super::super::net::CLIENTS;
use super::super::watch::Event;
use super::{FIRST, OBSERVE_INTERVAL, PATIENCE, Run};

/// Requests of the administrator, of which some fail because a survivor ends.
const ATTEMPTS_MAX: usize = 30;
/// Writes that are acknowledged after the recovery.
const LATER_WRITES: usize = 10;
/// A recovery gives its shards a bounds epoch above this.
const RECOVERED_BOUNDS: u64 = 1_000_000;

impl Run {
    pub(super) async fn play_recovery(&mut self, plan: &Plan) {
        self.cluster.introduce_nodes();
        self.cluster.ids().into_iter().for_each(|id| self.cluster.start(id));
        if !self.wait_for("a first leader", FIRST, Run::settled).await {
            return;
        }
        self.split_accounts().await;
        let ledger = Ledger::start(&self.target());
        self.inject_until_loss(plan).await;
        let mut randomness = Seeded::new(self.seed);
        let lost = self.lose_majority(&mut randomness).await;
        let Some((report, confirmed_at)) = self.recover(&lost, None, &mut randomness).await else {
            return;
        };
        self.create_late_replica(&report);
        // As the warning of the command asks for.
        if let Some(nodes) = self.read_nodes.as_mut() {
            nodes.are_read_only = false;
            self.set_rule("", 3);
        }
        self.check_lost_nodes_stop(&lost).await;
        let goal = ledger.acknowledged() + LATER_WRITES;
        let reached =
            |_: &Run| (ledger.acknowledged() >= goal).then_some(()).ok_or_else(|| "too few".to_owned());
        self.wait_for("clients can write", PATIENCE, reached).await;
        let writes = ledger.stop().await;
        (self.acknowledged, self.transfers) = writes.acknowledged();
        self.write_everywhere().await;
        self.wait_for("every key has one shard with all replicas", PATIENCE, Run::replicated).await;
        self.wait_for("no write is undecided", PATIENCE, Run::decided).await;
        let pages = Kv::new(self.sender()).scan(ScanOptions::of(KeyRange::ALL));
        match pages.try_collect::<Vec<Page>>().await {
            Ok(pages) => {
                let found = pages.into_iter().flat_map(|page| page.items);
                let found = found.map(|item| (item.key, item.versioned.version)).collect();
                writes
                    .violations(&found, &report, confirmed_at)
                    .into_iter()
                    .for_each(|it| self.watch.report(it));
            }
            Err(error) => self.watch.report(format!("the keys cannot be read: {error}")),
        }
    }

    /// Returns directly after the last fault, whose effects are still under way.
    async fn inject_until_loss(&mut self, plan: &Plan) {
        let began = Instant::now();
        for fault in &plan.faults {
            while began.elapsed() < Duration::from_millis(fault.at_ms) {
                self.repair();
                self.observe();
                sleep(OBSERVE_INTERVAL).await;
            }
            self.inject(fault);
        }
    }

    /// Ends a majority of some group within a short time, and sometimes restarts a survivor.
    async fn lose_majority(&mut self, randomness: &mut Seeded) -> Vec<NodeId> {
        let lost = self.victims(randomness);
        for node in &lost {
            sleep(Duration::from_millis(randomness.below(40))).await;
            self.cluster.lose(*node, crash(randomness));
        }
        self.active.clear();
        self.apply_active_faults();
        if randomness.below(3) == 0 {
            self.end_survivor(None, randomness);
        }
        let open = |run: &Run| match run.cluster.open().len() == run.cluster.ids().len() {
            true => Ok(()),
            false => Err("some are not".to_owned()),
        };
        self.wait_for("the survivors are open", PATIENCE, open).await;
        lost
    }

    /// The nodes of a majority or of all voters of one group, except for one node with a replica of placement.
    fn victims(&self, randomness: &mut Seeded) -> Vec<NodeId> {
        let open = self.cluster.open().into_iter();
        let groups: Vec<_> =
            open.flat_map(|(_, opened)| opened.registry.groups()).filter(|it| !it.is_new()).collect();
        let nodes_of =
            |group: &quorate::raft::Group| group.membership().nodes.into_values().collect::<Vec<_>>();
        let placement = groups.iter().filter(|group| group.id() == GroupId::Placement);
        let hosts = placement
            .max_by_key(|group| group.view().last_index)
            .map(nodes_of)
            .expect("it is open somewhere");
        let spared = hosts[randomness.below(hosts.len() as u64) as usize];
        let replicas = groups[randomness.below(groups.len() as u64) as usize].view().replicas;
        let mut nodes: Vec<NodeId> =
            replicas.iter().filter(|it| !it.id.is_read_replica()).map(|it| it.node).collect();
        let has_read_replica = nodes.len() < replicas.len();
        let count = nodes.len() / 2 + 1 + usize::from(randomness.below(4) == 0 || has_read_replica);
        nodes.retain(|node| *node != spared);
        while nodes.len() > count {
            nodes.remove(randomness.below(nodes.len() as u64) as usize);
        }
        nodes
    }

    fn end_survivor(&mut self, at_step: Option<u64>, randomness: &mut Seeded) {
        let survivors = self.cluster.ids();
        let node = survivors[randomness.below(survivors.len() as u64) as usize];
        self.cluster.crash(&[node], crash(randomness), at_step, Duration::from_millis(randomness.below(500)));
    }

    /// Acts as an administrator, who repeats the command after errors. Returns the confirmed plan, and the time of the
    /// confirmation. Without `through`, each request goes to any survivor.
    pub(super) async fn recover(
        &mut self,
        lost: &[NodeId],
        through: Option<NodeId>,
        randomness: &mut Seeded,
    ) -> Option<(RecoveryReport, Timestamp)> {
        let lost_names = lost.iter().map(NodeId::to_string).collect();
        let mut request = RecoveryRequest { lost: lost_names, plan: None, accept_loss: true, users: None };
        let (mut confirmed, mut interruptions) = (None, randomness.below(3));
        for _ in 0..ATTEMPTS_MAX {
            let answer = self.request(&request, through, randomness);
            let is_interrupted = request.plan.is_some() && interruptions > 0;
            if is_interrupted {
                interruptions -= 1;
                self.interrupt(&request, (lost, &answer), randomness).await;
            }
            self.observe_until(|_| answer.is_finished()).await;
            let answer = answer.await.expect("it does not panic");
            self.trace.log(format_args!("{request:?}: {answer:?}"));
            match answer {
                Ok(report) if request.plan.is_none() => {
                    request.plan = Some(report.plan.clone());
                    confirmed = Some((
                        report,
                        Timestamp::from_wall(EPOCH_MS + self.began.elapsed().as_millis() as u64),
                    ));
                }
                Ok(_) => {
                    self.cluster.cancel_crashes();
                    self.count_recovery(confirmed.as_ref().map(|(report, _)| report));
                    return confirmed;
                }
                Err(Error::Invalid { field, .. }) if field == "plan" => request.plan = None,
                // The group has changed its members in the last moment.
                Err(Error::Invalid { reason, .. }) if reason.contains("nothing to recover") => return None,
                Err(_) => sleep(Duration::from_millis(300)).await,
            }
        }
        self.watch.report(format!("the recovery has not succeeded in {ATTEMPTS_MAX} attempts"));
        None
    }

    fn request(
        &self,
        request: &RecoveryRequest,
        through: Option<NodeId>,
        randomness: &mut Seeded,
    ) -> JoinHandle<Result<RecoveryReport>> {
        let (admin, request, survivors) = (self.admin(), request.clone(), self.cluster.ids());
        let address =
            through.unwrap_or(survivors[randomness.below(survivors.len() as u64) as usize]).to_string();
        tokio::spawn(async move { admin.recover(&address, request, 2 * PATIENCE).await })
    }

    /// Ends a survivor at some step of the recovery, or lets a second request run at the same time.
    async fn interrupt(
        &mut self,
        request: &RecoveryRequest,
        (lost, answer): (&[NodeId], &JoinHandle<Result<RecoveryReport>>),
        randomness: &mut Seeded,
    ) {
        self.watch.count(Event::InterruptedRecovery);
        if randomness.below(4) == 0 {
            sleep(Duration::from_millis(Randomness.below(500))).await;
            return drop(self.request(request, None, randomness));
        }
        if randomness.below(4) != 0 {
            let is_fenced =
                |run: &Run| run.cluster.open().iter().any(|(_, it)| it.members.removed(lost[0]).is_some());
            self.observe_until(|run| answer.is_finished() || is_fenced(run)).await;
        }
        let at_step = randomness.below(48);
        self.end_survivor(Some(at_step), randomness);
    }

    /// A leader without a majority was adding a replica, and its request arrives only now.
    fn create_late_replica(&self, report: &RecoveryReport) {
        let (Some(old), Some(node)) = (report.shards.first(), self.cluster.ids().pop()) else {
            return;
        };
        let descriptor = ShardDescriptor {
            id: old.shard,
            range: old.range.clone(),
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        let request =
            InternalRequest::create_replica(CreateReplica { descriptor, replica: ReplicaId(9_000) });
        let call = Call { request, deadline: PATIENCE, forwarded: true, cluster: None };
        tokio::spawn(self.cluster.net.channel(CLIENTS).node(node).ask(call));
    }

    fn count_recovery(&self, report: Option<&RecoveryReport>) {
        self.watch.count(Event::Recovery);
        if report.is_some_and(|report| !report.lost_ranges.is_empty()) {
            self.watch.count(Event::LostRange);
        }
    }

    /// Also checks that no key is served by a recovered shard and by another one.
    pub(super) async fn observe_until(&mut self, holds: impl Fn(&Run) -> bool) {
        while !holds(self) {
            self.observe();
            let serving = self.serving();
            for recovered in serving.iter().filter(|shard| shard.epoch.bounds >= RECOVERED_BOUNDS) {
                if let Some(other) =
                    serving.iter().find(|it| it.id != recovered.id && it.range.overlaps(&recovered.range))
                {
                    self.watch.report(format!("{recovered:?} and {other:?} serve the same keys"));
                }
            }
            sleep(OBSERVE_INTERVAL).await;
        }
    }

    /// The shards that have a leader with a majority, and are not frozen.
    pub(super) fn serving(&self) -> Vec<ShardDescriptor> {
        let replicas = self.cluster.open().into_iter().flat_map(|(_, opened)| opened.registry.shards());
        let leading = replicas.filter(|it| it.leads() && it.group().is_served(Duration::from_millis(400)));
        let rows = leading.map(|replica| replica.reader().row()).filter(|row| row.frozen().is_none());
        let by_id: BTreeMap<_, _> = rows.map(|row| (row.descriptor.id, row.descriptor.clone())).collect();
        by_id.into_values().collect()
    }

    /// Starts the lost nodes together, so that they could form their majorities again.
    async fn check_lost_nodes_stop(&mut self, lost: &[NodeId]) {
        self.observe_until(|run| run.cluster.open().len() == run.cluster.ids().len()).await;
        lost.iter().for_each(|node| self.cluster.start_lost(*node));
        let is_open = |run: &Run| run.cluster.open().iter().any(|(node, _)| lost.contains(node));
        self.observe_until(|run| is_open(run) || !lost.iter().any(|node| run.cluster.runs(*node))).await;
        if is_open(self) {
            self.watch.report("a lost node serves again".to_owned());
        }
    }

    /// Checks that the shards cover all keys, that each has as many equal replicas as the survivors allow, and that no other
    /// replicas are left.
    pub(super) fn replicated(&self) -> Result<(), String> {
        let (state, open) = (self.placement()?, self.cluster.open());
        let (shards, default) = (self.serving(), Rule::default());
        ranges::cover(&shards)?;
        if !shards.iter().eq(state.shards()) {
            return Err(format!("placement has {:?}, not {shards:?}", state.shards().collect::<Vec<_>>()));
        }
        for shard in &shards {
            let groups: Vec<_> =
                open.iter().filter_map(|(_, it)| it.registry.group(shard.id.group()).ok()).collect();
            let applied: BTreeSet<u64> = groups.iter().map(|group| group.view().applied_index).collect();
            let wanted = rule_of(state.rules(), &default, &shard.range).replicas.min(open.len());
            let voters = groups.iter().filter(|group| !group.replica().is_read_replica()).count();
            if voters < wanted || applied.len() > 1 || groups.iter().any(|group| group.learner().is_some()) {
                return Err(format!("{shard:?} has {voters} replicas of {wanted}, at {applied:?}"));
            }
        }
        Ok(())
    }
}
