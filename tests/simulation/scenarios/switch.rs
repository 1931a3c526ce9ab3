//! A planned promotion that is killed at each step, or meets other commands there, while a client writes to the source.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Kv, RequestIds, Sender, sender};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::error::{Error, Result};
use quorate::standby::closing::Closer;
use quorate::standby::promote;
use quorate::standby::run::Run;
use quorate::standby::source::Source;
use quorate::standby::switch::{Cause, SourceAfter, Switch, SwitchError};
use quorate::standby::target::Target;
use quorate::standby_record::ClosureStage;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::types::request::Operation;
use quorate::types::{ClusterId, NodeId};
use quorate::wire::request::{
    AdminRequest, AppendRequest, AppendResponse, Call, Channel, KeyRequest, Request, Response, Route,
    Service, SnapshotHeader,
};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::contention::{SETTLED, client};
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::simulation::net::CLIENTS;
use crate::simulation::run::in_virtual_time;

const NODE: NodeId = NodeId(1);
const STANDBY: ClusterId = ClusterId([2; 16]);
const PATIENCE: Duration = Duration::from_secs(5);
/// In this time, the nodes learn of a change of the closure, and the client writes again.
const REPORTED: Duration = Duration::from_secs(3);

/// What happens while the first command waits before one of its changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Meanwhile {
    Kill,
    SecondSwitch,
    Reopen,
    ForcedReopen,
    Drill,
}

#[test]
fn a_switch_loses_nothing_whatever_happens_at_one_of_its_steps() {
    use Meanwhile::{Drill, ForcedReopen, Kill, Reopen, SecondSwitch};

    for meanwhile in [Reopen, Kill, SecondSwitch, ForcedReopen, Drill] {
        let steps = (0..).take_while(|step| in_virtual_time(*step, disturb(*step, meanwhile))).count();
        assert!(steps >= 6, "{meanwhile:?}: only {steps} steps");
    }
}

/// Returns false if the command has ended before this step.
async fn disturb(step: u64, meanwhile: Meanwhile) -> bool {
    let pair = Pair::start(0).await;
    let gate = Arc::new(Gate { steps_left: step.into(), ..Gate::default() });
    let mut first = pair.switch(Arc::clone(&gate));
    tokio::select! {
        biased;
        () = gate.reached.cancelled() => {}
        _ = &mut first => return false,
    }

    let case = format!("{meanwhile:?} at step {step}");
    let mut is_forced = false;
    match meanwhile {
        Meanwhile::Kill => first.abort(),
        Meanwhile::SecondSwitch => pair.switch(Gate::open()).await.unwrap().unwrap(),
        Meanwhile::Reopen => drop(pair.reopen(ClosureStage::Closed).await),
        Meanwhile::ForcedReopen => {
            is_forced = pair.reopen(ClosureStage::Promoted).await > Some(ClosureStage::Closed)
        }
        Meanwhile::Drill => {
            drop(promote::promote(&mut Target::new(pair.client(&pair.standby)), true).await.unwrap())
        }
    }
    sleep(REPORTED).await;
    gate.resumed.cancel();

    let outcome = match first.await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) | Err(_) => pair.switch(Gate::open()).await.unwrap(),
    };
    let is_drill = promote::status(&Target::new(pair.client(&pair.standby))).await.unwrap().0.is_drill;
    match outcome {
        Ok(()) if is_drill => panic!("{case}: a drill counts as a promotion"),
        Ok(()) => pair.assert_switched(&case).await,
        Err(SwitchError { cause: Cause::Refused(reason), .. }) if is_drill || is_forced => {
            assert!(
                reason.contains("a drill") || reason.contains("has been opened since"),
                "{case}: {reason}"
            );
        }
        Err(error) => panic!("{case}: the repetition has failed: {error:?}"),
    }
    true
}

#[test]
fn an_interrupted_reopening_can_be_repeated_and_ends_no_later_promotion() {
    for is_killed in [true, false] {
        let steps =
            (0..).take_while(|step| in_virtual_time(*step, disturb_reopening(*step, is_killed))).count();
        assert!(steps >= 1, "the reopening has changed nothing");
    }
}

/// Kills and repeats the command at this step, or only delays it. A switch follows. Returns false if the command has ended before.
async fn disturb_reopening(step: u64, is_killed: bool) -> bool {
    let pair = Pair::start(0).await;
    let after_closure = Arc::new(Gate { steps_left: 1_u64.into(), ..Gate::default() });
    let interrupted = pair.switch(Arc::clone(&after_closure));
    after_closure.reached.cancelled().await;
    interrupted.abort();

    let gate = Arc::new(Gate { steps_left: step.into(), ..Gate::default() });
    let source = Closer::new(pair.gated(&pair.source, &gate));
    let mut reopening = tokio::spawn(async move {
        let closure = source.read().await.unwrap().closure.unwrap();
        source.open(&closure, ClosureStage::Closed).await.unwrap()
    });
    tokio::select! {
        biased;
        () = gate.reached.cancelled() => {}
        _ = &mut reopening => return false,
    }

    if is_killed {
        reopening.abort();
        let before = pair.acknowledged.load(Ordering::SeqCst);
        pair.reopen(ClosureStage::Closed).await;
        sleep(REPORTED).await;
        assert!(pair.acknowledged.load(Ordering::SeqCst) > before, "step {step}: the source stays closed");
    }

    pair.switch(Gate::open()).await.unwrap().unwrap();
    gate.resumed.cancel();
    if let Ok(kept) = reopening.await {
        assert_eq!(kept.map(|closure| closure.stage), Some(ClosureStage::Promoted), "step {step}");
    }
    pair.assert_switched(&format!("step {step}")).await;
    true
}

#[test]
fn two_switches_and_a_reopening_in_drawn_orders_leave_one_cluster_open() {
    for seed in 0..8 {
        in_virtual_time(seed, async {
            let pair = Pair::start(0).await;
            let pause = || sleep(Duration::from_millis(Randomness.below(3_000)));

            let first = pair.switch(Gate::open());
            pause().await;
            let second = pair.switch(Gate::open());
            pause().await;
            pair.reopen(ClosureStage::Closed).await;
            pause().await;
            second.abort();

            if first.await.unwrap().is_err() {
                pair.switch(Gate::open()).await.unwrap().unwrap();
            }
            pair.assert_switched(&format!("seed {seed}")).await;
        });
    }
}

#[test]
fn a_switch_waits_for_the_clock_of_the_source_so_that_no_write_counts_twice() {
    in_virtual_time(1, async {
        let pair = Pair::start(20_000).await;
        let source = client(&[NODE], &pair.source, &pair.source.clock(NODE));
        let options = WriteOptions { id: Some(source.ids().next()), deadline: None };
        let add = async |sender| {
            let put = Operation::Put { key: "paid".into(), value: "5".into() };
            Kv::new(sender).write(Vec::new(), vec![put], options).await
        };
        let before = add(source).await.unwrap().answered.timestamp;

        pair.switch(Gate::open()).await.unwrap().unwrap();
        let repeated = add(pair.client(&pair.standby)).await;
        assert!(
            matches!(repeated, Err(Error::ClockBehind { .. } | Error::TooLateToKnow { .. })),
            "{repeated:?}"
        );
        let next =
            Kv::new(pair.client(&pair.standby)).put("next".into(), "1".into(), WriteOptions::default()).await;
        assert!(next.unwrap().answered.timestamp > before, "versions have fallen");
    });
}

#[test]
fn a_source_that_is_minutes_ahead_is_not_closed() {
    in_virtual_time(1, async {
        let pair = Pair::start(120_000).await;
        let error = pair.switch(Gate::open()).await.unwrap().unwrap_err();
        assert!(
            matches!(&error.cause, Cause::Refused(reason) if reason.contains("correct the clocks")),
            "{error:?}"
        );
        assert_eq!(error.source, SourceAfter::Unchanged);
        assert_eq!(pair.reopen(ClosureStage::Closed).await, None);
    });
}

/// A source, its standby, the copying, and a client that counts in the source.
struct Pair {
    source: Cluster,
    standby: Cluster,
    clock: Clock,
    /// The last number that the source has acknowledged.
    acknowledged: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl Pair {
    async fn start(source_ahead_ms: i64) -> Pair {
        let single = || Cluster::started(|plan| (plan.nodes, plan.drifts_ppm) = (1, vec![0]), |_| {});
        let source = single();
        let standby = single();
        let clock = Clock::virtual_from(EPOCH_MS, 0);
        source.clock(NODE).set_offset_ms(source_ahead_ms);
        sleep(SETTLED).await;

        let of_source = || client(&[NODE], &source, &source.clock(NODE));
        let target = Target::new(client(&[NODE], &standby, &clock));
        let mut run = Run::start((Source::new(of_source()), ClusterId([1; 16])), target).await.unwrap();
        run.next().await.unwrap();

        let acknowledged = Arc::<AtomicU64>::default();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { while !matches!(run.next().await, Ok(Some(_))) {} });
        tasks.spawn(count(Kv::new(of_source()), Arc::clone(&acknowledged)));
        Pair { source, standby, clock, acknowledged, _tasks: tasks }
    }

    fn client(&self, cluster: &Cluster) -> Arc<Sender> {
        client(&[NODE], cluster, &self.clock)
    }

    fn gated(&self, cluster: &Cluster, gate: &Arc<Gate>) -> Arc<Sender> {
        let node = Gated { node: cluster.net.channel(CLIENTS).node(NODE), gate: Arc::clone(gate) };
        let clock = self.clock.clone();
        let ids = Arc::new(RequestIds::new(move || clock.wall_ms(), || Randomness.bytes()));
        let options = sender::Options { deadline: Duration::from_secs(60), ..sender::Options::default() };
        Arc::new(Sender::new(Arc::new(node), vec![NODE.to_string()], ids, options).unwrap())
    }

    /// Starts a command whose calls pass this gate.
    fn switch(&self, gate: Arc<Gate>) -> JoinHandle<Result<(), SwitchError>> {
        let source = Closer::new(self.gated(&self.source, &gate));
        let mut target = Target::new(self.gated(&self.standby, &gate));

        tokio::spawn(async move {
            Switch { source, target: &mut target, standby: STANDBY, patience: PATIENCE }.run().await.map(drop)
        })
    }

    /// Returns the stage of the closure before.
    async fn reopen(&self, stage_max: ClosureStage) -> Option<ClosureStage> {
        let source = Closer::new(self.client(&self.source));
        let closure = source.read().await.unwrap().closure?;
        source.open(&closure, stage_max).await.unwrap();
        Some(closure.stage)
    }

    async fn assert_switched(&self, case: &str) {
        assert_eq!(self.reopen(ClosureStage::Closed).await, Some(ClosureStage::Promoted), "{case}");
        sleep(REPORTED).await;

        let standby = Kv::new(self.client(&self.standby));
        let found = standby.get("count".into(), ReadOptions::default()).await.unwrap().found.unwrap();
        let copied: u64 = str::from_utf8(&found.value).unwrap().parse().unwrap();
        assert!(
            copied >= self.acknowledged.load(Ordering::SeqCst),
            "{case}: the standby lacks a write of its source"
        );
        standby.put("count".into(), "0".into(), WriteOptions::default()).await.unwrap();
    }
}

async fn count(kv: Kv, acknowledged: Arc<AtomicU64>) {
    for number in 1..=u64::MAX {
        let options = WriteOptions { id: None, deadline: Some(Duration::from_millis(300)) };
        if kv.put("count".into(), number.to_string().into(), options).await.is_ok() {
            acknowledged.store(number, Ordering::SeqCst);
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Delays one of the changes of a command, and all its later calls.
#[derive(Default)]
struct Gate {
    steps_left: AtomicU64,
    reached: CancellationToken,
    resumed: CancellationToken,
}

impl Gate {
    fn open() -> Arc<Gate> {
        Arc::new(Gate { steps_left: u64::MAX.into(), ..Gate::default() })
    }

    async fn pass(&self, request: &Request) {
        let is_change = matches!(
            request,
            Request::Admin(AdminRequest::ChangeClosure(_) | AdminRequest::Arrange(_))
                | Request::Keys(KeyRequest::Write(_) | KeyRequest::BeginHistory(_))
        );
        if is_change && self.steps_left.fetch_sub(1, Ordering::SeqCst) == 0 {
            self.reached.cancel();
        }
        if self.reached.is_cancelled() {
            self.resumed.cancelled().await;
        }
    }
}

/// The only node of a cluster, behind a gate.
#[derive(Clone)]
struct Gated {
    node: Arc<dyn Service>,
    gate: Arc<Gate>,
}

impl Channel for Gated {
    fn node(&self, _: NodeId) -> Arc<dyn Service> {
        Arc::new(self.clone())
    }

    fn address(&self, _: &str) -> Arc<dyn Service> {
        Arc::new(self.clone())
    }

    fn learn(&self, _: Member) {}
}

impl Service for Gated {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let Gated { node, gate } = self.clone();
        async move {
            gate.pass(&call.request).await;
            node.call(call).await
        }
        .boxed()
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        self.node.append(route, requests)
    }

    fn snapshot(
        &self,
        header: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        self.node.snapshot(header, chunks)
    }
}
